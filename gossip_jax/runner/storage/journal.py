"""What a run has done so far, and how it goes on from there: a journal, kept with its checkpoints."""

import contextlib
import datetime
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.config import completed, names_that_may_change
from gossip_jax.runner.storage import frozen, records
from gossip_jax.runner.storage.checkpoints import Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.provenance import identity, surroundings
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.revisions import is_outdated
from gossip_jax.runner.trainer import evaluation, loop, run
from gossip_jax.runner.trainer.replicas import with_lost_workers
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.trainer.run import Progress, Setup
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import brief
from gossip_jax.traffic import Traffic

_DONE = {"isolated": "isolate", "restarted": "restart", "continued": "continue"}
"""The --on-nan by which something was done, by the first word of a fault's action."""


class Journal:
    """What a run measured so far, on what it ran, and its checkpoints, which hold both."""

    def __init__(self, setup: Setup, checkpoints: Checkpoints, keeps_best: bool = False):
        """A journal without an entry: `begin` fills it.

        Args:
          setup: of the run.
          checkpoints: of the run.
          keeps_best: whether the checkpoint that validated best stays.
        """
        self.setup, self.checkpoints = setup, checkpoints
        self.metrics: list[EpochMetrics] = []
        self.provenance: list[dict[str, Any]] = []
        """Of each start and resumption: when, from which epoch, on what."""
        self.faults: list[dict[str, Any]] = []
        """Workers that turned NaN or infinite, and what was done."""
        self._keeps_best = keeps_best

    def begin_to_save(self, progress: Progress) -> None:
        """Has a checkpoint written beside the training. Of several processes, the first writes it.

        Call it in all of them.

        Raises:
          OSError: the one before could not be written; those before it are as they were.
        """
        state = self.setup.program.placement.gather(progress.state)
        state = with_lost_workers(self.setup, state, progress.workers)
        if not self.setup.group.is_first:
            return
        spared = self._best_epoch(progress.epoch) if self._keeps_best else []
        self.checkpoints.begin_to_save(progress.epoch, state, self.notes(progress), spared)

    def notes(self, progress: Progress) -> dict[str, Any]:
        """All that is to be known of the run so far but for its state, as JSON holds it."""
        return {
            "settings": self.setup.config.settings() | numerics.unusual(),
            "exchanges": progress.traffic.exchanges,
            "bytes_sent": progress.traffic.bytes_sent.tolist(),
            "seconds": progress.seconds,
            "isolated": _since(self.setup, progress, are_there=True),
            "lost": _since(self.setup, progress, are_there=False),
            "faults": self.faults,
            "metrics": [metrics.flat() for metrics in self.metrics],
            "provenance": self.provenance,
        }

    def record(self, progress: Progress) -> Record:
        """Of the run, which has come to its end; call it in all of several processes.

        Its --on-nan is what was done with sick workers: a run without is what it would have been with
        any other.
        """
        settings = self.setup.config.settings() | numerics.unusual()
        on_nan = next((_DONE[fault["action"].split()[0]] for fault in reversed(self.faults)), "stop")
        result, provenance = evaluation.result(self.setup, progress), self.provenance
        if isolated := _since(self.setup, progress, are_there=True):
            provenance = [*provenance[:-1], provenance[-1] | {"isolated": isolated}]
        return Record(settings | {"on_nan": on_nan}, result, tuple(self.metrics), provenance)

    def _best_epoch(self, epoch: int) -> list[int]:
        """Of this one and those with a checkpoint, the first that validated best; empty for none."""
        saved = {*self.checkpoints.epochs(), epoch}
        validated = [metrics for metrics in self.metrics if metrics.epoch in saved]
        if not validated:
            return []
        metric = self.setup.config.task.metric
        best = metric.best(
            validated, key=lambda epoch: metric.or_worst(epoch.scores[f"validation_{metric.name}_mean"])
        )
        return [best.epoch]

    def restore(self, epoch: int) -> Progress:
        """From the checkpoint of that epoch; 0 is the start.

        Raises:
          DamagedCheckpointError: the checkpoint is damaged.
          OSError: it cannot be read.
          ValueError: it is of other settings, which it names, or of another version of this program.
        """
        if epoch:
            progress, notes = self._read(epoch)
            before = [of["data"] for of in notes["provenance"] if "data" in of]
            if before and identity(before[-1]) != identity(self.setup.about):
                raise ValueError(
                    f"{self.checkpoints.path} is of a run on other data: {before[-1]}, here "
                    f"{self.setup.about}. Go on with the same data, or "
                    f"{self.checkpoints.to_begin_anew}"
                )
            self._take(notes)
        else:
            progress = run.start(self.setup)
            self.metrics, self.provenance, self.faults = [], [], []
        self._add_provenance(progress)
        return progress

    def take_up(self, epoch: int, notes: dict[str, Any], state: Any) -> Progress:
        """From what `notes` gave after an epoch, and the state, on the devices: no file is read."""
        self._take(notes)
        progress = self._progress(epoch, notes, state)
        self._add_provenance(progress)
        return progress

    def _take(self, notes: dict[str, Any]) -> None:
        self.metrics = [records.metrics_from(metrics) for metrics in notes["metrics"]]
        self.provenance, self.faults = notes["provenance"], notes["faults"]

    def _add_provenance(self, progress: Progress) -> None:
        began = datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")
        here = {"from_epoch": progress.epoch, "began": began}
        here |= surroundings(self.setup.program.placement)
        here["protocol_revision"] = self.setup.config.spec.revision
        if not self.setup.are_all_there:
            here["lost"] = _since(self.setup, progress, are_there=False)
        if self.setup.about:
            here["data"] = self.setup.about
        if self.setup.preprocessing:
            here["preprocessing"] = self.setup.preprocessing
        if self.setup.program.frozen is not None:
            here["frozen"] = frozen.fingerprint(self.setup.program.local_frozen)
        if (counts := self.setup.label_counts) is not None:
            here["label_counts"] = counts.tolist()
        self.provenance.append(here)

    def at(self, epoch: int, saved: int) -> Progress:
        """How the run stood after an epoch that it has trained: from a checkpoint up to there.

        Args:
          epoch: the one.
          saved: that of the checkpoint; where it is damaged, the one before is taken. 0 is the start.

        Raises:
          ValueError: as `restore`.
        """
        up_to_it = [one for one in self.checkpoints.epochs() if one <= saved]
        for one in reversed(up_to_it):
            with contextlib.suppress(DamagedCheckpointError):
                progress, _ = self._read(one)
                break
        else:
            progress = run.start(self.setup)
        if progress.epoch < epoch:
            until = self.setup.config.replace(epochs=epoch)
            *_, (progress, _) = loop.epochs_of_one(self.setup._replace(config=until), progress)
        return progress

    def _read(self, epoch: int) -> tuple[Progress, dict[str, Any]]:
        program, path = self.setup.program, self.checkpoints.path / str(epoch)
        checkpoint = self.checkpoints.open(epoch)
        notes = checkpoint.notes
        try:
            numerics.require_same(notes["settings"], f"the checkpoint {path}")
            expected = self.setup.config.settings() | numerics.unusual()
            # It may have been meant to be of another length, or to do something else with the sick.
            free = {name: expected[name] for name in names_that_may_change() if name in expected}
            found = completed(notes["settings"]) | free
            records.require_equal(path, found, expected)
            notes = {"faults": [], "isolated": {}, "lost": {}} | notes
            progress = self._progress(epoch, notes, None)
            _ = notes["metrics"], notes["provenance"]
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(
                f"the checkpoint {path} is of another version: its notes lack {error}"
            ) from error
        there, num_workers = list(self.setup.workers), self.setup.config.training.workers
        shapes = jax.eval_shape(program.init, self.setup.key, self.setup.traced)
        of_all = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct((num_workers, *leaf.shape[1:]), leaf.dtype), shapes
        )
        state = checkpoint.state(of_all)
        if not self.setup.are_all_there:
            state = jax.tree.map(lambda leaf: leaf[there], state)
        return progress._replace(state=program.placement.scatter(state)), notes

    def _progress(self, epoch: int, notes: dict[str, Any], state: Any) -> Progress:
        """How far notes say that a run has come; others may have been lost then than are now."""
        since, setup = self.setup.steps_after(epoch) + 1, self.setup
        isolated = {int(worker): int(update) for worker, update in notes["isolated"].items()}
        for worker in range(setup.config.training.workers):
            if worker not in setup.workers:
                isolated[worker] = int(notes["lost"].get(str(worker), since))
        sent = Traffic(notes["exchanges"], np.array(notes["bytes_sent"], np.float64))
        return Progress(state, epoch, sent, float(notes["seconds"]), isolated)


