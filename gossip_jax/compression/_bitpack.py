"""Packing small integers, and sorted indices, into bytes."""

import jax.numpy as jnp
import numpy as np
from jax import Array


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
    positions = (indices >> width) + np.arange(count, dtype=np.int32)[None]
    bitmap = jnp.zeros((rows, length), jnp.uint8).at[_row_numbers(positions), positions].set(1)
    return jnp.concatenate([pack(indices & (2**width - 1), width), pack(bitmap, 1)])


def unpack_indices(message: Array, rows: int, count: int, size: int) -> Array:
    """The inverse of `pack_indices`: int32 [rows, count]."""
    ranks = np.arange(count, dtype=np.int32)[None]
    if count == size:
        return jnp.broadcast_to(ranks, (rows, count))
    width, length = _elias_fano(count, size)
    end = packed_size(rows * count, width)
    low = unpack(message[:end], rows * count, width).reshape(rows, count)
    bitmap = unpack(message[end:], rows * length, 1).reshape(rows, length)
    rank = jnp.where(bitmap == 1, jnp.cumsum(bitmap, axis=1, dtype=jnp.int32) - 1, count)
    columns = jnp.broadcast_to(jnp.arange(length, dtype=jnp.int32), rank.shape)
    positions = jnp.zeros_like(low).at[_row_numbers(rank), rank].set(columns, mode="drop")
    return ((positions - ranks) << width) | low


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


def _row_numbers(array: Array) -> Array:
    return jnp.broadcast_to(jnp.arange(len(array), dtype=jnp.int32)[:, None], array.shape)
