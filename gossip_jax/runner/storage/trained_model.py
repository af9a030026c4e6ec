"""Reads one replica from a run's checkpoints, without the dataset and without setting up training.

A worker is *lost* if its process has left the run, *isolated* if it was excluded for NaN or infinity,
and *active* otherwise. A run is *foreign* if this user is not known to have trained it; its task is
then not imported unless the user names it.
"""

import functools
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.metrics import mean_replica
from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Config, Resolved, moved_task_args, resolve
from gossip_jax.runner.storage import changes, leaves, records
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.checkpoints import Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.journal import Ranking
from gossip_jax.runner.storage.migrations.runs import has_frozen
from gossip_jax.runner.storage.parts import MODEL_STATE, PARAMS, Saved, worker_in
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.tasks.user import adapter
from gossip_jax.runner.tasks.user.loading import TaskReference, digest_of
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.position import Position

_MOST_STACKED = 2**23  # the most values, over all workers, that `replicas` stacks in memory
_TRAINED = ".opt_state.params"  # the trained parameters, if `eval_params` makes the model from them


class TrainedModel:
    """One replica at one checkpoint of a run. Arguments and errors are those of `runner.load_model`.

    Attributes:
      path: the run's directory.
      config: the run's settings.
      position: the position of the checkpoint.
      worker: the worker whose replica this is, or None for the mean replica.
      workers: the workers in the mean replica.
      is_scored_mean: whether this is the mean of all active workers, which the run's scores describe.
      validation: the metrics of the checkpoint's epoch, if it was validated.
      has_x64: whether the run had JAX's 64-bit types.
      provenance: describes the last start or resumption before the checkpoint.
      accepted: the changes of code or data that were accepted, during the run or since.
      warnings: ways in which this model may not be the expected one.
    """

    def __init__(
        self,
        run: Path,
        worker: int | None = None,
        best: bool = False,
        task: Task | str | None = None,
        task_dir: Path | None = None,
        accept_changes: bool = False,
    ):
        self.path = run
        self._directory = RunDirectory(run, writes=False)
        self.config = self._directory.read_config()
        self.worker = worker
        self._accepts_changes = accept_changes
        self.warnings: list[str] = []
        self._reference = _task_reference(self.config, task, task_dir)
        # Importing a task runs its code, so the task of another user's run must be named explicitly.
        self._is_foreign = not (task or self._may_import(task_dir))
        if self._is_foreign:
            self._reference = None
        incomplete = f"the checkpoints of {run} have incomplete metadata"
        with prefixed(incomplete, KeyError, IndexError, TypeError, AttributeError):
            self._checkpoint = self._select_checkpoint(best)
            notes = self._checkpoint.notes
            self.position = self._checkpoint.position
            self.provenance: dict[str, Any] = dict(notes["provenance"][-1])
            self.accepted = [
                start["accepted_changes"]
                for start in notes["provenance"]
                if "accepted_changes" in start
            ]
            self.has_x64 = bool(notes.get("settings", {}).get("jax_enable_x64"))
            self.validation = _validation_at(self.position, notes)
            active = self._active_workers(notes.get("lost", {}), notes.get("isolated", {}))
            self.workers = self._workers_in_mean(active)
            self.is_scored_mean = worker is None and self.workers == active

    @property
    def task(self) -> Task | None:
        """The user's task, imported. None if the task is built in, or had to be named and was not."""
        return None if self._reference is None else self._reference.load()

    @property
    def has_frozen(self) -> bool:
        """Whether the run had frozen parameters."""
        return "frozen" in self.provenance

    @property
    def has_eval_params(self) -> bool:
        """Whether the stored replicas were computed from other parameters, which were trained."""
        parts = self._checkpoint.by_worker.values() or [self._checkpoint]
        return any(part.shapes(_TRAINED) for part in parts)

    @property
    def has_same_source(self) -> bool:
        """Whether the task is the one that the run names, imported from files with the same code."""
        reference = self._reference
        # `given` is a task that was passed as an object, and `text` is the value of `--task`.
        if reference is None or reference.given or reference.text != self.config.data.task:
            return False
        digest = digest_of(reference.text, reference.directory)
        return digest is not None and digest == self.provenance.get("source")

    @functools.cached_property
    def test_scores(self) -> dict[str, float]:
        """This replica's test score by metric.

        It is empty unless the run finished at this epoch, and for a mean that lacks an active worker.
        """
        if not self._directory.has_result or (self.worker is None and not self.is_scored_mean):
            return {}
        try:
            record = self._directory.read_result()
        except ValueError as error:
            self.warnings.append(f"the test scores are unknown: {error}")
            return {}
        if not record.metrics or Position(record.metrics[-1].epoch) != self.position:
            return {}
        prefix = "aggregate_" if self.worker is None else "worker_"
        scores: dict[str, float] = {}
        for name, score in record.result.scores.items():
            if name.startswith(prefix):
                scores[name.removeprefix(prefix)] = score if self.worker is None else score[self.worker]
        return scores

    def variables(self, frozen: bool = True) -> dict[str, Any]:
        """Returns the model as `load_model` does: its "params", and any "state" and "frozen" ones."""
        frozen_entry = {"frozen": self._frozen} if self._includes_frozen(frozen) else {}
        if self._reference is not None:
            params, state = self._trees(self._reference, may_skip_init=not frozen_entry)
            trees = {"params": params}
            if jax.tree.leaves(state):
                trees["state"] = state
            return trees | frozen_entry
        # Without a task, the structure is rebuilt from the names of the leaves.
        if self.config.data.task is not None and any(_has_class(name) for name in self._arrays):
            if self._is_foreign:
                self.warnings.append(self._not_imported("its classes come back as dicts and lists"))
            else:
                self.warnings.append(
                    "the task was passed from Python, so its classes come back as dicts and lists: "
                    "pass it again, as in load_model(run, task=task)"
                )
        return leaves.nested(dict(self.arrays(frozen=False))) | frozen_entry

    def arrays(self, frozen: bool = True) -> list[tuple[tuple[str | int, ...], np.ndarray]]:
        """Returns each leaf of `variables` with its path. It imports the task only for frozen ones."""
        arrays = [(self._path(name), leaf) for name, leaf in self._arrays.items()]
        if self._includes_frozen(frozen):
            for name, leaf in leaves.to_host(self._frozen).items():
                arrays.append((("frozen", *leaves.path_of(name)), leaf))
        return arrays

    def replicas(self) -> Iterator[tuple[int | None, dict[str, np.ndarray]]]:
        """Yields the leaves of the mean replica, under None, and those of each worker on this machine.

        `self.worker` must be None. It needs the memory of a few replicas, however many workers there
        are.
        """
        yield None, self._mean_replica()
        saved = self._checkpoint
        num_workers = self.config.training.workers
        lost = _lost_workers(saved)
        held_workers = [
            worker for worker in range(num_workers) if worker not in lost and saved.holds(worker)
        ]
        absent = sorted(set(range(num_workers)) - lost - set(held_workers))
        if absent:
            self.warnings.append(f"this machine lacks worker {_listed(absent)}")
        for worker in held_workers:
            yield worker, saved.model(worker, num_workers)

    def with_present_task(self) -> Config:
        """Returns the run's settings with the task's present location. Raises ValueError without it."""
        if self.config.data.task is None:
            return self.config
        reference = self._reference
        if reference is None:
            if self._is_foreign:
                raise ValueError(self._not_imported("it cannot be run"))
            raise ValueError(
                f"the run's task was passed from Python: pass it again with {flag('task')}"
            )
        return self.config.replace(
            task=reference.text,
            task_args=() if reference.given else reference.arguments,
            task_dir=reference.directory or Path.cwd(),
            task_object=reference.given,
        )

    def _may_import(self, task_dir: Path | None) -> bool:
        """Returns whether the stored task is built in or in `task_dir`, or the run is this user's."""
        if self._reference is None or registry.is_built_in(self._reference.text):
            return True
        return self._directory.is_signed_by_user() or bool(task_dir and self._reference.is_in(task_dir))

    def _includes_frozen(self, is_wanted: bool) -> bool:
        """Returns whether to include frozen parameters, and warns if wanted ones are left out."""
        if not (is_wanted and self.has_frozen):
            return False
        if self._is_foreign:
            self.warnings.append(self._not_imported("its frozen parameters are left out"))
            return False
        return True

    def _not_imported(self, consequence: str) -> str:
        return (
            "you are not known to have trained this run, so its task is not imported, and "
            f"{consequence}. If you trust its code, name it: {flag('task', self.config.data.task)}"
        )

    def _select_checkpoint(self, best: bool) -> Saved:
        """Opens the last or the best checkpoint, skipping damaged ones and one that is being saved."""
        checkpoints = self._directory.checkpoints
        positions = checkpoints.positions()
        while positions:
            try:
                last = Saved.open(checkpoints, positions[-1])
                if len(positions) > 1 and _is_being_saved(last, positions[-2], checkpoints):
                    positions.pop()
                    continue
                if not best:
                    self._warn_if_not_final(last.position)
                    return last
                epochs = [epoch for epoch, offset in positions if not offset]
                wanted = Position(self._best_epoch(last.notes, epochs))
                return last if wanted == last.position else Saved.open(checkpoints, wanted)
            except DamagedCheckpointError as error:
                self.warnings.append(f"{brief(error)}; it is skipped")
                positions.remove(error.position)
        raise ValueError(self._why_no_checkpoint(checkpoints))

    def _why_no_checkpoint(self, checkpoints: Checkpoints) -> str:
        if self.warnings:
            return f"there is no intact checkpoint in {checkpoints.path}: {'; '.join(self.warnings)}"
        why = "the run has not saved one yet, or they were removed"
        if self.config.output.checkpoint_every == 0:
            why = f"the run had {flag('checkpoint_every', 0)}"
        return f"there is no checkpoint in {checkpoints.path}: {why}"

    def _warn_if_not_final(self, position: Position) -> None:
        final_epoch = self._directory.ended_after() or self.config.training.epochs
        if position.epoch < final_epoch:
            state = "has finished" if self._directory.has_result else "has not finished"
            self.warnings.append(
                f"this is not the final model: the last checkpoint is at {self.describe(position)}, "
                f"and the run {state}"
            )

    def describe(self, position: Position) -> str:
        """Returns "epoch 3 of 20", or for a run with --steps, "step 300 of 2000"."""
        training = self.config.training
        if training.steps is None or training.eval_every is None:
            return f"{position} of {training.epochs}"
        step = position.epoch * training.eval_every + position.offset
        return f"step {min(step, training.steps)} of {training.steps}"

    def _best_epoch(self, notes: Mapping[str, Any], saved: Collection[int]) -> int:
        """Returns the saved epoch with the best validation, and warns if another may be better."""
        if notes["provenance"][-1].get("validated_on_test"):
            raise ValueError(
                "the run's data had no validation set, and its test set must not choose the best "
                "model: train with one, as in Dataset(validation=...)"
            )
        self.warnings += notes.get("gaps", ())  # a message for each lost file of earlier metrics
        ranking = Ranking(_metrics(notes), notes["provenance"], self.config.task.metric)
        best = ranking.best(saved)
        if best is None:
            raise ValueError(
                f"no checkpoint of {self._directory.path} has a validation score, or all have diverged"
            )
        # Machines may hold out different data. `held_out` has a checksum of each such set that this
        # epoch was validated on, and is empty if all machines have the same.
        held_out = ranking.held_out(best)
        validated_epochs = [validation.epoch for validation in ranking.metrics]
        overall_best = ranking.best([best, *validated_epochs], held_out)
        if overall_best is not None and overall_best not in saved:
            self.warnings.append(
                f"validation was better at {self.describe(Position(overall_best))}, which has no "
                "checkpoint"
            )
        if any(ranking.held_out(epoch) - held_out for epoch in validated_epochs):
            self.warnings.append(
                "a machine with its own held-out data is absent, so this is the best of the "
                "validations without it"
            )
        if len(held_out) > 1:
            num_unscored = len([row for row in ranking.metrics if not ranking.has_mean(row)])
            if num_unscored:
                self.warnings.append(
                    f"{num_unscored} of {len(ranking.metrics)} validations did not score the mean "
                    f"replica, which may have been better then; {flag('evaluate_mean', 'always')} "
                    "scores it each time"
                )
        return best

    def _active_workers(self, lost: Mapping[str, int], isolated: Mapping[str, int]) -> list[int]:
        """Returns the workers that are neither lost nor isolated, and checks the requested worker.

        `lost` and `isolated` give the step at which that happened, by worker.
        """
        num_workers = self.config.training.workers
        worker = self.worker
        inactive = set(lost) | set(isolated)
        active = [index for index in range(num_workers) if str(index) not in inactive]
        if worker is None:
            for fate, steps in (("lost", lost), ("isolated", isolated)):
                for absent, step in steps.items():
                    self.warnings.append(
                        f"worker {absent} is not in the mean replica: it was {fate} at step {step}"
                    )
        elif not 0 <= worker < num_workers:
            raise ValueError(f"the worker must be from 0 to {num_workers - 1}; got {worker}")
        elif str(worker) in lost:  # its row holds a copy of another worker's
            raise ValueError(
                f"worker {worker} was lost at step {lost[str(worker)]}, and its replica with it; the "
                f"active workers are {_listed(active)}"
            )
        elif str(worker) in isolated:
            self.warnings.append(
                f"worker {worker} was isolated at step {isolated[str(worker)]}; this is its last "
                f"finite replica"
            )
        return active

    def _workers_in_mean(self, active: list[int]) -> list[int]:
        """Returns the workers in the mean. A machine with its own disk may lack the others' parts.

        If one worker is requested, this checks that its part is here, and returns all `active` workers.
        """
        saved = self._checkpoint
        if self.worker is None and saved.mean is not None:
            return active
        wanted = active if self.worker is None else [self.worker]
        held_workers = [worker for worker in wanted if saved.holds(worker)]
        if held_workers != wanted:
            missing = _listed(worker for worker in wanted if worker not in held_workers)
            where = self.describe(self.position)
            problem = f"the checkpoint at {where} on this machine lacks worker {missing}"
            remedy = "copy the run's folders from all machines together"
            if not held_workers:
                raise ValueError(f"{problem}: export on the machine that trained it, or {remedy}")
            self.warnings.append(
                f"{problem}, so this is the mean of worker {_listed(held_workers)} alone; for that of "
                f"all, {remedy}"
            )
        return held_workers if self.worker is None else active

    @functools.cached_property
    def _arrays(self) -> dict[str, np.ndarray]:
        """The replica's leaves, by their names in the checkpoint."""
        saved = self._checkpoint
        if self.worker is None and saved.mean is not None:
            replica = saved.mean.arrays(PARAMS, MODEL_STATE)
        else:
            workers = self.workers if self.worker is None else [self.worker]
            stacked = saved.models(workers, self.config.training.workers)
            averaged_prefixes = self._averaged_prefixes if self.worker is None else ()
            weights = self._weights
            replica = {}
            for name in list(stacked):
                leaf = stacked.pop(name)  # frees the other replicas as it goes
                if name.startswith(averaged_prefixes):
                    replica[name] = _mean(leaf, weights)
                else:
                    # This is the requested worker's row, or that of the first worker in the mean.
                    replica[name] = np.array(leaf[0])
        if any(np.isnan(leaf).any() for leaf in replica.values()):
            self.warnings.append("the model holds NaN: training diverged")
        return replica

    @property
    def _averaged_prefixes(self) -> tuple[str, ...]:
        """The prefixes of the leaves that the mean replica averages. The others are one worker's."""
        return (PARAMS, MODEL_STATE) if self.config.averages_statistics else (PARAMS,)

    @property
    def _weights(self) -> np.ndarray | None:
        """The weight of each of `workers` in the mean replica, or None if the weights are equal."""
        stored = self._checkpoint.notes.get("mean_weights")
        if stored is None:
            return None
        weights = np.array(stored, np.float32)[self.workers]
        # All weights are 0 if `--participation` sampled none of these workers. They then count equally.
        return weights if weights.any() else None

    def _mean_replica(self) -> dict[str, np.ndarray]:
        """Returns the mean replica's leaves. A large model is averaged leaf by leaf, to save memory."""
        saved = self._checkpoint
        num_workers = self.config.training.workers
        if saved.mean is not None:
            return self._arrays
        replica = saved.model(self.workers[0], num_workers)
        if sum(leaf.size for leaf in replica.values()) * num_workers <= _MOST_STACKED:
            return self._arrays
        for name, leaf in replica.items():
            is_averaged = name.startswith(self._averaged_prefixes)
            if not (is_averaged and jnp.issubdtype(leaf.dtype, jnp.inexact)):
                continue
            if leaf.size * num_workers <= _MOST_STACKED:
                stacked = saved.models(self.workers, num_workers, (name,))[name]
                replica[name] = _mean(stacked, self._weights)
                del stacked  # frees the memory before the next leaf is read
            else:
                others = (
                    saved.model(worker, num_workers, (name,))[name] for worker in self.workers[1:]
                )
                weights = np.ones(len(self.workers)) if self._weights is None else self._weights
                replica[name] = _running_mean(leaf, others, weights)
        return replica

    @functools.cached_property
    def _frozen(self) -> PyTree:
        """The frozen parameters, which the task loads again, since no checkpoint holds them."""
        if self._reference is None:
            raise ValueError(
                f"the frozen parameters of {self._directory.path} are not in its checkpoints, and its "
                f"task was passed from Python: pass it again with {flag('task')}, or leave them out "
                f"with {flag('frozen', False)}"
            )
        with jax.enable_x64(self.has_x64):
            frozen = jax.tree.map(_as_trained, adapter.spec(self._reference, None).frozen())
            if not has_frozen(self.provenance, frozen):
                self._require_unchanged(Changes(("frozen parameters",)))
        # Fine-tuning holds bfloat16 weights as uint16 bits, which get their true dtype back here.
        return registry.frozen_for_export(self.config.data.task, frozen)

    def require_same_model(self) -> None:
        """Raises ValueError if the task's file now computes another model. That may load its data."""
        reference = self._reference
        identities = self.provenance.get("identity")
        if not (reference and identities and reference.is_edited(self.provenance.get("source"))):
            return
        try:
            config = resolve(self.with_present_task())
            with jax.enable_x64(self.has_x64):
                identity = Identity(config, config.load(), functools.cache(config.task.frozen))
                stored = identities[0]  # with an identity for each process, that of the first
                parts = identity.of_model(stored["batch_size"], stored["parts"])
                differences = changes.of_parts(self.provenance, stored, parts, identity)
        except (ValueError, OSError) as error:
            differences = changes.unreadable(error)
        self._require_unchanged(differences)

    def _require_unchanged(self, differences: Changes) -> None:
        """Raises ValueError if there are differences, or notes them if the user accepts changes."""
        if not differences:
            return
        if not self._accepts_changes:
            subject = f"the run in {self._directory.path}"
            raise ValueError(differences.refusal(subject, "undo the change"))
        # An error's text follows the colon. It is left out of the metadata, as it may name a folder.
        self.accepted.append(str(differences).partition(": ")[0])
        self.warnings.append(f"{differences}, so the run's scores may not be those of this model")

    def _path(self, name: str) -> tuple[str | int, ...]:
        """Returns the path in `variables` of a checkpoint's leaf."""
        field, *rest = leaves.path_of(name)
        if field == "params":
            return ("params", *rest)
        # The state of a built-in model lies beside "params", and that of a task under "state".
        return tuple(rest) if self.config.data.task is None else ("state", *rest)

    def _trees(self, reference: TaskReference, may_skip_init: bool) -> tuple[PyTree, PyTree]:
        """Returns the parameters and the state in the structure that the task's `init` gives them.

        `may_skip_init` says that the caller does not load the frozen parameters anyway. If `init` needs
        them, the structure is then rebuilt from the names of the leaves, where those suffice.
        """
        needs_frozen = self.has_frozen and keywords.takes(reference.load().init, "frozen")
        if (
            needs_frozen
            and may_skip_init
            and all(leaves.has_only_string_keys(name) for name in self._arrays)
        ):
            # Loading a pretrained model just to learn that these are nested dicts would be slow.
            trees = leaves.nested(dict(self.arrays(frozen=False)))
            return trees["params"], trees.get("state", {})

        def init(key: jax.Array, frozen: PyTree) -> WorkerState:
            # The task's functions are made without a dataset, which `init` does not need.
            params, state = adapter.spec(reference, None).make(None, frozen=frozen).init(key)
            return WorkerState(params, (), state)

        with jax.enable_x64(self.has_x64):
            like = jax.eval_shape(init, jax.random.key(0), self._frozen if needs_frozen else None)
        changed = f"the task {reference.text} has changed since {self._checkpoint.path} was written"
        with prefixed(changed):
            restored = leaves.to_tree(self._arrays, like)
        return restored.params, restored.model_state


