"""Evaluates the workers and their mean replica: after an epoch, and at the end of a run.

Each process scores its own workers, and only the scores travel. Equal replicas share one score, and
processes with the same data divide that work. Forming the mean replica sends parameters, so across
hosts it is left out of an evaluation if it costs too much.
"""

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.tasks import data
from gossip_jax.runner.trainer import capacity, fsdp, replicas, reports
from gossip_jax.runner.trainer.inputs import resident
from gossip_jax.runner.trainer.results import EpochMetrics, Result
from gossip_jax.runner.trainer.setup import Setup, init_arguments
from gossip_jax.runner.trainer.state import Epoch, EpochLoss, MeanReplica, Progress, Scores
from gossip_jax.schedules import traffic

_ROUNDING = 0.01  # relative; a mean in bfloat16 may be off by half of that


def is_due(setup: Setup, epoch: int) -> bool:
    """Returns whether an epoch is validated."""
    settings = setup.config.training
    return epoch % settings.validate_every == 0 or epoch == settings.epochs


def measure(setup: Setup, progress: Progress, loss: EpochLoss, reported: Scores | None = None) -> Epoch:
    """Validates the active workers after an epoch, if that is due. All processes must call it.

    Args:
      setup: the run.
      progress: its state, which may be None if the scores are `reported`.
      loss: the epoch's training loss.
      reported: the validation scores, if the workers have scored themselves.
    """
    if not is_due(setup, progress.epoch):
        return Epoch(progress, None)
    may_skip = setup.config.training.evaluate_mean == "auto"
    may_skip &= progress.epoch < setup.config.training.epochs
    mean = None if progress.state is None else replicas.mean(setup, progress, may_skip)
    if reported is None:
        scored = _score(setup, progress.state, mean, setup.validation)
    else:
        scored = reported._replace(of_mean=mean and _score(setup, None, mean, setup.validation).of_mean)
    by_metric, counts, _ = scored
    rows, steps = setup.rows(progress.workers), setup.steps_after(progress.epoch)
    found = {}
    for name, values in by_metric.items():
        active = values[rows]
        average = active.mean() if counts is None else np.average(active, weights=counts[rows])
        for reduction, value in (("mean", average), ("min", active.min()), ("max", active.max())):
            found[f"validation_{name}_{reduction}"] = float(value)
    of_mean, distance, measured_at = _latest_mean(setup, mean, scored, progress.metrics, steps)
    measured = EpochMetrics(
        epoch=progress.epoch,
        updates=steps,
        training_loss=loss.mean,
        scores=found | of_mean,
        consensus_distance=distance,
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=float(progress.traffic.bytes_sent.mean()),
        seconds=progress.seconds,
        other_bytes_sent_per_worker=setup.bill.per_worker,
        mean_age=steps - measured_at,
        bytes_needed_per_worker=_bytes_needed(progress),
        worker_scores={name: _of_all_workers(setup, values) for name, values in by_metric.items()},
        measurements=(loss.means | _of_state(setup, progress, mean is not None)) or None,
    )
    is_costly = setup.program.placement.has_several_processes  # otherwise memory counts for more
    is_kept = is_costly or progress.epoch == setup.config.training.epochs
    progress = progress._replace(mean=mean if is_kept else None, scores=None if reported else scored)
    return Epoch(progress._replace(metrics=measured), measured)


def _of_state(setup: Setup, progress: Progress, has_mean: bool) -> dict[str, float]:
    """Returns the measurements that are taken at a validation, as means over the active workers."""
    found = dict[str, float]()
    if progress.state is not None and (parts := reports.reporting(progress.state.opt_state)):
        every = setup.group.barrier(
            "the protocol's values", reports.of_stacked(setup.program.to_local(parts))
        )
        for name in every[0]:
            values = np.array([value for of_process in every for value in of_process[name]], float)
            found[name] = float(values[setup.rows(progress.workers)].mean())
    if setup.config["layer_metrics"] and has_mean:
        found |= replicas.distances_by_layer(setup, progress)
    return found


def _of_all_workers(setup: Setup, scores: np.ndarray) -> list[float]:
    every = np.full(setup.config.training.workers, np.nan)  # a lost worker has no score
    every[list(setup.workers)] = scores
    return every.tolist()


