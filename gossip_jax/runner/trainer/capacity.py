"""Refuses a run that cannot fit in memory, before anything is allocated."""

import contextlib
import math
import os
import resource
from pathlib import Path
from typing import Any

import jax

import gossip_jax as gj
from gossip_jax.training import WorkerState

_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def require_fit(state: WorkerState, placement: gj.Placement) -> None:
    """Raises ValueError if the workers' states and gradients alone exceed the available memory.

    Args:
      state: shapes of the state of all workers.
      placement: where they run.
    """
    local = [device for device in placement.devices if device.process_index == jax.process_index()]
    devices = len(placement.devices) if placement.mesh is None else placement.mesh.size
    needed = (num_bytes(state) + num_bytes(state.params)) / devices
    if local[0].platform == "cpu":  # these devices share the host's memory
        needed, available = needed * devices * len(local) / len(placement.devices), _host_memory()
    else:
        available = (local[0].memory_stats() or {}).get("bytes_limit", math.inf)
    if needed > available:
        raise ValueError(
            f"out of memory: parameters, gradients and optimizer state need {needed / 1e9:,.1f} GB, "
            f"and {available / 1e9:,.1f} GB are available; use a smaller model or fewer --workers"
        )


def num_bytes(tree: Any) -> int:
    """Returns the size of a pytree of arrays or shapes."""
    return sum(math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def _host_memory() -> float:
    limits: list[float] = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in _CGROUP_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # absent, or "max"
            limits.append(int(Path(path).read_text()))
    for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            limits.append(limit)
    return min(limits)
