"""Compressing a bucket of arrays as one, with the results and the bytes of compressing each alone.

A *bucket* is several leaves that are joined into one array, so that code is compiled once for all of
them. A *block* is a chunk or tile of a leaf, from which top-k selects k entries.
"""

import dataclasses
import itertools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import DTypeLike

from gossip_jax._base._buckets import MAX_BYTES, Buckets, concatenated, for_each_row, kind_of
from gossip_jax.compression import Compressor, Decode, _TopK
from gossip_jax.compression._blocks import Blocks, JoinedBlocks, as_stacks


def bucketed(
    compressor: Compressor, leaves: Sequence[Array], largest: float = MAX_BYTES
) -> tuple[Buckets, list[Compressor]]:
    """Divides the leaves into buckets, and returns the buckets and a compressor for each.

    A leaf of more than `largest` bytes stays alone. For most compressors, a bucket is a stack of leaves
    of one shape. Top-k treats blocks independently, so its bucket is a vector of leaves whose blocks
    are equally large.
    """
    sparsifier = _TopK.of(compressor)
    if sparsifier is None:
        buckets = Buckets.stacks(leaves, largest)
        compressors = [
            _stacked(compressor) if len(bucket) > 1 else compressor for bucket in buckets.indices
        ]
        return buckets, compressors

    blocks = {i: sparsifier.blocks(leaf.shape) for i, leaf in enumerate(leaves) if leaf.size}
    kinds = []  # leaves of equal kind share a bucket; a leaf of kind None stays alone
    for i, leaf in enumerate(leaves):
        kind = kind_of(leaf, largest) if leaf.size else None
        kinds.append(None if kind is None else (kind, blocks[i].size))
    buckets = Buckets.vectors(leaves, kinds)
    indices = []
    compressors = []
    for bucket in buckets.indices:
        if len(bucket) == 1:
            indices.append(bucket)
            compressors.append(compressor)
        else:  # leaves with the same blocks become neighbours, so that they can be stacked
            ordered = tuple(sorted(bucket, key=lambda i: (blocks[i].count, leaves[i].shape)))
            indices.append(ordered)
            compressors.append(_joined_top_k(sparsifier, [blocks[i] for i in ordered]))
    return dataclasses.replace(buckets, indices=tuple(indices)), compressors


def _stacked(compressor: Compressor) -> Compressor:
    """Returns a compressor that encodes each row of a stack [n, ...] alone, into uint8 [n, bytes]."""

    def encode(stack: Array, key: Array) -> Array:
        return for_each_row(lambda array: compressor.encode(array, key), stack)

    def stacked_reader(read: Decode) -> Decode:
        def read_all(messages: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
            return for_each_row(lambda message: read(message, shape[1:], dtype, key), messages)

        return read_all

    mask = None if compressor.mask is None else stacked_reader(compressor.mask)
    return Compressor(compressor.name, encode, stacked_reader(compressor.decode), mask)


def _joined_top_k(sparsifier: _TopK[Blocks], members: Sequence[Blocks]) -> Compressor:
    """Returns top-k for several joined arrays. Each array's selected values are compressed alone.

    `members` says how each array is cut into blocks, in the order in which the arrays are joined.
    """
    blocks = JoinedBlocks(tuple(_run_lengths(members)))
    block_counts = [member.count for member in members]
    value_compressor = _stacked(sparsifier.values)
    k = sparsifier.kept(blocks.size)
    # The selected values of consecutive arrays with equally many blocks form one stack.
    shapes = [(num_arrays, num_blocks, k) for num_arrays, num_blocks in _run_lengths(block_counts)]
    # Packed alone, each array's indices would end with unused bits, which are counted as traffic. So
    # the message is padded by as many bytes as joining saves.
    separate_bytes = sum(sparsifier.index_bytes(count, blocks.size) for count in block_counts)
    padding_bytes = separate_bytes - sparsifier.index_bytes(blocks.count, blocks.size)

    # These two functions compress only the selected values, [blocks, k]. `_TopK` adds the indices.
    def encode(rows: Array, key: Array) -> Array:
        messages = [value_compressor.encode(stack, key).ravel() for stack in as_stacks(rows, shapes)]
        return jnp.concatenate([*messages, jnp.zeros(padding_bytes, jnp.uint8)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        stacks = [jax.ShapeDtypeStruct(stack_shape, dtype) for stack_shape in shapes]
        bytes_per_stack = [value_compressor.message(stack).size for stack in stacks[:-1]]
        pieces = jnp.split(
            message[: message.size - padding_bytes], list(itertools.accumulate(bytes_per_stack))
        )
        decoded = []
        for piece, stack_shape in zip(pieces, shapes, strict=True):
            messages = piece.reshape(stack_shape[0], -1)
            decoded.append(value_compressor.decode(messages, stack_shape, dtype, key))
        return concatenated(decoded).reshape(shape)

    joined_values = Compressor(value_compressor.name, encode, decode)
    joined = dataclasses.replace(sparsifier, blocks=lambda _: blocks, values=joined_values)
    return joined.as_compressor("top_k")


def _run_lengths[T](items: Sequence[T]) -> list[tuple[int, T]]:
    """Returns `(length, item)` for each stretch of consecutive equal items."""
    return [(len(list(stretch)), item) for item, stretch in itertools.groupby(items)]
