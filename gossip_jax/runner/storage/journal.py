"""The journal of a run: its metrics, provenance and faults so far, saved with each checkpoint."""

import dataclasses
import datetime
import functools
import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from gossip_jax.runner.config import names_that_may_change, portable
from gossip_jax.runner.storage import changes, corrections, leaves, parts, records
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.checkpoints import WHOLE, Checkpoints
from gossip_jax.runner.storage.migrations.checkpoints import upgrade_progress
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.storage.provenance import describe_environment
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.user.loading import digest_of
from gossip_jax.runner.trainer.data.read_digests import Reading, Readings
from gossip_jax.runner.trainer.progress.exchange_state import ExchangeState
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from gossip_jax.runner.trainer.progress.state import EpochLoss, Progress, Shares
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.position import Position
from gossip_jax.schedules.traffic import Traffic

# The --on-nan policy that was applied, by the first word of a fault's action.
_POLICY_OF = {"isolated": "isolate", "restarted": "restart", "continued": "continue"}
_TYPED_NOTES = {"loss": EpochLoss, "exchange": ExchangeState, "shares": Shares | None}  # of `Progress`


class Journal:
    """The history of a run. It is empty until `start` or `resume` is called.

    Args:
      setup: the run.
      checkpoints: its checkpoints.
      has_directory: False for a table's runs, which keep no checkpoint for its validation score.

    Attributes:
      metrics: one entry for each validated epoch.
      provenance: one entry for the start and for each resumption.
      faults: the workers that became non-finite, and the action taken.
      confirmed: the last position that all processes are known to have saved, or have resumed from.
      is_unsaved: whether the run continues from a state that is not in a checkpoint of its processes.
    """

    def __init__(self, setup: RunSpec, checkpoints: Checkpoints, has_directory: bool = False):
        self.setup = setup
        self.checkpoints = checkpoints
        self.metrics: list[EpochMetrics] = []
        self._flat: list[dict[str, Any]] = []  # the same, as they are stored
        self.provenance: list[dict[str, Any]] = []
        self.faults: list[dict[str, Any]] = []
        self.confirmed = Position()
        self.is_unsaved = False
        self.has_directory = has_directory
        self._last_saved: Position | None = None
        self._held: tuple[Progress, leaves.Arrays, int] | None = None  # with its number of faults

    def hold(self, progress: Progress) -> bool:
        """Keeps the best epoch in memory. It is written before the next checkpoint, unless beaten.

        Returns False if it must be saved at once instead: a copy would take much memory, other
        processes have a part of it, or its score changes if the run ends here.
        """
        setup = self.setup
        if (
            setup.engine.is_large
            or setup.engine.processes.size > 1
            or setup.engine.processes.snapshots
            or progress.exchange is not None
        ):
            return False
        self._held = None  # frees the earlier copy first
        arrays = parts.local_arrays(setup, progress)
        self._held = progress._replace(state=None, mean=None), arrays, len(self.faults)
        return True

    def start_save(self, progress: Progress) -> None:
        """Starts a background save, once all processes have finished the last one. All must call it.

        Raises:
          OSError: the previous save failed. Earlier checkpoints are intact.
        """
        self._save_held(progress)
        group = self.setup.engine.processes
        saved = self.checkpoints.positions()
        group.barrier(f"the checkpoint of {progress.position}")
        # If the run ends here with an exchange to complete, this epoch gets another score.
        rivals = [*saved, progress.position] if progress.exchange is None else saved
        epochs = [epoch for epoch, offset in rivals if not offset]
        spared = list(map(Position, self.ranking.worth_keeping(epochs)))
        spared += filter(self.is_kept, saved)
        if group.size > 1:  # until a save is confirmed, any earlier one may be the last that all have
            spared += saved if self._last_saved is None else [self._last_saved]
        self.confirmed = self._last_saved or self.confirmed
        self._last_saved = progress.position
        self.is_unsaved = False
        parts.start_save(self.setup, self.checkpoints, progress, self.notes(progress), spared)

    def is_kept(self, position: Position) -> bool:
        """Returns whether other runs may start from there, also by an earlier `--keep-every`."""
        step = self.setup.engine.steps_done(position)
        intervals = (one.get("keep_every") for one in self.provenance)
        is_multiple = any(every and step % every == 0 for every in intervals)
        return is_multiple or step in self.setup.config.output.keep_steps

    def _save_held(self, now: Progress) -> None:
        if self._held is None:
            return
        (held, arrays, num_faults) = self._held
        self._held = None
        is_final = not now.offset and now.exchange is None
        is_beaten = is_final and self.ranking.best([held.epoch, now.epoch]) != held.epoch
        if held.position < now.position and not is_beaten:
            notes = self.notes(held) | {"faults": self.faults[:num_faults]}
            notes["metrics"] = [one for one in notes["metrics"] if one["epoch"] <= held.epoch]
            self.checkpoints.start_save_parts(held.position, {WHOLE: arrays}, notes)

    def confirm(self) -> None:
        """Records that all processes have finished the last save."""
        if self._last_saved is not None:
            self.confirmed = self._last_saved
            if self.setup.engine.processes.size > 1:
                self.checkpoints.confirm(self.confirmed)

    @property
    def ranking(self) -> Ranking:
        """Ranks the epochs whose checkpoints may be kept for their validation scores."""
        metrics = self.metrics if self.has_directory and self.setup.has_validation else []
        return Ranking(metrics, self.provenance, self.setup.config.task.metric)

    def add(self, progress: Progress, metrics: EpochMetrics | None) -> None:
        """Records a pause. An epoch that is validated again keeps only the new metrics."""
        if metrics is not None:
            if self.metrics and self.metrics[-1].epoch == metrics.epoch:
                del self.metrics[-1], self._flat[-1]
            self.metrics.append(metrics)
            self._flat.append(metrics.flat())
        if progress.shares is not None:
            self.provenance[-1]["shares"] = [[step, list(own)] for step, own in progress.shares.history]

    def notes(self, progress: Progress) -> dict[str, Any]:
        """Returns everything that resuming needs besides the workers' state, as JSON values."""
        progress, weights = progress.resumable, self.setup.mean_weights(progress)
        return {
            "settings": self._settings(),
            "steps_per_epoch": self.setup.engine.updates_per_epoch,
            "exchanges": progress.traffic.exchanges,
            "bytes_sent": progress.traffic.bytes_sent.tolist(),
            "bytes_unneeded": np.asarray(progress.traffic.bytes_unneeded).tolist(),
            "other_bytes": self.setup.log.other_bytes.total,
            "decisions": self.setup.log.control.recorded(self.setup.engine.steps_done(progress)),
            "readings": _stored(progress.readings),
            "seconds": progress.seconds,
            "examples": progress.examples,
            "units": progress.units,
            "confirmed": self.confirmed,
            **{name: msgspec.to_builtins(getattr(progress, name)) for name in _TYPED_NOTES},
            "mean_weights": None if weights is None else weights.tolist(),
            "isolated": self._inactive(progress, are_present=True),
            "lost": self._inactive(progress, are_present=False),
            "faults": self.faults,
            "metrics": list(self._flat),
            "provenance": self._with_totals(),
        }

    def record(self, progress: Progress, result: Result) -> Record:
        """Returns the record of the finished run.

        The record's `on_nan` is the policy last applied, or "stop" if there was no fault: such a run is
        the same under every policy.
        """
        on_nan = _POLICY_OF[self.faults[-1]["action"].split()[0]] if self.faults else "stop"
        at_end = {
            "readings": _stored(progress.readings),
            "decisions": self.setup.log.control.recorded(self.setup.engine.steps_done(progress)),
            "isolated": self._inactive(progress, are_present=True),
        }
        *earlier, last = self._with_totals()
        provenance = [*earlier, last | {name: one for name, one in at_end.items() if one}]
        return Record(self._settings() | {"on_nan": on_nan}, result, tuple(self.metrics), provenance)

    def start(self, name: str | None = None) -> Progress:
        """Begins the history, and returns the run before its first step. All processes must call it.

        A run that begins again keeps its `name`.
        """
        progress = initial_progress(self.setup)
        self.metrics = []
        self._flat = []
        self.provenance = []
        self.faults = []
        self._add_provenance(progress)
        if name is not None:
            self.provenance[0][parts.RUN_ID] = name
        elif not self.has_directory:  # a table's starts have no names, and a group's have one time
            self.provenance[0][parts.RUN_ID] = secrets.token_hex(8)
        return progress

    def resume(self, position: Position, notes: dict[str, Any], accepted: Changes) -> Progress:
        """Continues the history in `notes`, after any `accepted` changes. All must call it."""
        starts = changes.starts_in(notes)
        self.metrics = [records.metrics_from(metrics) for metrics in notes["metrics"]]
        self._flat = [metrics.flat() for metrics in self.metrics]
        self.provenance = notes["provenance"]
        self.faults = notes["faults"]
        self.confirmed = position
        self.setup.log.control.restore(notes["decisions"])
        if notes["other_bytes"] is not None:
            self.setup.log.other_bytes.total = float(notes["other_bytes"])
        progress = self.progress(position, notes)
        self._add_provenance(progress, str(accepted))
        if accepted:
            self.provenance[-1] |= changes.baseline(starts, self.setup.identity)
        has_other_data = accepted.concerns("training data") or "data" in accepted.changed
        return progress._replace(readings={}) if has_other_data else progress

    def progress(self, position: Position, notes: dict[str, Any]) -> Progress:
        """Returns the progress in `notes`, without a state. Missing workers are lost from here on."""
        setup = self.setup
        (epoch, offset) = position
        next_step = setup.engine.steps_after(epoch) + offset + 1
        isolated = {int(worker): int(step) for worker, step in notes["isolated"].items()}
        for worker in range(setup.config.training.workers):
            if worker not in setup.engine.workers:
                isolated[worker] = int(notes["lost"].get(str(worker), next_step))
        sizes = notes["bytes_sent"], notes["bytes_unneeded"]  # None becomes NaN: unknown
        sent = Traffic(
            np.nan if notes["exchanges"] is None else notes["exchanges"],
            *(np.array(one, np.float64) for one in sizes),
        )
        last = self.metrics[-1] if self.metrics else None
        progress = Progress(None, epoch, sent, float(notes["seconds"]), isolated, last, offset=offset)
        typed = {name: msgspec.convert(notes[name], kind) for name, kind in _TYPED_NOTES.items()}
        stored = notes.get("readings", {})
        typed["readings"] = msgspec.convert(stored, dict[int, Reading], str_keys=True)
        typed["examples"] = msgspec.convert(notes.get("examples"), int | None)
        typed["units"] = msgspec.convert(notes.get("units"), float | None)
        progress = progress._replace(diverged=bool(last and last.diverged), **typed)
        return upgrade_progress(setup, progress, notes)

    def checked(self, notes: dict[str, Any], path: Path) -> dict[str, Any]:
        """Returns the notes of the checkpoint at `path`, after checking them.

        Raises:
          ValueError: it has other settings, or its notes are incomplete.
        """
        try:
            numerics.require_same(notes["settings"], f"the checkpoint {path}")
            expected = self._settings()
            free = {*names_that_may_change(), "reader", "task_info"}  # the identity decides
            if notes["settings"].get("share_statistics") is None:  # resuming may have to say it
                free.add("share_statistics")
            changeable = {name: expected[name] for name in free & expected.keys()}
            found = upgrade(notes["settings"]) | changeable
            left = {name: found[name] for name in self.setup.config.left_to_factories}
            records.require_equal(path, portable(found), portable(expected | left))
            factory_arguments.require_same(self.setup.config, found, path)
            _ = self.progress(Position(), notes), notes["metrics"], notes["provenance"][-1]
            _ = notes["decisions"], notes["other_bytes"]
        except (KeyError, TypeError, AttributeError, msgspec.ValidationError) as error:
            raise ValueError(f"the metadata of the checkpoint {path} lacks {error}") from error
        return notes

    def _with_totals(self) -> list[dict[str, Any]]:
        """Returns the provenance, with the latest totals of a task's `finish`."""
        recorded = self.setup.log.finish_samples.recorded
        if recorded:
            self.provenance[-1]["totals"] = recorded
        return self.provenance

    def _settings(self) -> dict[str, Any]:
        return self.setup.config.settings() | numerics.unusual()

    def _inactive(self, progress: Progress, are_present: bool) -> dict[str, int]:
        """Returns the step since which each worker is isolated (if it is present) or lost (if not)."""
        return {
            str(worker): step
            for worker, step in progress.isolated.items()
            if (worker in self.setup.engine.workers) == are_present
        }

    def _add_provenance(self, progress: Progress, accepted: str = "") -> None:
        setup = self.setup
        began = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        entry = {"from_epoch": progress.epoch, "began": began}
        if progress.offset:
            entry["from_offset"] = progress.offset
        entry |= describe_environment(
            setup.engine.program.placement, dict(setup.engine.processes.device_kinds)
        )
        entry["protocol_revision"] = setup.config.spec.revision
        if self.has_directory:  # the seeds of a table have only one history
            entry[parts.START_ID] = setup.engine.processes.barrier(
                "the start's name", secrets.token_hex(8)
            )[0]
        if setup.engine.runs_at_once > 1:
            entry["runs_at_once"] = setup.engine.runs_at_once
        if not setup.engine.are_all_there:
            entry["lost"] = self._inactive(progress, are_present=False)
        every = setup.config.output.keep_every
        if every:
            entry["keep_every"] = every
        entry["identity"] = self._identities()
        corrected = corrections.since(self.provenance, setup.engine.program.step)
        for sentence in corrected:
            log.warning(f"an earlier release began this run, and {sentence}; the run records that")
        if corrected:
            entry["corrected"] = corrected
        if accepted:
            entry["accepted_changes"] = accepted
        task = setup.config.data.task
        if task and (source := digest_of(task, setup.config.data.task_dir)):
            entry["source"] = source
        passed = factory_arguments.of(setup.config)
        if passed:
            entry["arguments"] = passed
        entry["validation_examples"] = number_of(setup.validation)
        if not setup.has_validation:
            entry["validated_on_test"] = True
        if setup.about:
            entry["data"] = setup.about
        if setup.preprocessing:
            entry["preprocessing"] = setup.preprocessing
        if setup.engine.program.frozen is not None:
            entry["frozen"] = True
        if setup.batches.label_counts is not None:
            recorded = [start["label_counts"] for start in self.provenance if "label_counts" in start]
            if [counts := setup.batches.label_counts.tolist()] != recorded[-1:]:
                entry["label_counts"] = counts
        self.provenance.append(entry)

    def _identities(self) -> list[dict[str, Any]]:
        """Returns those of all processes. Each names its workers, unless it stands for all."""
        setup = self.setup
        own = changes.described(self.setup.identity)
        every = setup.engine.processes.gather(
            (own, list(setup.engine.local_workers)), tuple[dict[str, Any], list[int]], "the identities"
        )
        if setup.engine.are_all_there and all(one == own for one, _ in every):
            return [own]
        return [one | {"workers": workers} for one, workers in every]


