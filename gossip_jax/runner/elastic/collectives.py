"""Collectives on host arrays, over one device of each process.

Those of `jax.experimental.multihost_utils` fail if the processes have different numbers of devices.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax import Array
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec


def first_devices() -> list[Any]:
    """Returns one device of each process, in the order of `process_index`."""
    return [jax.local_devices(process)[0] for process in range(jax.process_count())]


def all_gather(local: np.ndarray, devices: Sequence[Any]) -> np.ndarray:
    """Stacks the processes' arrays, which must have equal shapes, in the order of `devices`."""
    return _reduce(_identity, local, devices)


def all_reduce_max(local: np.ndarray, devices: Sequence[Any]) -> np.ndarray:
    """Returns the elementwise maximum of the processes' arrays, which must have equal shapes."""
    return _reduce(_maximum, local, devices)


def _identity(rows: Array) -> Array:
    return rows


def _maximum(rows: Array) -> Array:
    return rows.max(axis=0)


def _reduce(
    function: Callable[[Array], Array], local: np.ndarray, devices: Sequence[Any]
) -> np.ndarray:
    mesh = Mesh(np.array(devices), ("processes",), axis_types=(AxisType.Auto,))
    by_process, replicated = (NamedSharding(mesh, PartitionSpec(*axes)) for axes in (["processes"], []))
    rows = jax.make_array_from_callback((len(devices), *local.shape), by_process, lambda _: local[None])
    return np.asarray(jax.jit(function, out_shardings=replicated)(rows).addressable_data(0))
