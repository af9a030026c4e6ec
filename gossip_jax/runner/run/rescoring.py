"""Scores the replicas of a stored run again, with its task as that is now. The run stays as it is."""

from pathlib import Path
from typing import Any, Literal, get_args

import jax

from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.storage import leaves
from gossip_jax.runner.storage.migrations.runs import has_frozen
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.trainer import evaluation, score_checks
from gossip_jax.runner.trainer.setup import set_up
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.spelling import flag

Split = Literal["test", "validation"]


def scores(run: Path, task: Task | str | None, split: Split, data_dir: Path | None) -> dict[str, Any]:
    """Returns what `runner.evaluate` does, and raises its errors."""
    if split not in get_args(Split):
        raise ValueError(f"evaluate: {flag('split')} must be test or validation; got {split!r}")
    if not isinstance(task, Task | str | None):
        raise ValueError(f"evaluate: task must be a Task or 'FILE.py:NAME'; got {type(task).__name__}")
    model = TrainedModel(run, task=task)
    config = _for_scoring(model, keeps_optimizer=task is None, data_dir=data_dir)
    with jax.enable_x64(model.has_x64):
        log.info(f"reading {config.task.name}")
        setup = set_up(config, config.load())
        if split == "validation" and not setup.has_validation:
            raise ValueError("the task's data has no validation set")
        if model.has_frozen and not has_frozen(model.provenance, setup.program.local_frozen):
            raise ValueError(f"the task has other frozen parameters than the run in {run} had")
        examples, found = getattr(setup, split), dict[int | None, dict[str, float]]()
        for worker, arrays in model.replicas():
            with prefixed(f"the task has another model than the run in {run}"):
                state = leaves.to_tree(arrays, setup.worker_state._replace(opt_state=()))
            log.info("scoring the mean replica" if worker is None else f"scoring worker {worker}")
            replica = state.params, state.model_state
            if worker is None:
                score_checks.require_means(setup, lambda one=replica: one, seed=0, is_training=False)
            found[worker] = evaluation.of_model(setup, replica, examples)
        for warning in model.warnings:
            log.warning(warning)
        of_workers = evaluation.by_name([found.get(worker, {}) for worker in setup.workers])
        return evaluation.named(setup, of_workers, found[None], examples)


def _for_scoring(model: TrainedModel, keeps_optimizer: bool, data_dir: Path | None) -> Resolved:
    """Returns settings with the run's data and model, which need none of its other code or devices."""
    stored = model.with_present_task()
    optimization = {"optimization": stored.optimization} if keeps_optimizer else {}
    return resolve(
        Config(
            data=stored.data,
            architecture=stored.architecture,
            **optimization,
            **stored.select(("workers", "batch_size", "accumulate", "seed", "origin")),
            task_info=None,
            data_dir=data_dir.absolute() if data_dir else stored["data_dir"],
            protocol="no_communication",
            steps=1,
        )
    )
