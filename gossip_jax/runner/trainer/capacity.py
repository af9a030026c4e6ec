"""Refuses a run that cannot fit in memory, before anything is allocated."""

import math
from typing import Any

import jax

import gossip_jax as gj
from gossip_jax.runner.util import memory
from gossip_jax.training import WorkerState


def require_fit(state: WorkerState, placement: gj.Placement, frozen: Any = None) -> None:
    """Raises ValueError if states, gradients and frozen parameters alone exceed the available memory.

    Args:
      state: shapes of the state of all workers.
      placement: where they run.
      frozen: the frozen parameters, of which each group of workers holds one copy.
    """
    local = [device for device in placement.devices if device.process_index == jax.process_index()]
    devices = len(placement.devices) if placement.mesh is None else placement.mesh.size
    copies = len(placement.devices) * num_bytes(frozen)
    needed = (num_bytes(state) + num_bytes(state.params) + copies) / devices
    if local[0].platform == "cpu":  # these devices share the host's memory
        needed, available = needed * devices * len(local) / len(placement.devices), memory.host_limit()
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
