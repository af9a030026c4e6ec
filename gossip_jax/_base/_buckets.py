"""Joins a replica's arrays into buckets, so that an exchange sends and compiles fewer arrays.

A replica is cut into about eight *parts*, which are exchanged one after the other to bound temporary
memory. Within a part, the arrays of one *kind* form a *bucket*, which is one message. Arrays are of one
kind if they have the same dtype and vary over the same mesh axes. A bucket is joined into a vector for
work on single entries or blocks, and stacked for work on whole arrays, such as a compressor's.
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
"""A larger array joins no bucket. This is also a part's size over gloo, where messages are costly."""
_BUCKET_BYTES = 2 * MAX_BYTES  # a part can grow to twice its intended size
_PARTS = 8

Indices = tuple[tuple[int, ...], ...]
"""The indices of the leaves in each bucket."""


def _bytes(leaf: Array) -> int:
    return leaf.size * leaf.dtype.itemsize


def part_bytes(leaves: Sequence[Array], at_least: int = 0) -> float:
    """Returns the size of a part: an eighth of the replica, but no less than `at_least`.

    If `at_least` is 0, the lower bound is `MIN_BYTES`.
    """
    total = sum(_bytes(leaf) for leaf in leaves)
    return max(total / _PARTS, at_least or MIN_BYTES)


def parts(leaves: Sequence[Array], size: float) -> list[list[int]]:
    """Cuts the indices of leaves into parts of about `size` bytes, or of one larger leaf.

    If the leaves of one shape fill a part, they get equal parts without any other shape, so that XLA
    compiles the kernels of those parts only once.
    """
    indices_by_shape: dict[tuple[int, ...], list[int]] = {}
    for index in sorted(range(len(leaves)), key=lambda index: _bytes(leaves[index])):
        indices_by_shape.setdefault(leaves[index].shape, []).append(index)
    mixed_parts: list[list[int]] = []
    uniform_parts: list[list[int]] = []
    # The last mixed part counts as full, so that the first leaf starts a new one.
    last_part_bytes = size
    for indices in indices_by_shape.values():
        shape_bytes = sum(_bytes(leaves[index]) for index in indices)
        if len(indices) > 1 and shape_bytes >= size:
            num_parts = int(shape_bytes / size + 0.25)  # rounds up only from three quarters of a part
            leaves_per_part = math.ceil(len(indices) / num_parts)
            for start in range(0, len(indices), leaves_per_part):
                uniform_parts.append(indices[start : start + leaves_per_part])
            continue
        if last_part_bytes >= size:
            mixed_parts.append([])
            last_part_bytes = 0
        mixed_parts[-1].extend(indices)
        last_part_bytes += shape_bytes
    return mixed_parts + uniform_parts


def assign(
    leaves: Sequence[Array], kinds: Sequence[Hashable | None], limit: int = MAX_BYTES
) -> Indices:
    """Fills buckets of up to `limit` bytes with leaves of equal kind.

    A leaf whose kind is None, or that is larger than `MAX_BYTES`, is alone in its bucket.
    """
    buckets: list[list[int]] = []
    unfilled: dict[Hashable, tuple[list[int], int]] = {}  # each kind's last bucket, and its bytes
    for index, (leaf, kind) in enumerate(zip(leaves, kinds, strict=True)):
        if kind is None or _bytes(leaf) > MAX_BYTES:
            buckets.append([index])
            continue
        leaf_bytes = _bytes(leaf)
        bucket, bucket_bytes = unfilled.get(kind, (None, 0))
        if bucket is None or bucket_bytes + leaf_bytes > limit:
            bucket = []
            bucket_bytes = 0
            buckets.append(bucket)
        bucket.append(index)
        unfilled[kind] = bucket, bucket_bytes + leaf_bytes
    return tuple(tuple(bucket) for bucket in buckets)


def kind_of(leaf: Array, largest: float = MAX_BYTES) -> Hashable | None:
    """Returns what one worker's arrays must share to be joined, or None if this leaf is not joined."""
    # Joining an array that is sharded within a worker would gather it first.
    if _bytes(leaf) > largest or inner_axes() or any(spec_of(leaf)):
        return None
    return leaf.dtype, varying_over(leaf)