def _bytes_needed(progress: Progress) -> float | None:
    needed = float(progress.traffic.bytes_needed.mean())
    return None if np.isnan(needed) else needed


def _latest_mean(
    setup: Setup, mean: MeanReplica | None, scored: Scores, last: EpochMetrics | None, step: int
) -> tuple[dict[str, float], float, int]:
    """Returns the latest scores of a mean replica, the consensus distance, and the step of both."""
    names = {one.name: f"validation_{one.name}_aggregate" for one in setup.config.task.metrics}
    if mean is None and last is not None and {*names.values()} <= last.scores.keys():
        kept = {key: last.scores[key] for key in names.values()}
        return kept, last.consensus_distance, last.updates - last.mean_age
    found = scored.of_mean or _of_initial_model(setup, setup.validation)
    distance, step = (0.0, 0) if mean is None else (mean.distance, step)
    return {key: found[name] for name, key in names.items()}, distance, step


def result(setup: Setup, progress: Progress) -> Result:
    """Evaluates a finished run on the test set. All processes must call it."""
    num_workers = setup.config.training.workers
    mean, scored = mean_replica(setup, progress), progress.scores
    if scored is None or scored.of_mean is None or setup.test is not setup.validation:
        scored = _score(setup, progress.state, mean, setup.test)
    assert scored.of_mean is not None
    found: dict[str, Any] = {}
    for name, of_mean in scored.of_mean.items():
        every = _of_all_workers(setup, scored.by_metric[name])
        found[f"rank0_{name}"] = every[0]
        found[f"aggregate_{name}"] = of_mean
        found[f"worker_{name}"] = every
    if setup.scores_initial:
        initial = _of_initial_model(setup, setup.test)
        found |= {f"aggregate_initial_{name}": score for name, score in initial.items()}
    steps = setup.steps_after(progress.epoch)
    bytes_sent = float(progress.traffic.bytes_sent.mean())
    averaged = setup.program.step.num_gradients(steps)
    all_reduce = traffic.expected_all_reduce(num_workers, mean.params, averaged)
    full, needed = max(float(all_reduce.bytes_sent.mean()), 1.0), _bytes_needed(progress)
    return Result(
        scores=found,
        consensus_distance=mean.distance,
        exchanges=int(progress.traffic.exchanges),
        bytes_sent_per_worker=bytes_sent,
        share_of_all_reduce_bytes=bytes_sent / full,
        bytes_needed_per_worker=needed,
        needed_share_of_all_reduce_bytes=needed and needed / full,
        updates=steps,
        updates_per_second=steps / progress.seconds,
        other_bytes_sent_per_worker=setup.bill.per_worker,
    )


def sample(setup: Setup, progress: Progress) -> bytes | None:
    """Returns a text generated by the mean replica, or None if the task generates none."""
    if not setup.program.can_write:
        return None
    mean, key = mean_replica(setup, progress), keys.derive(setup.key, Purpose.SAMPLE)
    params, model_state = fsdp.on_local_worker(setup.program.local, mean[:2])
    text = setup.program.write(params, model_state, key)
    return text.encode(errors="replace") if isinstance(text, str) else np.asarray(text).tobytes()


def scores(setup: Setup, state: WorkerState, examples: Any) -> dict[str, np.ndarray]:
    """Returns each metric of each present worker, on the examples that its own process passes."""
    return _score(setup, state, None, examples).by_metric


def batching_warnings(setup: Setup, progress: Progress) -> list[str]:
    """Scores two batches in two groupings, and names the metrics that are no means over examples."""
    config, program = setup.config, setup.program
    if config.data.task is None or progress.state is None:
        return []
    task = config.task.own()
    examples = max(setup.validation, setup.test, key=data.number_of)
    total, size = data.number_of(examples), task.eval_batch_size
    if task.finish or task.score in (None, task.loss) or total <= size:
        return []
    chosen = np.linspace(0, total - 1, min(total, 2 * size)).astype(int)
    model = replicas.row_of(
        setup, program.to_local((progress.state.params, progress.state.model_state)), 0
    )
    one, other = (
        program.scorer.finished(program.scorer.of_one(model, data.take(examples, order)), None)
        for order in (chosen, np.concatenate([chosen[::2], chosen[1::2]]))
    )
    return [
        f"the task's score {name} depends on how examples are grouped into batches ({one[name]:.3g} or "
        f"{other[name]:.3g}), so its mean over batches is not its value on the whole set: let score "
        f"return sums, and compute it from their totals in Task(finish=...)"
        for name in one
        if abs(one[name] - other[name]) > _ROUNDING * abs(one[name]) + 1e-6
    ]


