"""Evaluates the workers and their mean replica: after an epoch, and at the end of a run.

Each process scores its own workers on its own data, and only the scores travel. Forming the mean
replica sends parameters, so across hosts it is left out of an evaluation if it costs too much.
"""

from typing import Any, NamedTuple

import jax
import numpy as np

from gossip_jax import keys, metrics, traffic
from gossip_jax.keys import Purpose
from gossip_jax.runner.elastic.packing import digest
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import bill, fsdp, run
from gossip_jax.runner.trainer.results import EpochMetrics, Result
from gossip_jax.runner.trainer.run import Epoch, MeanReplica, Progress, Setup
from gossip_jax.training import WorkerState


class Scores(NamedTuple):
    """The scores of the present workers."""

    by_metric: dict[str, np.ndarray]  # each [W]
    counts: np.ndarray | None = None  # [W]: what each was averaged over, if their data differ


def is_due(setup: Setup, epoch: int) -> bool:
    """Returns whether an epoch is validated."""
    settings = setup.config.training
    return epoch % settings.validate_every == 0 or epoch == settings.epochs


def measure(setup: Setup, progress: Progress, loss: float, reported: Scores | None = None) -> Epoch:
    """Validates the active workers after an epoch, if that is due. All processes must call it.

    Args:
      setup: the run.
      progress: its state, which may be None if the scores are `reported`.
      loss: the epoch's mean training loss.
      reported: the validation scores, if the workers have scored themselves.
    """
    if not is_due(setup, progress.epoch):
        return Epoch(progress, None)
    by_metric, counts = reported or _of_workers(setup, progress.state, setup.validation)
    rows, steps = setup.rows(progress.workers), setup.steps_after(progress.epoch)
    found = {}
    for name, values in by_metric.items():
        active = values[rows]
        average = active.mean() if counts is None else np.average(active, weights=counts[rows])
        for reduction, value in (("mean", average), ("min", active.min()), ("max", active.max())):
            found[f"validation_{name}_{reduction}"] = float(value)
    may_skip = setup.config.training.evaluate_mean == "auto"
    may_skip &= progress.epoch < setup.config.training.epochs
    mean = None if progress.state is None else _mean_replica(setup, progress, may_skip)
    of_mean, distance, measured_at = _validate_mean(setup, mean, progress.metrics, steps)
    measured = EpochMetrics(
        epoch=progress.epoch,
        updates=steps,
        training_loss=loss,
        scores=found | of_mean,
        consensus_distance=distance,
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=float(progress.traffic.bytes_sent.mean()),
        seconds=progress.seconds,
        other_bytes_sent_per_worker=setup.bill.per_worker,
        mean_age=steps - measured_at,
    )
    is_costly = setup.program.placement.has_several_processes  # otherwise memory counts for more
    return Epoch(progress._replace(metrics=measured, mean=mean if is_costly else None), measured)


def _validate_mean(
    setup: Setup, mean: MeanReplica | None, last: EpochMetrics | None, step: int
) -> tuple[dict[str, float], float, int]:
    """Returns the latest scores of a mean replica, the consensus distance, and the step of both."""
    names = {one.name: f"validation_{one.name}_aggregate" for one in setup.config.task.metrics}
    if mean is None and last is not None and {*names.values()} <= last.scores.keys():
        kept = {key: last.scores[key] for key in names.values()}
        return kept, last.consensus_distance, last.updates - last.mean_age
    if mean is None:
        mean, step = mean_replica(setup, run.start(setup)), 0
    found = _of_mean(setup, mean, setup.validation)
    return {key: found[name] for name, key in names.items()}, mean.distance, step


def result(setup: Setup, progress: Progress) -> Result:
    """Evaluates a finished run on the test set. All processes must call it."""
    num_workers = setup.config.training.workers
    of_workers, mean = scores(setup, progress.state, setup.test), mean_replica(setup, progress)
    found: dict[str, Any] = {}
    for name, of_mean in _of_mean(setup, mean, setup.test).items():
        every = np.full(num_workers, np.nan)  # a lost worker has no score
        every[list(setup.workers)] = of_workers[name]
        found[f"rank0_{name}"] = float(every[0])
        found[f"aggregate_{name}"] = of_mean
        found[f"worker_{name}"] = every.tolist()
    if setup.is_streamed:  # such a task usually starts from a trained model
        initial = _of_mean(setup, mean_replica(setup, run.start(setup)), setup.test)
        found |= {f"aggregate_initial_{name}": score for name, score in initial.items()}
    steps = setup.steps_after(progress.epoch)
    bytes_sent = float(progress.traffic.bytes_sent.mean())
    all_reduce = traffic.expected_all_reduce(num_workers, mean.params, steps)
    return Result(
        scores=found,
        consensus_distance=mean.distance,
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=bytes_sent,
        share_of_all_reduce_bytes=bytes_sent / max(float(all_reduce.bytes_sent.mean()), 1.0),
        updates=steps,
        updates_per_second=steps / progress.seconds,
        other_bytes_sent_per_worker=setup.bill.per_worker,
    )


