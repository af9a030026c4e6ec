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
        """The number of blocks down and across the matrix."""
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
        """Converts indices [count, k] within blocks to uint32 positions in the flattened array.

        An entry of the padding gets a position past the array's end.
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

    stacks: tuple[tuple[int, Blocks], ...]  # (number of consecutive arrays, the blocks of each)

    @property
    def count(self) -> int:
        """The number of blocks."""
        return sum(num_arrays * layout.count for num_arrays, layout in self.stacks)

    @property
    def size(self) -> int:
        """The number of entries in a block."""
        return self.stacks[0][1].size

    def split(self, array: Array) -> Array:
        """One row for each block: [count, size]."""
        pieces = as_stacks(array, [(num_arrays, layout.entries) for num_arrays, layout in self.stacks])
        rows = []
        for (_, layout), piece in zip(self.stacks, pieces, strict=True):
            rows.append(jax.vmap(layout.split)(piece))
        return concatenated(rows).reshape(self.count, self.size)

    def join(self, blocks: Array, shape: Sequence[int]) -> Array:
        """The inverse of `split`."""
        arrays = [
            jax.vmap(functools.partial(layout.join, shape=[layout.entries]))(rows)
            for layout, rows in self._by_stack(blocks)
        ]
        return concatenated(arrays).reshape(shape)

    def positions(self, indices: Array) -> Array:
        """As `Blocks.positions`."""
        positions_by_stack = []
        start = 0
        end = sum(num_arrays * layout.entries for num_arrays, layout in self.stacks)
        for layout, rows in self._by_stack(indices):
            within = jax.vmap(layout.positions)(rows)
            starts = start + layout.entries * lax.broadcasted_iota(jnp.uint32, rows.shape, 0)
            positions_by_stack.append(jnp.where(within < layout.entries, starts + within, end))
            start += len(rows) * layout.entries
        return concatenated(positions_by_stack).reshape(indices.shape)

    def _by_stack(self, rows: Array) -> list[tuple[Blocks, Array]]:
        """Divides the rows of all blocks among the stacks, each as [arrays, blocks, row length]."""
        pieces = as_stacks(
            rows, [(num_arrays, layout.count, rows.shape[1]) for num_arrays, layout in self.stacks]
        )
        return [(layout, piece) for (_, layout), piece in zip(self.stacks, pieces, strict=True)]


def as_stacks(array: Array, shapes: Sequence[tuple[int, ...]]) -> list[Array]:
    """Cuts the entries of an array into arrays of these shapes."""
    pieces = lax.split(array.ravel(), [math.prod(shape) for shape in shapes])
    return [jnp.reshape(piece, shape) for piece, shape in zip(pieces, shapes, strict=True)]


def _even_part(size: int, maximum: int) -> int:
    """Returns the length of the fewest equal parts, none longer than `maximum`, that cover `size`."""
    num_parts = -(-size // maximum)
    return -(-size // num_parts)


def blockwise(function: Callable[..., Any], *arrays: Array) -> Any:
    """Calls a function that treats the rows of its arguments independently, and returns as many rows.

    If a worker is sharded over several devices (FSDP), each takes its share of the rows. Left to
    itself, XLA would gather the whole array on every device for `top_k`.
    """
    mesh = jax.sharding.get_abstract_mesh()
    axes = inner_axes()
    num_rows = len(arrays[0])
    num_shards = math.prod(mesh.shape[name] for name in axes)
    if not axes or num_rows < num_shards or mesh.explicit_axes or axis.varying_over(arrays):
        return function(*arrays)
    padded = [jnp.pad(array, ((0, -num_rows % num_shards), (0, 0))) for array in arrays]
    by_rows = jax.P(axes)
    mapped = jax.shard_map(
        function, in_specs=by_rows, out_specs=by_rows, axis_names=set(axes), check_vma=False
    )
    return jax.tree.map(lambda result: result[:num_rows], mapped(*padded))
