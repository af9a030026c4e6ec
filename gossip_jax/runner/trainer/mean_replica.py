"""Forms the mean replica of the active workers, and their consensus distance.

Forming it sends parameters, so across hosts a validation leaves it out if it costs too much. Under
`--wire-bits`, the final mean between hosts is an estimate that takes a quarter of the bytes.

On the accelerators of one process, no replica leaves the devices. On CPUs, NumPy compares them, since
it reads the same memory and compiles nothing. Several processes compare checksums.

The *active* workers are those that are neither lost nor isolated. A *coded* mean is quantised for
sending, as `--wire-bits` asks.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax import exchange
from gossip_jax._base import _buckets, axis
from gossip_jax._base._typing import Values
from gossip_jax._base.wire import at_least_float32
from gossip_jax._training import metrics
from gossip_jax._training.training import WorkerState
from gossip_jax.exchange import _lattice, _lattice_mean
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.programs.scoring import Model
from gossip_jax.runner.trainer.progress.state import (
    MeanReplica,
    Progress,
    bytes_of_mean,
)
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.runner.util.packing import digest

_PART_BYTES = 2**26  # A replica with more bytes is averaged in parts, to bound temporary memory


def of(setup: RunSpec, progress: Progress) -> MeanReplica:
    """Returns the mean at a run's end, and forms it if necessary. All processes must call it."""
    mean = progress.mean or _form(setup, progress, is_final=True)
    assert mean is not None
    return mean


def to_validate(setup: RunSpec, progress: Progress) -> MeanReplica | None:
    """Returns the mean after an epoch, or None if it costs too much. All processes must call it."""
    return _form(setup, progress, is_final=progress.epoch == setup.config.training.epochs)


def is_final_coded(setup: RunSpec) -> bool:
    """Returns whether `--wire-bits` quantises the final mean, provided that the replicas allow it.

    It does not if a worker has several devices: quantising joins all arrays, which would gather them.
    """
    has_wire_bits = bool(setup.config.protocol_options.get("wire_bits"))
    return (
        has_wire_bits
        and setup.engine.processes.spans_hosts
        and setup.config.training.devices_per_worker == 1
    )


def _form(setup: RunSpec, progress: Progress, is_final: bool) -> MeanReplica | None:
    """Forms the mean replica. Before the run's end, returns None if the run cannot afford its bytes."""
    engine = setup.engine
    placement = engine.program.placement
    state = progress.state
    rows = engine.rows(progress.workers)
    compare = _common_on_host if _uses_host(engine) else _common
    models = (state.params, state.model_state)
    # `common_params` is None unless all active workers have the same parameters.
    common_params, are_states_equal = compare(engine, models, progress.workers)
    sent = engine.worker_state  # the parts of a worker's state that must travel
    if common_params is not None:
        sent = sent._replace(params=())
    may_skip = not is_final and setup.config.training.evaluate_mean == "auto"
    if may_skip and engine.processes.spans_hosts:
        cost = bytes_of_mean(sent, len(engine.workers), engine.processes.size)
        if cost and not setup.log.other_bytes.can_afford(cost, progress.traffic):
            return None

    count_bytes(setup, sent._replace(params=()))  # `_averaged` counts those of the parameters
    weights = setup.mean_weights(progress)
    if weights is not None:
        weights = weights[progress.workers]
    model_state = state.model_state
    if placement.has_several_processes:  # Gathering takes few messages, however many leaves there are.
        model_state = placement.gather(model_state)
    takes_first_state = are_states_equal or not engine.settings.averages_statistics
    if takes_first_state or not jax.tree.leaves(model_state):
        model_state = row_of(engine, model_state, rows[0])
    else:
        model_state = metrics.mean_replica(select(model_state, rows), weights)
    model_state = _placed(engine, engine.program.local, model_state)

    if common_params is None:
        # Each worker decodes a coded mean relative to its own replica. An isolated worker's may be too
        # far away for that, so the mean is coded only if no worker is isolated.
        may_code = is_final and is_final_coded(setup) and len(rows) == len(engine.workers)
        return _averaged(setup, progress, weights, may_code)._replace(model_state=model_state)
    # All workers have the mean's parameters, so those that also have its model state equal it.
    if are_states_equal:
        equal_to_mean = tuple(progress.workers)
    elif takes_first_state:
        equal_to_mean = tuple(progress.workers[:1])
    else:
        equal_to_mean = ()
    return MeanReplica(common_params, model_state, 0.0, equal_to_mean)  # the consensus distance is 0


