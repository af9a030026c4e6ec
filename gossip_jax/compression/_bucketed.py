"""Compressing a group of arrays as one, with the results and the bytes of compressing each alone."""

import dataclasses
import itertools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import DTypeLike

from gossip_jax._base._buckets import MAX_BYTES, Groups, concatenated, for_each_row, kind_of
from gossip_jax.compression import Compressor, Decode, _TopK
from gossip_jax.compression._blocks import Blocks, JoinedBlocks, as_stacks


def grouped(
    compressor: Compressor, leaves: Sequence[Array], largest: float = MAX_BYTES
) -> tuple[Groups, list[Compressor]]:
    """Groups the leaves of up to `largest` bytes, and returns a compressor for each group's array.

    Leaves of one shape are stacked. Top-k treats blocks independently, so it joins all leaves whose
    blocks are equally large.
    """
    sparse = _TopK.of(compressor)
    if sparse is None:
        groups = Groups.stacks(leaves, largest)
        return groups, [
            _stacked(compressor) if len(group) > 1 else compressor for group in groups.indices
        ]
    blocks = {i: sparse.blocks(leaf.shape) for i, leaf in enumerate(leaves) if leaf.size}
    kinds = [
        (kind, blocks[i].size) if leaf.size and (kind := kind_of(leaf, largest)) else None
        for i, leaf in enumerate(leaves)
    ]
    groups = Groups.vectors(leaves, kinds)
    indices = list(groups.indices)
    compressors = [compressor] * len(groups.indices)
    for number, group in enumerate(indices):
        if len(group) > 1:
            indices[number] = tuple(sorted(group, key=lambda i: (blocks[i].count, leaves[i].shape)))
            compressors[number] = _by_blocks(sparse, [blocks[i] for i in indices[number]])
    return dataclasses.replace(groups, indices=tuple(indices)), compressors


def _stacked(compressor: Compressor) -> Compressor:
    """Compresses each array of a stack, into a stack of messages."""

    def encode(stack: Array, key: Array) -> Array:
        return for_each_row(lambda array: compressor.encode(array, key), stack)

    def of_stack(read: Decode) -> Decode:
        def read_all(messages: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
            return for_each_row(lambda one: read(one, shape[1:], dtype, key), messages)

        return read_all

    mask = compressor.mask and of_stack(compressor.mask)
    return Compressor(compressor.name, encode, of_stack(compressor.decode), mask)


def _by_blocks(sparse: _TopK[Blocks], members: Sequence[Blocks]) -> Compressor:
    """Top-k of several joined arrays. The selected values of each are still compressed alone."""
    blocks = JoinedBlocks(tuple((len(list(run)), one) for one, run in itertools.groupby(members)))
    size = blocks.size
    counts = [one.count for one in members]
    values = _stacked(sparse.values)
    stacks = [(len(list(run)), count, sparse.kept(size)) for count, run in itertools.groupby(counts)]
    # Packed alone, each array's indices would end with unused bits, which are counted as traffic.
    counted = sum(sparse.index_bytes(count, size) for count in counts)
    unused = counted - sparse.index_bytes(blocks.count, size)

    def encode(rows: Array, key: Array) -> Array:
        messages = [values.encode(stack, key).ravel() for stack in as_stacks(rows, stacks)]
        return jnp.concatenate([*messages, jnp.zeros(unused, jnp.uint8)])

    def decode(message: Array, shape: Sequence[int], dtype: DTypeLike, key: Array) -> Array:
        sizes = [values.message(jax.ShapeDtypeStruct(stack, dtype)).size for stack in stacks[:-1]]
        pieces = jnp.split(message[: message.size - unused], list(itertools.accumulate(sizes)))
        decoded = [
            values.decode(piece.reshape(stack[0], -1), stack, dtype, key)
            for piece, stack in zip(pieces, stacks, strict=True)
        ]
        return concatenated(decoded).reshape(shape)

    of_each = Compressor(values.name, encode, decode)
    return dataclasses.replace(sparse, blocks=lambda _: blocks, values=of_each).as_compressor("top_k")
