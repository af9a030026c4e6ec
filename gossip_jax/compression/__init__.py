"""Compressors: sparsification and quantisation of the arrays that workers send.

A message is an array of bytes, so the counted traffic is the traffic on the network. An array of zeros
always decodes to zeros. Bytes have no derivative, so a protocol with a compressor refuses one.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import DTypeLike

from gossip_jax._base import checks, limits
from gossip_jax._base._typing import PyTree
from gossip_jax.compression import _bitpack
from gossip_jax.compression._bitpack import as_bytes
from gossip_jax.compression._blocks import Blocks, JoinedBlocks, blockwise

Decode = Callable[[Array, Sequence[int], Any, Array], Array]
"""Reads an array from a message: `(message, shape, dtype, key) -> array`."""


_MAX_BLOCK = 2**16  # entries of a chunk or tile, so that an index fits in two bytes
_MAX_COMPARED_BINS = 4  # up to this many bins, comparisons compile and run faster than indexing


@dataclasses.dataclass(frozen=True)
class Compressor:
    """A lossy encoding of arrays as bytes.

    Args:
      name: its name, with its arguments.
      encode: `(array, key) -> message`, from a floating-point array of any shape to uint8 [n]. At each
        step, all workers use the same key.
      decode: `(message, shape, dtype, key) -> array`, with the key that `encode` got. The result must
        be closer to the original than zero is. Protocols send the error later (error feedback), and
        it would otherwise grow without bound.
      mask: `(message, shape, dtype, key) -> bool array`, the entries that a message contains. None if
        all workers send the same entries.
    """

    name: str
    encode: Callable[[Array, Array], Array]
    decode: Decode
    mask: Decode | None = None

    def message(self, like: PyTree) -> PyTree:
        """Returns the shape and dtype of each leaf's message. A leaf is an array, or its shape."""
        key = jax.eval_shape(lambda: jax.random.key(0))

        def message_shape(leaf: Any) -> Any:
            return jax.eval_shape(self.encode, jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), key)

        return jax.tree.map(message_shape, like)


def identity() -> Compressor:
    """Sends the whole array, without loss."""

    def encode(array: Array, key: Array) -> Array:
        return as_bytes(array.ravel())

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        return message.view(dtype).reshape(shape)

    return Compressor("identity()", encode, decode)


def top_k(
    fraction: float,
    chunk: int | None = None,
    *,
    tile: int | None = None,
    values: Compressor | None = None,
    pack_indices: bool | None = None,
) -> Compressor:
    """Top-k sparsification: sends the entries of largest magnitude; the rest decode to zero. Biased.

    With `chunk` or `tile`, entries are selected within each block, and under FSDP each device selects
    from its own blocks. Without either, the devices of a worker have to gather the array to rank it.

    Args:
      fraction: the density, in (0, 1]. At least one entry of each block is sent.
      chunk: select within runs of this many entries of the flattened array, at most 65536.
      tile: select within square tiles of this side, at most 256. All axes but the last count as rows,
        so a vector is cut into runs of `tile` entries. Tiles shrink to cover a side evenly.
      values: a compressor for the selected values of an array, such as `quantise_std(2)`. Default: they
        are sent exactly.
      pack_indices: whether to bit-pack the indices, to about 2 + log2(1 / fraction) bits each.
        Otherwise an index takes 2 bytes with `chunk` or `tile`, and 4 without. Default: True if `tile`
        or `values` is given.

    Raises:
      ValueError: an argument is out of range, or both `chunk` and `tile` are given.
      TypeError: `values` is not a `Compressor`.

    Examples:
      SparseLoCo's settings, on a matrix of 262,144 bytes:

      >>> compressor = top_k(1 / 32, tile=64, values=quantise_std(2))
      >>> compressor.message(jnp.zeros((256, 256))).size
      2318
    """
    fraction = checks.in_range("top_k", "fraction", fraction, "(0, 1]")
    chunk = _checked_block_side("chunk", chunk, _MAX_BLOCK)
    tile = _checked_block_side("tile", tile, 256)
    if chunk and tile:
        raise ValueError(f"top_k: give chunk or tile, not both; got chunk={chunk} and tile={tile}")
    if not isinstance(values, Compressor | None):
        raise TypeError(f"top_k: values must be a compressor, such as quantise_std(2); got {values!r}")
    packs_by_default = tile is not None or values is not None
    is_packed = packs_by_default if pack_indices is None else pack_indices
    index_dtype = np.dtype("uint16" if chunk or tile else "int32")
    if tile:
        blocks = functools.partial(Blocks.tiles, tile=tile)
    else:
        blocks = functools.partial(Blocks.chunks, chunk=chunk)
    sparsifier = _TopK(fraction, blocks, values or identity(), is_packed, index_dtype)

    arguments = [f"{fraction:g}"]
    if chunk:
        arguments.append(f"{chunk}")
    if tile:
        arguments.append(f"tile={tile}")
    if values:
        arguments.append(f"values={values.name}")
    if is_packed != packs_by_default:
        arguments.append(f"pack_indices={is_packed}")
    return sparsifier.as_compressor(f"top_k({', '.join(arguments)})")


