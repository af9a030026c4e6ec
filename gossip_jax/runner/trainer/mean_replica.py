"""Forms the mean replica of the active workers, and their consensus distance.

Forming it sends parameters, so across hosts a validation leaves it out if it costs too much.

On the accelerators of one process, no replica leaves the devices. On CPUs, NumPy compares them, since
it reads the same memory and compiles nothing. Several processes compare checksums.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import _groups, axis
from gossip_jax._training import metrics
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.progress.state import (
    MeanReplica,
    Progress,
    bytes_of_mean,
)
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.runner.util.packing import digest

_PART_BYTES = 2**26  # of a replica: a larger one is averaged in parts, to bound temporary memory


def of(setup: Setup, progress: Progress) -> MeanReplica:
    """Returns the mean of the active workers, and forms it if necessary. All processes must call it."""
    mean = progress.mean or form(setup, progress, may_skip=False)
    assert mean is not None
    return mean


def form(setup: Setup, progress: Progress, may_skip: bool) -> MeanReplica | None:
    """Forms the mean replica; with `may_skip`, only if the run can afford its bytes."""
    placement, state, rows = setup.program.placement, progress.state, setup.rows(progress.workers)
    common, are_states_equal = (_common_on_host if _uses_host(setup) else _common)(setup, progress)
    is_first_state = are_states_equal or not setup.config.averages_statistics
    if setup.group.spans_hosts:
        cost = bytes_of_mean(
            setup.worker_state, len(setup.workers), setup.group.size, common is not None
        )
        if may_skip and cost and not setup.other_bytes.can_afford(cost, progress.traffic):
            return None
        setup.other_bytes.add(cost)
    model_state, weights = state.model_state, setup.mean_weights(progress)
    weights = None if weights is None else weights[progress.workers]
    if placement.has_several_processes:  # in a few messages, however many leaves it has
        model_state = placement.gather(model_state)
    if is_first_state:
        model_state = row_of(setup, model_state, rows[0])
    else:
        model_state = metrics.mean_replica(select(model_state, rows), weights)
    model_state = _placed(setup, setup.program.local, model_state)
    if common is not None:
        equals = progress.workers if are_states_equal else progress.workers[: int(is_first_state)]
        return MeanReplica(common, model_state, 0.0, (*equals,))
    params, distance = _averaged(setup, state.params, rows, weights)
    return MeanReplica(params, model_state, distance)


def distances_by_layer(setup: Setup, progress: Progress) -> dict[str, float]:
    """Returns each layer's consensus distance. All processes must call it."""
    shapes, weights = setup.worker_state._replace(model_state={}), setup.mean_weights(progress)
    active = select(progress.state.params, setup.rows(progress.workers))
    if setup.group.spans_hosts:
        setup.other_bytes.add(bytes_of_mean(shapes, len(setup.workers), setup.group.size))
    found, stacked = {}, setup.config.task.stacked(shapes.params)
    for name, layer in measurements.layers_by_name(active, stacked, axis=1).items():
        center = metrics.mean_replica(layer, None if weights is None else weights[progress.workers])
        found[f"consensus_distance/{name}"] = float(metrics.consensus_distance(layer, center))
    return found


def row_of(setup: Setup, stacked: PyTree, row: int) -> PyTree:
    """Returns a copy of one row of stacked values, which are this process's or on its host."""
    if _uses_host(setup):
        return jax.tree.map(lambda leaf: _on_host(setup, leaf)[row, ...].copy(), stacked)
    of_row = setup.program.jit(_row, static_argnums=1)
    return of_row(stacked, row) if jax.tree.leaves(stacked) else stacked


def _averaged(
    setup: Setup, stacked: Any, rows: list[int], weights: np.ndarray | None
) -> tuple[Any, float]:
    """Returns the mean of some rows of parameters, and their consensus distance."""
    leaves, structure = jax.tree.flatten(stacked)
    needs_mean = setup.group.spans_hosts or weights is not None
    size = _groups.part_bytes(leaves, _PART_BYTES * len(setup.workers))
    means, distances = dict[int, jax.Array](), list[float]()
    for part in map(sorted, _groups.parts(leaves, size)):
        active = select([leaves[index] for index in part], rows)
        mean = jax.block_until_ready(metrics.mean_replica(active, weights))
        distances.append(float(metrics.consensus_distance(active, mean if needs_mean else None)))
        means.update(zip(part, _placed(setup, setup.program.placement, mean), strict=True))
        setup.trim()
    return structure.unflatten([means[index] for index in range(len(leaves))]), math.hypot(*distances)


