"""Evaluates the workers and their mean replica: after an epoch, and at the end of a run.

Each process scores its own workers, and only the scores travel. Equal replicas share one score, and
processes with the same data divide that work.

A model's *sums* are one vector: its scores added up over the batches, and last the number of examples
or other units. The *active* workers are those that are neither lost nor isolated.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import user_objects
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.user.indexed import ReadingStopped
from gossip_jax.runner.trainer import mean_replica
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result, Speed
from gossip_jax.runner.trainer.progress.state import (
    Epoch,
    EpochLoss,
    MeanReplica,
    Progress,
    Scores,
)
from gossip_jax.runner.trainer.setup import RunSpec, init_arguments
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.schedules import traffic


class Evaluated(NamedTuple):
    """A run's mean replica and scores, if they were computed together with those of other runs."""

    mean: MeanReplica
    scores: Scores


def measure(
    setup: RunSpec,
    progress: Progress,
    loss: EpochLoss,
    reported: Scores | None = None,
    known: Evaluated | None = None,
) -> Epoch:
    """Validates the active workers after an epoch, if that is due. All processes must call it.

    Args:
      setup: the run.
      progress: its progress, whose `state` may be None if the scores are `reported`.
      loss: the epoch's training loss.
      reported: the validation scores, if the workers have scored themselves.
      known: the evaluation on the validation set, if a group has made it.
    """
    engine = setup.engine
    if not engine.is_validated(progress.epoch):
        return Epoch(progress, None)
    if known:
        mean, scored = known
    else:
        # `to_validate` also returns None if forming the mean would send too many bytes.
        mean = None if progress.state is None else mean_replica.to_validate(setup, progress)
        if reported is None:
            scored = _score(setup, progress.state, mean, setup.validation)
        elif mean is None:
            scored = reported._replace(of_mean=None)
        else:
            scored = reported._replace(of_mean=_score(setup, None, mean, setup.validation).of_mean)

    steps = engine.steps_after(progress.epoch)
    previous = progress.metrics
    # `mean_age` counts the steps since the mean replica was last scored.
    last_mean_step = 0 if previous is None else previous.updates - previous.mean_age
    worker_losses = [worker.mean_and_largest() for worker in loss.of_workers]
    worker_scores = {name: _of_all_workers(engine, row) for name, row in scored.by_metric.items()}
    measured = EpochMetrics(
        epoch=progress.epoch,
        updates=steps,
        training_loss=loss.mean,
        scores=_validation_scores(scored, engine.rows(progress.workers)),
        consensus_distance=math.nan if mean is None else mean.distance,
        exchanges=_exchanges(progress),
        bytes_sent_per_worker=float(progress.traffic.bytes_sent.mean()),
        seconds=progress.seconds,
        other_bytes_sent_per_worker=setup.log.other_bytes.per_worker,
        mean_age=steps - last_mean_step if mean is None else 0,
        bytes_needed_per_worker=_bytes_needed(progress),
        worker_scores=worker_scores,
        measurements=(loss.means | _of_state(setup, progress, mean is not None)) or None,
        diverged=progress.diverged,
        examples=progress.examples,
        units=progress.units or None,
        worker_training_loss=[mean_loss for mean_loss, _ in worker_losses] or None,
        worker_largest_loss=[largest for _, largest in worker_losses] or None,
        speed=_speed(setup, progress, scored),
    )
    # Forming the mean again is costly across processes. A single process saves its memory instead.
    is_last = progress.epoch == engine.settings.epochs
    holds_mean = engine.program.placement.has_several_processes or is_last
    progress = progress._replace(mean=mean if holds_mean else None, scores=None if reported else scored)
    return Epoch(progress._replace(metrics=measured), measured)


def _validation_scores(scored: Scores, active_rows: list[int]) -> dict[str, float]:
    """Returns `EpochMetrics.scores`: the active workers' mean and range, and the mean replica's."""
    scores = {}
    for name, values in scored.by_metric.items():
        active = values[active_rows]
        if scored.counts is None:  # all workers were scored on the same examples
            average = active.mean()
        else:
            average = np.average(active, weights=scored.counts[active_rows])
        scores[f"validation_{name}_mean"] = float(average)
        scores[f"validation_{name}_min"] = float(active.min())
        scores[f"validation_{name}_max"] = float(active.max())
    mean_replica_scores = scored.of_mean or dict.fromkeys(scored.by_metric, math.nan)
    for name, score in mean_replica_scores.items():
        scores[f"validation_{name}_aggregate"] = score
    return scores


def _speed(setup: RunSpec, progress: Progress, scored: Scores) -> Speed | None:
    """Returns the speed since the last validation. An epoch that is validated again keeps its speed."""
    timesheet = setup.engine.timesheet
    totals = scored.timesheets if setup.engine.processes.size > 1 else [timesheet.totals()]
    speed = timesheet.report(setup.log.speed, totals)
    previous = progress.metrics
    if speed is None and previous is not None and previous.epoch == progress.epoch:
        return previous.speed
    return speed