@dataclasses.dataclass(frozen=True)
class Buckets:
    """Converts between leaves and one array for each bucket. A leaf that is alone stays as it is.

    Attributes:
      indices: the leaves in each bucket.
      shapes: the shape of each leaf.
      lengths: the length that each leaf takes in its vector, with padding. None if buckets are stacks.
    """

    indices: Indices
    shapes: tuple[tuple[int, ...], ...]
    lengths: tuple[int, ...] | None

    @classmethod
    def vectors(
        cls,
        leaves: Sequence[Array],
        kinds: Sequence[Hashable | None],
        lengths: Sequence[int] | None = None,
    ) -> Buckets:
        """Returns buckets whose leaves are flattened, padded with zeros to `lengths`, and joined."""
        if lengths is None:
            lengths = [leaf.size for leaf in leaves]
        shapes = tuple(leaf.shape for leaf in leaves)
        return cls(assign(leaves, kinds, _BUCKET_BYTES), shapes, tuple(lengths))

    @classmethod
    def stacks(cls, leaves: Sequence[Array], largest: float = MAX_BYTES) -> Buckets:
        """Returns buckets that stack the leaves of one kind and shape.

        A leaf of more than `largest` bytes is alone in its bucket.
        """
        kinds: list[Hashable | None] = []
        for leaf in leaves:
            kind = kind_of(leaf, largest)
            kinds.append(None if kind is None else (kind, leaf.shape))
        shapes = tuple(leaf.shape for leaf in leaves)
        return cls(assign(leaves, kinds, _BUCKET_BYTES), shapes, None)

    def of_one_kind(self, kinds: Sequence[Hashable | None]) -> Buckets:
        """Returns these buckets, with each dissolved into single leaves unless they have one kind.

        `kinds` gives a new kind for each leaf. A leaf whose kind is None dissolves its bucket.
        """
        indices: list[tuple[int, ...]] = []
        for bucket in self.indices:
            bucket_kinds = {kinds[index] for index in bucket}
            if len(bucket_kinds) == 1 and None not in bucket_kinds:
                indices.append(bucket)
            else:
                indices.extend((index,) for index in bucket)
        return dataclasses.replace(self, indices=tuple(sorted(indices)))

    def rebucket(self, arrays: Sequence[Array], target: Buckets) -> list[Array]:
        """Converts the arrays of these buckets to those of `target`, a result of `self.of_one_kind`."""
        array_of = dict(zip(self.indices, arrays, strict=True))
        if len(target.indices) > len(array_of):  # some buckets were dissolved
            for index, leaf in enumerate(self.split(arrays)):
                array_of[(index,)] = leaf
        return [array_of[bucket] for bucket in target.indices]

    def join(self, leaves: Sequence[Array]) -> list[Array]:
        """Returns the array of each bucket."""

        def padded(index: int) -> Array:
            leaf = leaves[index]
            padding = self.lengths[index] - leaf.size if self.lengths else 0
            return jnp.pad(leaf.ravel(), (0, padding)) if padding else leaf

        def joined(bucket: tuple[int, ...]) -> Array:
            if len(bucket) == 1:
                return leaves[bucket[0]]
            vector = concatenated([padded(index) for index in bucket])
            if self.lengths:
                return vector
            return vector.reshape(len(bucket), *self.shapes[bucket[0]])

        return [joined(bucket) for bucket in self.indices]

    def split(self, arrays: Sequence[Array]) -> list[Array]:
        """Returns the leaves in their original order and shapes, given the array of each bucket."""

        @functools.cache
        def opaque(offset: int) -> Array:
            """Hides an offset from XLA, so that slices of equal shape share one compiled kernel."""
            # The vector is irregular on purpose. XLA would fuse a scalar, a range or a repeated number
            # into the slice, and each leaf would then have a separate kernel.
            vector = lax.optimization_barrier(np.array([offset, 1, 0], np.uint32))
            return lax.index_in_dim(vector, 0, keepdims=False)

        leaves: dict[int, Array] = {}
        for bucket, array in zip(self.indices, arrays, strict=True):
            if len(bucket) == 1:
                leaves[bucket[0]] = array
                continue
            start = 0
            for index in bucket:
                if self.lengths:
                    size = math.prod(self.shapes[index])
                    padded_size = self.lengths[index]
                else:  # a leaf is one row of the stack
                    size = padded_size = 1
                piece = lax.dynamic_slice_in_dim(array, opaque(start), size)
                leaves[index] = piece.reshape(self.shapes[index])
                start += padded_size
        return [leaves[index] for index in range(len(leaves))]