class Formed(NamedTuple):
    """A mean replica that was formed within a program."""

    model: Model
    distance: Array  # the consensus distance
    are_equal: Array  # bool: whether all workers have this very model


def in_program(models: Model, averages_statistics: bool) -> Formed:
    """Forms the mean of all workers' stacked models, which count equally, within a larger program.

    The model state is the workers' mean if `averages_statistics`, and otherwise the first worker's.
    """
    params, model_state = models
    are_params_equal, are_states_equal = _are_equal(models)
    are_equal = are_params_equal & are_states_equal
    mean, distance = _mean_and_distance(params, weights=None, reuses_mean=False)
    # If the replicas are equal, the first is taken, since their computed mean might be rounded.
    mean = optax.tree.where(are_params_equal, _row(params, 0), mean)
    mean_state = _row(model_state, 0)
    if averages_statistics:
        mean_state = optax.tree.where(are_equal, mean_state, metrics.mean_replica(model_state))
    return Formed((mean, mean_state), jnp.where(are_params_equal, 0, distance), are_equal)


def count_bytes(setup: RunSpec, sent: WorkerState, is_coded: bool = False) -> None:
    """Counts the bytes of a mean between hosts, given what it reads of one worker's state."""
    engine = setup.engine
    if engine.processes.spans_hosts:
        sent_bytes = bytes_of_mean(sent, len(engine.workers), engine.processes.size, is_coded)
        setup.log.other_bytes.add(sent_bytes)


def distances_by_layer(setup: RunSpec, progress: Progress) -> dict[str, float]:
    """Returns each layer's consensus distance. All processes must call it."""
    shapes = setup.engine.worker_state._replace(model_state={})
    weights = setup.mean_weights(progress)
    if weights is not None:
        weights = weights[progress.workers]
    active = select(progress.state.params, setup.engine.rows(progress.workers))
    count_bytes(setup, shapes)
    distances = {}
    # An array that holds several layers is split along axis 1, which follows that of the workers.
    holds_layers = setup.config.task.stacked(shapes.params)
    for name, layer in measurements.layers_by_name(active, holds_layers, axis=1).items():
        center = metrics.mean_replica(layer, weights)
        distances[f"consensus_distance/{name}"] = float(metrics.consensus_distance(layer, center))
    return distances


def row_of(engine: Engine, stacked: PyTree, row: int) -> PyTree:
    """Returns a copy of one row of stacked values, which are this process's or on its host."""
    if _uses_host(engine):
        return jax.tree.map(lambda leaf: _on_host(engine, leaf)[row, ...].copy(), stacked)
    select_row = engine.program.jit(_row, static_argnums=1)
    return select_row(stacked, row) if jax.tree.leaves(stacked) else stacked


def _averaged(
    setup: RunSpec, progress: Progress, weights: np.ndarray | None, may_code: bool
) -> MeanReplica:
    """Returns the mean of the active workers' parameters, without a model state.

    With `may_code`, a part with large float arrays is coded first, and sent exactly if that fails.
    """
    engine = setup.engine
    leaves, structure = jax.tree.flatten(progress.state.params)
    shapes = jax.tree.leaves(engine.worker_state.params)
    part_bytes = _buckets.part_bytes(leaves, _PART_BYTES * len(engine.workers))
    means: dict[int, Array] = {}  # by the index of the leaf
    distances: list[float] = []  # one for each part; their squares add up
    is_coded = False
    for part in _buckets.parts(leaves, part_bytes):
        indices = sorted(part)
        active = select([leaves[index] for index in indices], engine.rows(progress.workers))
        sent = WorkerState([shapes[index] for index in indices], (), ())  # only these parameters
        averaged = None
        if may_code and any(_lattice.is_coded(leaf) for leaf in sent.params):
            count_bytes(setup, sent, is_coded=True)
            averaged = _coded_mean(engine, active, weights)
        if averaged is None:
            count_bytes(setup, sent)
            averaged = _exact_mean(engine, active, weights)
        else:
            is_coded = True
        mean, distance = averaged
        means.update(zip(indices, mean, strict=True))
        distances.append(distance)
        engine.trim()
    params = structure.unflatten([means[index] for index in range(len(leaves))])
    return MeanReplica(params, None, math.hypot(*distances), is_coded=is_coded)


