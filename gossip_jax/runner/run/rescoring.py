"""Scores the replicas of a stored run again, with the current version of its task. It writes nothing.

No training is set up: the replicas are read and scored one after another, on one device.
"""

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, get_args

import jax
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Config, Resolved, resolve, user_objects
from gossip_jax.runner.storage import changes, leaves
from gossip_jax.runner.storage.migrations.runs import has_frozen
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.tasks import data, registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.task import Stream, Task
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.trainer import score_checks
from gossip_jax.runner.trainer.checks import inspection, used_columns
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.data.partition import validation_set
from gossip_jax.runner.trainer.programs.program import Program, Programs
from gossip_jax.runner.trainer.programs.scoring import Model
from gossip_jax.runner.trainer.update.step import FROZEN
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

Split = Literal["test", "validation"]
_Scores = dict[str, float]


def scores(run: Path, task: Task | str | None, split: Split, data_dir: Path | None) -> dict[str, Any]:
    """Returns the scores of a stored run's replicas on a split, by their names in a run's result.

    This implements `runner.evaluate`, which documents the arguments and the errors.
    """
    if split not in get_args(Split):
        raise ValueError(f"evaluate: {flag('split')} must be test or validation; got {split!r}")
    if not isinstance(task, Task | str | None):
        raise ValueError(f"evaluate: task must be a Task or 'FILE.py:NAME'; got {type(task).__name__}")
    model = TrainedModel(run, task=task)
    config = _for_scoring(model, data_dir)
    with jax.enable_x64(model.has_x64):
        log.info(f"reading {config.task.name}")
        dataset = config.load(scored=split)
        program = Programs(dataset)(config.of_workers(1), updates_per_epoch=1)
        if model.has_frozen and not has_frozen(model.provenance, program.local_frozen):
            raise ValueError(f"the task has other frozen parameters than the run in {run} had")
        identity = Identity(config, dataset, lambda: program.local_frozen)
        examples = dataset.test if split == "test" else _validation_set(model, dataset, identity)
        score = _scorer(config, program, examples)
        if identity.is_user_task:
            _require_same_eval_params(model, dataset, identity)
        by_worker = _of_replicas(model, config, program, examples, score)
        named_scores = _named(by_worker, config.training.workers)
        if _scores_initial(config, dataset):
            initial = score(_initial_model(config, program))
            for name, value in initial.items():
                named_scores[f"aggregate_initial_{name}"] = value
    for warning in model.warnings:
        log.warning(warning)
    return named_scores


def _for_scoring(model: TrainedModel, data_dir: Path | None) -> Resolved:
    """Returns settings with the run's data and model, which need none of its other code or devices."""
    stored = model.with_present_task()
    return resolve(
        Config(
            data=stored.data,
            architecture=stored.architecture,
            **stored.select(("workers", "batch_size", "seed", "origin")),
            task_info=None,
            data_dir=data_dir.absolute() if data_dir else stored["data_dir"],
            protocol="no_communication",
            backend="vmap",
            steps=1,
        )
    )


def _validation_set(model: TrainedModel, dataset: Dataset, identity: Identity) -> PyTree:
    """Returns the validation set that the task gives, or the examples that the run has held out.

    Raises:
      ValueError: there is neither, or the digests in `identity` show that the split has changed.
    """
    if dataset.validation is not None:
        return dataset.validation
    examples = validation_set(identity.config, dataset)
    if not dataset.selects_by(examples):  # Nothing was held out, so these are the test examples.
        raise ValueError("the task's data has no validation set")
    changed = changes.of_split(model.provenance, identity, data.number_of(examples))
    if changed:
        raise ValueError(
            f"the examples that the run in {model.path} has held out cannot be found again, and others "
            f"may have been trained on: {changed}. Give the run's data, or the examples to score as "
            f"Dataset(validation=...)"
        )
    return examples


