"""`jax.random.permutation`, sorted by NumPy.

That function sorts by random numbers a few times. NumPy sorts them fifty times as fast as XLA does on
a CPU, where this would take longer than an accelerator's epoch.
"""

import functools
import math
from collections.abc import Callable

import jax
import numpy as np
from jax import Array

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax.runner.util import xla

_FEW = 2**15  # random numbers, which even unoptimised code draws in a few milliseconds


def permutations(key: Array, purpose: Purpose, indices: np.ndarray, size: int) -> np.ndarray:
    """Returns int [n, size]: the permutation of the key that is derived from each row of `indices`."""
    count = 1 << (len(indices) - 1).bit_length()  # few compilations
    padded = np.resize(indices.astype(np.int32), (count, indices.shape[1]))
    order = np.tile(np.arange(size), (len(indices), 1))
    places = np.arange(size, dtype=np.uint64)
    for numbers in jax.device_get(_sort_keys(purpose, size, count)(key, padded)):
        for own, row in zip(order, numbers, strict=False):
            # With its place in the low half, each number is unique, and the sort is stable.
            own[:] = own.take(np.sort(row.astype(np.uint64) << 32 | places).astype(np.uint32))
    return order


@functools.lru_cache(maxsize=8)
def _sort_keys(purpose: Purpose, size: int, count: int) -> Callable[[Array, np.ndarray], Array]:
    """Returns the program that draws the random numbers, for one shape."""

    def of_sort(key: Array, _: None) -> tuple[Array, Array]:
        key, used = jax.random.split(key)
        return key, jax.random.bits(used, (size,), np.uint32)

    def of_one(key: Array, indices: Array) -> Array:
        sorts = math.ceil(3 * math.log(max(size, 1)) / math.log(2**32 - 1))
        return jax.lax.scan(of_sort, keys.derive(key, purpose, *indices), length=sorts)[1]

    # Unoptimised, it runs fifteen times as long.
    options = xla.quick_to_compile(1) if size * count > _FEW else xla.for_small_program()
    return jax.jit(jax.vmap(of_one, (None, 0), 1, axis_size=count), compiler_options=options)