def _uses_host(setup: Setup) -> bool:
    return axis.is_on_cpu() or setup.group.size > 1


def _placed(setup: Setup, placement: gj.Placement, tree: PyTree) -> PyTree:
    return (layout.on_local_worker if _uses_host(setup) else layout.for_all_workers)(placement, tree)


def _common(setup: Setup, progress: Progress) -> tuple[PyTree, bool]:
    """Returns the active workers' parameters if all are equal, and whether their model states are."""
    state, rows = progress.state, (*setup.rows(progress.workers),)
    is_active = np.isin(np.arange(len(setup.workers)), rows)
    compare = setup.program.jit(are_equal, static_argnums=2)
    params, model_state = jax.device_get(compare((state.params, state.model_state), is_active, rows[0]))
    if not params:
        return None, False
    return _placed(setup, setup.program.local, row_of(setup, state.params, rows[0])), bool(model_state)


def are_equal(trees: tuple[PyTree, ...], is_active: Array | np.ndarray, first: int) -> list[Array]:
    """Like `_equal_rows`, for each tree."""

    def by_row(leaf: Array) -> Array:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            return jnp.zeros(len(leaf), bool)
        return ((leaf == leaf[first][None]) & jnp.isfinite(leaf)).all(axis=range(1, leaf.ndim))

    every = jnp.ones_like(is_active)
    found = (
        functools.reduce(jnp.logical_and, map(by_row, jax.tree.leaves(one)), every) for one in trees
    )
    return [(is_equal | ~is_active).all() for is_equal in found]


def _row(stacked: PyTree, row: int) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[row], stacked)


def _common_on_host(setup: Setup, progress: Progress) -> tuple[Any, bool]:
    """Like `_common`, with NumPy."""
    state = setup.program.to_local(progress.state._replace(opt_state=None))
    rows = [row for row, worker in enumerate(setup.local_workers) if worker not in progress.isolated]
    params, model_state = local = [
        _equal_rows(setup, tree, rows) for tree in (state.params, state.model_state)
    ]
    if setup.group.size > 1:
        digests = [None if leaves is None else digest(leaves) for leaves in local]
        every = zip(*setup.group.barrier("the checksums of the replicas", digests), strict=True)
        params, model_state = (
            one if len({*of}) == 1 else None for one, of in zip(local, every, strict=True)
        )
    if params is None:
        return None, False
    copies = [  # training overwrites the devices' buffers
        jax.block_until_ready(layout.on_local_worker(setup.program.local, np.array(leaf)))
        for leaf in params
    ]
    return jax.tree.structure(state.params).unflatten(copies), model_state is not None


def _equal_rows(setup: Setup, stacked: Any, rows: list[int]) -> list[np.ndarray] | None:
    """Returns the leaves that some rows have in common; None if they differ, or are not finite."""
    found = []
    for leaf in (_on_host(setup, leaf) for leaf in jax.tree.leaves(stacked)):
        if not (rows and isinstance(leaf, np.ndarray)):
            return None
        found.append(first := leaf[rows[0], ...])
        if not (all(np.array_equal(first, leaf[row]) for row in rows[1:]) and np.isfinite(first).all()):
            return None
    return found


def _on_host(setup: Setup, leaf: Any) -> Any:
    """Returns a NumPy array, whose indexing compiles nothing. Random keys stay as they are."""
    is_key = jax.numpy.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    return leaf if is_key else setup.program.local.gather(leaf)


def select(stacked: Any, rows: list[int]) -> Any:
    """Returns some rows of stacked values."""
    return jax.tree.map(lambda leaf: leaf if len(leaf) == len(rows) else leaf[np.array(rows)], stacked)
