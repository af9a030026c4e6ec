"""MNIST accuracy of asynchronous and synchronous training, with equal workers and with a slow one."""

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

import jax
import numpy as np

from gossip_jax import runner
from gossip_jax.runner import Config, FinishedRun
from gossip_jax.runner.asynchronous.driver import COUNTERS
from gossip_jax.runner.config import Resolved, resolve
from gossip_jax.runner.trainer.programs.program import make_learner

_SLOWDOWN = 5
Method = Literal["synchronous", "asynchronous", "asynchronous-slow", "all-reduce"]
METHODS: dict[Method, dict[str, Any]] = {
    "synchronous": {},
    "asynchronous": {"asynchronous": True},
    "asynchronous-slow": {"asynchronous": True, "straggler": _SLOWDOWN},
    "all-reduce": {"protocol": "all_reduce"},
}


def measure(
    base: Config, methods: Sequence[Method], seeds: int, target: float
) -> Iterator[dict[str, Any]]:
    """Yields a result for each seed and method.

    A few cores cannot give four workers their own speed, so the time to the target validation accuracy
    with a slow worker is counted in step times of a fast one. For an asynchronous run, those are the
    fast workers' own steps. A synchronous run takes the slow worker's time for each step, whatever that
    is.
    """
    for seed in range(seeds):
        for method in methods:
            with tempfile.TemporaryDirectory() as folder:
                config = base.replace(seed=seed, out=Path(folder), **METHODS[method])
                run = runner.train(config=config, quiet=True)
                yield {"method": method, "seed": seed} | _summary(resolve(config), run, target)


def _summary(config: Resolved, run: FinishedRun, target: float) -> dict[str, Any]:
    result, provenance = run.record.result, run.record.provenance[-1]
    summary = {name: run.scores[name] for name in ("aggregate_accuracy", "rank0_accuracy")}
    summary["exchanges"] = result.exchanges
    time_per_step = _SLOWDOWN
    if config.asynchrony.asynchronous:
        summary["steps_by_worker"] = steps = [counters["steps"] for counters in provenance[COUNTERS]]
        time_per_step = float(np.mean(steps[:-1])) / result.updates
    reached = [m.updates for m in run.record.metrics if m.scores["validation_accuracy_mean"] >= target]
    summary["steps_to_target"] = min(reached, default=None)
    if reached and config.asynchrony.asynchronous == (config.asynchrony.straggler > 1):
        summary["fast_step_times_to_target"] = min(reached) * time_per_step
    if config.data.shards != "iid":
        counts = np.array(provenance["label_counts"])
        by_class = _accuracy_by_class(config, run, counts.shape[1])
        summary["accuracy_on_classes_of_worker"] = (counts @ by_class / counts.sum(axis=1)).tolist()
    return summary


def _accuracy_by_class(config: Resolved, run: FinishedRun, classes: int) -> np.ndarray:
    """Returns the mean replica's accuracy on the test examples of each class."""
    dataset, params, task = config.load(), runner.load_model(run)["params"], config.task
    assert task.labels is not None
    score, labels = jax.jit(make_learner(config, dataset).score), np.asarray(task.labels(dataset.test))
    size = np.bincount(labels).min()  # equal shapes compile once
    accuracies = []
    for label in range(classes):
        chosen = np.flatnonzero(labels == label)[:size]
        examples = jax.tree.map(lambda leaf, chosen=chosen: leaf[chosen], dataset.test)
        accuracies.append(float(np.asarray(score(params, {}, examples)["accuracy"]) / size))
    return np.array(accuracies)
