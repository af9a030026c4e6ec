"""The journal of a run: its metrics, provenance and faults so far, saved with each checkpoint.

A *start* is a run's first start or one of its resumptions; the *provenance* has an entry for each. The
*notes* are the JSON metadata of a checkpoint. A *fault* is a worker that became NaN or infinite. A
worker is *isolated* if it was excluded after a fault, and *lost* if its process has left the run.
"""

import dataclasses
import datetime
import functools
import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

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
# The fields of `Progress` that msgspec converts to and from notes, with their types.
_TYPED_NOTES = {"loss": EpochLoss, "exchange": ExchangeState, "shares": Shares | None}


class _HeldEpoch(NamedTuple):
    """The best epoch so far, in memory until it is written or beaten."""

    progress: Progress  # without its state and its mean replica
    arrays: leaves.Arrays
    num_faults: int  # the length of `Journal.faults` at that epoch


class Journal:
    """The history of a run. It is empty until `start` or `resume` is called.

    Args:
      setup: the run.
      checkpoints: its checkpoints.
      has_directory: False for a table's runs, which keep no checkpoint of their best epoch.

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
        self._flat_metrics: list[dict[str, Any]] = []  # the metrics in their stored form
        self.provenance: list[dict[str, Any]] = []
        self.faults: list[dict[str, Any]] = []
        self.confirmed = Position()
        self.is_unsaved = False
        self.has_directory = has_directory
        self._last_saved: Position | None = None
        self._held: _HeldEpoch | None = None

    def hold(self, progress: Progress) -> bool:
        """Keeps the best epoch in memory, to be written before the next checkpoint unless it is beaten.

        Returns False if the epoch must be saved at once: a copy would take much memory, other
        processes have a part of it, the run keeps in-memory snapshots for recovery, or an exchange of
        --overlap is pending, which changes the epoch's score if the run ends here.
        """
        setup = self.setup
        processes = setup.engine.processes
        if (
            setup.engine.is_large
            or processes.size > 1
            or processes.snapshots
            or progress.exchange is not None
        ):
            return False
        self._held = None  # frees the earlier copy first
        arrays = parts.local_arrays(setup, progress)
        self._held = _HeldEpoch(progress._replace(state=None, mean=None), arrays, len(self.faults))
        return True

    def start_save(self, progress: Progress) -> None:
        """Starts a background save, once all processes have finished the last one. All must call it.

        Raises:
          OSError: the previous save failed. Earlier checkpoints are intact.
        """
        self._save_held(progress)
        processes = self.setup.engine.processes
        saved = self.checkpoints.positions()
        processes.barrier(f"the checkpoint of {progress.position}")
        candidates = list(saved)
        # If the run ends here with an exchange to complete, this epoch gets another score.
        if progress.exchange is None:
            candidates.append(progress.position)
        epochs = [epoch for epoch, offset in candidates if not offset]
        # The save deletes all earlier checkpoints but the previous one and the `spared` ones.
        spared = [Position(epoch) for epoch in self.ranking.worth_keeping(epochs)]
        spared += [position for position in saved if self.is_kept(position)]
        if processes.size > 1:
            # Until a save is confirmed, any earlier one may be the last that all processes have.
            if self._last_saved is None:
                spared += saved
            else:
                spared.append(self._last_saved)
        # `positions` has waited for this process's last save, so after the barrier all have it.
        if self._last_saved:
            self.confirmed = self._last_saved
        self._last_saved = progress.position
        self.is_unsaved = False
        parts.start_save(self.setup, self.checkpoints, progress, self.notes(progress), spared)

    def is_kept(self, position: Position) -> bool:
        """Returns whether `--keep-steps`, or the `--keep-every` of any start, names this position."""
        step = self.setup.engine.steps_done(position)
        intervals = (start.get("keep_every") for start in self.provenance)
        is_multiple = any(interval and step % interval == 0 for interval in intervals)
        return is_multiple or step in self.setup.config.output.keep_steps

    def _save_held(self, current: Progress) -> None:
        """Starts to save the epoch that `hold` has in memory, unless the current one beats it."""
        if self._held is None:
            return
        held, arrays, num_faults = self._held
        self._held = None
        # Within an epoch there is no score, and a pending exchange may yet change it.
        has_final_score = not current.offset and current.exchange is None
        is_beaten = has_final_score and self.ranking.best([held.epoch, current.epoch]) != held.epoch
        if held.position < current.position and not is_beaten:
            notes = self.notes(held)
            notes["faults"] = self.faults[:num_faults]
            notes["metrics"] = [row for row in notes["metrics"] if row["epoch"] <= held.epoch]
            self.checkpoints.start_save_parts(held.position, {WHOLE: arrays}, notes)

    def confirm(self) -> None:
        """Records that all processes have finished the last save."""
        if self._last_saved is not None:
            self.confirmed = self._last_saved
            if self.setup.engine.processes.size > 1:
                self.checkpoints.confirm(self.confirmed)

    @property
    def ranking(self) -> Ranking:
        """Ranks the epochs whose checkpoints may be kept for their validation scores.

        It ranks none for a table's run, or for a run without a validation set.
        """
        metrics = self.metrics if self.has_directory and self.setup.has_validation else []
        return Ranking(metrics, self.provenance, self.setup.config.task.metric)

    def add(self, progress: Progress, metrics: EpochMetrics | None) -> None:
        """Records the metrics, if any, and the workers' shares of steps when training pauses.

        An epoch that is validated again keeps only the new metrics.
        """
        if metrics is not None:
            if self.metrics and self.metrics[-1].epoch == metrics.epoch:
                del self.metrics[-1], self._flat_metrics[-1]
            self.metrics.append(metrics)
            self._flat_metrics.append(metrics.flat())
        if progress.shares is not None:
            self.provenance[-1]["shares"] = [
                [step, list(shares)] for step, shares in progress.shares.history
            ]

    def notes(self, progress: Progress) -> dict[str, Any]:
        """Returns everything that resuming needs besides the workers' state, as JSON values."""
        weights = self.setup.mean_weights(progress)
        # If the run's end has completed a pending exchange, a longer run resumes from before that.
        progress = progress.resumable
        return {
            "settings": self._settings(),
            "steps_per_epoch": self.setup.engine.updates_per_epoch,
            "exchanges": progress.traffic.exchanges,
            "bytes_sent": progress.traffic.bytes_sent.tolist(),
            "bytes_unneeded": np.asarray(progress.traffic.bytes_unneeded).tolist(),
            "other_bytes": self.setup.log.other_bytes.total,
            "decisions": self.setup.log.control.recorded(self.setup.engine.steps_done(progress)),
            "readings": _readings_as_json(progress.readings),
            "seconds": progress.seconds,
            "examples": progress.examples,
            "units": progress.units,
            "confirmed": self.confirmed,
            **{name: msgspec.to_builtins(getattr(progress, name)) for name in _TYPED_NOTES},
            "mean_weights": None if weights is None else weights.tolist(),
            "isolated": self._inactive(progress, are_present=True),
            "lost": self._inactive(progress, are_present=False),
            "faults": self.faults,
            "metrics": list(self._flat_metrics),
            "provenance": self._with_totals(),
        }

    def record(self, progress: Progress, result: Result) -> Record:
        """Returns the record of the finished run.

        The record's `on_nan` is the policy last applied, or "stop" if there was no fault: such a run is
        the same under every policy.
        """
        on_nan = "stop"
        if self.faults:
            last_action = self.faults[-1]["action"]
            on_nan = _POLICY_OF[last_action.split()[0]]
        final_notes = {
            "readings": _readings_as_json(progress.readings),
            "decisions": self.setup.log.control.recorded(self.setup.engine.steps_done(progress)),
            "isolated": self._inactive(progress, are_present=True),
        }
        *earlier, last = self._with_totals()
        provenance = [*earlier, last | {name: value for name, value in final_notes.items() if value}]
        return Record(self._settings() | {"on_nan": on_nan}, result, tuple(self.metrics), provenance)

    def start(self, name: str | None = None) -> Progress:
        """Begins the history, and returns the run before its first step. All processes must call it.

        A run that begins again keeps its `name`.
        """
        progress = initial_progress(self.setup)
        self.metrics = []
        self._flat_metrics = []
        self.provenance = []
        self.faults = []
        self._add_provenance(progress)
        if name is not None:
            self.provenance[0][parts.RUN_ID] = name
        elif not self.has_directory:
            # Other runs go by the random name of their first start. A table's run has no such name,
            # and may share its start time with the rest of its group.
            self.provenance[0][parts.RUN_ID] = secrets.token_hex(8)
        return progress

    def resume(self, position: Position, notes: dict[str, Any], accepted: Changes) -> Progress:
        """Continues the history in `notes`, and returns the run's progress, without a state.

        `accepted` are the changes of the task or the data that the user has allowed. All processes must
        call this method.
        """
        starts = changes.starts_in(notes)
        self.metrics = [records.metrics_from(metrics) for metrics in notes["metrics"]]
        self._flat_metrics = [metrics.flat() for metrics in self.metrics]
        self.provenance = notes["provenance"]
        self.faults = notes["faults"]
        self.confirmed = position
        self.setup.log.control.restore(notes["decisions"])
        if notes["other_bytes"] is not None:
            self.setup.log.other_bytes.total = float(notes["other_bytes"])
        progress = self.progress(position, notes)
        self._add_provenance(progress, str(accepted))
        if accepted:  # Later comparisons expect what the changed `finish` and controller answer now.
            self.provenance[-1] |= changes.baseline(starts, self.setup.identity)
        # The readings are digests of what the workers have read, so they do not hold for other data.
        has_other_data = accepted.concerns("training data") or "data" in accepted.changed
        return progress._replace(readings={}) if has_other_data else progress

    def progress(self, position: Position, notes: dict[str, Any]) -> Progress:
        """Returns the progress in `notes`, without a state.

        Its `isolated` also holds the workers whose processes are now absent. Each is lost since the
        step that the notes give or, if they give none, from the next step on.
        """
        setup = self.setup
        epoch, offset = position
        next_step = setup.engine.steps_after(epoch) + offset + 1
        isolated = {int(worker): int(step) for worker, step in notes["isolated"].items()}
        for worker in range(setup.config.training.workers):
            if worker not in setup.engine.workers:
                isolated[worker] = int(notes["lost"].get(str(worker), next_step))
        # An unknown count is stored as None, and becomes NaN.
        bytes_sent = np.array(notes["bytes_sent"], np.float64)
        bytes_unneeded = np.array(notes["bytes_unneeded"], np.float64)
        exchanges = np.nan if notes["exchanges"] is None else notes["exchanges"]
        traffic = Traffic(exchanges, bytes_sent, bytes_unneeded)
        last = self.metrics[-1] if self.metrics else None
        progress = Progress(
            None, epoch, traffic, float(notes["seconds"]), isolated, last, offset=offset
        )
        fields = {name: msgspec.convert(notes[name], type_) for name, type_ in _TYPED_NOTES.items()}
        fields["readings"] = msgspec.convert(
            notes.get("readings", {}), dict[int, Reading], str_keys=True
        )
        fields["examples"] = msgspec.convert(notes.get("examples"), int | None)
        fields["units"] = msgspec.convert(notes.get("units"), float | None)
        progress = progress._replace(diverged=bool(last and last.diverged), **fields)
        return upgrade_progress(setup, progress, notes)

    def checked(self, notes: dict[str, Any], path: Path) -> dict[str, Any]:
        """Returns the notes of the checkpoint at `path`, after checking them.

        Raises:
          ValueError: it has other settings, or its notes are incomplete.
        """
        try:
            numerics.require_same(notes["settings"], f"the checkpoint {path}")
            expected = self._settings()
            # The version of the file reader and the task's description may differ. The digests of the
            # code and data, which are compared separately, show whether that changes the run.
            may_differ = {*names_that_may_change(), "reader", "task_info"}
            if notes["settings"].get("share_statistics") is None:  # a resumed run may have to set it
                may_differ.add("share_statistics")
            changeable = {name: expected[name] for name in may_differ & expected.keys()}
            stored = upgrade(notes["settings"]) | changeable
            # Some settings matter only through the arguments that a user's protocol or compressor
            # factory gets. They count as equal here, and `require_same` compares those arguments.
            left_to_factories = {name: stored[name] for name in self.setup.config.left_to_factories}
            records.require_equal(path, portable(stored), portable(expected | left_to_factories))
            factory_arguments.require_same(self.setup.config, stored, path)
            # Read every note that `resume` needs, so that a missing one raises here.
            self.progress(Position(), notes)
            _ = notes["metrics"], notes["provenance"][-1], notes["decisions"], notes["other_bytes"]
        except (KeyError, TypeError, AttributeError, msgspec.ValidationError) as error:
            raise ValueError(f"the metadata of the checkpoint {path} lacks {error}") from error
        return notes

    def _with_totals(self) -> list[dict[str, Any]]:
        """Returns the provenance, after storing in it some calls of `Task.finish`, as "totals".

        A resumed run repeats those calls, to find out whether that function has changed.
        """
        recorded = self.setup.log.finish_samples.recorded
        if recorded:
            self.provenance[-1]["totals"] = recorded
        return self.provenance

    def _settings(self) -> dict[str, Any]:
        """Returns the settings that affect the result, with JAX's numerical ones if not standard."""
        return self.setup.config.settings() | numerics.unusual()

    def _inactive(self, progress: Progress, are_present: bool) -> dict[str, int]:
        """Returns the step since which each worker is isolated (if it is present) or lost (if not)."""
        return {
            str(worker): step
            for worker, step in progress.isolated.items()
            if (worker in self.setup.engine.workers) == are_present
        }

    def _add_provenance(self, progress: Progress, accepted: str = "") -> None:
        """Appends the entry that describes this start. All processes must call it.

        `accepted` describes the changes of code or data that the user has allowed, if any.
        """
        setup = self.setup
        began = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        entry = {"from_epoch": progress.epoch, "began": began}
        if progress.offset:
            entry["from_offset"] = progress.offset
        entry |= describe_environment(
            setup.engine.program.placement, dict(setup.engine.processes.device_kinds)
        )
        entry["protocol_revision"] = setup.config.spec.revision
        # The start's name tells apart histories that have forked. A table's run has only one history,
        # and needs no name.
        if self.has_directory:
            proposals = setup.engine.processes.barrier("the start's name", secrets.token_hex(8))
            entry[parts.START_ID] = proposals[0]  # all take the first process's
        if setup.engine.runs_at_once > 1:
            entry["runs_at_once"] = setup.engine.runs_at_once
        if not setup.engine.are_all_there:
            entry["lost"] = self._inactive(progress, are_present=False)
        if setup.config.output.keep_every:
            entry["keep_every"] = setup.config.output.keep_every
        entry["identity"] = self._identities()
        corrected = corrections.since(self.provenance, setup.config, setup.engine.program.step)
        for sentence in corrected:
            log.warning(f"an earlier release began this run, and {sentence}; the run records that")
        if corrected:
            entry["corrected"] = corrected
        if accepted:
            entry["accepted_changes"] = accepted
        task = setup.config.data.task
        if task:
            code_digest = digest_of(task, setup.config.data.task_dir)
            if code_digest:
                entry["source"] = code_digest
        arguments = factory_arguments.of(setup.config)  # those of a user's protocol and compressor
        if arguments:
            entry["arguments"] = arguments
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
            counts = setup.batches.label_counts.tolist()
            if not recorded or counts != recorded[-1]:
                entry["label_counts"] = counts
        self.provenance.append(entry)

    def _identities(self) -> list[dict[str, Any]]:
        """Returns each process's identity with its workers, or one identity if it holds for all.

        An identity holds the digests of all that the run's result depends on, such as its code and
        data.
        """
        engine = self.setup.engine
        local = changes.described(self.setup.identity)
        gathered = engine.processes.gather(
            (local, list(engine.local_workers)), tuple[dict[str, Any], list[int]], "the identities"
        )
        if engine.are_all_there and all(identity == local for identity, _ in gathered):
            return [local]
        return [identity | {"workers": workers} for identity, workers in gathered]