def _checked_block_side(name: str, value: int | None, maximum: int) -> int | None:
    if value is None:
        return None
    value = checks.at_least_one("top_k", name, value)
    limits.check("top_k", name, value, maximum)
    return value


@dataclasses.dataclass(frozen=True)
class _TopK[Cut: (Blocks, JoinedBlocks)]:
    """The implementation of `top_k`.

    An array is cut into equally large *blocks* (the chunks, the tiles, or the whole array), and k
    entries are selected from each. A message holds the encoded values, [blocks, k], followed by their
    indices within the blocks.
    """

    fraction: float
    blocks: Callable[[Sequence[int]], Cut]  # maps an array's shape to its division into blocks
    values: Compressor
    is_packed: bool
    index_dtype: np.dtype  # the dtype of indices that are not bit-packed

    def as_compressor(self, name: str) -> Compressor:
        return Compressor(name, self.encode, self.decode, self.mask)

    @staticmethod
    def of(compressor: Compressor) -> _TopK[Any] | None:
        """Returns the `_TopK` from which `as_compressor` made a compressor.

        The result is None for other compressors, and if one of the functions has been replaced.
        """
        sparsifier = getattr(compressor.decode, "__self__", None)  # the object of a bound method
        if isinstance(sparsifier, _TopK) and compressor == sparsifier.as_compressor(compressor.name):
            return sparsifier
        return None

    def encode(self, array: Array, key: Array) -> Array:
        if not array.size:
            return jnp.zeros(0, jnp.uint8)
        blocks = self.blocks(array.shape)

        def select(rows: Array) -> tuple[Array, Array]:
            _, indices = lax.top_k(jnp.abs(rows), self.kept(blocks.size))
            if self.is_packed:  # the code of packed indices needs them in ascending order
                indices = jnp.sort(indices, axis=1)
            return jnp.take_along_axis(rows, indices.view(jnp.uint32), 1, mode="clip"), indices

        values, indices = blockwise(select, blocks.split(array))
        if self.is_packed:
            index_bytes = _bitpack.pack_indices(indices, blocks.size)
        else:
            index_bytes = indices.astype(self.index_dtype).ravel().view(jnp.uint8)
        return jnp.concatenate([self.values.encode(values, key), index_bytes])

    def decode(self, message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        if not math.prod(shape):
            return jnp.zeros(shape, dtype)
        value_bytes, indices = self._parse(message, shape)
        values = self.values.decode(value_bytes, indices.shape, dtype, key)
        return self._scatter(values, indices, shape)

    def entries(
        self, message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array
    ) -> tuple[Array, Array]:
        """Returns a message's values and their positions in the flattened array, both [blocks * k].

        An entry that was selected from a block's padding has a position past the array's end.
        """
        value_bytes, indices = self._parse(message, shape)
        values = self.values.decode(value_bytes, indices.shape, dtype, key)
        return values.ravel(), self.blocks(shape).positions(indices).ravel()

    def mask(self, message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        if not math.prod(shape):
            return jnp.zeros(shape, bool)
        _, indices = self._parse(message, shape)
        return self._scatter(jnp.ones(indices.shape, bool), indices, shape)

    def kept(self, size: int) -> int:
        """Returns k, the number of entries that are selected from a block of `size` entries."""
        return _num_selected(self.fraction, size)

    def index_bytes(self, count: int, size: int) -> int:
        """The bytes that the indices of `count` blocks of `size` entries take."""
        if self.is_packed:
            return _bitpack.packed_indices_size(count, self.kept(size), size)
        return count * self.kept(size) * self.index_dtype.itemsize

    def _parse(self, message: Array, shape: Sequence[int]) -> tuple[Array, Array]:
        """Splits a message into the bytes of its values, and its indices: int32 [blocks, k]."""
        blocks = self.blocks(shape)
        k = self.kept(blocks.size)
        boundary = message.size - self.index_bytes(blocks.count, blocks.size)
        value_bytes = message[:boundary]
        index_bytes = message[boundary:]
        if self.is_packed:
            indices = _bitpack.unpack_indices(index_bytes, blocks.count, k, blocks.size)
        else:
            indices = index_bytes.view(self.index_dtype).astype(jnp.int32).reshape(blocks.count, k)
        return value_bytes, indices

    def _scatter(self, values: Array, indices: Array, shape: Sequence[int]) -> Array:
        """Returns an array of `shape` with the values at their indices, and zeros elsewhere.

        `values` and `indices` have the shape [blocks, k].
        """
        blocks = self.blocks(shape)

        def place(values: Array, indices: Array) -> Array:
            rows = jnp.broadcast_to(jnp.arange(len(values))[:, None], indices.shape)
            return jnp.zeros((len(values), blocks.size), values.dtype).at[rows, indices].set(values)

        return blocks.join(blockwise(place, values, indices), shape)


def random_k(fraction: float) -> Compressor:
    """Random-k sparsification: sends random entries; the rest decode to zero. Biased (no rescaling).

    All workers draw the same entries at a step, so no indices are sent.

    Args:
      fraction: the density, in (0, 1]. At least one entry is sent.

    Raises:
      ValueError: the fraction is out of range.
    """
    fraction = checks.in_range("random_k", "fraction", fraction, "(0, 1]")

    def selected_indices(size: int, key: Array) -> Array:
        with jax.threefry_partitionable(True):  # the same entries whatever the user's setting is
            return jax.random.permutation(key, size)[: _num_selected(fraction, size)]

    def encode(array: Array, key: Array) -> Array:
        return as_bytes(array.ravel()[selected_indices(array.size, key)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        size = math.prod(shape)
        array = jnp.zeros(size, dtype)
        return array.at[selected_indices(size, key)].set(message.view(dtype)).reshape(shape)

    return Compressor(f"random_k({fraction:g})", encode, decode)


def sign() -> Compressor:
    """Sends one sign bit for each entry, and the array's mean magnitude. Zero is positive. Biased."""

    def encode(array: Array, key: Array) -> Array:
        scale = jnp.abs(array).mean() if array.size else jnp.zeros((), array.dtype)
        return jnp.concatenate([as_bytes(scale[None]), jnp.packbits(array.ravel() >= 0)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        (scale,), bits = _split_header(message, 1, dtype)
        is_positive = jnp.unpackbits(bits, count=math.prod(shape)) == 1
        return jnp.where(is_positive, scale, -scale).reshape(shape)

    return Compressor("sign()", encode, decode)


def quantise(bits: int) -> Compressor:
    """Rounds each entry to a multiple of m / (2^(bits - 1) - 1), for the largest magnitude m. Biased.

    This is QSGD without stochastic rounding, and scaled by the largest entry instead of the norm. QSGD
    is unbiased, but on arrays of a few thousand entries its error is larger than the array itself.
    At 2 and 4 bits, `quantise_std` has about half the error on Gaussian values.

    Args:
      bits: bits for each entry, including the sign: 2, 4 or 8.

    Raises:
      ValueError: `bits` is none of these.

    References:
      Alistarh, Grubic, Li, Tomioka, Vojnovic, *QSGD*, 2017 (https://arxiv.org/abs/1610.02132)
    """
    if bits not in (2, 4, 8) or isinstance(bits, float):
        raise ValueError(f"quantise: bits must be 2, 4 or 8; got {bits!r}")
    max_level = 2 ** (bits - 1) - 1

    def encode(array: Array, key: Array) -> Array:
        largest = jnp.abs(array).max(initial=0)
        level = jnp.round(array / jnp.where(largest == 0, 1, largest) * max_level).astype(jnp.int32)
        return jnp.concatenate([as_bytes(largest[None]), _bitpack.pack(level + max_level, bits)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        (largest,), codes = _split_header(message, 1, dtype)
        level = _bitpack.unpack(codes, math.prod(shape), bits) - max_level
        return (level.astype(dtype) * (largest / max_level)).reshape(shape)

    return Compressor(f"quantise({bits})", encode, decode)


def quantise_std(bits: int, sigmas: float = 6.0) -> Compressor:
    """Quantises into bins that are scaled by the standard deviation, as SparseLoCo does. Biased.

    The 2^bits bins span `sigmas` standard deviations. Bin number 2^(bits - 1) is centred on the
    array's mean, and the two outer bins also take everything beyond them. The message holds each
    entry's bin and a table of the bins' means, so one outlier does not coarsen the rest as it does in
    `quantise`.

    Args:
      bits: bits for each entry, from 1 to 8.
      sigmas: the number of standard deviations that the bins span together, above 0.

    Raises:
      ValueError: an argument is out of range.

    Examples:
      >>> x, key, compressor = jnp.array([-3.0, -1.0, 1.0, 1.5]), jax.random.key(0), quantise_std(2)
      >>> compressor.decode(compressor.encode(x, key), x.shape, x.dtype, key).round(2).tolist()
      [-3.0, 0.0, 0.0, 1.5]

    References:
      Sarfi, Thérien, Lidin, Belilovsky, *Communication Efficient LLM Pre-training with SparseLoCo*,
      2025 (https://arxiv.org/abs/2508.15706)
    """
    bits = checks.at_least_one("quantise_std", "bits", bits)
    limits.check("quantise_std", "bits", bits, 8)
    sigmas = checks.in_range("quantise_std", "sigmas", sigmas, "(0, inf)")
    bins = 2**bits

    def encode(array: Array, key: Array) -> Array:
        flat = array.ravel().astype(array.dtype if array.dtype.itemsize >= 4 else jnp.float32)
        mean = flat.sum() / max(flat.size, 1)
        variance = jnp.square(flat - mean).sum() / max(flat.size - 1, 1)
        width = jnp.sqrt(variance) * (sigmas / bins)
        width = jnp.where((width > 0) & jnp.isfinite(width), width, 1)
        levels = jnp.clip(jnp.round((flat - mean) / width), -bins // 2, bins // 2 - 1)
        codes = levels.astype(jnp.int32) + bins // 2
        # Summing offsets from the bins' centres keeps the sums small, and so accurate in long arrays.
        offset_sums, counts = _sums_and_counts(flat - mean - levels * width, codes, bins)
        centres = jnp.arange(-bins // 2, bins // 2, dtype=flat.dtype) * width
        mean_offsets = offset_sums / jnp.maximum(counts, 1).astype(flat.dtype)
        table = (mean + (centres + mean_offsets)).astype(array.dtype)
        return jnp.concatenate([as_bytes(table), _bitpack.pack(codes, bits)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        table, packed = _split_header(message, bins, dtype)
        codes = _bitpack.unpack(packed, math.prod(shape), bits).reshape(shape)
        if bins > _MAX_COMPARED_BINS:
            return table[codes]
        return lax.select_n(codes, *(jnp.broadcast_to(mean, shape) for mean in table))

    name = f"quantise_std({bits})" if sigmas == 6 else f"quantise_std({bits}, {sigmas:g})"
    return Compressor(name, encode, decode)


def _sums_and_counts(values: Array, codes: Array, bins: int) -> tuple[Array, Array]:
    """Returns the sum and the count of the values in each bin, both [bins].

    `values` has the shape [n], and `codes`, int [n], holds the bin of each value.
    """
    if bins > _MAX_COMPARED_BINS:
        counts = jax.ops.segment_sum(jnp.ones_like(codes), codes, bins)
        return jax.ops.segment_sum(values, codes, bins), counts
    is_in_bin = codes[None] == lax.iota(jnp.int32, bins)[:, None]
    terms = jnp.where(is_in_bin, lax.stop_gradient(values)[None], 0), is_in_bin.astype(jnp.int32)
    zeros = tuple(np.zeros((), term.dtype) for term in terms)
    # One reduction computes both results, in a single kernel.
    return lax.reduce(terms, zeros, lambda a, b: (a[0] + b[0], a[1] + b[1]), [1])


def _split_header(message: Array, count: int, dtype: DTypeLike) -> tuple[Array, Array]:
    """Splits a message into its first `count` numbers and the remaining bytes."""
    end = count * np.dtype(dtype).itemsize
    return message[:end].view(dtype), message[end:]


def _num_selected(fraction: float, size: int) -> int:
    """Returns a fraction of `size` entries, rounded up, and at least one if there is any."""
    count = math.ceil(fraction * size - 1e-9)  # a rounding error of the product must not add an entry
    return min(max(count, 1), size)
