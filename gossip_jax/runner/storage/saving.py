"""An observer that keeps a run: it notes every epoch, and has checkpoints written."""

import contextlib
import time
from collections.abc import Callable, Sequence
from types import TracebackType

from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts

_SHARE = 0.05  # of the time, which checkpoints take at most, where nothing else is asked for


class Saving:
    """Notes each epoch in the journals of runs that train together, and saves their checkpoints."""

    def __init__(
        self,
        journals: Sequence[Journal],
        keeps_last: bool = True,
        interrupts: Interrupts | None = None,
        then: Callable[[], object] = lambda: None,
    ):
        """Begins with the next epoch.

        Args:
          journals: of the runs, whose settings say how often.
          keeps_last: whether there is a checkpoint of the last epoch.
          interrupts: a signal that they received has the epoch saved, unless it is the last one.
          then: is called once the first checkpoint is safe.
        """
        self._journals, self._config = journals, journals[0].setup.config
        self._keeps_last, self._interrupts, self._then = keeps_last, interrupts, then
        self._group = journals[0].setup.group
        self._num_faults = self._faults()
        self._received = 0
        self._saved: float | None = None  # when the last one was begun
        self._waited = 0.0  # for how long the training then waited: processes first send their replicas
        self._epoch = 0  # that it is of
        for journal in journals:
            journal.checkpoints.prepare()

    def __enter__(self) -> "Saving":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Whatever ends the training, what is being written is waited for."""
        with contextlib.suppress(*[OSError] if error is not None else []):
            self.finish()

    def __call__(self, after: Sequence[Epoch]) -> None:
        """Notes the epoch, and saves it where that is due.

        Raises:
          OSError: a checkpoint cannot be written; those before are as they were.
        """
        epoch, last = after[0].progress.epoch, self._config.training.epochs
        is_last = epoch == last
        # Of several processes, all stop after the same epoch, whichever got the signal.
        if self._interrupts is not None and not is_last:
            self._received = self._group.all_reduce_max(
                self._interrupts.received or 0, f"what follows epoch {epoch}"
            )
        is_due = self._is_due(epoch, is_last)
        num_faults, before = self._faults(), self._num_faults
        self._num_faults = num_faults
        for journal, (_, metrics) in zip(self._journals, after, strict=True):
            if metrics is not None:
                journal.metrics.append(metrics)
        # No replay goes back behind an epoch in which a worker was isolated or restarted.
        if is_due or self._received or num_faults != before:
            is_first_one = self._saved is None
            self._save(after)
            if is_first_one or self._received:
                # There is one as soon as the run's files tell of epochs.
                self.finish()
                self._group.barrier(f"what follows the checkpoint of epoch {epoch}")
                self._then()

    def keep(self, after: Sequence[Epoch]) -> None:
        """Saves an epoch that is the last for now, and waits until it is safe; OSError as `finish`."""
        if after[0].progress.epoch != self._epoch:
            self._save(after)
        self.finish()

    def _save(self, after: Sequence[Epoch]) -> None:
        epoch = after[0].progress.epoch
        if epoch == self._config.training.epochs and not self._keeps_last:
            return
        self.finish()  # the one before
        self._group.barrier(f"the checkpoint of epoch {epoch}")
        self._saved, self._epoch = time.monotonic(), epoch
        for journal, (progress, _) in zip(self._journals, after, strict=True):
            journal.begin_to_save(progress)
        self._waited = time.monotonic() - self._saved

    def finish(self) -> None:
        """Waits until the checkpoints are safe; OSError where they cannot be written.

        The first of several processes writes them: the others do not wait here.
        """
        for journal in self._journals:
            journal.checkpoints.finish()

    def stop(self, how_to_go_on: str) -> None:
        """Ends the training where a signal came, once all other observers have been told.

        Raises:
          Interrupted: it came; the run has been saved.
        """
        if self._received:
            raise Interrupted(self._received, how_to_go_on)

    def _is_due(self, epoch: int, is_last: bool) -> bool:
        every, interval = self._config.output.checkpoint_every, self._config.output.checkpoint_seconds
        if every is not None:
            return bool(every) and (is_last or epoch % every == 0)
        if is_last or self._saved is None:
            return True
        checkpoints = [journal.checkpoints for journal in self._journals]
        if interval is None:
            interval = (self._waited + sum(one.seconds for one in checkpoints)) / _SHARE
        is_time = time.monotonic() - self._saved >= interval
        # Of several processes, the first writes them, and says when.
        is_due = self._group.is_first and is_time and not any(one.is_writing for one in checkpoints)
        return bool(self._group.all_reduce_max(int(is_due), f"whether epoch {epoch} is saved"))

    def _faults(self) -> list[int]:
        return [len(journal.faults) for journal in self._journals]