def _of_state(setup: RunSpec, progress: Progress, has_mean: bool) -> dict[str, float]:
    """Returns the measurements that are taken at a validation. All processes must call it.

    These are the values that the protocol reports, as means over the active workers; p and α, if they
    vary; and with `--layer-metrics`, each layer's consensus distance, if the mean replica was formed.
    """
    engine = setup.engine
    measured: dict[str, float] = {}
    # These are the parts of the optimizer's state that have a method `report`.
    reporting = None if progress.state is None else measurements.reporting(progress.state.opt_state)
    if reporting:
        stacked = jax.vmap(measurements.reported)(engine.program.to_local(reporting))
        local = {name: values.tolist() for name, values in stacked.items()}
        values_by_rank = engine.processes.barrier("the protocol's values", local)
        for name in values_by_rank[0]:
            rows = [value for process_values in values_by_rank for value in process_values[name]]
            worker_values = layout.for_each_worker(np.array(rows, float), len(engine.workers))
            measured[name] = float(worker_values[engine.rows(progress.workers)].mean())
    for name in user_objects.RATES:  # p and α
        rate = setup.log.control.at(name, np.array([engine.steps_done(progress)]))
        if rate is not None:  # it is not constant
            measured.setdefault(f"protocol_{name}", rate.item())
    if setup.config.training.layer_metrics and has_mean:
        measured |= mean_replica.distances_by_layer(setup, progress)
    return measured


def _of_all_workers(engine: Engine, present_scores: np.ndarray | float) -> list[float]:
    """Returns a score for each of the W workers, with NaN for the lost ones."""
    scores = np.full(engine.settings.num_workers, np.nan)
    scores[list(engine.workers)] = present_scores
    return scores.tolist()


def _exchanges(progress: Progress) -> float:
    """Returns the number of exchanges so far as an int, or NaN if it is unknown."""
    count = progress.traffic.exchanges
    return count if math.isnan(count) else int(count)


def _bytes_needed(progress: Progress) -> float | None:
    """Returns the part of a worker's mean bytes sent that its contacts need, or None if unknown."""
    needed = float(progress.traffic.bytes_needed.mean())
    return None if np.isnan(needed) else needed


def result(setup: RunSpec, progress: Progress, known: Evaluated | None = None) -> Result:
    """Evaluates a finished run on the test set, unless that is `known`. All processes must call it."""
    num_workers = setup.config.training.workers
    mean = mean_replica.of(setup, progress)
    # The last validation's scores serve again if it scored the test set, and the mean replica too.
    scored = progress.scores
    if known:
        scored = known.scores
    elif scored is None or scored.of_mean is None or setup.test is not setup.validation:
        scored = _score(setup, progress.state, mean, setup.test)
    assert scored.of_mean is not None
    scores = _test_scores(setup, scored.by_metric, scored.of_mean)
    steps = setup.engine.steps_after(progress.epoch)
    bytes_sent = float(progress.traffic.bytes_sent.mean())
    num_gradients = setup.engine.program.step.num_gradients(steps)
    all_reduce = traffic.expected_all_reduce(num_workers, mean.params, num_gradients)
    all_reduce_bytes = max(float(all_reduce.bytes_sent.mean()), 1.0)
    needed = _bytes_needed(progress)
    return Result(
        scores=scores,
        consensus_distance=mean.distance,
        exchanges=_exchanges(progress),
        bytes_sent_per_worker=bytes_sent,
        share_of_all_reduce_bytes=bytes_sent / all_reduce_bytes,
        bytes_needed_per_worker=needed,
        needed_share_of_all_reduce_bytes=None if needed is None else needed / all_reduce_bytes,
        updates=steps,
        updates_per_second=steps / progress.seconds,
        other_bytes_sent_per_worker=setup.log.other_bytes.per_worker,
        is_mean_coded=mean.is_coded,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(setup.engine.worker_state.params)),
    )


def _test_scores(
    setup: RunSpec, of_workers: Mapping[str, np.ndarray], of_mean: Mapping[str, float]
) -> dict[str, Any]:
    """Returns the scores on the test set by their names in `Result.scores`."""
    scores: dict[str, Any] = {}
    for name, score in of_mean.items():
        all_scores = _of_all_workers(setup.engine, of_workers.get(name, np.nan))
        scores[f"rank0_{name}"] = all_scores[0]
        scores[f"aggregate_{name}"] = score
        scores[f"worker_{name}"] = all_scores
    if setup.scores_initial:
        for name, score in _of_initial_model(setup, setup.test).items():
            scores[f"aggregate_initial_{name}"] = score
    return scores


