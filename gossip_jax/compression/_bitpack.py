"""Packing values, small integers and sorted indices into bytes.

Through bytes, JAX would silently take a derivative of zero, so that is refused or gets a warning.
"""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

_REMEDY = "To treat it as a constant, apply jax.lax.stop_gradient to what is compressed"


def packed_size(count: int, width: int) -> int:
    """The number of bytes that `pack` makes of `count` integers of `width` bits."""
    return -(-count * width // 8)


def pack(codes: Array, width: int) -> Array:
    """Packs integers below 2^width into uint8 [packed_size], least significant bit first."""
    codes = codes.ravel()
    if not width:
        return jnp.zeros(0, jnp.uint8)
    if 8 % width:
        return _regrouped(codes, width, 8)[: packed_size(codes.size, width)].astype(jnp.uint8)
    groups = _runs(codes.astype(jnp.uint8), 8 // width)
    return (groups << _shifts(width)).sum(axis=1, dtype=jnp.uint8)


def unpack(message: Array, count: int, width: int) -> Array:
    """The inverse of `pack`: int32 [count]."""
    if not width:
        return jnp.zeros(count, jnp.int32)
    if 8 % width:
        return _regrouped(message, 8, width)[:count].astype(jnp.int32)
    codes = (message[:, None] >> _shifts(width)) & np.uint8(2**width - 1)
    return codes.ravel()[:count].astype(jnp.int32)


def _regrouped(fields: Array, old: int, new: int) -> Array:
    """Cuts a stream of fields of `old` bits into fields of `new` bits, which may straddle them."""
    offsets = old * np.arange(new)[None, None] - new * np.arange(old)[None, :, None]
    left, right = (np.clip(sign * offsets, 0, 31).astype(np.uint32) for sign in (1, -1))
    pieces = _runs(fields.astype(jnp.uint32), new)[:, None] << left >> right
    return (pieces.sum(2, jnp.uint32) & np.uint32(2**new - 1)).ravel()


def _runs(array: Array, length: int) -> Array:
    """Cuts the last axis into runs, of which the last is padded with zeros."""
    *leading, size = array.shape
    if size % length:
        array = jnp.pad(array, [(0, 0)] * len(leading) + [(0, -size % length)])
    return array.reshape(*leading, -(-size // length), length)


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
    ones = np.arange(count, dtype=np.uint32)[None] + (indices >> width).astype(jnp.uint32)
    ones = (jnp.arange(rows, dtype=jnp.uint32)[:, None] * length + ones).ravel()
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
    seen = lax.cumsum(unpack(message[end:], rows * length, 1).reshape(rows, length), 1)
    # Unrolled, since on a GPU a loop waits for the host.
    ones = jax.vmap(lambda row: jnp.searchsorted(row, ranks[0], "right", method="scan_unrolled"))(seen)
    return ((ones - ranks) << width) | low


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
    return *primals, *tangents
