"""Examples that stay on the devices, so that only their indices travel."""

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import jax
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import PyTree

_WITHOUT_A_LIMIT = 2**30  # bytes that may stay on a device that does not say how much memory it has


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Rows:
    """Examples whose arrays are flattened to [n] or [n, size]. A TPU would pad an image's last axes."""

    leaves: list[Array]
    structure: Any = dataclasses.field(metadata={"static": True})  # a PyTreeDef
    # The shape of each array of a single example, before it was flattened.
    shapes: tuple[tuple[int, ...], ...] = dataclasses.field(metadata={"static": True})

    @classmethod
    def of(cls, examples: PyTree, num_axes: int) -> Rows:
        """Flattens examples whose first `num_axes` axes index them."""
        leaves, structure = jax.tree.flatten(examples)
        shapes = tuple(leaf.shape[num_axes:] for leaf in leaves)
        flat = [
            leaf.reshape(*leaf.shape[:num_axes], math.prod(shape)) if len(shape) > 1 else leaf
            for leaf, shape in zip(leaves, shapes, strict=True)
        ]
        return cls(flat, structure, shapes)

    def take(self, indices: Array) -> PyTree:
        """Returns the examples at `indices`, int [B], as a batch with the original shapes."""
        return self._unflattened(leaf[indices] for leaf in self.leaves)

    def slice(self, start: ArrayLike, size: int) -> PyTree:
        """Returns a batch of consecutive examples, which needs no gather."""
        return self._unflattened(lax.dynamic_slice_in_dim(leaf, start, size) for leaf in self.leaves)

    def _unflattened(self, leaves: Iterable[Array]) -> PyTree:
        pairs = zip(leaves, self.shapes, strict=True)
        return self.structure.unflatten(leaf.reshape(len(leaf), *shape) for leaf, shape in pairs)


class Indexed(NamedTuple):
    """The batches of K steps, as indices into a worker's examples."""

    rows: Rows
    indices: Array  # int32 [K, B]


def batch_at(batches: Indexed | PyTree, index: Array) -> PyTree:
    """Returns one of a worker's K batches, which are `Indexed` or arrays [K, B, ...]."""
    if isinstance(batches, Indexed):
        return batches.rows.take(batches.indices[index])
    return jax.tree.map(lambda leaf: leaf[index], batches)


def fits(size: int, free: float) -> bool:
    """Returns whether `size` bytes of data may stay on a device: they may take half of what is free."""
    return size <= (free / 2 if math.isfinite(free) else _WITHOUT_A_LIMIT)


class Resident:
    """Caches a run's `Rows` on the devices, by the `id` of the datasets that they were made from."""

    def __init__(self) -> None:
        self._placed: dict[tuple[int, ...], tuple[Sequence[PyTree], Rows]] = {}

    def get(self, *sets: PyTree) -> Rows | None:
        """Returns the rows of these very objects, if they are on the devices."""
        entry = self._placed.get(_key(sets))
        if entry is None:
            return None
        _, rows = entry
        return rows

    def put(self, rows: Rows, *sets: PyTree) -> None:
        """Stores rows. It also holds their sets, so that no other object can get the same IDs."""
        self._placed[_key(sets)] = sets, rows

    def drop(self, *sets: PyTree) -> None:
        """Forgets rows."""
        self._placed.pop(_key(sets), None)


def _key(sets: Sequence[PyTree]) -> tuple[int, ...]:
    return tuple(id(examples) for examples in sets)