def _exact_mean(
    engine: Engine, stacked: list[Array], weights: np.ndarray | None
) -> tuple[list[Array], float]:
    """Returns the mean of stacked arrays, and their consensus distance."""
    placement = engine.program.placement
    # Across processes, the metrics join arrays into few messages, for which they must not be traced.
    measure = _mean_and_distance if placement.has_several_processes else _in_one_program
    # The distance is measured from this very mean if that is weighted, or costly to send again.
    reuses_mean = engine.processes.spans_hosts or weights is not None
    mean, distance = measure(stacked, weights, reuses_mean)
    return _placed(engine, placement, mean), float(distance)


def _mean_and_distance(
    stacked: PyTree, weights: Values | None, reuses_mean: bool
) -> tuple[PyTree, Array]:
    mean = jax.block_until_ready(metrics.mean_replica(stacked, weights))
    return mean, metrics.consensus_distance(stacked, mean if reuses_mean else None)


_in_one_program = jax.jit(_mean_and_distance, static_argnums=2)


def _coded_mean(
    engine: Engine, stacked: list[Array], weights: np.ndarray | None
) -> tuple[list[Array], float] | None:
    """Returns the coded mean of arrays [W, ...], and their consensus distance.

    The result is None unless all workers decode the same bits.
    """
    program = engine.program
    num_workers = len(engine.workers)
    weights = np.ones(num_workers, np.float32) if weights is None else weights / weights.mean()
    # `portable` makes the function compile equally in all processes.
    mapped = program.placement.map(program.step.portable(_estimate), in_axes=(0, None))
    estimates, distances = jax.block_until_ready(mapped(stacked, program.placement.share(weights)))
    mean, _ = _common_on_host(engine, (estimates, ()), engine.workers)
    if not mean:
        return None
    # All workers have computed the same distance.
    return mean, float(program.local.gather(program.to_local(distances))[0])


def _estimate(leaves: list[Array], weights: Array) -> tuple[list[Array], Array]:
    """Returns a worker's estimate of the mean, and the consensus distance. Small arrays are exact."""
    floats = {
        index: leaf for index, leaf in enumerate(leaves) if jnp.issubdtype(leaf.dtype, jnp.inexact)
    }
    large = {index: leaf for index, leaf in floats.items() if _lattice.is_coded(leaf)}
    small = {index: at_least_float32(leaf) for index, leaf in floats.items() if index not in large}
    coded = _lattice_mean.estimate(list(large.values()), weights[axis.worker_index()], "workers")
    means = exchange.mean(small, "workers", weights=weights) | dict(zip(large, coded, strict=True))
    mean = [means.get(index, leaf).astype(leaf.dtype) for index, leaf in enumerate(leaves)]
    return mean, metrics.consensus_distance(leaves, mean, axis_name="workers")


def _uses_host(engine: Engine) -> bool:
    """Returns whether replicas are compared and indexed with NumPy, and not on the devices."""
    return axis.is_on_cpu() or engine.processes.size > 1


def _placed(engine: Engine, placement: gj.Placement, tree: PyTree) -> PyTree:
    """Puts one replica's values on the first local worker if `_uses_host`, and else on all workers."""
    if _uses_host(engine):
        return layout.on_local_worker(placement, tree)
    return layout.for_all_workers(placement, tree)


