"""Packing small integers, and sorted indices, into bytes."""

from collections.abc import Callable

import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import Int32

from gossip_jax import axis


def packed_size(count: int, width: int) -> int:
    """The number of bytes that `pack` makes of `count` integers of `width` bits."""
    return -(-count * width // 8)


def pack(codes: Array, width: int) -> Array:
    """Packs integers below 2^width into uint8 [packed_size], least significant bit first."""
    codes = codes.ravel()
    if not width:
        return jnp.zeros(0, jnp.uint8)
    if 8 % width:  # codes straddle bytes, so go through single bits
        bits = codes.astype(jnp.uint32)[:, None] >> np.arange(width, dtype=np.uint32)[None]
        return pack(bits & np.uint32(1), 1)
    per_byte = 8 // width
    groups = jnp.pad(codes.astype(jnp.uint8), (0, -codes.size % per_byte)).reshape(-1, per_byte)
    return (groups << _shifts(width)).sum(axis=1, dtype=jnp.uint8)


def unpack(message: Array, count: int, width: int) -> Array:
    """The inverse of `pack`: int32 [count]."""
    if not width:
        return jnp.zeros(count, jnp.int32)
    if 8 % width:
        bits = unpack(message, count * width, 1).reshape(count, width)
        return (bits << np.arange(width, dtype=np.int32)[None]).sum(axis=1, dtype=jnp.int32)
    codes = (message[:, None] >> _shifts(width)) & np.uint8(2**width - 1)
    return codes.ravel()[:count].astype(jnp.int32)


def _shifts(width: int) -> np.ndarray:
    return np.arange(0, 8, width, dtype=np.uint8)[None]


def pack_indices(indices: Array, size: int) -> Array:
    """Packs rows of ascending, distinct indices below `size`, int32 [rows, k], by Elias-Fano coding.

    The low ⌊log2(size / k)⌋ bits of each index are stored as they are. The high bits ascend, so they
    are stored in unary, in a bitmap of at most 3 k bits a row. For 128 of 4096 entries that is 7 bits
    an index, against 12 for plain packing; no code can take less than 6.4.
    """
    rows, count = indices.shape
    if count == size:
        return jnp.zeros(0, jnp.uint8)
    width, length = _elias_fano(count, size)
    ones = (
        _row_starts(rows, length)
        + np.arange(count, dtype=np.uint32)[None]
        + (indices >> width).astype(jnp.uint32)
    ).ravel()
    bitmap = jnp.zeros(packed_size(rows * length, 1), jnp.uint32).at[ones >> 3].add(1 << (ones & 7))
    return jnp.concatenate([pack(indices & (2**width - 1), width), bitmap.astype(jnp.uint8)])


def unpack_indices(message: Array, rows: int, count: int, size: int) -> Array:
    """The inverse of `pack_indices`: int32 [rows, count]."""
    ranks = np.arange(count, dtype=np.int32)[None]
    if count == size:
        return jnp.broadcast_to(ranks, (rows, count))
    width, length = _elias_fano(count, size)
    end = packed_size(rows * count, width)
    low = unpack(message[:end], rows * count, width).reshape(rows, count)
    if length <= 16:  # comparing every rank with every bit compiles faster than a search
        seen = lax.cumsum(unpack(message[end:], rows * length, 1).reshape(rows, 1, length), 2)
        return (((seen <= ranks[..., None]).sum(2, jnp.int32) - ranks) << width) | low
    # A row's last word also holds bits of the next row, which come after all of its own ones.
    stream = jnp.pad(message[end:], (0, 8 - (message.size - end) % 4)).view(jnp.uint32)
    starts = _row_starts(rows, length) + np.arange(0, length, 32, dtype=np.uint32)[None]
    words = stream[starts >> 5] >> (starts & 31) | stream[(starts >> 5) + 1] << (32 - (starts & 31))
    return ((first_ones(words.view(jnp.int32), count) - ranks) << width) | low


def first_ones(words: Int32[Array, "rows n"], count: int) -> Int32[Array, "rows count"]:
    """The positions of the first ones in each row of a bitmap, which must have that many."""
    before, ranks = ones_before(words), np.arange(count, dtype=np.int32)[None]
    last = words.shape[1] - 1

    def at(table: Array, index: Array) -> Array:
        return jnp.take_along_axis(table, index.view(jnp.uint32), 1, mode="clip")

    zeros = jnp.zeros_like(words, shape=(len(words), count))
    index = highest(lambda i: (i <= last) & (at(before, i) <= ranks), last.bit_length(), zeros)
    return 32 * index + position_in_word(at(words, index), jnp.subtract(ranks, at(before, index)))


def ones_before(words: Int32[Array, "rows n"]) -> Int32[Array, "rows n"]:
    """The number of ones in the earlier words of each row."""
    ones = lax.population_count(words)
    return lax.cumsum(ones, 1) - ones


def position_in_word(words: Array, ranks: Array) -> Array:
    """The highest position in each word, from 0 to 31, that has at most `ranks` ones below it."""
    return highest(
        lambda bit: lax.population_count(words << (32 - bit)) <= ranks, 5, jnp.zeros_like(words)
    )


def highest(holds: Callable[[Array], Array], bits: int, zeros: Array) -> Array:
    """A binary search in each entry: the highest integer of so many bits for which `holds`, or 0."""

    def refine(found: Array, bit: Array) -> tuple[Array, None]:
        return lax.select(holds(found + bit), found + bit, found), None

    # On CPU, the loop keeps arithmetic from being fused with look-ups, which do not vectorise.
    steps = jnp.asarray(2 ** np.arange(bits)[::-1], jnp.int32)
    return lax.scan(refine, zeros, steps, unroll=not axis.is_on_cpu())[0] if bits else zeros


def packed_indices_size(rows: int, count: int, size: int) -> int:
    """The number of bytes that `pack_indices` returns."""
    if count == size:
        return 0
    width, length = _elias_fano(count, size)
    return packed_size(rows * count, width) + packed_size(rows * length, 1)


def _elias_fano(count: int, size: int) -> tuple[int, int]:
    """The low bits of an index, and the length of a row's bitmap."""
    width = (size // count).bit_length() - 1
    return width, count + ((size - 1) >> width)


def _row_starts(rows: int, length: int) -> Array:
    return jnp.arange(rows, dtype=jnp.uint32)[:, None] * length