def begin(journals: Sequence[Journal], say: Callable[[str], object]) -> list[Progress]:
    """Runs that train together go on from their last whole checkpoint, or start where there is none.

    No file is changed: what is damaged is set aside once there is a newer checkpoint.

    Args:
      journals: of runs that differ in their seed only.
      say: is told of damaged checkpoints.

    Raises:
      OSError: a checkpoint cannot be read, so that nothing is known of it.
      ValueError: a checkpoint is of other settings, which it names, or of another version.
    """
    # A run may have been stopped when only some of the seeds had written their checkpoint.
    common = set.intersection(*(set(journal.checkpoints.epochs()) for journal in journals))
    for epoch in sorted(common, reverse=True):
        try:
            restored = [journal.restore(epoch) for journal in journals]
            _warn_of_other_code(journals[0], say)
            return restored
        except DamagedCheckpointError as error:
            say(f"warning: {brief(error)}; trying the one before it, or starting from epoch 0")
    return [journal.restore(0) for journal in journals]


def _warn_of_other_code(journal: Journal, say: Callable[[str], object]) -> None:
    """Says so where the protocol's file was changed since the run began: settings do not tell."""
    if is_outdated(journal.setup.config.settings(), journal.provenance):
        say(
            f"warning: {journal.setup.config.spec.name} was changed since this run began, so a part of "
            f"its epochs is of other code; {journal.checkpoints.to_begin_anew}"
        )


def _since(setup: Setup, progress: Progress, are_there: bool) -> dict[str, int]:
    """From which update on workers are isolated, if they are there, or else lost."""
    return {
        str(worker): update
        for worker, update in progress.isolated.items()
        if (worker in setup.workers) == are_there
    }