def _stored(readings: Readings) -> dict[str, Any]:
    return msgspec.to_builtins(dict(readings), str_keys=True)


HeldOut = frozenset[str]
"""The checksums of the data of the machines that took part in a validation."""


@dataclasses.dataclass(frozen=True)
class Ranking:
    """Compares validations on the same held-out data, by the mean replica, which is what is exported.

    Attributes:
      metrics: one entry for each validation.
      provenance: one entry for the start and for each resumption.
      metric: the one that decides.
    """

    metrics: Sequence[EpochMetrics]
    provenance: Sequence[Mapping[str, Any]]
    metric: Metric

    def best(self, epochs: Iterable[int], held_out: HeldOut | None = None) -> int | None:
        """Returns the first of the best of some epochs; None if all lack a score or have diverged.

        Only those compete that were validated on `held_out`; by default, on what the latest was.
        None competes from before an accepted change of the data.
        """
        changed = (parts.began_at(one) for one in self.provenance if changes.has_new_data(one))
        since = max(changed, default=Position())
        by_epoch = {
            one.epoch: one for one in self.metrics if not one.diverged and one.epoch > since.epoch
        }
        epochs = [epoch for epoch in epochs if epoch in by_epoch]
        if not epochs:
            return None
        held_out = held_out or self.held_out(max(epochs))
        rivals = [by_epoch[epoch] for epoch in epochs if self.held_out(epoch) == held_out]
        winner = self._first_best(filter(self.has_mean, rivals), "aggregate")
        # The workers' scores stand in for a missing one of the mean, unless each has its own data.
        if winner is None or len(held_out) <= 1:
            rivals = [one for one in rivals if one is winner or not self.has_mean(one)]
            winner = self._first_best(rivals, "mean")
        return None if winner is None else winner.epoch

    def worth_keeping(self, epochs: Sequence[int]) -> set[int]:
        """Returns the best epoch, and the one that would be if absent machines came back."""
        fullest = max(map(self.held_out, reversed(epochs)), key=len, default=None)
        return {epoch for epoch in (self.best(epochs), self.best(epochs, fullest)) if epoch is not None}

    def has_mean(self, metrics: EpochMetrics) -> bool:
        """Returns whether a validation scored the mean replica. Across hosts, not all do."""
        return not metrics.mean_age and f"validation_{self.metric.name}_aggregate" in metrics.scores

    def held_out(self, epoch: int) -> HeldOut:
        """Returns what an epoch was validated on; nothing if all machines have the same data."""
        earlier = (data for began, data in reversed(self._starts) if began < Position(epoch))
        return next(earlier, frozenset())

    @functools.cached_property
    def _starts(self) -> list[tuple[Position, HeldOut]]:
        starts = [(parts.began_at(start), _checksums(start)) for start in self.provenance]
        return starts if len({checksum for _, data in starts for checksum in data}) > 1 else []

    def _first_best(self, rivals: Iterable[EpochMetrics], of: str) -> EpochMetrics | None:
        key = f"validation_{self.metric.name}_{of}"
        return self.metric.best(
            rivals, key=lambda one: self.metric.or_worst(one.scores[key]), default=None
        )


def _checksums(start: Mapping[str, Any]) -> HeldOut:
    return frozenset(start.get("data", {}).get("by_worker", {}).values())
