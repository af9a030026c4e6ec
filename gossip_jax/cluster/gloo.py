"""Connects the CPU devices of several processes ahead of training.

Gloo connects a group of devices at its first collective, and waits only 30 seconds for the group's
members. Connections that are made right after a barrier cannot miss that limit, and they stay open.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array, lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax.graphs.complete import matchings
from gossip_jax.runner.util import xla


def compile_warm_up(devices: Sequence[Any]) -> Callable[[], object]:
    """Compiles a collective of all devices and one of every pair: the groups that training uses.

    Returns:
      A function that runs them. All processes must call it at the same time.
    """
    mesh = Mesh(np.array(devices), ("devices",), axis_types=(AxisType.Auto,))

    def communicate(x: Array) -> Array:
        x = x + lax.psum(x, "devices")
        for partners in matchings(len(devices)).tolist():
            # Each sum depends on the last, which orders them. An unmatched device is its own group.
            pairs = [sorted({i, k}) for i, k in enumerate(partners) if i <= k]
            x = x + lax.psum(x, "devices", axis_index_groups=pairs)
        return x

    spec = PartitionSpec("devices")
    mapped = jax.shard_map(communicate, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)
    zeros = jax.make_array_from_callback(
        (len(devices),),
        NamedSharding(mesh, spec),
        lambda index: np.zeros(len(devices), np.float32)[index],
    )
    compiled = jax.jit(mapped).lower(zeros).compile(xla.quick_to_compile())
    return lambda: jax.block_until_ready(compiled(zeros))
