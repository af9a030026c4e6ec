"""Groups of a replica's arrays: code is generated for a group, and a group travels as one message.

A replica is cut into about eight *parts*, which are exchanged one after the other to bound temporary
memory. The arrays of one kind in a part form a *group*. It is joined into a vector for work on single
entries or blocks, and stacked for work on whole arrays, such as a compressor's.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Hashable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.core import Tracer

from gossip_jax._base._mesh import inner_axes, spec_of
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import varying_over

MIN_BYTES = 2**17
"""Up to this size, copying an array into a shared message is cheaper than sending it separately."""
MAX_BYTES = 2**25
"""A larger array stays alone. Over gloo, where each message costs round trips, the size of a part."""
_GROUP_BYTES = 2 * MAX_BYTES  # a part can exceed its size by as much again
_PARTS = 8

Indices = tuple[tuple[int, ...], ...]
"""The indices of the leaves in each group."""


def _bytes(leaf: Array) -> int:
    return leaf.size * leaf.dtype.itemsize


def part_bytes(leaves: Sequence[Array], at_least: int = 0) -> float:
    """The size of a part of a replica: an eighth, but at least `at_least`, or else `MIN_BYTES`."""
    return max(sum(map(_bytes, leaves)) / _PARTS, at_least or MIN_BYTES)


def parts(leaves: Sequence[Array], size: float) -> list[list[int]]:
    """Cuts the indices of leaves into parts of about `size` bytes, or of one larger leaf.

    A shape whose leaves fill a part gets equal parts of its own, for which XLA compiles kernels once.
    """
    by_shape: dict[tuple[int, ...], list[int]] = {}
    for index in sorted(range(len(leaves)), key=lambda index: _bytes(leaves[index])):
        by_shape.setdefault(leaves[index].shape, []).append(index)
    mixed: list[list[int]] = []
    uniform: list[list[int]] = []
    filled = size
    for alike in by_shape.values():
        total = sum(_bytes(leaves[index]) for index in alike)
        if len(alike) > 1 and total >= size:
            length = math.ceil(len(alike) / int(total / size + 0.25))
            uniform += [alike[start : start + length] for start in range(0, len(alike), length)]
            continue
        if filled >= size:
            mixed.append([])
            filled = 0
        mixed[-1] += alike
        filled += total
    return mixed + uniform


def assign(
    leaves: Sequence[Array], kinds: Sequence[Hashable | None], limit: int = MAX_BYTES
) -> Indices:
    """Fills groups of up to `limit` bytes with leaves of equal kind. Kind None stays alone."""
    groups: list[list[int]] = []
    unfilled: dict[Hashable, tuple[list[int], int]] = {}
    for index, (leaf, kind) in enumerate(zip(leaves, kinds, strict=True)):
        if kind is None or (size := _bytes(leaf)) > MAX_BYTES:
            groups.append([index])
            continue
        group, filled = unfilled.get(kind, (None, 0))
        if group is None or filled + size > limit:
            group = []
            filled = 0
            groups.append(group)
        group.append(index)
        unfilled[kind] = group, filled + size
    return tuple(map(tuple, groups))


def kind_of(leaf: Array, largest: float = MAX_BYTES) -> Hashable | None:
    """What one worker's arrays must share to be joined. None if this one is to stay alone."""
    # Joining an array that is sharded within a worker would gather it first.
    if _bytes(leaf) > largest or inner_axes() or any(spec_of(leaf)):
        return None
    return leaf.dtype, varying_over(leaf)


@dataclasses.dataclass(frozen=True)
class Groups:
    """Converts between leaves and one array for each group. A leaf that is alone stays as it is."""

    indices: Indices
    shapes: tuple[tuple[int, ...], ...]  # of the leaves
    lengths: tuple[int, ...] | None  # that the leaves take in their vectors; None for stacks

    @classmethod
    def vectors(
        cls,
        leaves: Sequence[Array],
        kinds: Sequence[Hashable | None],
        lengths: Sequence[int] | None = None,
    ) -> Groups:
        """Leaves of one kind are flattened, padded with zeros to their `lengths`, and concatenated."""
        lengths = [leaf.size for leaf in leaves] if lengths is None else lengths
        return cls(
            assign(leaves, kinds, _GROUP_BYTES), tuple(leaf.shape for leaf in leaves), tuple(lengths)
        )

    @classmethod
    def stacks(cls, leaves: Sequence[Array], largest: float = MAX_BYTES) -> Groups:
        """Leaves of one kind and shape, of up to `largest` bytes, are stacked on a new first axis."""
        kinds = [(kind := kind_of(leaf, largest)) and (kind, leaf.shape) for leaf in leaves]
        return cls(assign(leaves, kinds, _GROUP_BYTES), tuple(leaf.shape for leaf in leaves), None)

    def of_one_kind(self, kinds: Sequence[Hashable | None]) -> Groups:
        """Keeps the groups whose leaves share one of these kinds. All other leaves stay alone."""
        indices: list[tuple[int, ...]] = []
        for group in self.indices:
            found = {kinds[index] for index in group}
            indices += [group] if len(found) == 1 and None not in found else zip(group)
        return dataclasses.replace(self, indices=tuple(sorted(indices)))

    def regroup(self, arrays: Sequence[Array], kept: Groups) -> list[Array]:
        """Converts the arrays of these groups to those of a result of `of_one_kind`."""
        found = dict(zip(self.indices, arrays, strict=True))
        if len(kept.indices) > len(found):
            found |= {(index,): leaf for index, leaf in enumerate(self.split(arrays))}
        return [found[group] for group in kept.indices]

    def join(self, leaves: Sequence[Array]) -> list[Array]:
        """Returns the array of each group."""

        def padded(index: int) -> Array:
            padding = self.lengths[index] - leaves[index].size if self.lengths else 0
            return jnp.pad(leaves[index].ravel(), (0, padding)) if padding else leaves[index]

        def joined(group: tuple[int, ...]) -> Array:
            whole = concatenated(list(map(padded, group)))
            return whole if self.lengths else whole.reshape(len(group), *self.shapes[group[0]])

        return [leaves[group[0]] if len(group) == 1 else joined(group) for group in self.indices]

    def split(self, arrays: Sequence[Array]) -> list[Array]:
        """Inverts `join`."""

        @functools.cache
        def hidden(offset: int) -> Array:
            # XLA compiles equal kernels once. The offset is hidden in an irregular vector: a scalar, a
            # range or a repeated number would be fused, and give the leaf a kernel of its own.
            vector = lax.optimization_barrier(np.array([offset, 1, 0], np.uint32))
            return lax.index_in_dim(vector, 0, keepdims=False)

        leaves: dict[int, Array] = {}
        for group, array in zip(self.indices, arrays, strict=True):
            if len(group) == 1:
                leaves[group[0]] = array
                continue
            start = 0
            for index in group:
                size = math.prod(self.shapes[index]) if self.lengths else 1
                piece = lax.dynamic_slice_in_dim(array, hidden(start), size)
                leaves[index] = piece.reshape(self.shapes[index])
                start += self.lengths[index] if self.lengths else 1
        return [leaves[index] for index in range(len(leaves))]


