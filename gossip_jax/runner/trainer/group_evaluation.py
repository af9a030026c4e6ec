"""Evaluates all runs of a group in one launch."""

import operator
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import evaluation, mean_replica, run_groups
from gossip_jax.runner.trainer.devices import capacity, resident
from gossip_jax.runner.trainer.devices.resident import Rows
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.evaluation import Evaluated
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.scoring import Model, Scored
from gossip_jax.runner.trainer.progress.state import MeanReplica, Progress, common, position_of
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util import xla

# `Engine.resident` caches examples on the devices under the sets that they came from. This extra key
# distinguishes joined sets from the copy of one set.
_JOINED = object()


class _Evaluation(NamedTuple):
    """The evaluation of one run of a group, or with a leading axis, of all its runs."""

    mean: mean_replica.Formed
    of_workers: Scored  # the scores of the batches, which `Scorer.sums_in` adds up
    of_mean: Scored


def evaluate(
    group: RunGroup, runs: Sequence[Progress], sets: Sequence[PyTree]
) -> Sequence[Evaluated | None]:
    """Forms the mean replica of each run, and scores it and the workers on that run's set of examples.

    The result is None for each run if the runs must be evaluated one by one.
    """
    engine = group.engine
    distinct = {id(examples): examples for examples in sets}  # runs may share a set
    rows = None
    if len(runs) > 1 and all(map(_counts_all_workers_equally, group.members, runs)):
        rows = _joined_on_devices(engine, list(distinct.values()))
    if rows is None:
        return [None] * len(runs)

    program = engine.program
    set_size = common(data.number_of(examples) for examples in sets)
    start_of_set = {key: index * set_size for index, key in enumerate(distinct)}
    starts = np.array([start_of_set[id(examples)] for examples in sets], np.int32)
    options = xla.compiler_options(program.placement.devices[0].platform)
    launch = program.jit(_evaluate, program.scorer, static_argnums=(4, 5), compiler_options=options)
    states = run_groups.stacked(engine, runs)
    models = (states.params, states.model_state)
    group_result = launch(
        models, rows, starts, program.frozen, set_size, engine.settings.averages_statistics
    )
    # Only the final mean replica is fetched. An earlier one has None for its parameters and its state.
    if position_of(runs).epoch < engine.settings.epochs:
        group_result = group_result._replace(mean=group_result.mean._replace(model=(None, None)))
    group_result = jax.device_get(group_result)

    evaluated = []
    for run, setup in enumerate(group.members):
        run_result: _Evaluation = jax.tree.map(operator.itemgetter(run), group_result)
        mean_sums = program.scorer.sums_in(run_result.of_mean)
        worker_sums = (
            mean_sums if run_result.mean.are_equal else program.scorer.sums_in(run_result.of_workers)
        )
        params, model_state = run_result.mean.model
        mean = MeanReplica(params, model_state, float(run_result.mean.distance))
        # Every device has scored the mean replica, so all rows of `mean_sums` are equal.
        scores = evaluation.scores_of(setup, worker_sums, mean_sums[0])
        evaluated.append(Evaluated(mean, scores))
    return evaluated


def _counts_all_workers_equally(setup: RunSpec, progress: Progress) -> bool:
    return not progress.isolated and setup.mean_weights(progress) is None


def _joined_on_devices(engine: Engine, sets: Sequence[PyTree]) -> Rows | None:
    """Returns sets of examples laid end to end on the devices, or None if they cannot stay there."""
    rows = engine.resident.get(_JOINED, *sets)
    if rows is not None:
        return rows
    is_lazy = any(isinstance(examples, data.LazyExamples) for examples in sets)
    if is_lazy or engine.settings.devices_per_worker > 1:
        return None
    program = engine.program
    # `memory` is a pair: the held and temporary bytes of a device, and the host's memory.
    used_bytes = sum(program.memory[0]) if program.memory else 0
    if not resident.fits(
        capacity.num_bytes(sets), capacity.free(program.local, engine.host, used_bytes)
    ):
        return None
    joined = jax.tree.map(lambda *parts: np.concatenate(parts), *sets)
    rows = program.local.share(Rows.of(joined, 1))
    engine.resident.put(rows, _JOINED, *sets)
    return rows


def _evaluate(
    scorer: scoring.Scorer,
    models: Model,
    rows: Rows,
    starts: Array,
    frozen: PyTree,
    size: int,
    averages_statistics: bool,
) -> _Evaluation:
    """Evaluates one run at a time, so that a group needs no more memory for it than a single run.

    The leaves of `models` are [W, runs, ...]. `rows` holds all sets end to end, and each run is scored
    on the `size` examples from its entry of `starts`, int [runs].
    """

    def of_run(run: Array) -> _Evaluation:
        workers = run_groups.select_run(models, run)
        mean = mean_replica.in_program(workers, averages_statistics)
        scored = scorer.in_program(workers, mean.model, mean.are_equal, rows, starts[run], size, frozen)
        return _Evaluation(mean, *scored)

    return lax.map(of_run, jnp.arange(len(starts)))