def concatenated(arrays: Sequence[Array]) -> Array:
    """Returns the entries of all arrays as one vector."""
    # The arrays are joined as rows. On CPU, XLA fuses a concatenation along the first axis with the
    # operations that made its operands, and then runs all of those operations for every entry.
    rows = [lax.reshape(array, (1, array.size)) for array in arrays]
    return lax.concatenate(rows, 1).ravel()


def for_each_row(function: Callable[..., PyTree], *stacks: Array) -> PyTree:
    """Maps a function over stacks by vmap, or in a loop if vmap fails, as it can for a callback."""
    try:
        return jax.vmap(function)(*stacks)
    except NotImplementedError:
        return lax.map(lambda rows: function(*rows), stacks)


def spans_processes(leaf: object) -> bool:
    """Whether a leaf is an array that is partly on other processes' devices."""
    return isinstance(leaf, Array) and not isinstance(leaf, Tracer) and not leaf.is_fully_addressable


def of_stacked(leaves: Sequence[Array]) -> Indices:
    """Assigns stacked leaves [W, ...] to buckets. Only leaves that span processes are joined."""

    def kind(leaf: Array) -> Hashable | None:
        if not spans_processes(leaf):
            return None
        sharding = leaf.sharding
        if not isinstance(sharding, jax.NamedSharding):
            return None
        if leaf.is_fully_replicated or not leaf.size or jnp.issubdtype(leaf.dtype, jax.dtypes.extended):
            return None
        if not _has_whole_rows(leaf):
            return None
        # Joined leaves must spread their rows over the devices in the same way.
        return leaf.dtype, len(leaf), sharding.mesh, sharding.spec[0]

    return assign(leaves, [kind(leaf) for leaf in leaves])


def of_small_rows(leaves: Sequence[Array]) -> Indices:
    """Assigns stacked leaves [W, ...] to buckets. Only leaves with small rows are joined.

    NumPy arrays, JAX arrays and tracers get the same buckets, so that sums over them agree.
    """

    def kind(leaf: Array) -> Hashable | None:
        is_small = 0 < _bytes(leaf) <= MIN_BYTES * len(leaf)
        if not is_small or not _has_whole_rows(leaf):
            return None
        return leaf.dtype, spec_of(leaf)[:1]  # the dtype, and the sharding of the leading axis

    return assign(leaves, [kind(leaf) for leaf in leaves])


def _has_whole_rows(leaf: Array) -> bool:
    """Whether no row of a stacked leaf is sharded. Flattening a sharded row would gather it first."""
    if isinstance(leaf, Tracer | np.ndarray):
        return not any(spec_of(leaf)[1:])
    return leaf.sharding.shard_shape(leaf.shape)[1:] == leaf.shape[1:]


def join_rows(leaves: Sequence[Array]) -> Array:
    """Packs stacked leaves into one array [W, n]. A single leaf is returned as it is."""
    if len(leaves) == 1:
        return leaves[0]
    return jnp.concatenate([leaf.reshape(len(leaf), -1) for leaf in leaves], axis=1)


def by_bucket[Result: (Array, np.ndarray)](
    function: Callable[[list[Array]], Result], leaves: Sequence[Array], buckets: Indices
) -> list[Result]:
    """Returns a result for each stacked leaf, from one call of `function` for each bucket.

    `function` takes a bucket's leaves, and returns their results as `join_rows` would join them: all
    rows [W, n], or one row [n].
    """
    results: dict[int, Result] = {}
    for bucket in buckets:
        joined = function([leaves[index] for index in bucket])
        if len(bucket) == 1:
            results[bucket[0]] = joined
            continue
        start = 0
        for index in bucket:
            shape = leaves[index].shape[1:]
            end = start + math.prod(shape)
            results[index] = joined[..., start:end].reshape(*joined.shape[:-1], *shape)
            start = end
    return [results[index] for index in range(len(leaves))]
