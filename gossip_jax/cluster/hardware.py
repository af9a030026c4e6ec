"""Finds out which devices JAX will have, without creating them in this process."""

import os
from typing import NamedTuple

import jax

from gossip_jax.runner.util import children, plugins


class Hardware(NamedTuple):
    """The devices that a process sees."""

    platform: str | None  # None if JAX fails; the run then meets the same error, and reports it
    num_devices: int


def probe() -> Hardware:
    """Asks JAX in a forked process. This one must not have initialised JAX."""

    def count() -> Hardware:
        os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # the GPUs may be in use
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        return Hardware(jax.default_backend(), jax.local_device_count())

    try:
        return children.ask(count, "the search for devices")
    except (ValueError, children.ChildEndedError):
        return Hardware(None, 1)


def uses_gpu() -> bool:
    """Returns whether JAX will take GPUs, or try to. Without a plugin for them, it answers at once."""
    if (jax.config.values["jax_platforms"] or "").startswith("cpu"):
        return False
    return bool({*plugins.installed()} - {"libtpu"}) and probe().platform in ("gpu", None)
