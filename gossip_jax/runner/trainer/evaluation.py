"""Evaluates the workers and their mean replica: after an epoch, and at the end of a run.

Each process scores its own workers, and only the scores travel. Equal replicas share one score, and
processes with the same data divide that work.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import user_objects
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.user.indexed import ReadingStopped
from gossip_jax.runner.trainer import mean_replica
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result, Speed
from gossip_jax.runner.trainer.progress.state import (
    Epoch,
    EpochLoss,
    MeanReplica,
    Progress,
    Scores,
)
from gossip_jax.runner.trainer.setup import Setup, init_arguments
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.schedules import traffic


class Evaluated(NamedTuple):
    """A run's mean replica and scores, if they were found together with those of other runs."""

    mean: MeanReplica
    scores: Scores


def is_due(setup: Setup, epoch: int) -> bool:
    """Returns whether an epoch is validated."""
    settings = setup.config.training
    return epoch % settings.validate_every == 0 or epoch == settings.epochs


def measure(
    setup: Setup,
    progress: Progress,
    loss: EpochLoss,
    reported: Scores | None = None,
    known: Evaluated | None = None,
) -> Epoch:
    """Validates the active workers after an epoch, if that is due. All processes must call it.

    Args:
      setup: the run.
      progress: its state, which may be None if the scores are `reported`.
      loss: the epoch's training loss.
      reported: the validation scores, if the workers have scored themselves.
      known: the evaluation on the validation set, if a group has made it.
    """
    if not is_due(setup, progress.epoch):
        return Epoch(progress, None)
    mean = None if known or progress.state is None else mean_replica.to_validate(setup, progress)
    if known:
        mean, scored = known
    elif reported is None:
        scored = _score(setup, progress.state, mean, setup.validation)
    else:
        scored = reported._replace(of_mean=mean and _score(setup, None, mean, setup.validation).of_mean)
    by_metric = scored.by_metric
    counts = scored.counts
    rows = setup.rows(progress.workers)
    steps = setup.steps_after(progress.epoch)
    found = {}
    for name, values in by_metric.items():
        active = values[rows]
        average = active.mean() if counts is None else np.average(active, weights=counts[rows])
        for reduction, value in (("mean", average), ("min", active.min()), ("max", active.max())):
            found[f"validation_{name}_{reduction}"] = float(value)
    of_mean = scored.of_mean or dict.fromkeys(by_metric, math.nan)
    found |= {f"validation_{name}_aggregate": score for name, score in of_mean.items()}
    last = progress.metrics
    last_mean_at = 0 if last is None else last.updates - last.mean_age
    losses = [one.mean_and_largest() for one in loss.of_workers]
    measured = EpochMetrics(
        epoch=progress.epoch,
        updates=steps,
        training_loss=loss.mean,
        scores=found,
        consensus_distance=math.nan if mean is None else mean.distance,
        exchanges=_exchanges(progress),
        bytes_sent_per_worker=float(progress.traffic.bytes_sent.mean()),
        seconds=progress.seconds,
        other_bytes_sent_per_worker=setup.other_bytes.per_worker,
        mean_age=steps - last_mean_at if mean is None else 0,
        bytes_needed_per_worker=_bytes_needed(progress),
        worker_scores={name: _of_all_workers(setup, values) for name, values in by_metric.items()},
        measurements=(loss.means | _of_state(setup, progress, mean is not None)) or None,
        diverged=progress.diverged,
        examples=progress.examples,
        units=progress.units or None,
        worker_training_loss=[mean for mean, _ in losses] or None,
        worker_largest_loss=[largest for _, largest in losses] or None,
        speed=_speed(setup, progress, scored),
    )
    # Forming the mean again is costly across processes. In a single one, its memory counts for more.
    is_last = progress.epoch == setup.config.training.epochs
    holds_mean = setup.program.placement.has_several_processes or is_last
    progress = progress._replace(mean=mean if holds_mean else None, scores=None if reported else scored)
    return Epoch(progress._replace(metrics=measured), measured)


