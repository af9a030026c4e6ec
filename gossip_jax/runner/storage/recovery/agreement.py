"""Compares the processes' models before training, and decides which processes exit on a mismatch.

Arrays are first compared by checksums. If those differ, they are compared by *sketches*: a few random
projections, from which the distance between two arrays can be estimated without sending them.
"""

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

_TOLERANCE = 1e-5  # relative to an array's norm; a dtype's epsilon replaces it if that is larger
_PROJECTIONS = 8
_BLOCK = 2**14  # the number of values that are projected at a time
# Attention masks hold values this large, which would dominate a sketch. So a sketch reads them as -1.
_EXTREME = 1e30
_MISSING = ("missing", 0)  # the summary of an array that a process lacks

Leaf = ArrayLike | jax.ShapeDtypeStruct


class RefusedError(Stopped, ValueError):
    """All processes have found that they cannot train together."""

    exit_code = 2


def refuse(processes: ProcessGroup, message: str, culprits: Collection[int]) -> NoReturn:
    """Raises ValueError in all processes, or only in the `culprits` that are joining a live run.

    The `culprits` are the IDs of the processes that differ. If none of them is joining, all processes
    raise `RefusedError`. Otherwise the others wait until the coordinator restarts them.
    """
    joining_culprits = set(culprits) & set(processes.newcomers)
    if not joining_culprits:
        raise RefusedError(message)
    # The joining culprits skip this loop, so its barrier blocks the others until they are restarted.
    while processes.ids[processes.rank] not in joining_culprits:
        processes.barrier("the refusal of a process")
    raise ValueError(message)


def require_same_arrays(processes: ProcessGroup, trees: Mapping[str, object]) -> None:
    """Compares pytrees across processes, up to rounding. All processes must call it.

    The trees can differ because a task may read its weights from each process's disk.

    Args:
      processes: the processes.
      trees: pytrees by label. Their leaves are arrays, or shapes and dtypes if the values may differ.

    Raises:
      ValueError: an array differs; the message names the first one. See `refuse`.
    """
    local_leaves = {
        f"{label}{name}": leaf
        for label, tree in trees.items()
        for name, leaf in leaves.by_name(tree).items()
    }
    local_summaries = {name: _summary(leaf) for name, leaf in local_leaves.items()}
    summaries_by_rank = processes.gather(
        local_summaries, dict[str, tuple[str, int]], "the model's checksums"
    )
    # The reference is the first process that is not joining a live run.
    reference_rank = next(
        rank for rank, process in enumerate(processes.ids) if process not in processes.newcomers
    )
    reference = f"process {processes.ids[reference_rank]}"
    reference_summaries = summaries_by_rank[reference_rank]
    remedy = "give all the same task and weights"
    # The dtypes and shapes must be equal. The checksums are compared below.
    for process, summaries in zip(processes.ids, summaries_by_rank, strict=True):
        for name in reference_summaries | summaries:
            expected, _ = reference_summaries.get(name, _MISSING)
            actual, _ = summaries.get(name, _MISSING)
            if actual != expected:
                text = f"{name} is {actual} in process {process}, and {expected} in {reference}"
                refuse(processes, f"{text}: {remedy}", [process])

    # Rounding may explain unequal checksums, so such arrays are compared by their sketches.
    unequal = []
    for name, summary in reference_summaries.items():
        if any(summaries[name] != summary for summaries in summaries_by_rank):
            unequal.append(name)
    if not unequal:
        return
    local_sketches = [_sketch(on_host(local_leaves[name])) for name in unequal]
    sketches_by_rank = processes.gather(
        local_sketches, list[tuple[float, list[float]]], "the model's values"
    )
    reference_sketches = sketches_by_rank[reference_rank]
    for process, sketches in zip(processes.ids, sketches_by_rank, strict=True):
        for name, reference_sketch, sketch in zip(unequal, reference_sketches, sketches, strict=True):
            tolerance, reference_projections = reference_sketch
            _, projections = sketch
            # The root mean square of the projections' differences estimates the Euclidean distance.
            distance = np.sqrt(np.mean(np.subtract(reference_projections, projections) ** 2))
            if distance > tolerance:
                text = f"{name} has other values in process {process} than in {reference}"
                refuse(processes, f"{text}: {remedy}", [process])


def _summary(leaf: Leaf) -> tuple[str, int]:
    """Returns the dtype and shape, and a checksum of the values, or 0 if the leaf has no values."""
    if isinstance(leaf, jax.ShapeDtypeStruct):
        return f"{leaf.dtype}{list(leaf.shape)}", 0
    array = on_host(leaf)
    return f"{array.dtype}{list(array.shape)}", xxhash.xxh32_intdigest(packing.as_bytes(array).data)


def _sketch(array: np.ndarray) -> tuple[float, list[float]]:
    """Returns the largest distance that rounding explains, and random projections of the array.

    An array of integers or Booleans must match exactly, so it gets a distance of 0, and its checksum as
    the only projection.
    """
    if not jnp.issubdtype(array.dtype, jnp.inexact):
        _, checksum = _summary(array)
        return 0.0, [checksum]
    flat = np.ascontiguousarray(array).reshape(-1)
    flat = flat.view(np.real(flat).dtype)  # a complex number becomes two real ones
    rng = np.random.RandomState(0)  # unlike a Generator's, its stream is the same in every NumPy
    directions = rng.standard_normal((_PROJECTIONS, min(flat.size, _BLOCK)))
    projections = np.zeros(_PROJECTIONS)
    squared_norm = 0.0
    for start in range(0, flat.size, _BLOCK):
        block = flat[start : start + _BLOCK].astype(np.float64)
        block[~(np.abs(block) < _EXTREME)] = -1.0  # the negation also selects NaN
        # All blocks share the directions. Without random factors for each block, differences in two
        # blocks could cancel, and blocks that have changed places would go unnoticed.
        projections += rng.standard_normal(_PROJECTIONS) * (directions[:, : block.size] @ block)
        squared_norm += float(block @ block)
    relative_tolerance = max(_TOLERANCE, float(jnp.finfo(flat.dtype).eps))
    return relative_tolerance * squared_norm**0.5, projections.tolist()
