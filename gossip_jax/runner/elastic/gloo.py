"""Devices of CPUs in several processes talk over gloo, which connects them when they first do."""

from collections.abc import Callable

import jax
import numpy as np
from jax import Array, lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax.graphs.complete import matchings


def contact() -> Callable[[], object]:
    """Compiles a program in which all devices talk, and then each two. Every process calls it at once.

    These are the groups in which the programs of a run talk. Once connected, they stay so; to connect,
    30 seconds is all that each waits for the others of its group.
    """
    devices = jax.devices()
    mesh = Mesh(np.array(devices), ("devices",), axis_types=(AxisType.Auto,))

    def talk(x: Array) -> Array:
        x = x + lax.psum(x, "devices")
        for partners in matchings(len(devices)).tolist():
            # One after the other: each waits for the sum before. Who sits out is in a group of its own.
            pairs = [sorted({i, k}) for i, k in enumerate(partners) if i <= k]
            x = x + lax.psum(x, "devices", axis_index_groups=pairs)
        return x

    spec = PartitionSpec("devices")
    mapped = jax.shard_map(talk, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)
    zeros = jax.make_array_from_callback(
        (len(devices),),
        NamedSharding(mesh, spec),
        lambda index: np.zeros(len(devices), np.float32)[index],
    )
    compiled = jax.jit(mapped).lower(zeros).compile()
    return lambda: jax.block_until_ready(compiled(zeros))