def _speed(setup: Setup, progress: Progress, scored: Scores) -> Speed | None:
    """Returns the speed since the last validation. An epoch that is validated again keeps its own."""
    totals = scored.timesheets if setup.group.size > 1 else [setup.timesheet.totals()]
    speed = setup.timesheet.report(id(setup.config), totals)
    last = progress.metrics
    return speed or (last.speed if last is not None and last.epoch == progress.epoch else None)


def _of_state(setup: Setup, progress: Progress, has_mean: bool) -> dict[str, float]:
    """Returns the measurements that are taken at a validation, as means over the active workers."""
    found = dict[str, float]()
    if progress.state is not None and (parts := measurements.reporting(progress.state.opt_state)):
        stacked = jax.vmap(measurements.reported)(setup.program.to_local(parts))
        every = setup.group.barrier("the protocol's values", {x: stacked[x].tolist() for x in stacked})
        for name in every[0]:
            values = np.array([value for of_process in every for value in of_process[name]], float)
            values = layout.for_each_worker(values, len(setup.workers))
            found[name] = float(values[setup.rows(progress.workers)].mean())
    for name in user_objects.RATES:
        rate = setup.control.at(name, np.array([setup.steps_done(progress)]))
        if rate is not None:
            found.setdefault(f"protocol_{name}", rate.item())
    if setup.config.training.layer_metrics and has_mean:
        found |= mean_replica.distances_by_layer(setup, progress)
    return found


def _of_all_workers(setup: Setup, scores: np.ndarray | float) -> list[float]:
    every = np.full(setup.config.training.workers, np.nan)  # a lost worker has no score
    every[list(setup.workers)] = scores
    return every.tolist()


def _exchanges(progress: Progress) -> float:
    count = progress.traffic.exchanges
    return count if math.isnan(count) else int(count)


def _bytes_needed(progress: Progress) -> float | None:
    needed = float(progress.traffic.bytes_needed.mean())
    return None if np.isnan(needed) else needed


def result(setup: Setup, progress: Progress, known: Evaluated | None = None) -> Result:
    """Evaluates a finished run on the test set, unless that is `known`. All processes must call it."""
    num_workers = setup.config.training.workers
    mean = mean_replica.of(setup, progress)
    scored = progress.scores
    if known:
        scored = known.scores
    elif scored is None or scored.of_mean is None or setup.test is not setup.validation:
        scored = _score(setup, progress.state, mean, setup.test)
    assert scored.of_mean is not None
    found = _named(setup, scored.by_metric, scored.of_mean, setup.test)
    steps = setup.steps_after(progress.epoch)
    bytes_sent = float(progress.traffic.bytes_sent.mean())
    averaged = setup.program.step.num_gradients(steps)
    all_reduce = traffic.expected_all_reduce(num_workers, mean.params, averaged)
    full = max(float(all_reduce.bytes_sent.mean()), 1.0)
    needed = _bytes_needed(progress)
    return Result(
        scores=found,
        consensus_distance=mean.distance,
        exchanges=_exchanges(progress),
        bytes_sent_per_worker=bytes_sent,
        share_of_all_reduce_bytes=bytes_sent / full,
        bytes_needed_per_worker=needed,
        needed_share_of_all_reduce_bytes=needed and needed / full,
        updates=steps,
        updates_per_second=steps / progress.seconds,
        other_bytes_sent_per_worker=setup.other_bytes.per_worker,
        is_mean_coded=mean.is_coded,
        parameters=sum(leaf.size for leaf in jax.tree.leaves(setup.worker_state.params)),
    )


def _named(
    setup: Setup, of_workers: Mapping[str, np.ndarray], of_mean: Mapping[str, float], examples: Any
) -> dict[str, Any]:
    """Returns the scores on a set of examples by their names in `Result.scores`."""
    found: dict[str, Any] = {}
    for name, score in of_mean.items():
        every = _of_all_workers(setup, of_workers.get(name, np.nan))
        found |= {f"rank0_{name}": every[0], f"aggregate_{name}": score, f"worker_{name}": every}
    if setup.scores_initial:
        initial = _of_initial_model(setup, examples)
        found |= {f"aggregate_initial_{name}": score for name, score in initial.items()}
    return found