def _common(engine: Engine, models: Model, active: Sequence[int]) -> tuple[PyTree, bool]:
    """Returns the active workers' parameters if all are equal, and whether their model states are.

    If the parameters differ or are not finite, the result is (None, False).
    """
    rows = engine.rows(active)
    is_active = None
    if len(rows) < len(engine.workers):
        is_active = np.isin(np.arange(len(engine.workers)), rows)
    compare = engine.program.jit(_are_equal, static_argnums=2)
    are_params_equal, are_states_equal = jax.device_get(compare(models, is_active, rows[0]))
    if not are_params_equal:
        return None, False
    params, _ = models
    common_params = _placed(engine, engine.program.local, row_of(engine, params, rows[0]))
    return common_params, bool(are_states_equal)


def _are_equal(models: Model, is_active: Array | None = None, first: int = 0) -> list[Array]:
    """Returns two flags, for the parameters and the model state: are the active rows finite and equal?

    A tree that holds random keys never counts as equal.

    Args:
      models: stacked models.
      is_active: bool [W], or None if all rows count.
      first: an active row.
    """

    def of_leaf(leaf: Array) -> Array:
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            return jnp.bool(False)
        matches = (leaf == leaf[first][None]) & jnp.isfinite(leaf)
        return matches.all(axis=range(1, leaf.ndim)).all(where=is_active)

    def of_tree(tree: PyTree) -> Array:
        return jnp.array([of_leaf(leaf) for leaf in jax.tree.leaves(tree)], bool).all()

    return [of_tree(tree) for tree in models]


def _row(stacked: PyTree, row: int) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[row], stacked)


def _common_on_host(engine: Engine, models: Model, active: Sequence[int]) -> tuple[PyTree, bool]:
    """Returns the active workers' parameters if all are equal, and whether their model states are.

    Unlike `_common`, it compares with NumPy, and by checksums between processes.
    """
    rows = [row for row, worker in enumerate(engine.local_workers) if worker in active]
    params, model_state = (_equal_rows(engine, tree, rows) for tree in engine.program.to_local(models))
    if engine.processes.size > 1:
        digests = [None if leaves is None else digest(leaves) for leaves in (params, model_state)]
        digests_by_rank = engine.processes.barrier("the checksums of the replicas", digests)
        params_digests, state_digests = zip(*digests_by_rank, strict=True)
        if len(set(params_digests)) > 1:
            params = None
        if len(set(state_digests)) > 1:
            model_state = None
    if params is None:
        return None, False
    copies = [  # training overwrites the devices' buffers
        jax.block_until_ready(layout.on_local_worker(engine.program.local, np.array(leaf)))
        for leaf in params
    ]
    return jax.tree.structure(models[0]).unflatten(copies), model_state is not None


def _equal_rows(engine: Engine, stacked: PyTree, rows: list[int]) -> list[np.ndarray] | None:
    """Returns the leaves that some rows have in common.

    The result is None if they differ or are not finite, and for random keys or an empty list of rows.
    """
    common_leaves = []
    for device_leaf in jax.tree.leaves(stacked):
        leaf = _on_host(engine, device_leaf)
        if not (rows and isinstance(leaf, np.ndarray)):
            return None
        first = leaf[rows[0], ...]
        others = rows[1 : len(leaf)]  # fewer, if the workers of a device share a row
        if not (all(np.array_equal(first, leaf[row]) for row in others) and np.isfinite(first).all()):
            return None
        common_leaves.append(first)
    return common_leaves


def _on_host(engine: Engine, leaf: Any) -> Any:
    """Returns a NumPy array, whose indexing compiles nothing. Random keys stay as they are."""
    is_key = jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    return leaf if is_key else engine.program.local.gather(leaf)


def select(stacked: PyTree, rows: list[int]) -> PyTree:
    """Returns the rows of some workers. An array that has no more rows than that is returned whole.

    Either all its rows are selected, or workers share them, and such workers are selected together.
    """
    return jax.tree.map(lambda leaf: leaf if len(leaf) <= len(rows) else leaf[np.array(rows)], stacked)