def _of_initial_model(setup: Setup, examples: Any) -> dict[str, float]:
    stacked = setup.program.to_local(setup.program.init_model(*init_arguments(setup)))
    model = replicas.row_of(setup, stacked, 0)
    found = _score(setup, None, MeanReplica(*model, distance=0.0), examples).of_mean
    assert found is not None
    return found


def _score(setup: Setup, state: WorkerState | None, mean: MeanReplica | None, examples: Any) -> Scores:
    """Scores the workers, the mean replica, or both. The mean gets the examples of all processes."""
    program, group, has_own_data = setup.program, setup.group, setup.has_own_data
    equals = () if mean is None or state is None else mean.equals
    are_all_equal = len(equals) == len(setup.workers)
    workers = share = []
    examples = setup.resident.get(examples) or examples
    if state is not None and not are_all_equal:
        models = program.to_local((state.params, state.model_state))
        workers = program.scorer.of_workers(models, examples).tolist()
    if mean is not None and (are_all_equal or has_own_data or not equals):
        batches = slice(None) if has_own_data else slice(group.rank, None, group.size)
        share = program.scorer.of_one(mean[:2], examples, batches).tolist()
    if are_all_equal:
        workers = [share] * len(setup.local_workers)
    every = group.barrier("the scores", [workers, share])
    sums = [np.array(row, float) for rows, _ in every for row in rows]
    total = sum(np.array(share, float) for _, share in every)
    if are_all_equal and not has_own_data:
        sums = [np.asarray(total)] * len(sums)
    elif equals and not share:
        total = sums[setup.rows(equals)[0]]
    finish = functools.partial(program.scorer.finished, like=setup.sums)
    of_workers = [*map(finish, sums)]
    return Scores(
        {
            one.name: np.array([row[one.name] for row in of_workers])
            for one in setup.config.task.metrics
        },
        np.array([row[-1] for row in sums]) if has_own_data else None,
        mean and finish(np.asarray(total)),
    )


def mean_replica(setup: Setup, progress: Progress) -> MeanReplica:
    """Returns the mean of the active workers, and forms it if necessary. All processes must call it."""
    mean = progress.mean or replicas.mean(setup, progress, may_skip=False)
    assert mean is not None
    return mean


def require_fit(setup: Setup, held: int, host: capacity.Host) -> int:
    """Returns the bytes that evaluations need on a device, beside the `held` ones of training.

    Raises:
      ValueError: they do not fit.
    """
    program, state, most = setup.program, setup.worker_state, 0
    model, (sharing, _) = (state.params, state.model_state), capacity.memory_of(program.local)
    shards = setup.config.training.devices_per_worker
    # Each device scores a copy, and the first worker's also hold the mean.
    copies = 1 + 1 / max(sharing // shards, 1) + setup.scores_initial * program.local.workers_per_device
    models = int(copies * capacity.num_bytes(model) / shards)
    for examples in (one for one in (setup.validation, setup.test) if one is not None):
        activations, size = program.scorer.activation_bytes(model, examples)
        needed = capacity.Evaluation(models, activations, size)
        capacity.require_evaluation_fit(held, needed, program.stepping, setup.config, host)
        most = max(most, models + activations)
    return most


def place_validation(setups: Sequence[Setup]) -> None:
    """Puts the validation set of each run on every device, as far as `Program.memory` leaves room."""
    program = setups[0].program
    for setup in setups:
        if program.memory is None or setup.config.training.devices_per_worker > 1:
            return
        (held, temporary), host = program.memory
        size = capacity.num_bytes(setup.validation)
        if resident.fits(size, capacity.free(program.local, host, held + temporary)):
            if setup.resident.get(setup.validation) is None:
                setup.resident.put(program.scorer.place(setup.validation), setup.validation)
            program.memory = capacity.Memory(held + size, temporary), host