def _readings_as_json(readings: Readings) -> dict[str, Any]:
    return msgspec.to_builtins(dict(readings), str_keys=True)


HeldOut = frozenset[str]
"""The checksums of the data of the machines that took part in a validation."""


@dataclasses.dataclass(frozen=True)
class Ranking:
    """Compares validations on the same held-out data, by the mean replica, which is what is exported.

    Attributes:
      metrics: one entry for each validation.
      provenance: one entry for the start and for each resumption.
      metric: the metric by which epochs are ranked.
    """

    metrics: Sequence[EpochMetrics]
    provenance: Sequence[Mapping[str, Any]]
    metric: Metric

    def best(self, epochs: Iterable[int], held_out: HeldOut | None = None) -> int | None:
        """Returns the best epoch, the first one in a tie; None if all lack a score or have diverged.

        Only the epochs that were validated on `held_out` compete; by default, that is the data of the
        latest epoch. Epochs from before an accepted change of the data do not compete.
        """
        data_changes = (
            parts.began_at(start) for start in self.provenance if changes.has_new_data(start)
        )
        last_data_change = max(data_changes, default=Position())
        by_epoch = {
            row.epoch: row
            for row in self.metrics
            if not row.diverged and row.epoch > last_data_change.epoch
        }
        epochs = [epoch for epoch in epochs if epoch in by_epoch]
        if not epochs:
            return None
        if not held_out:
            held_out = self.held_out(max(epochs))
        rivals = [by_epoch[epoch] for epoch in epochs if self.held_out(epoch) == held_out]
        winner = self._first_best([row for row in rivals if self.has_mean(row)], "aggregate")
        # The epochs that did not score the mean replica then compete with that winner, all by the mean
        # over workers. If the machines have different data (several checksums in `held_out`), they
        # compete only if there is no such winner.
        if winner is None or len(held_out) <= 1:
            rivals = [row for row in rivals if row is winner or not self.has_mean(row)]
            winner = self._first_best(rivals, "mean")
        return None if winner is None else winner.epoch

    def worth_keeping(self, epochs: Sequence[int]) -> set[int]:
        """Returns the best epoch, and the epoch that would be best if absent machines came back."""
        # The largest set is that of the most machines. In a tie, `max` takes the last epoch's.
        held_out_sets = [self.held_out(epoch) for epoch in reversed(epochs)]
        largest_held_out = max(held_out_sets, key=len, default=None)
        winners = (self.best(epochs), self.best(epochs, largest_held_out))
        return {epoch for epoch in winners if epoch is not None}

    def has_mean(self, metrics: EpochMetrics) -> bool:
        """Returns whether a validation scored the mean replica. Across hosts, not all do."""
        # `mean_age` is the number of steps since the mean replica was last scored.
        return not metrics.mean_age and f"validation_{self.metric.name}_aggregate" in metrics.scores

    def held_out(self, epoch: int) -> HeldOut:
        """Returns the checksums of an epoch's validation data; none if all machines have the same."""
        for began, held_out in reversed(self._starts):
            if began < Position(epoch):
                return held_out
        return frozenset()

    @functools.cached_property
    def _starts(self) -> list[tuple[Position, HeldOut]]:
        """The position and the held-out data of each start; empty if all data is the same."""
        starts = [(parts.began_at(start), _checksums(start)) for start in self.provenance]
        checksums = {checksum for _, held_out in starts for checksum in held_out}
        return starts if len(checksums) > 1 else []

    def _first_best(self, rivals: Iterable[EpochMetrics], suffix: str) -> EpochMetrics | None:
        """Returns the best validation by the "aggregate" (mean replica) or "mean" (workers) score."""
        key = f"validation_{self.metric.name}_{suffix}"
        return self.metric.best(
            rivals, key=lambda row: self.metric.or_worst(row.scores[key]), default=None
        )


def _checksums(start: Mapping[str, Any]) -> HeldOut:
    """Returns the checksums of the workers' data in a provenance entry."""
    return frozenset(start.get("data", {}).get("by_worker", {}).values())