def sample(setup: Setup, progress: Progress) -> bytes | None:
    """Returns a text generated by the mean replica, or None if the task generates none."""
    if not setup.program.can_write:
        return None
    mean, key = mean_replica(setup, progress), keys.derive(setup.key, Purpose.SAMPLE)
    text = setup.program.write(mean.params, mean.model_state, key)
    return text.encode(errors="replace") if isinstance(text, str) else np.asarray(text).tobytes()


def scores(setup: Setup, state: WorkerState, examples: Any) -> dict[str, np.ndarray]:
    """Returns each metric of each present worker, on the examples that its own process passes."""
    return _of_workers(setup, state, examples).by_metric


def _of_workers(setup: Setup, state: WorkerState, examples: Any) -> Scores:
    program = setup.program
    found = program.local.gather(program.score(state.params, state.model_state, examples))
    own = _as_metrics(setup, found, examples)
    count = program.count(examples) if setup.has_own_data else None
    every = setup.group.barrier("the scores", [{name: own[name].tolist() for name in own}, count])
    by_metric = {
        name: np.array([score for by_name, _ in every for score in by_name[name]], values.dtype)
        for name, values in own.items()
    }
    if count is None:
        return Scores(by_metric)
    return Scores(by_metric, np.repeat([count for _, count in every], len(setup.local_workers)))


def _of_mean(setup: Setup, mean: MeanReplica, examples: Any) -> dict[str, float]:
    """Scores the mean replica; if the processes have different examples, on all of them."""
    found = setup.program.score_one(mean.params, mean.model_state, examples)
    own = {name: float(score) for name, score in _as_metrics(setup, found, examples).items()}
    if not setup.has_own_data:
        return own
    every = setup.group.barrier("the scores of the mean", [own, setup.program.count(examples)])
    counts = [count for _, count in every]
    return {name: float(np.average([one[name] for one, _ in every], weights=counts)) for name in own}


def _as_metrics(setup: Setup, found: dict[str, Any], examples: Any) -> dict[str, np.ndarray]:
    return {
        metric.name: metric.of(found[metric.name], data.number_of(examples))
        for metric in setup.config.task.metrics
    }


def mean_replica(setup: Setup, progress: Progress) -> MeanReplica:
    """Returns the mean of the active workers, and forms it if necessary. All processes must call it."""
    mean = progress.mean or _mean_replica(setup, progress, may_skip=False)
    assert mean is not None
    return mean


def _mean_replica(setup: Setup, progress: Progress, may_skip: bool) -> MeanReplica | None:
    """Forms the mean replica; with `may_skip`, only if the run can afford its bytes."""
    placement, state, rows = setup.program.placement, progress.state, setup.rows(progress.workers)
    common = None
    if setup.group.spans_hosts:
        common = _common_params(setup, progress)
        cost = bill.of_mean(
            setup.worker_state, len(setup.workers), setup.group.size, common is not None
        )
        if may_skip and cost and not setup.bill.can_afford(cost, progress.traffic):
            return None
        setup.bill.add(cost)
    model_state = state.model_state
    if placement.has_several_processes:  # in a few messages, however many leaves it has
        model_state = placement.gather(model_state)
    if setup.config.training.aggregate_statistics == "mean":
        model_state = metrics.mean_replica(_select(model_state, rows))
    else:
        model_state = jax.tree.map(lambda leaf: leaf[rows[0]], model_state)
    model_state = fsdp.on_local_worker(setup.program.local, model_state)
    if common is not None:
        return MeanReplica(fsdp.on_local_worker(setup.program.local, common), model_state, 0.0)
    active = _select(state.params, rows)
    params = metrics.mean_replica(active)
    distance = metrics.consensus_distance(active, params if setup.group.spans_hosts else None)
    return MeanReplica(fsdp.on_local_worker(placement, params), model_state, float(distance))


def _common_params(setup: Setup, progress: Progress) -> Any:
    """Returns the parameters of the active workers if all are equal and finite, else None."""
    program = setup.program
    stacked = program.local.gather(program.to_local(progress.state.params))
    rows = [row for row, worker in enumerate(setup.local_workers) if worker not in progress.isolated]
    replicas = [jax.tree.map(lambda leaf, row=row: leaf[row, ...], stacked) for row in rows]
    digests = {*map(digest, replicas)}
    is_finite = all(np.isfinite(leaf).all() for one in replicas[:1] for leaf in jax.tree.leaves(one))
    own = digests.pop() if len(digests) == 1 and is_finite else None
    if len({*setup.group.barrier("the checksums of the replicas", own)}) > 1 or own is None:
        return None
    return jax.tree.map(np.array, replicas[0])  # a copy: training overwrites the device's buffers


def _select(stacked: Any, rows: list[int]) -> Any:
    """Returns some rows of stacked values."""
    return jax.tree.map(lambda leaf: leaf if len(leaf) == len(rows) else leaf[np.array(rows)], stacked)