def sample(setup: RunSpec, progress: Progress) -> bytes | None:
    """Returns a text generated by the mean replica, or None if the task generates none."""
    program = setup.engine.program
    write = program.learner(program.local_frozen).write
    if write is None:
        return None
    mean = mean_replica.of(setup, progress)
    key = keys.derive(setup.key, Purpose.SAMPLE)
    params, model_state = layout.on_local_worker(program.local, (mean.params, mean.model_state))
    text = write(params, model_state, key)
    return text.encode(errors="replace") if isinstance(text, str) else np.asarray(text).tobytes()


def _of_initial_model(setup: RunSpec, examples: PyTree) -> dict[str, float]:
    """Initialises the model again, and returns its scores. All processes must call it."""
    program = setup.engine.program
    stacked = program.to_local(program.init_model(*init_arguments(setup)))
    params, model_state = mean_replica.row_of(setup.engine, stacked, 0)
    scores = _score(setup, None, MeanReplica(params, model_state, distance=0.0), examples).of_mean
    assert scores is not None
    return scores


def _score(
    setup: RunSpec, state: WorkerState | None, mean: MeanReplica | None, examples: PyTree
) -> Scores:
    """Scores the workers, the mean replica, or both. All processes must call it.

    A `state` or a `mean` of None is not scored. The mean replica is scored on the examples of all
    processes, each of which adds up its part. If all workers equal the mean replica, they take its sums
    on their data. If only some do, and all processes have the same data, it takes the first one's sums.
    """
    engine = setup.engine
    scorer = engine.program.scorer
    processes = engine.processes
    has_own_data = setup.has_own_data  # whether the processes have different examples
    equal_to_mean = () if mean is None or state is None else mean.equals
    are_all_equal = len(equal_to_mean) == len(engine.workers)
    local_sums = []  # for each worker of this process
    mean_part = []  # this process's part of the mean's sums; empty if not scored; None after a stop
    examples = engine.resident.get(examples) or examples  # their copy on the devices, if there is one
    try:
        if state is not None and not are_all_equal:
            models = engine.program.to_local((state.params, state.model_state))
            examples = data.read_if_small(examples)  # The mean replica reuses this reading.
            local_sums = scorer.of_workers(models, examples).tolist()
        if mean is not None and (are_all_equal or has_own_data or not equal_to_mean):
            batches = slice(None) if has_own_data else slice(processes.rank, None, processes.size)
            mean_part = scorer.of_one((mean.params, mean.model_state), examples, batches).tolist()
    except ReadingStopped:
        mean_part = None  # all processes learn of the stop at the barrier
    if are_all_equal:
        local_sums = [mean_part] * len(engine.local_workers)

    gathered = processes.barrier("the scores", [local_sums, mean_part, engine.timesheet.totals()])
    sums_by_process, mean_parts, timesheets = zip(*gathered, strict=True)
    if None in mean_parts:
        raise ReadingStopped
    worker_sums = [np.array(row, float) for rows in sums_by_process for row in rows]
    mean_sums = np.asarray(sum(np.array(part, float) for part in mean_parts))
    if are_all_equal and not has_own_data:
        worker_sums = [mean_sums] * len(worker_sums)
    elif equal_to_mean and not mean_part:
        mean_sums = worker_sums[engine.rows(equal_to_mean)[0]]
    # Workers with different data are weighted by their units, which are the last of their sums.
    counts = np.array([sums[-1] for sums in worker_sums]) if has_own_data else None
    scores = scores_of(setup, worker_sums, None if mean is None else mean_sums)
    return scores._replace(counts=counts, timesheets=timesheets)


def scores_of(setup: RunSpec, of_workers: Iterable[np.ndarray], of_mean: np.ndarray | None) -> Scores:
    """Returns the scores of the workers and of their mean, given the sums of each.

    Workers with equal sums share one call of a task's `finish`.
    """
    scores_by_sums: dict[bytes, dict[str, float]] = {}
    rows = []
    for sums in of_workers:
        key = sums.tobytes()
        if key not in scores_by_sums:
            scores_by_sums[key] = finished(setup, sums)
        rows.append(scores_by_sums[key])
    return Scores(by_name(rows), of_mean=None if of_mean is None else finished(setup, of_mean))


def by_name(rows: Sequence[dict[str, float]]) -> dict[str, np.ndarray]:
    """Returns each score of several workers as an array, with NaN for the workers that lack it."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, np.nan) for row in rows]) for name in names}


def finished(setup: RunSpec, sums: np.ndarray) -> dict[str, float]:
    """Returns a model's scores, given its sums over a whole set.

    They are the means per unit, or the result of the task's `finish`. For a user's task, that result is
    also recorded with its sums.
    """
    scores = setup.engine.program.scorer.finished(sums, setup.engine.sums)
    if setup.identity.is_user_task and setup.config.task.import_task().finish:
        setup.log.finish_samples.add(sums, scores)
    return scores
