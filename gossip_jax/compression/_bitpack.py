"""Packing values, small integers and sorted indices into bytes.

JAX would silently give a value that passes through bytes a derivative of zero. So differentiating such
a value raises an error or a warning.
"""

import math
import warnings

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

_REMEDY = "To treat it as a constant, apply jax.lax.stop_gradient to what is compressed"


def packed_size(count: int, width: int) -> int:
    """The number of bytes that `pack` makes of `count` integers of `width` bits."""
    return (count * width + 7) // 8


def pack(codes: Array, width: int) -> Array:
    """Packs integers below 2^width into uint8 [packed_size], least significant bit first."""
    if not width:
        return jnp.zeros(0, jnp.uint8)
    return _regrouped(codes.ravel(), width, 8)[: packed_size(codes.size, width)].astype(jnp.uint8)


def unpack(message: Array, count: int, width: int) -> Array:
    """Reads the `count` integers of `width` bits that `pack` has packed, as int32 [count]."""
    if not width:
        return jnp.zeros(count, jnp.int32)
    return _regrouped(message, 8, width)[:count].astype(jnp.int32)


def _regrouped(fields: Array, old_width: int, new_width: int) -> Array:
    """Cuts a stream of fields of `old_width` bits into fields of `new_width` bits.

    `fields` is a vector of integers, and the result is a vector of uint32, which may end with padding.
    A new field may straddle several old fields, and is their sum after each is shifted to its place.
    """
    period = math.lcm(old_width, new_width)  # after this many bits, an old and a new field end together
    old_starts = np.arange(0, period, old_width)[None, None]
    new_starts = np.arange(0, period, new_width)[None, :, None]
    offsets = old_starts - new_starts  # [1, new field, old field]
    # Every old field of a period is added to every new field. Bits that belong to another new field
    # are shifted out on the right, or land above `new_width`, where the final mask removes them.
    left_shifts = np.clip(offsets, 0, 31).astype(np.uint32)
    right_shifts = np.clip(-offsets, 0, 31).astype(np.uint32)
    fields_per_period = period // old_width
    padded = jnp.pad(fields.astype(jnp.uint32), (0, -fields.size % fields_per_period))
    shifted = padded.reshape(-1, 1, fields_per_period) << left_shifts >> right_shifts
    return (shifted.sum(2, jnp.uint32) & np.uint32(2**new_width - 1)).ravel()


def pack_indices(indices: Array, size: int) -> Array:
    """Packs rows of ascending, distinct indices below `size`, int32 [rows, k], by Elias-Fano coding.

    The low ⌊log2(size / k)⌋ bits of each index are stored as they are. The high bits ascend, so they
    are stored in unary, in a bitmap of at most 3 k bits per row. For 128 of 4096 entries that is 7 bits
    per index, against 12 for plain packing; no code can take less than 6.4. If k equals `size`, every
    index is selected, and nothing needs to be stored.
    """
    rows, count = indices.shape
    if count == size:
        return jnp.zeros(0, jnp.uint8)
    low_width, bitmap_bits = _elias_fano(count, size)
    # The n-th index of a row sets the bit at n plus its high bits. The rows' bitmaps are concatenated.
    bit_in_row = np.arange(count, dtype=np.uint32)[None] + (indices >> low_width).astype(jnp.uint32)
    set_bits = (jnp.arange(rows, dtype=jnp.uint32)[:, None] * bitmap_bits + bit_in_row).ravel()
    bitmap = jnp.zeros(packed_size(rows * bitmap_bits, 1), jnp.uint32)
    # Bit b of the bitmap is bit b % 8 of byte b // 8.
    bitmap = bitmap.at[set_bits >> 3].add(1 << (set_bits & 7))
    return jnp.concatenate([pack(indices & (2**low_width - 1), low_width), bitmap.astype(jnp.uint8)])


def unpack_indices(message: Array, rows: int, count: int, size: int) -> Array:
    """Reads the indices below `size` that `pack_indices` has packed, as int32 [rows, count]."""
    ranks = np.arange(count, dtype=np.int32)[None]
    if count == size:
        return jnp.broadcast_to(ranks, (rows, count))
    low_width, bitmap_bits = _elias_fano(count, size)
    num_low_bytes = packed_size(rows * count, low_width)
    low = unpack(message[:num_low_bytes], rows * count, low_width).reshape(rows, count)
    bits = unpack(message[num_low_bytes:], rows * bitmap_bits, 1).reshape(rows, bitmap_bits)
    # Each set bit writes its position to its rank in the row. The other bits write past the end.
    rank = jnp.where(bits == 1, lax.cumsum(bits, 1) - 1, count)
    row = lax.broadcasted_iota(jnp.int32, bits.shape, 0)
    position = lax.broadcasted_iota(jnp.int32, bits.shape, 1)
    bit_in_row = jnp.zeros_like(low).at[row, rank].set(position, mode="drop")
    high = bit_in_row - ranks
    return (high << low_width) | low


def packed_indices_size(rows: int, count: int, size: int) -> int:
    """The number of bytes that `pack_indices` returns."""
    if count == size:
        return 0
    low_width, bitmap_bits = _elias_fano(count, size)
    return packed_size(rows * count, low_width) + packed_size(rows * bitmap_bits, 1)


def _elias_fano(count: int, size: int) -> tuple[int, int]:
    """Returns the number of low bits of an index, and the number of bits in a row's bitmap.

    A row holds `count` indices below `size`.
    """
    low_width = (size // count).bit_length() - 1  # ⌊log2(size / count)⌋
    return low_width, count + ((size - 1) >> low_width)


@jax.custom_jvp
def refusing_derivative(array: Array) -> Array:
    """Returns the array. Raises ValueError if it is differentiated."""
    return array


@refusing_derivative.defjvp
def _refuse(primals: tuple[Array], tangents: tuple[Array]) -> tuple[Array, Array]:
    raise ValueError(
        f"a compressed exchange has no derivative, since its messages are bytes. {_REMEDY}; or use a "
        f"protocol without a compressor"
    )


def as_bytes(array: Array) -> Array:
    """Returns a vector as uint8.

    Differentiating it only warns, since a straight-through estimator discards that derivative.
    """
    return _warning_of_derivative(array).view(jnp.uint8)


@jax.custom_jvp
def _warning_of_derivative(array: Array) -> Array:
    return array


@_warning_of_derivative.defjvp
def _warn(primals: tuple[Array], tangents: tuple[Array]) -> tuple[Array, Array]:
    warnings.warn(
        f"a compressor's message is bytes, so its derivative is zero. {_REMEDY}", stacklevel=1
    )
    return primals[0], tangents[0]
