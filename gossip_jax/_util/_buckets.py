"""Buckets: leaves that share one collective, so that they pay a network's latency once."""

from collections.abc import Hashable, Sequence
from typing import TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.core import Tracer

MAX_BYTES = 2**25
"""The size of a bucket, and so of the copy that packing makes. A larger leaf is not packed."""

Buckets = tuple[tuple[int, ...], ...]
"""The indices of the leaves in each bucket."""

_Array = TypeVar("_Array", Array, np.ndarray)


def assign(leaves: Sequence[Array], kinds: Sequence[Hashable | None]) -> Buckets:
    """Fills buckets, in order, with leaves of equal kind. A leaf of kind None stays alone."""
    buckets: list[list[int]] = []
    unfilled: dict[Hashable, tuple[list[int], int]] = {}
    for index, (leaf, kind) in enumerate(zip(leaves, kinds, strict=True)):
        if kind is None or (size := leaf.size * leaf.dtype.itemsize) > MAX_BYTES:
            buckets.append([index])
            continue
        bucket, filled = unfilled.get(kind, (None, 0))
        if bucket is None or filled + size > MAX_BYTES:
            bucket, filled = [], 0
            buckets.append(bucket)
        bucket.append(index)
        unfilled[kind] = bucket, filled + size
    return tuple(map(tuple, buckets))


def spans_processes(leaf: object) -> bool:
    """Whether a leaf is an array that is partly on other processes' devices."""
    return isinstance(leaf, Array) and not isinstance(leaf, Tracer) and not leaf.is_fully_addressable


def of_stacked(leaves: Sequence[Array]) -> Buckets:
    """Assigns stacked leaves [W, ...] to buckets. Only rows that cross processes are packed."""

    def kind(leaf: Array) -> Hashable | None:
        if not spans_processes(leaf) or not isinstance(sharding := leaf.sharding, jax.NamedSharding):
            return None
        if leaf.is_fully_replicated or not leaf.size or jnp.issubdtype(leaf.dtype, jax.dtypes.extended):
            return None
        # Flattening a leaf that is sharded within a worker would gather it first.
        has_whole_rows = sharding.shard_shape(leaf.shape)[1:] == leaf.shape[1:]
        return (leaf.dtype, len(leaf), sharding.mesh, sharding.spec[0]) if has_whole_rows else None

    return assign(leaves, [kind(leaf) for leaf in leaves])


def join_rows(leaves: Sequence[Array]) -> Array:
    """Packs stacked leaves into one array [W, n]. A single leaf is returned as it is."""
    if len(leaves) == 1:
        return leaves[0]
    return jnp.concatenate([leaf.reshape(len(leaf), -1) for leaf in leaves], axis=1)


def split_rows(joined: _Array, leaves: Sequence[Array]) -> list[_Array]:
    """Inverts `join_rows(leaves)`: for all rows [W, n], or for one row [n]."""
    if len(leaves) == 1:
        return [joined]
    ends = np.cumsum([0, *(leaf.size // len(leaf) for leaf in leaves)])
    return [
        joined[..., start:end].reshape(*joined.shape[:-1], *leaf.shape[1:])
        for leaf, start, end in zip(leaves, ends, ends[1:], strict=False)
    ]
