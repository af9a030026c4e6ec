"""Collectives on host arrays, over one device of each process.

Those of `jax.experimental.multihost_utils` fail if the processes have different numbers of devices.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from gossip_jax.runner.util import packing

_AXIS = "processes"
_MESSAGE_BYTES = 2**23  # bounds the memory of a transfer on the devices


def first_devices() -> list[Any]:
    """Returns one device of each process, in the order of `process_index`."""
    return [jax.local_devices(process)[0] for process in range(jax.process_count())]


def send(
    arrays: Mapping[str, np.ndarray], size: int, devices: Sequence[Any], source: int, target: int
) -> np.ndarray | None:
    """Sends arrays from one device's process to another's, which returns their `size` bytes."""
    is_target = devices[target].process_index == jax.process_index()
    received, spec = np.empty(size if is_target else 0, np.uint8), PartitionSpec(_AXIS)

    def permute(row: Array) -> Array:
        return jax.lax.ppermute(row, _AXIS, [(source, target)])

    move = jax.jit(jax.shard_map(permute, mesh=_mesh(devices), in_specs=spec, out_specs=spec))
    pieces = packing.pieces(arrays, _MESSAGE_BYTES)
    for start in range(0, size, _MESSAGE_BYTES):
        stop = min(start + _MESSAGE_BYTES, size)
        part = next(pieces) if arrays else np.zeros(stop - start, np.uint8)
        moved = np.asarray(move(_as_row(part, devices)).addressable_data(0))
        if is_target:
            received[start:stop] = moved[0]
    return received if is_target else None


def _mesh(devices: Sequence[Any]) -> Mesh:
    return Mesh(np.array(devices), (_AXIS,), axis_types=(AxisType.Auto,))


def _as_row(local: np.ndarray, devices: Sequence[Any]) -> Array:
    """Returns the processes' arrays as the rows of one, each on its process's device."""
    by_process = NamedSharding(_mesh(devices), PartitionSpec(_AXIS))
    return jax.make_array_from_callback((len(devices), *local.shape), by_process, lambda _: local[None])
