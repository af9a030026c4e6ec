"""Cuts an array into equal blocks, so that top-k can select the entries of each block separately.

A block is either a chunk of the flattened array, or a rectangular tile of a matrix.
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

from gossip_jax._base import axis
from gossip_jax._base._buckets import concatenated
from gossip_jax._base._mesh import inner_axes
from gossip_jax._base.integers import divide_rounding_up


@dataclasses.dataclass(frozen=True)
class Blocks:
    """How an array is cut into blocks. It holds only sizes, and no values.

    The array is viewed as a matrix of `rows` by `columns`, padded with zeros, and cut into blocks of
    `height` by `width`. The blocks, and the entries within each, are numbered row by row.
    """

    rows: int
    columns: int
    height: int
    width: int

    @classmethod
    def chunks(cls, shape: Sequence[int], chunk: int | None) -> Blocks:
        """Cuts the flattened array into blocks of `chunk` entries, or one block if that is None."""
        size = math.prod(shape)
        width = min(chunk, size) if chunk else size
        return cls(rows=1, columns=size, height=1, width=width)

    @classmethod
    def tiles(cls, shape: Sequence[int], tile: int) -> Blocks:
        """Cuts an array into tiles of at most `tile` by `tile` entries.

        The last axis gives the columns, and all other axes together give the rows. If `tile` does not
        divide a side, the tiles become smaller, so that there is next to no padding.
        """
        rows = math.prod(shape[:-1])
        columns = math.prod(shape[-1:])  # 1 for a scalar
        return cls(rows, columns, _even_part(rows, tile), _even_part(columns, tile))

    @property
    def _grid(self) -> tuple[int, int]:
        """The number of blocks down and across the matrix."""
        return divide_rounding_up(self.rows, self.height), divide_rounding_up(self.columns, self.width)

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
        """Returns the array's entries with one row for each block, [count, size]."""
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

        An entry of the padding gets a position past the array's end: the padded rows lie there anyway,
        and the padded columns get the position `entries`.
        """
        block = lax.broadcasted_iota(jnp.uint32, indices.shape, 0)
        indices = indices.astype(jnp.uint32)
        across = np.uint32(self._grid[1])
        width = np.uint32(self.width)
        # The entry's row and column in the matrix are those of its block's corner, plus its offset.
        row = lax.div(block, across) * self.height + lax.div(indices, width)
        column = lax.rem(block, across) * width + lax.rem(indices, width)
        return jnp.where(column < self.columns, row * self.columns + column, self.entries)


@dataclasses.dataclass(frozen=True)
class JoinedBlocks:
    """Like `Blocks`, for a vector that holds several flattened arrays with equally large blocks.

    Attributes:
      stacks: a *stack* is a sequence of consecutive arrays that are cut in the same way, so that one
        `vmap` handles them. Each is a pair of its number of arrays and the `Blocks` of one array.
    """

    stacks: tuple[tuple[int, Blocks], ...]

    @property
    def count(self) -> int:
        """The number of blocks."""
        return sum(num_arrays * layout.count for num_arrays, layout in self.stacks)

    @property
    def size(self) -> int:
        """The number of entries in a block."""
        _, first_layout = self.stacks[0]
        return first_layout.size

    def split(self, array: Array) -> Array:
        """Returns the vector's entries with one row for each block, [count, size]."""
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
        """Converts indices [count, k] within blocks to uint32 positions in the joined vector.

        An entry of the padding gets the position just past the vector's end.
        """
        positions_by_stack = []
        stack_start = 0
        end = sum(num_arrays * layout.entries for num_arrays, layout in self.stacks)
        for layout, rows in self._by_stack(indices):
            in_array = jax.vmap(layout.positions)(rows)
            array_index = lax.broadcasted_iota(jnp.uint32, rows.shape, 0)
            array_start = stack_start + layout.entries * array_index
            in_vector = jnp.where(in_array < layout.entries, array_start + in_array, end)
            positions_by_stack.append(in_vector)
            stack_start += len(rows) * layout.entries
        return concatenated(positions_by_stack).reshape(indices.shape)

    def _by_stack(self, rows: Array) -> list[tuple[Blocks, Array]]:
        """Divides an array [count, n], which has a row for each block, among the stacks.

        Returns each stack's `Blocks`, and its rows as [arrays in the stack, blocks of an array, n].
        """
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
    num_parts = divide_rounding_up(size, maximum)
    return divide_rounding_up(size, num_parts)


def blockwise(function: Callable[..., Any], *arrays: Array) -> Any:
    """Returns `function(*arrays)`, with the rows divided among a worker's devices if it has several.

    Without this, XLA would gather a whole sharded array (FSDP) on every device for `top_k`. The
    function must treat the rows of its arguments independently, and return a row for each.
    """
    mesh = jax.sharding.get_abstract_mesh()
    axes = inner_axes()
    num_rows = len(arrays[0])
    num_shards = math.prod(mesh.shape[name] for name in axes)
    if not axes or num_rows < num_shards:  # there is nothing to divide
        return function(*arrays)
    # The `shard_map` below is used only with automatic sharding, and without `check_vma` around it.
    if mesh.explicit_axes or axis.varying_over(arrays):
        return function(*arrays)
    num_padding_rows = -num_rows % num_shards  # up to a multiple of the number of shards
    padded = [jnp.pad(array, ((0, num_padding_rows), (0, 0))) for array in arrays]
    by_rows = jax.P(axes)
    mapped = jax.shard_map(
        function, in_specs=by_rows, out_specs=by_rows, axis_names=set(axes), check_vma=False
    )
    return jax.tree.map(lambda result: result[:num_rows], mapped(*padded))
