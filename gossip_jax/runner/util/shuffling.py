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

_FEW = 2**15  # even unoptimised code draws this many random numbers in a few milliseconds


def permutations(key: Array, purpose: Purpose, indices: np.ndarray, size: int) -> np.ndarray:
    """Returns int [n, size]: the permutation of the key that is derived from each row of `indices`.

    `indices` is int [n, m]. The m integers of a row are folded into `key`, with the `purpose`.
    """
    # The rows are padded to a power of two, so that few shapes are compiled.
    padded_count = 1 << (len(indices) - 1).bit_length()
    padded_indices = np.resize(indices.astype(np.int32), (padded_count, indices.shape[1]))
    sort_keys = jax.device_get(_sort_keys(purpose, size, padded_count)(key, padded_indices))
    orders = np.tile(np.arange(size), (len(indices), 1))
    positions = np.arange(size, dtype=np.uint64)
    for keys_of_sort in sort_keys:
        for order, numbers in zip(orders, keys_of_sort, strict=False):  # without the padding
            # With its position in the low half, each number is unique, and the sort is stable.
            tagged = (numbers.astype(np.uint64) << 32) | positions
            sorted_positions = np.sort(tagged).astype(np.uint32)  # The cast keeps the low half.
            order[:] = order.take(sorted_positions)
    return orders


@functools.lru_cache(maxsize=8)
def _sort_keys(purpose: Purpose, size: int, count: int) -> Callable[[Array, np.ndarray], Array]:
    """Returns the program `(key, indices) -> uint32 [sorts, count, size]`: the numbers to sort by."""

    def draw_for_sort(key: Array, _: None) -> tuple[Array, Array]:
        key, subkey = jax.random.split(key)
        return key, jax.random.bits(subkey, (size,), np.uint32)

    def of_one(key: Array, indices: Array) -> Array:
        """Returns uint32 [sorts, size]: the random numbers of one permutation."""
        # As many sorts as `jax.random.permutation` takes.
        num_sorts = math.ceil(3 * math.log(max(size, 1)) / math.log(2**32 - 1))
        _, numbers = jax.lax.scan(draw_for_sort, keys.derive(key, purpose, *indices), length=num_sorts)
        return numbers

    # A program that draws many numbers is lightly optimised, or it would run fifteen times as long.
    options = xla.quick_to_compile(level=1) if size * count > _FEW else xla.for_small_program()
    draw_for_all = jax.vmap(of_one, in_axes=(None, 0), out_axes=1, axis_size=count)
    return jax.jit(draw_for_all, compiler_options=options)
