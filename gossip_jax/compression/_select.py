"""Selecting the entries of largest magnitude in each block."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import Float, Int32

from gossip_jax._base import axis
from gossip_jax._base._mesh import inner_axes
from gossip_jax.compression import _bitpack

_MAX_SEARCHED = 4096  # entries of a block
_SLICES = 8
_CACHED = 2**16  # entries that are searched together


def largest(rows: Float[Array, "B size"], count: int, ascending: bool) -> Int32[Array, "B count"]:
    """The indices of the largest magnitudes in each row; among equal ones, the first.

    They are ordered by index if `ascending`, and otherwise by magnitude.
    """
    size = rows.shape[1]
    # On CPU, `lax.top_k` keeps a heap, which is quick only while it is small.
    if (
        ascending
        and axis.is_on_cpu()
        and count >= 32
        and size <= _MAX_SEARCHED
        and rows.dtype == jnp.float32
        and not inner_axes()
    ):
        return _in_cache(lax.stop_gradient(rows), count)
    return _by_top_k(rows, count, ascending)


def _by_top_k(rows: Array, count: int, ascending: bool) -> Array:
    _, indices = lax.top_k(jnp.abs(rows), count)
    return jnp.sort(indices, axis=1) if ascending else indices


def _in_cache(rows: Array, count: int) -> Array:
    """Runs `_by_threshold` on a few rows at a time, also under `jax.vmap`."""

    @jax.custom_batching.custom_vmap
    def select(rows: Array) -> Array:
        if rows.size < _CACHED:  # not worth compiling the search
            return _by_top_k(rows, count, ascending=True)
        size = rows.shape[1] + -rows.shape[1] % 32
        batch = _CACHED // size
        padded = jnp.pad(rows, ((0, -len(rows) % batch), (0, size - rows.shape[1])))
        batches = padded.reshape(-1, batch, size // 32, 32)  # so that copying tiles here vectorises
        found = lax.map(lambda some: _by_threshold(some.reshape(batch, size), count), batches)
        return found.reshape(-1, count)[: len(rows)]

    @select.def_vmap
    def _(size: int, is_batched: list[bool], rows: Array) -> tuple[Array, bool]:
        return select(rows.reshape(-1, rows.shape[2])).reshape(size, -1, count), True

    return select(rows)


@functools.partial(jax.jit, static_argnames="count")
def _by_threshold(values: Float[Array, "B size"], count: int) -> Int32[Array, "B count"]:
    """Finds each row's smallest selected value bit by bit, and then collects the indices."""
    rows = lax.bitcast_convert_type(values, jnp.int32) & (2**31 - 1)  # ordered like the magnitudes

    def leaves_enough(threshold: Array) -> Array:
        # Adding slices and then two windows counts several times faster than XLA's reduction.
        pieces = [(piece >= threshold).astype(jnp.int32) for piece in jnp.split(rows, _SLICES, 1)]
        sums = functools.reduce(jnp.add, pieces)
        window = 1, sums.shape[1] // 2
        halves = lax.reduce_window(sums, np.int32(0), lax.add, window, window, "VALID")
        return halves[:, :1] + halves[:, 1:] >= count

    threshold = _bitpack.highest(leaves_enough, 31, jnp.zeros_like(rows[:, :1]))
    above, equal = _bitpack.as_words(rows > threshold), _bitpack.as_words(rows == threshold)
    missing = count - lax.population_count(above).sum(1, jnp.int32, keepdims=True)
    wanted = missing - _bitpack.ones_before(equal)  # of the equal entries in each word
    last = _bitpack.position_in_word(equal, wanted - 1, jnp.zeros_like(equal))
    return _bitpack.first_ones(above | jnp.where(wanted > 0, equal & ~(-2 << last), 0), count)
