"""Finds a host's devices and divides its GPUs, without loading a driver into this process."""

import hashlib
import itertools
import os
import socket
import subprocess
from pathlib import Path
from typing import NamedTuple

import jax

from gossip_jax.runner.util import children, plugins

LOCAL_DEVICES_VARIABLE = "JAX_LOCAL_DEVICE_IDS"
"""The environment variable that tells `jax.distributed` which of the visible GPUs to use."""


class Pool(NamedTuple):
    """The GPUs that a process sees. Processes with the same `key` see the same ones."""

    key: str
    size: int


def visible_pool() -> Pool:
    """Returns the GPUs that this process sees."""
    # Tasks and containers that each have a different GPU all number it 0, so the key has the UUIDs too.
    installed = _list_with_driver() or sorted(path.name for path in Path("/dev").glob("nvidia[0-9]*"))
    selected = os.environ.get("CUDA_VISIBLE_DEVICES")
    num_gpus = len(installed)
    if selected is not None:  # CUDA ignores everything from the first invalid entry on, such as -1
        valid = itertools.takewhile(lambda entry: entry not in ("", "-1"), selected.split(","))
        num_gpus = len(list(valid))
    identity = ascii((socket.gethostname(), installed, selected))
    return Pool(hashlib.sha256(identity.encode()).hexdigest()[:16], num_gpus)


def pool_to_divide() -> Pool | None:
    """Returns the visible GPUs; None if there are none, or if the user has chosen the devices."""
    if LOCAL_DEVICES_VARIABLE in os.environ or os.environ.get("JAX_PLATFORMS") == "cpu":
        return None
    pool = visible_pool()
    return pool if pool.size else None


def _list_with_driver() -> list[str]:
    """Returns nvidia-smi's line for each GPU, with its UUID, or [] if that program cannot run.

    This also finds the GPUs under WSL, which has no device files to count.
    """
    try:
        listed = subprocess.run(
            ["nvidia-smi", "--list-gpus"], capture_output=True, text=True, timeout=60
        )
    except OSError, subprocess.TimeoutExpired:
        return []
    return [line for line in listed.stdout.splitlines() if line.startswith("GPU ")]


class Hardware(NamedTuple):
    """The devices that a process sees."""

    platform: str | None  # None if JAX fails; the run then meets the same error, and reports it
    num_devices: int


def probe() -> Hardware:
    """Asks JAX for the devices in a forked process. The calling process must not have started JAX."""

    def count() -> Hardware:
        os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # the GPUs may be in use
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # discards the child's stderr
        return Hardware(jax.default_backend(), jax.local_device_count())

    try:
        return children.ask(count, "the search for devices")
    except ValueError, children.ChildEndedError:
        return Hardware(None, 1)


def uses_gpu() -> bool:
    """Returns whether JAX will use GPUs, or try to. Without a GPU plugin, no process is forked."""
    if (jax.config.values["jax_platforms"] or "").startswith("cpu"):
        return False
    has_gpu_plugin = any(name != "libtpu" for name in plugins.installed())
    return has_gpu_plugin and probe().platform in ("gpu", None)
