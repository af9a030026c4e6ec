"""How processes compare what they hold before training, and which of them exit if it does not fit."""

from collections.abc import Collection, Mapping
from typing import NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import xxhash
from jax.typing import ArrayLike

from gossip_jax.runner.storage import leaves
from gossip_jax.runner.tasks.fingerprints.hashing import on_host
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.util import packing
from gossip_jax.runner.util.interrupts import Stopped

_TOLERANCE = 1e-5  # relative to an array's norm; for narrow dtypes, their resolution
_PROJECTIONS = 8
_BLOCK = 1 << 14
_EXTREME = 1e30  # masks hold such values, which would hide all others

Leaf = ArrayLike | jax.ShapeDtypeStruct


class RefusedError(Stopped, ValueError):
    """All processes have found that they cannot train together."""

    exit_code = 2


def refuse(group: ProcessGroup, message: str, culprits: Collection[int]) -> NoReturn:
    """Raises ValueError in all processes, or only in the `culprits` that are joining a live run.

    In that case the others wait, until the coordinator restarts them without those.
    """
    leaving = set(culprits) & set(group.newcomers)
    if not leaving:
        raise RefusedError(message)
    while group.processes[group.rank] not in leaving:
        group.barrier("the refusal of a process")
    raise ValueError(message)


def require_same_arrays(group: ProcessGroup, trees: Mapping[str, object]) -> None:
    """Compares pytrees across processes, up to rounding. All processes must call it.

    A task may read its weights from each one's disk.

    Args:
      group: the processes.
      trees: by name; of arrays, or of their shapes and dtypes if the values may differ.

    Raises:
      ValueError: it names the first array that differs. See `refuse`.
    """
    own = {
        f"{label}{name}": leaf
        for label, tree in trees.items()
        for name, leaf in leaves.by_name(tree).items()
    }
    summaries = {name: _summary(leaf) for name, leaf in own.items()}
    every = group.gather(summaries, dict[str, tuple[str, int]], "the model's checksums")
    first = next(rank for rank, one in enumerate(group.processes) if one not in group.newcomers)
    reference = f"process {group.processes[first]}"
    remedy = "give all the same task and weights"
    for process, found in zip(group.processes, every, strict=True):
        for name in every[first] | found:
            expected, kind = (one.get(name, ("missing",))[0] for one in (every[first], found))
            if kind != expected:
                text = f"{name} is {kind} in process {process}, and {expected} in {reference}"
                refuse(group, f"{text}: {remedy}", [process])
    unequal = [name for name in every[first] if len({one[name] for one in every}) > 1]
    if not unequal:
        return
    sketches = [_sketch(on_host(own[name])) for name in unequal]
    gathered = group.gather(sketches, list[tuple[float, list[float]]], "the model's values")
    for process, found in zip(group.processes, gathered, strict=True):
        for name, (allowed, ours), (_, theirs) in zip(unequal, gathered[first], found, strict=True):
            if np.sqrt(np.mean(np.subtract(ours, theirs) ** 2)) > allowed:
                text = f"{name} has other values in process {process} than in {reference}"
                refuse(group, f"{text}: {remedy}", [process])


def _summary(leaf: Leaf) -> tuple[str, int]:
    """Returns the dtype and shape, and a checksum of the values."""
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return f"{leaf.dtype}{list(leaf.shape)}", 0
    array = on_host(leaf)
    return f"{array.dtype}{list(array.shape)}", xxhash.xxh32_intdigest(packing.as_bytes(array).data)


def _sketch(array: np.ndarray) -> tuple[float, list[float]]:
    """Returns the distance that rounding explains, and random projections, which keep distances."""
    if not jnp.issubdtype(array.dtype, jnp.inexact):
        return 0.0, [_summary(array)[1]]
    flat = np.ascontiguousarray(array).reshape(-1)
    flat = flat.view(np.real(flat).dtype)
    rng = np.random.RandomState(0)  # unlike a Generator's, its stream is the same in every NumPy
    directions = rng.standard_normal((_PROJECTIONS, min(flat.size, _BLOCK)))
    projections = np.zeros(_PROJECTIONS)
    squares = 0.0
    for start in range(0, flat.size, _BLOCK):
        block = flat[start : start + _BLOCK].astype(np.float64)
        block[~(np.abs(block) < _EXTREME)] = -1.0
        projections += rng.standard_normal(_PROJECTIONS) * (directions[:, : block.size] @ block)
        squares += float(block @ block)
    return max(_TOLERANCE, float(jnp.finfo(flat.dtype).eps)) * squares**0.5, projections.tolist()
