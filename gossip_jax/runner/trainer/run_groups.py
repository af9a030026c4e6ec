"""Groups of runs that train in one program: which runs may form one, and how it is evaluated.

A group's runs share their compiled steps and their length. They may differ in their seeds, their
traced settings, their rounds and their shards. While they train, their states are stacked [W, S, ...].
"""

import operator
from collections.abc import Hashable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import PyTree

from gossip_jax._base import axis
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import drawn_rounds, evaluation, mean_replica
from gossip_jax.runner.trainer.devices import capacity, resident
from gossip_jax.runner.trainer.devices.resident import Rows
from gossip_jax.runner.trainer.evaluation import Evaluated
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.scoring import Model, Scored
from gossip_jax.runner.trainer.progress.state import MeanReplica, Progress
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.tracing.traces import signature
from gossip_jax.runner.util import xla

_MAY_DIFFER = {
    *("seed", "shards", "dirichlet_alpha", "init_from", "origin", "on_nan", "derived_defaults"),
    *("p", "alpha", "period", "peers", "graph", "routes"),  # as far as the rounds keep their signature
    *("momentum", "optimizer_args"),  # as far as the program stays the same
}
_MOST_BY_DEFAULT = 64  # larger groups would keep a first result waiting for little gain


def kind_of(setup: Setup) -> Hashable | None:
    """Returns a key that is equal for runs that can train together, or None if the run cannot."""
    config = setup.config
    # These give each run its own launches, or change the graph of one run.
    if config.exchanges_apart or config.faults.on_nan in ("isolate", "restart"):
        return None
    free = _MAY_DIFFER | config.traced.keys()
    settings = {name: value for name, value in config.settings().items() if name not in free}
    shapes = drawn_rounds.signature_of_rounds(setup), signature(setup.batches.batch)
    averaged = config.communication.share_statistics and config["period"]  # timed for all runs alike
    sizes = setup.updates_per_epoch, data.number_of(setup.validation)
    program = config.compiled(), setup.program.step.usage._replace(code=())
    return config.source, program, repr(settings), shapes, sizes, averaged, config.varies("alpha")


def default_size(setup: Setup) -> int:
    """Returns how many runs like this one it takes to fill a device.

    Code on the host may keep a state from call to call, so runs with a stream, a source or a controller
    of the user's train alone.
    """
    if not setup.batches.is_in_memory or setup.config.communication.controller is not None:
        return 1
    count = setup.program.workload(setup.batches.batch).workers_at_once
    return min(max(count // setup.program.placement.workers_per_device, 1), _MOST_BY_DEFAULT)


def stacked(setup: Setup, runs: Sequence[Progress]) -> WorkerState:
    """Returns a copy of a group's states, [W, S, ...]. A single run's state stays as it is."""
    if len(runs) == 1:
        return runs[0].state
    return setup.program.jit(_stack, compiler_options=xla.quick_to_compile())([x.state for x in runs])


def unstacked(setup: Setup, state: WorkerState, count: int) -> list[WorkerState]:
    """Inverts `stacked` for so many runs."""
    if count == 1:
        return [state]
    if axis.is_on_cpu():  # a program for all runs would take longer to compile than these launches take
        of_run = setup.program.jit(_of_run, compiler_options=xla.for_small_program())
        return [of_run(state, run) for run in range(count)]
    unstack = setup.program.jit(_unstack, static_argnums=1, compiler_options=xla.quick_to_compile())
    return unstack(state, count)


def _stack(states: list[WorkerState]) -> WorkerState:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves, axis=1), *states)


def _of_run(stacked: PyTree, run: Array | int) -> PyTree:
    return jax.tree.map(lambda leaf: lax.dynamic_index_in_dim(leaf, run, 1, keepdims=False), stacked)


def _unstack(state: WorkerState, count: int) -> list[WorkerState]:
    return [_of_run(state, run) for run in range(count)]


class _Evaluation(NamedTuple):
    """The evaluation of one run of a group, or with a leading axis, of all its runs."""

    mean: mean_replica.Formed
    of_workers: Scored
    of_mean: Scored


def evaluate(
    setups: Sequence[Setup], runs: Sequence[Progress], sets: Sequence[PyTree]
) -> Sequence[Evaluated | None]:
    """Forms the mean replica of each run, and scores it and the workers on that run's set of examples.

    That takes one launch. The result is None for each run if they must be evaluated one by one.
    """
    first = setups[0]
    distinct = {id(examples): examples for examples in sets}
    rows = None
    if len(runs) > 1 and all(map(_counts_all_workers_equally, setups, runs)):
        rows = _rows(first, list(distinct.values()))
    if rows is None:
        return [None] * len(runs)

    program = first.program
    size = data.number_of(sets[0])
    start_of_set = {key: index * size for index, key in enumerate(distinct)}
    starts = np.array([start_of_set[id(examples)] for examples in sets], np.int32)
    options = xla.compiler_options(program.placement.devices[0].platform)
    launch = program.jit(_evaluate, program.scorer, static_argnums=(4, 5), compiler_options=options)
    states = stacked(first, runs)
    models = (states.params, states.model_state)
    of_group = launch(models, rows, starts, program.frozen, size, first.config.averages_statistics)
    if runs[0].epoch < first.config.training.epochs:  # only the final mean replica is kept
        of_group = of_group._replace(mean=of_group.mean._replace(model=(None, None)))
    of_group = jax.device_get(of_group)

    evaluated = []
    for run, setup in enumerate(setups):
        own: _Evaluation = jax.tree.map(operator.itemgetter(run), of_group)
        mean_sums = program.scorer.sums_in(own.of_mean)
        worker_sums = mean_sums if own.mean.are_equal else program.scorer.sums_in(own.of_workers)
        params, model_state = own.mean.model
        mean = MeanReplica(params, model_state, float(own.mean.distance))
        scores = evaluation.scores_of(setup, worker_sums, mean_sums[0])
        evaluated.append(Evaluated(mean, scores))
    return evaluated


def _counts_all_workers_equally(setup: Setup, progress: Progress) -> bool:
    return not progress.isolated and setup.mean_weights(progress) is None


def _rows(setup: Setup, sets: Sequence[PyTree]) -> Rows | None:
    """Returns sets of examples laid end to end on the devices, if they can stay there."""
    rows = setup.resident.get(sets[0], *sets)
    if rows is not None:
        return rows
    if isinstance(sets[0], data.LazyExamples) or setup.config.training.devices_per_worker > 1:
        return None
    program = setup.program
    used = sum(program.memory[0]) if program.memory else 0
    if not resident.fits(capacity.num_bytes(sets), capacity.free(program.local, setup.host, used)):
        return None
    rows = program.local.share(Rows.of(jax.tree.map(lambda *parts: np.concatenate(parts), *sets), 1))
    setup.resident.put(rows, sets[0], *sets)  # the key differs from that of a run's own copy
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
    """Evaluates one run at a time, so that a group needs no more memory for it than a single run."""

    def of_run(run: Array) -> _Evaluation:
        own = _of_run(models, run)
        mean = mean_replica.in_program(own, averages_statistics)
        scored = scorer.in_program(own, mean.model, mean.are_equal, rows, starts[run], size, frozen)
        return _Evaluation(mean, *scored)

    return lax.map(of_run, jnp.arange(len(starts)))