def _require_same_eval_params(model: TrainedModel, dataset: Dataset, identity: Identity) -> None:
    """Raises ValueError if the task would score other parameters than the run has stored.

    A task's `eval_params` selects the parameters that are scored, such as an optimizer's average. The
    run has stored its result, so an edited `eval_params` cannot take effect.
    """
    task = identity.config.task.import_task()
    refusal = (
        f"evaluate scores the replicas that the run in {model.path} has stored, and cannot apply "
        f"another eval_params"
    )
    remedy = f"or train a run with the new one, perhaps with {flag('init_from', str(model.path))}"
    if not model.has_eval_params:
        if task.eval_params is not None:
            raise ValueError(f"{refusal}: that run had none. Leave it out, {remedy}")
        return
    # The comparison is skipped if the task's code is unchanged, or if the run's optimizer came from its
    # task and the present task is only for scoring: it has nothing to compare.
    is_for_scoring = task.optimizer is None and task.wrapper is None and task.eval_params is None
    if model.has_same_source or (is_for_scoring and model.config["optimizer"] == adapter.OWN):
        return
    training_config = Resolved.unchecked(model.with_present_task())
    # A user's protocol or compressor is left out, so that it need not be imported.
    if user_objects.names_user_code(training_config["protocol"]) or training_config.has_own_compressor:
        training_config = Resolved.unchecked(
            training_config, protocol="no_communication", protocol_info=None
        )
    current = Identity(training_config, dataset, identity.frozen)
    # The run has stored one set of digests for all processes, or one for each. The first is compared.
    stored_identities = model.provenance.get("identity", ())
    if not stored_identities:
        return
    changed = changes.of_parts(model.provenance, stored_identities[0], current.of_optimizer(), current)
    if changed:
        raise ValueError(
            f"{refusal}. It is compared together with the optimizer, and {changed}. Give the "
            f"run's optimizer, wrapper and eval_params, {remedy}"
        )


def _scorer(config: Resolved, program: Program, examples: PyTree) -> Callable[[Model], _Scores]:
    """Checks the task's score on some examples, and returns the function that scores a replica."""
    shapes = None
    if config.data.task is not None:
        task = config.task.import_task()
        shapes = inspection.score_shapes(config, program, examples)
        if inspection.is_loss_default_score(task):  # The inspection refuses a loss in training mode.
            batch = data.batch_shapes(examples, min(task.eval_batch_size, data.number_of(examples)))
            inspection.inspect(config, program, batch, examples)
        used_columns.require_scored(program, examples)
    examples = data.read_if_small(examples)  # Small data is read once for all replicas.
    return lambda replica: program.scorer.finished(program.scorer.of_one(replica, examples), shapes)


def _of_replicas(
    model: TrainedModel,
    config: Resolved,
    program: Program,
    examples: PyTree,
    score: Callable[[Model], _Scores],
) -> dict[int | None, _Scores]:
    """Returns the scores of each worker on this machine, and the mean replica's under the key None."""
    params, model_state = program.initial_model.result
    by_worker: dict[int | None, _Scores] = {}
    by_digest: dict[str, _Scores] = {}
    for worker, arrays in model.replicas():
        with prefixed(f"the task has another model than the run in {model.path}"):
            state = leaves.to_tree(arrays, WorkerState(params, (), model_state))
        replica = state.params, state.model_state
        if worker is None and not registry.is_built_in(config.data.task):
            score_checks.require_means_of(config, program, replica, examples)
        digest = hashing.of_arrays(arrays)
        if digest not in by_digest:  # the replicas of All-reduce are equal
            log.info("scoring the mean replica" if worker is None else f"scoring worker {worker}")
            by_digest[digest] = score(replica)
        by_worker[worker] = by_digest[digest]
    return by_worker


def _named(by_worker: Mapping[int | None, _Scores], num_workers: int) -> dict[str, Any]:
    """Returns the scores of `_of_replicas` by their names in a result. An absent worker has NaN."""
    named_scores: dict[str, Any] = {}
    for name, mean_replica_score in by_worker[None].items():
        worker_scores = [by_worker.get(worker, {}).get(name, math.nan) for worker in range(num_workers)]
        named_scores[f"rank0_{name}"] = worker_scores[0]
        named_scores[f"aggregate_{name}"] = mean_replica_score
        named_scores[f"worker_{name}"] = worker_scores
    return named_scores


def _scores_initial(config: Resolved, dataset: Dataset) -> bool:
    """Returns whether the run's result also has the scores of the untrained model."""
    if config.training.origin is not None:  # The run is a branch.
        return False
    if dataset.scores_initial is None:
        return isinstance(dataset.train, Stream)
    return dataset.scores_initial


def _initial_model(config: Resolved, program: Program) -> Model:
    """Returns the untrained model of the run's seed, without the worker axis."""
    stacked = program.init_model(keys.run_key(config.training.seed), {FROZEN: program.frozen})
    return jax.tree.map(lambda leaf: leaf[0], stacked)