def concatenated(arrays: Sequence[Array]) -> Array:
    """The entries of all arrays, as a vector."""
    # Joined as rows. On CPU, XLA fuses a concatenation along the first axis with the operations that
    # made its operands, and then runs all of those for every entry.
    return lax.concatenate([lax.reshape(one, (1, one.size)) for one in arrays], 1).ravel()


def for_each_row(function: Callable[..., PyTree], *stacks: Array) -> PyTree:
    """Maps a function over stacks as a batch, or in a loop if JAX cannot batch it (a callback)."""
    try:
        return jax.vmap(function)(*stacks)
    except NotImplementedError:
        return lax.map(lambda rows: function(*rows), stacks)


def spans_processes(leaf: object) -> bool:
    """Whether a leaf is an array that is partly on other processes' devices."""
    return isinstance(leaf, Array) and not isinstance(leaf, Tracer) and not leaf.is_fully_addressable


def of_stacked(leaves: Sequence[Array]) -> Indices:
    """Assigns stacked leaves [W, ...] to groups. Only rows that cross processes are packed."""

    def kind(leaf: Array) -> Hashable | None:
        if not spans_processes(leaf) or not isinstance(sharding := leaf.sharding, jax.NamedSharding):
            return None
        if leaf.is_fully_replicated or not leaf.size or jnp.issubdtype(leaf.dtype, jax.dtypes.extended):
            return None
        return (
            (leaf.dtype, len(leaf), sharding.mesh, sharding.spec[0]) if _has_whole_rows(leaf) else None
        )

    return assign(leaves, [kind(leaf) for leaf in leaves])


def of_small_rows(leaves: Sequence[Array]) -> Indices:
    """Groups small stacked leaves: NumPy arrays, JAX arrays and tracers alike, so that sums agree."""

    def kind(leaf: Array) -> Hashable | None:
        is_small = 0 < _bytes(leaf) <= MIN_BYTES * len(leaf)
        return (leaf.dtype, spec_of(leaf)[:1]) if is_small and _has_whole_rows(leaf) else None

    return assign(leaves, [kind(leaf) for leaf in leaves])


def _has_whole_rows(leaf: Array) -> bool:
    """False if a stacked leaf is sharded within a worker, so that flattening would gather it first."""
    if isinstance(leaf, Tracer | np.ndarray):
        return not any(spec_of(leaf)[1:])
    return leaf.sharding.shard_shape(leaf.shape)[1:] == leaf.shape[1:]


def join_rows(leaves: Sequence[Array]) -> Array:
    """Packs stacked leaves into one array [W, n]. A single leaf is returned as it is."""
    if len(leaves) == 1:
        return leaves[0]
    return jnp.concatenate([leaf.reshape(len(leaf), -1) for leaf in leaves], axis=1)


def by_group[Result: (Array, np.ndarray)](
    function: Callable[[list[Array]], Result], leaves: Sequence[Array], groups: Indices
) -> list[Result]:
    """Returns a result for each stacked leaf, from one call of `function` for each group of leaves.

    It returns what `join_rows` would make of the results: all rows [W, n], or one row [n].
    """
    results: dict[int, Result] = {}
    for group in groups:
        joined = function([leaves[index] for index in group])
        start = 0
        if len(group) == 1:
            results[group[0]] = joined
            continue
        for index in group:
            shape = leaves[index].shape[1:]
            end = start + math.prod(shape)
            results[index] = joined[..., start:end].reshape(*joined.shape[:-1], *shape)
            start = end
    return [results[index] for index in range(len(leaves))]