def _is_being_saved(saved: Saved, previous: Position, checkpoints: Checkpoints) -> bool:
    """Returns whether a checkpoint lacks a present worker's part that the previous one has here.

    A checkpoint that is whole or has the mean replica is usable, and counts as complete.
    """

    def workers_at(position: Position) -> set[int]:
        return {worker_in(part) for part in checkpoints.parts(position) if part.startswith("worker")}

    missing = workers_at(previous) - workers_at(saved.position) - _lost_workers(saved)
    return not saved.is_whole and saved.mean is None and bool(missing)


def _lost_workers(saved: Saved) -> set[int]:
    return {int(worker) for worker in saved.notes.get("lost", {})}


def _listed(workers: Iterable[int]) -> str:
    return ", ".join(str(worker) for worker in workers)


def _task_reference(
    config: Resolved, task: Task | str | None, task_dir: Path | None
) -> TaskReference | None:
    """Returns the reference to a user's task, or None if there is none or it cannot be imported."""
    data = config.data
    if data.task is None:
        if task is not None or task_dir is not None:
            raise ValueError(f"the run has the built-in task {data.dataset}, so it takes no other task")
        return None
    if isinstance(task, str):
        return TaskReference(task, data.task_args, task_dir)
    if task is None and ":" not in data.task:  # it was passed from Python
        return None
    arguments = moved_task_args(data.task, data.task_args, data.task_dir, task_dir)
    return TaskReference(data.task, arguments, task_dir or data.task_dir, task)


