"""The observer of the training loop that decides when to save a checkpoint."""

import contextlib
import time
from collections.abc import Callable, Sequence
from types import TracebackType

from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts

_TIME_SHARE = 0.05  # spent on checkpoints, if no interval is given


class Saver:
    """Adds each epoch's metrics to the journals, and saves checkpoints when they are due.

    As a context manager, it waits for a save in progress however training ends.

    Args:
      journals: runs that train together. Their settings give the interval.
      keeps_last: whether to save the last epoch.
      interrupts: if it has received a signal, the epoch is saved, unless it is the last.
      on_saved: called when the first checkpoint is complete, and after that of an interrupt.
    """

    def __init__(
        self,
        journals: Sequence[Journal],
        keeps_last: bool = True,
        interrupts: Interrupts | None = None,
        on_saved: Callable[[], object] = lambda: None,
    ):
        self._journals, self._config = journals, journals[0].setup.config
        self._keeps_last, self._interrupts, self._on_saved = keeps_last, interrupts, on_saved
        self._group = journals[0].setup.group
        self._num_faults = self._count_faults()
        self._signal = 0
        self._saved_epoch = 0
        self._saved_at: float | None = None  # the start of the last save
        self._blocked = 0.0  # seconds for which it held up training, to gather the replicas
        for journal in journals:
            journal.checkpoints.prepare()

    def __enter__(self) -> "Saver":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(*[OSError] if error is not None else []):  # the first error counts
            self.finish()

    def __call__(self, after: Sequence[Epoch]) -> None:
        """Observes an epoch. Raises OSError if a save failed; earlier checkpoints are intact."""
        epoch = after[0].progress.epoch
        is_last = epoch == self._config.training.epochs
        # All processes stop after the same epoch, whichever of them received the signal.
        if self._interrupts is not None and not is_last:
            received = self._interrupts.received or 0
            self._signal = self._group.all_reduce_max(received, f"the signals after epoch {epoch}")
        is_due = self._is_due(epoch, is_last)
        faults_before, self._num_faults = self._num_faults, self._count_faults()
        for journal, (_, metrics) in zip(self._journals, after, strict=True):
            if metrics is not None:
                journal.metrics.append(metrics)
        # A replay cannot cross an epoch in which a worker was isolated or restarted.
        if is_due or self._signal or self._num_faults != faults_before:
            is_first_save = self._saved_at is None
            self._start_save(after)
            if is_first_save or self._signal:
                # `RunDirectory.require_checkpoints` relies on the first save preceding later metrics.
                self.finish()
                self._group.barrier(f"the end of the checkpoint of epoch {epoch}")
                self._on_saved()

    def save_now(self, after: Sequence[Epoch]) -> None:
        """Saves this epoch, if that has not been done, and waits for it. Raises like `finish`."""
        if after[0].progress.epoch != self._saved_epoch:
            self._start_save(after)
        self.finish()

    def finish(self) -> None:
        """Waits for saves in progress, which only the first process has. OSError if one failed."""
        for journal in self._journals:
            journal.checkpoints.finish()

    def stop_if_interrupted(self, resume_hint: str) -> None:
        """Raises `Interrupted` if a signal had this epoch saved. Call it after all other observers."""
        if self._signal:
            raise Interrupted(self._signal, resume_hint)

    def _start_save(self, after: Sequence[Epoch]) -> None:
        epoch = after[0].progress.epoch
        if epoch == self._config.training.epochs and not self._keeps_last:
            return
        self.finish()
        self._group.barrier(f"the checkpoint of epoch {epoch}")
        self._saved_at, self._saved_epoch = time.monotonic(), epoch
        for journal, (progress, _) in zip(self._journals, after, strict=True):
            journal.start_save(progress)
        self._blocked = time.monotonic() - self._saved_at

    def _is_due(self, epoch: int, is_last: bool) -> bool:
        every, interval = self._config.output.checkpoint_every, self._config.output.checkpoint_seconds
        if every is not None:
            return bool(every) and (is_last or epoch % every == 0)
        if is_last or self._saved_at is None:
            return True
        checkpoints = [journal.checkpoints for journal in self._journals]
        if interval is None:
            interval = (self._blocked + sum(one.seconds for one in checkpoints)) / _TIME_SHARE
        is_time = time.monotonic() - self._saved_at >= interval
        # The first process writes the checkpoints, so it decides for all.
        is_due = self._group.is_first and is_time and not any(one.is_writing for one in checkpoints)
        return bool(self._group.all_reduce_max(int(is_due), f"whether epoch {epoch} is saved"))

    def _count_faults(self) -> list[int]:
        return [len(journal.faults) for journal in self._journals]