def sample(setup: Setup, progress: Progress) -> bytes | None:
    """Returns a text generated by the mean replica, or None if the task generates none."""
    write = setup.program.learner(setup.program.local_frozen).write
    if write is None:
        return None
    mean = mean_replica.of(setup, progress)
    key = keys.derive(setup.key, Purpose.SAMPLE)
    params, model_state = layout.on_local_worker(setup.program.local, mean[:2])
    text = write(params, model_state, key)
    return text.encode(errors="replace") if isinstance(text, str) else np.asarray(text).tobytes()


def _of_initial_model(setup: Setup, examples: Any) -> dict[str, float]:
    stacked = setup.program.to_local(setup.program.init_model(*init_arguments(setup)))
    params, model_state = mean_replica.row_of(setup, stacked, 0)
    found = _score(setup, None, MeanReplica(params, model_state, distance=0.0), examples).of_mean
    assert found is not None
    return found


def _score(setup: Setup, state: WorkerState | None, mean: MeanReplica | None, examples: Any) -> Scores:
    """Scores the workers, the mean replica, or both. The mean gets the examples of all processes."""
    program = setup.program
    group = setup.group
    has_own_data = setup.has_own_data
    equals = () if mean is None or state is None else mean.equals
    are_all_equal = len(equals) == len(setup.workers)
    workers = share = []
    examples = setup.resident.get(examples) or examples
    try:
        if state is not None and not are_all_equal:
            models = program.to_local((state.params, state.model_state))
            examples = data.read_if_small(examples)  # once, for the mean too
            workers = program.scorer.of_workers(models, examples).tolist()
        if mean is not None and (are_all_equal or has_own_data or not equals):
            batches = slice(None) if has_own_data else slice(group.rank, None, group.size)
            share = program.scorer.of_one(mean[:2], examples, batches).tolist()
    except ReadingStopped:
        share = None  # all processes learn of it at the barrier
    if are_all_equal:
        workers = [share] * len(setup.local_workers)
    every = group.barrier("the scores", [workers, share, setup.timesheet.totals()])
    of_processes, shares, timesheets = zip(*every, strict=True)
    if None in shares:
        raise ReadingStopped
    sums = [np.array(row, float) for rows in of_processes for row in rows]
    total = np.asarray(sum(np.array(share, float) for share in shares))
    if are_all_equal and not has_own_data:
        sums = [total] * len(sums)
    elif equals and not share:
        total = sums[setup.rows(equals)[0]]
    counts = np.array([row[-1] for row in sums]) if has_own_data else None
    scores = scores_of(setup, sums, None if mean is None else total)
    return scores._replace(counts=counts, timesheets=timesheets)


def scores_of(setup: Setup, of_workers: Iterable[np.ndarray], of_mean: np.ndarray | None) -> Scores:
    """Returns the scores of the workers and of their mean, given the `scoring.sums_of` each.

    Workers with equal sums share one call of a task's `finish`.
    """
    by_sums = dict[bytes, dict[str, float]]()
    rows = []
    for sums in of_workers:
        key = sums.tobytes()
        if key not in by_sums:
            by_sums[key] = finished(setup, sums)
        rows.append(by_sums[key])
    return Scores(by_name(rows), of_mean=None if of_mean is None else finished(setup, of_mean))


def by_name(rows: Sequence[dict[str, float]]) -> dict[str, np.ndarray]:
    """Returns each score of several workers as an array, with NaN for the workers that lack it."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, np.nan) for row in rows]) for name in names}


def finished(setup: Setup, sums: np.ndarray) -> dict[str, float]:
    """Returns the scores of a whole set, and records what a task's `finish` makes of them."""
    scores = setup.program.scorer.finished(sums, setup.sums)
    if setup.identity.is_own and setup.config.task.own().finish:
        setup.identity.totals.add(sums, scores)
    return scores
