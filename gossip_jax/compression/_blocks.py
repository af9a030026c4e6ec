"""Cutting an array into equal blocks, flat chunks or tiles, and working on them block by block."""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax._base import axis
from gossip_jax._base._buckets import concatenated
from gossip_jax._base._mesh import inner_axes


@dataclasses.dataclass(frozen=True)
class Blocks:
    """An array viewed as a matrix, padded with zeros and cut into blocks of `height` by `width`."""

    rows: int
    columns: int
    height: int
    width: int

    @classmethod
    def chunks(cls, shape: Sequence[int], chunk: int | None) -> Blocks:
        """Runs of `chunk` entries of the flattened array; one block if `chunk` is None."""
        size = math.prod(shape)
        return cls(1, size, 1, min(chunk or size, size))

    @classmethod
    def tiles(cls, shape: Sequence[int], tile: int) -> Blocks:
        """Tiles of at most `tile` by `tile` of the matrix [..., last axis]; a vector is one row.

        A side that `tile` does not divide is cut evenly, so that there is next to no padding.
        """
        rows = math.prod(shape[:-1])
        columns = math.prod(shape[-1:])
        return cls(rows, columns, _even_part(rows, tile), _even_part(columns, tile))

    @property
    def _grid(self) -> tuple[int, int]:
        return -(-self.rows // self.height), -(-self.columns // self.width)

    @property
    def count(self) -> int:
        """The number of blocks."""
        return math.prod(self._grid)

    @property
    def size(self) -> int:
        """The number of entries in a block."""
        return self.height * self.width

    @property
    def entries(self) -> int:
        """The number of entries in the array."""
        return self.rows * self.columns

    def split(self, array: Array) -> Array:
        """One row for each block: [count, size]."""
        down, across = self._grid
        padding = (0, down * self.height - self.rows), (0, across * self.width - self.columns)
        matrix = jnp.pad(array.reshape(self.rows, self.columns), padding)
        blocks = matrix.reshape(down, self.height, across, self.width).swapaxes(1, 2)
        return blocks.reshape(self.count, self.size)

    def join(self, blocks: Array, shape: Sequence[int]) -> Array:
        """The inverse of `split`."""
        down, across = self._grid
        matrix = blocks.reshape(down, across, self.height, self.width).swapaxes(1, 2)
        matrix = matrix.reshape(down * self.height, across * self.width)
        return matrix[: self.rows, : self.columns].reshape(shape)

    def positions(self, indices: Array) -> Array:
        """Converts indices [count, k] within blocks to uint32 ones in the flattened array.

        Those of padding are past its end.
        """
        block = lax.broadcasted_iota(jnp.uint32, indices.shape, 0)
        indices = indices.astype(jnp.uint32)
        across = np.uint32(self._grid[1])
        width = np.uint32(self.width)
        row = lax.div(block, across) * self.height + lax.div(indices, width)
        column = lax.rem(block, across) * width + lax.rem(indices, width)
        return jnp.where(column < self.columns, row * self.columns + column, self.entries)


@dataclasses.dataclass(frozen=True)
class JoinedBlocks:
    """Like `Blocks`, for a vector that holds several flattened arrays with equally large blocks."""

    stacks: tuple[tuple[int, Blocks], ...]  # how many arrays in a row are cut alike, and how

    @property
    def count(self) -> int:
        """The number of blocks."""
        return sum(number * one.count for number, one in self.stacks)

    @property
    def size(self) -> int:
        """The number of entries in a block."""
        return self.stacks[0][1].size

    def split(self, array: Array) -> Array:
        """One row for each block: [count, size]."""
        pieces = as_stacks(array, [(number, one.entries) for number, one in self.stacks])
        rows = [jax.vmap(one.split)(piece) for (_, one), piece in zip(self.stacks, pieces, strict=True)]
        return concatenated(rows).reshape(self.count, self.size)

    def join(self, blocks: Array, shape: Sequence[int]) -> Array:
        """The inverse of `split`."""
        arrays = [
            jax.vmap(functools.partial(one.join, shape=[one.entries]))(rows)
            for one, rows in self._by_stack(blocks)
        ]
        return concatenated(arrays).reshape(shape)

    def positions(self, indices: Array) -> Array:
        """As `Blocks.positions`."""
        found = []
        start = 0
        end = sum(number * one.entries for number, one in self.stacks)
        for one, rows in self._by_stack(indices):
            within = jax.vmap(one.positions)(rows)
            starts = start + one.entries * lax.broadcasted_iota(jnp.uint32, rows.shape, 0)
            found.append(jnp.where(within < one.entries, starts + within, end))
            start += len(rows) * one.entries
        return concatenated(found).reshape(indices.shape)

    def _by_stack(self, rows: Array) -> list[tuple[Blocks, Array]]:
        pieces = as_stacks(rows, [(number, one.count, rows.shape[1]) for number, one in self.stacks])
        return [(one, piece) for (_, one), piece in zip(self.stacks, pieces, strict=True)]


def as_stacks(array: Array, shapes: Sequence[tuple[int, ...]]) -> list[Array]:
    """Cuts the entries of an array into arrays of these shapes."""
    return list(map(jnp.reshape, lax.split(array.ravel(), list(map(math.prod, shapes))), shapes))


def _even_part(size: int, most: int) -> int:
    parts = -(-size // most)
    return -(-size // parts)


def blockwise(function: Callable[..., Any], *arrays: Array) -> Any:
    """Calls a function that treats the rows of its arguments independently, and returns as many rows.

    If a worker is sharded over several devices (FSDP), each takes its share of the rows. Left to
    itself, XLA would gather the whole array on every device for `top_k`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    axes = inner_axes()
    count = len(arrays[0])
    shards = math.prod(mesh.shape[name] for name in axes)
    if not axes or count < shards or mesh.explicit_axes or axis.varying_over(arrays):
        return function(*arrays)
    padded = [jnp.pad(array, ((0, -count % shards), (0, 0))) for array in arrays]
    rows = jax.P(axes)
    mapped = jax.shard_map(
        function, in_specs=rows, out_specs=rows, axis_names=set(axes), check_vma=False
    )
    return jax.tree.map(lambda result: result[:count], mapped(*padded))
