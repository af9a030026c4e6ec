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
    """Examples whose arrays are flat: [n] or [n, size]. A TPU would pad an image's last two axes."""

    leaves: list[Array]
    structure: Any = dataclasses.field(metadata={"static": True})  # a PyTreeDef
    shapes: tuple[tuple[int, ...], ...] = dataclasses.field(metadata={"static": True})  # of one

    @classmethod
    def of(cls, examples: PyTree, num_axes: int) -> Rows:
        """Flattens examples that are indexed by so many leading axes."""
        leaves, structure = jax.tree.flatten(examples)
        shapes = tuple(leaf.shape[num_axes:] for leaf in leaves)
        flat = [
            leaf.reshape(*leaf.shape[:num_axes], math.prod(shape)) if len(shape) > 1 else leaf
            for leaf, shape in zip(leaves, shapes, strict=True)
        ]
        return cls(flat, structure, shapes)

    def take(self, indices: Array) -> PyTree:
        """Returns a batch of one worker's examples."""
        return self._unflattened(leaf[indices] for leaf in self.leaves)

    def slice(self, start: ArrayLike, size: int) -> PyTree:
        """Returns a batch of consecutive examples, which needs no gather."""
        return self._unflattened(lax.dynamic_slice_in_dim(leaf, start, size) for leaf in self.leaves)

    def _unflattened(self, leaves: Iterable[Array]) -> PyTree:
        pairs = zip(leaves, self.shapes, strict=True)
        return self.structure.unflatten(leaf.reshape(len(leaf), *shape) for leaf, shape in pairs)


class Indexed(NamedTuple):
    """The batches of K steps, as places in a worker's examples."""

    rows: Rows
    indices: Array  # int32 [K, B]


def batch_at(batches: Indexed | PyTree, index: Array) -> PyTree:
    """Returns one of a worker's K batches, which are `Indexed` or arrays [K, B, ...]."""
    if isinstance(batches, Indexed):
        return batches.rows.take(batches.indices[index])
    return jax.tree.map(lambda leaf: leaf[index], batches)


def fits(size: int, free: float) -> bool:
    """Returns whether data may stay in so many free bytes. It leaves as much again for the rest."""
    return size <= (free / 2 if math.isfinite(free) else _WITHOUT_A_LIMIT)


class Resident:
    """The `Rows` of a run, by the sets on the host that they were made from. They end with the run."""

    def __init__(self) -> None:
        self._placed: dict[tuple[int, ...], tuple[Sequence[PyTree], Rows]] = {}

    def get(self, *sets: PyTree) -> Rows | None:
        """Returns the rows of these very objects, if they are on the devices."""
        _, rows = self._placed.get(tuple(map(id, sets)), ((), None))
        return rows

    def put(self, rows: Rows, *sets: PyTree) -> None:
        """Keeps rows, and their sets, whose IDs then stay unique."""
        self._placed[*map(id, sets)] = sets, rows

    def drop(self, *sets: PyTree) -> None:
        """Forgets rows."""
        self._placed.pop(tuple(map(id, sets)), None)