def _has_class(name: str) -> bool:
    """Returns whether a leaf lies in a container that is no dict, list or plain tuple."""
    # Only dicts, lists and plain tuples write their entries of a leaf's name in square brackets. The
    # first entry is skipped, since it is a field of `WorkerState`.
    keys = "".join(f"[{key!r}]" for key in leaves.path_of(name)[1:])
    return not name.endswith(keys)


def _metrics(notes: Mapping[str, Any]) -> list[EpochMetrics]:
    return [records.metrics_from(stored) for stored in notes["metrics"]]


def _validation_at(position: Position, notes: Mapping[str, Any]) -> EpochMetrics | None:
    for validation in _metrics(notes):
        if Position(validation.epoch) == position:
            return validation
    return None


def _as_trained(leaf: Any) -> Any:
    """Returns a leaf on the host, in the dtype that it had on the devices: 64 bits only with x64."""
    return leaf if leaves.is_key(leaf) else np.asarray(leaf, jnp.result_type(leaf))


def _running_mean(first: np.ndarray, others: Iterable[np.ndarray], weights: np.ndarray) -> np.ndarray:
    """Averages arrays that are read one after another. It may round differently from `_mean`."""
    wide_dtype = np.result_type(first.dtype, np.float32)
    fractions = (weights / weights.sum()).tolist()
    offset = np.zeros(first.shape, wide_dtype)
    for leaf, fraction in zip(others, fractions[1:], strict=True):
        # Only the differences from `first` are summed, and only where there are any. So equal values
        # keep their bits, and the infinities of a logit mask give no NaN.
        differs = leaf != first
        offset += fraction * np.subtract(
            leaf, first, out=np.zeros_like(offset), where=differs, dtype=wide_dtype
        )
    return np.asarray(first + offset, first.dtype)


def _mean(stacked: np.ndarray, weights: np.ndarray | None) -> np.ndarray:
    """Returns the mean of a leaf of shape [workers, ...], rounded as in the run's own evaluation.

    The leaf must keep its shape: with another one, XLA may add the workers in another order.
    """
    if all(np.array_equal(row, stacked[0]) for row in stacked[1:]):  # a mean would round equal values
        return np.array(stacked[0])
    with jax.enable_x64(stacked.dtype.itemsize >= 8):
        return np.array(mean_replica(stacked, weights))
