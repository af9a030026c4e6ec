"""Finds out which devices JAX will have, without creating them in this process."""

import os
import subprocess
import sys
from typing import NamedTuple

import jax

from gossip_jax.runner.util import plugins

_COUNT_DEVICES = "import jax; print(jax.default_backend(), jax.local_device_count())"


class Hardware(NamedTuple):
    """The devices that a process sees."""

    platform: str | None  # None if JAX fails; the run then meets the same error, and reports it
    num_devices: int


def probe() -> Hardware:
    """Asks JAX in another process, which takes a few seconds."""
    environment = os.environ | {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}  # the GPUs may be in use
    command = [sys.executable, "-P", "-c", _COUNT_DEVICES]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    if done.returncode:
        return Hardware(None, 1)
    *_, platform, count = done.stdout.split()
    return Hardware(platform, int(count))


def uses_gpu() -> bool:
    """Returns whether JAX will take GPUs, or try to. Without a plugin for them, it answers at once."""
    if (jax.config.values["jax_platforms"] or "").startswith("cpu"):
        return False
    return bool({*plugins.installed()} - {"libtpu"}) and probe().platform in ("gpu", None)
