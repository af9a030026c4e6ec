"""The journal of a run: its metrics, provenance and faults so far, saved with each checkpoint."""

import contextlib
import datetime
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.config import completed, names_that_may_change
from gossip_jax.runner.storage import frozen, records
from gossip_jax.runner.storage.checkpoints import Checkpoint, Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.provenance import describe_environment, identities_by_worker
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.revisions import is_outdated
from gossip_jax.runner.trainer import evaluation, loop, run
from gossip_jax.runner.trainer.replicas import with_lost_workers
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.trainer.run import Progress, Setup
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import brief
from gossip_jax.traffic import Traffic

# The --on-nan policy that was applied, by the first word of a fault's action.
_POLICY_OF = {"isolated": "isolate", "restarted": "restart", "continued": "continue"}


class Journal:
    """Saves and restores a run. It is empty until `restore` or `restore_snapshot` is called.

    Args:
      setup: the run.
      checkpoints: its checkpoints.
      keeps_best: whether to keep the checkpoint with the best validation score.

    Attributes:
      metrics: one entry for each validated epoch.
      provenance: one entry for the start and for each resumption.
      faults: the workers that became non-finite, and the action taken.
    """

    def __init__(self, setup: Setup, checkpoints: Checkpoints, keeps_best: bool = False):
        self.setup, self.checkpoints = setup, checkpoints
        self.metrics: list[EpochMetrics] = []
        self.provenance: list[dict[str, Any]] = []
        self.faults: list[dict[str, Any]] = []
        self._keeps_best = keeps_best

    def start_save(self, progress: Progress) -> None:
        """Starts a background save. All processes must call it; the first writes the checkpoint.

        Raises:
          OSError: the previous save failed. Earlier checkpoints are intact.
        """
        state = self.setup.program.placement.gather(progress.state)
        state = with_lost_workers(self.setup, state, progress.workers)
        if not self.setup.group.is_first:
            return
        best = None
        if self._keeps_best:
            saved = {*self.checkpoints.epochs(), progress.epoch}
            best = records.best_epoch(self.metrics, saved, self.setup.config.task.metric)
        spared = [] if best is None else [best]
        self.checkpoints.start_save(progress.epoch, state, self.notes(progress), spared)

    def notes(self, progress: Progress) -> dict[str, Any]:
        """Returns everything that resuming needs besides the workers' state, as JSON values."""
        return {
            "settings": self._settings(),
            "exchanges": progress.traffic.exchanges,
            "bytes_sent": progress.traffic.bytes_sent.tolist(),
            "seconds": progress.seconds,
            "isolated": self._inactive(progress, are_present=True),
            "lost": self._inactive(progress, are_present=False),
            "faults": self.faults,
            "metrics": [metrics.flat() for metrics in self.metrics],
            "provenance": self.provenance,
        }

    def record(self, progress: Progress) -> Record:
        """Evaluates the finished run and returns its record. All processes must call it.

        The record's `on_nan` is the policy last applied, or "stop" if there was no fault: such a run is
        the same under every policy.
        """
        on_nan = _POLICY_OF[self.faults[-1]["action"].split()[0]] if self.faults else "stop"
        result, provenance = evaluation.result(self.setup, progress), self.provenance
        if isolated := self._inactive(progress, are_present=True):
            provenance = [*provenance[:-1], provenance[-1] | {"isolated": isolated}]
        return Record(self._settings() | {"on_nan": on_nan}, result, tuple(self.metrics), provenance)

    def restore(self, epoch: int) -> Progress:
        """Resumes from the checkpoint of an epoch, or starts the run if `epoch` is 0.

        Raises:
          DamagedCheckpointError: the checkpoint is damaged.
          OSError: it cannot be read.
          ValueError: it has other settings or other data, or a format that this version cannot read.
        """
        if epoch:
            progress, notes = self._read(epoch)
            self._require_same_data(notes["provenance"])
            self._load(notes)
        else:
            progress = run.start(self.setup)
            self.metrics, self.provenance, self.faults = [], [], []
        self._add_provenance(progress)
        return progress

    def restore_snapshot(self, epoch: int, notes: dict[str, Any], state: Any) -> Progress:
        """Resumes from a result of `notes` and a state on the devices, without reading a file."""
        self._load(notes)
        progress = self._progress(epoch, notes, state)
        self._add_provenance(progress)
        return progress

    def replay_to(self, epoch: int, saved: int) -> Progress:
        """Returns the run as it was after an earlier epoch, by training again from a checkpoint.

        The journal is not changed. Raises like `restore`.

        Args:
          epoch: the epoch to reach.
          saved: the latest checkpoint that may be used; damaged ones are skipped. 0 is the start.
        """
        usable = [one for one in self.checkpoints.epochs() if one <= saved]
        for one in reversed(usable):
            with contextlib.suppress(DamagedCheckpointError):
                progress, _ = self._read(one)
                break
        else:
            progress = run.start(self.setup)
        if progress.epoch < epoch:
            shortened = self.setup._replace(config=self.setup.config.replace(epochs=epoch))
            *_, (progress, _) = loop.epochs_of_one(shortened, progress)
        return progress

    def warnings(self) -> list[str]:
        """Describes changes since the run began that its settings do not show."""
        config, changes = self.setup.config, []
        if is_outdated(config.settings(), self.provenance):
            changes.append(f"{config.spec.name} was changed since this run began")
        used = [start["frozen"] for start in self.provenance if "frozen" in start]
        if len(used) > 1 and not frozen.are_same(*used[-2:]):
            changes.append("the task's frozen parameters differ from those used so far")
        return [f"{change}; {self.checkpoints.how_to_start_over}" for change in changes]

    def _settings(self) -> dict[str, Any]:
        return self.setup.config.settings() | numerics.unusual()

    def _inactive(self, progress: Progress, are_present: bool) -> dict[str, int]:
        """Returns the step since which each worker is isolated (if it is present) or lost (if not)."""
        return {
            str(worker): step
            for worker, step in progress.isolated.items()
            if (worker in self.setup.workers) == are_present
        }

    def _load(self, notes: dict[str, Any]) -> None:
        self.metrics = [records.metrics_from(metrics) for metrics in notes["metrics"]]
        self.provenance, self.faults = notes["provenance"], notes["faults"]

    def _add_provenance(self, progress: Progress) -> None:
        setup = self.setup
        began = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        entry = {"from_epoch": progress.epoch, "began": began}
        entry |= describe_environment(setup.program.placement)
        entry["protocol_revision"] = setup.config.spec.revision
        if not setup.are_all_there:
            entry["lost"] = self._inactive(progress, are_present=False)
        if setup.about:
            entry["data"] = setup.about
        if setup.preprocessing:
            entry["preprocessing"] = setup.preprocessing
        if setup.program.frozen is not None:
            entry["frozen"] = frozen.fingerprint(setup.program.local_frozen)
        if setup.label_counts is not None:
            entry["label_counts"] = setup.label_counts.tolist()
        self.provenance.append(entry)

    def _require_same_data(self, provenance: list[dict[str, Any]]) -> None:
        used = [start["data"] for start in provenance if "data" in start]
        num_workers = self.setup.config.training.workers
        before = dict(item for data in used for item in identities_by_worker(data, num_workers).items())
        now = identities_by_worker(self.setup.about, num_workers)
        if any(before.get(worker, key) != key for worker, key in now.items()):
            raise ValueError(
                f"{self.checkpoints.path} belongs to a run on other data: {used[-1]} there, "
                f"{self.setup.about} here. Resume with the same data; or, "
                f"{self.checkpoints.how_to_start_over}"
            )

    def _read(self, epoch: int) -> tuple[Progress, dict[str, Any]]:
        checkpoint = self.checkpoints.open(epoch)
        notes = {"faults": [], "isolated": {}, "lost": {}} | checkpoint.notes  # 0.1.0 lacks some
        try:
            numerics.require_same(notes["settings"], f"the checkpoint {checkpoint.path}")
            expected = self._settings()
            changeable = {name: expected[name] for name in names_that_may_change() if name in expected}
            records.require_equal(checkpoint.path, completed(notes["settings"]) | changeable, expected)
            progress = self._progress(epoch, notes, None)
            _ = notes["metrics"], notes["provenance"]
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(
                f"the metadata of the checkpoint {checkpoint.path} lacks {error}"
            ) from error
        return progress._replace(state=self._read_state(checkpoint)), notes

    def _read_state(self, checkpoint: Checkpoint) -> Any:
        """Returns the present workers' state, on their devices. A checkpoint holds all W workers."""
        setup, total = self.setup, self.setup.config.training.workers
        shapes = jax.eval_shape(setup.program.init, setup.key, setup.traced)
        state = checkpoint.state(
            jax.tree.map(
                lambda leaf: jax.ShapeDtypeStruct((total, *leaf.shape[1:]), leaf.dtype), shapes
            )
        )
        if not setup.are_all_there:
            state = jax.tree.map(lambda leaf: leaf[np.array(setup.workers)], state)
        return setup.program.placement.scatter(state)

    def _progress(self, epoch: int, notes: dict[str, Any], state: Any) -> Progress:
        """Returns the progress in `notes`. Workers that are missing now count as lost from here on."""
        setup, next_step = self.setup, self.setup.steps_after(epoch) + 1
        isolated = {int(worker): int(step) for worker, step in notes["isolated"].items()}
        for worker in range(setup.config.training.workers):
            if worker not in setup.workers:
                isolated[worker] = int(notes["lost"].get(str(worker), next_step))
        sent = Traffic(notes["exchanges"], np.array(notes["bytes_sent"], np.float64))
        return Progress(state, epoch, sent, float(notes["seconds"]), isolated)


def restore_latest(journals: Sequence[Journal], say: Callable[[str], object]) -> list[Progress]:
    """Resumes runs from their last common intact checkpoint, or starts them if there is none.

    No file is changed: a damaged checkpoint is renamed only after the next save.

    Args:
      journals: runs that train together, and differ only in their seed.
      say: prints warnings.

    Raises:
      OSError: a checkpoint cannot be read, so it is unknown whether it is intact.
      ValueError: as `Journal.restore`.
    """
    # The runs may have been stopped when only some of them had saved.
    common = set.intersection(*(set(journal.checkpoints.epochs()) for journal in journals))
    for epoch in sorted(common, reverse=True):
        try:
            restored = [journal.restore(epoch) for journal in journals]
        except DamagedCheckpointError as error:
            say(f"warning: {brief(error)}; trying the one before it, or starting from epoch 0")
            continue
        for warning in journals[0].warnings():
            say(f"warning: {warning}")
        return restored
    return [journal.restore(0) for journal in journals]
