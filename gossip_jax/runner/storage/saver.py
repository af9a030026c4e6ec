"""Decides when to save a checkpoint.

Checkpoints are saved at *pauses*, where the training loop returns to the host. A save runs in the
background, and is *confirmed* once all processes have finished it.
"""

import time
from collections.abc import Callable, Sequence

from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.devices.process_group import PauseRequest
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.state import Progress, position_of
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.position import Position

_TIME_SHARE = 0.05  # the share of the time that is spent on checkpoints, if no interval is given
_WITHIN_AN_EPOCH = 20.0  # if no interval is given, the seconds of training before a save may pause it
_BYTES_PER_SECOND = 1e9  # the assumed speed of a save, until one has been timed


class Saver:
    """Saves checkpoints when they are due. All processes must create it and call its methods.

    Args:
      engine: what the runs of a group share. Its settings give the interval.
      journals: the history of each run.
      keeps_last: whether to save the last epoch and the best, as a single run with a directory does.
        After an error, `save_now` saves the last epoch either way.
      on_saved: `on_saved()` is called once the first checkpoint since a run's start or resumption is on
        this disk, in the thread that wrote it.

    Attributes:
      interrupts: if it has received a signal, the run is saved, unless it has ended.
      should_stop: if it returns True, the run is saved in the same way. Any thread may call it.
      signal: the received signal, in all processes, once it has made a checkpoint due; otherwise 0.
      is_stopped: whether a signal or `should_stop` has made a checkpoint due.
    """

    def __init__(
        self,
        engine: Engine,
        journals: Sequence[Journal],
        keeps_last: bool = True,
        on_saved: Callable[[], object] = lambda: None,
    ):
        self._journals = journals
        self._settings = engine.settings
        self._keeps_last = keeps_last
        self._on_saved = on_saved
        self._processes = engine.processes
        self.interrupts: Interrupts | None = None
        self.should_stop: Callable[[], bool] = lambda: False
        self.signal = 0
        self.is_stopped = False
        # The latest decision of `is_due`: its position, its answer and its time.
        self._decided_position = Position()
        self._is_decided_due = False
        self._decided_at = time.monotonic()
        self._created_at = self._decided_at
        self._training_since: float | None = None  # the start of the training since the last pause
        self._saved_position = Position()
        self._is_first_unconfirmed = False  # whether the first save has started, and is not confirmed
        # The candidates for the best epoch are at first all saved epochs. Those of all processes are
        # joined, since their disks may differ, and all need the same answer.
        local_epochs = self._only_journal.checkpoints.epochs() if keeps_last else []
        epochs_by_rank = self._processes.gather(local_epochs, list[int], "the saved epochs")
        self._best_epochs = {epoch for epochs in epochs_by_rank for epoch in epochs}
        self._saved_at: float | None = None  # the start of the last save
        # The time for which the last save held up training, to copy the states; at first, an estimate.
        self._blocked_seconds = engine.local_bytes / _BYTES_PER_SECOND

    @property
    def _only_journal(self) -> Journal:
        (journal,) = self._journals
        return journal

    def pause_request(self) -> PauseRequest:
        """Returns whether, and why, this process wants a pause within an epoch, which is then saved."""
        if (self.interrupts is not None and self.interrupts.received) or self.should_stop():
            return PauseRequest.STOP
        settings = self._settings
        now = time.monotonic()
        if not self._training_since:
            self._training_since = now
        if settings.checkpoint_every is not None:
            return PauseRequest.NONE
        if settings.checkpoint_seconds is None and now - self._training_since < _WITHIN_AN_EPOCH:
            return PauseRequest.NONE
        return PauseRequest.CHECKPOINT if self._is_time() else PauseRequest.NONE

    def is_due(self, position: Position, insists: bool = False) -> bool:
        """Returns whether the runs are to be saved at a position.

        They are saved if all processes vote for it, or if any process stops or `insists`. The decision
        also sets `signal` and `is_stopped`. Later calls for the same position repeat the first answer.
        """
        if position == self._decided_position:
            return self._is_decided_due
        is_last = position.epoch == self._settings.epochs
        signal = 0
        if self.interrupts is not None and not is_last:
            signal = self.interrupts.received or 0
        stops = bool(signal) or (not is_last and self.should_stop())
        vote = bool(position.offset) or self._is_due(position.epoch, is_last)
        # All stop after the same step, whichever got the signal. A save by time needs all votes, so the
        # process with the slowest disk sets the interval.
        answers = self._processes.all_gather(
            (signal, stops, insists, vote), f"whether {position} is saved"
        )
        signals, stopping, insisting, votes = zip(*answers, strict=True)
        self.signal = max(signals)
        self.is_stopped = any(stopping)
        self._decided_at = time.monotonic()
        self._decided_position = position
        self._is_decided_due = self.is_stopped or any(insisting) or all(votes)
        return self._is_decided_due

    def __call__(self, runs: Sequence[Progress]) -> None:
        """Saves the runs if a checkpoint is due.

        Raises:
          OSError: a save failed. Earlier checkpoints are intact.
        """
        position = position_of(runs)
        is_first_save = self._saved_at is None
        self._training_since = None
        # Each process runs the task's `finish` itself, so they may differ on which epoch is the best.
        # A process that finds this epoch the best therefore insists that all save it.
        is_best = self._is_best(runs)
        is_due = self.is_due(position, insists=is_best and self._processes.size > 1)
        # An epoch with a fault is saved, since the replay from a checkpoint that finds a later fault
        # cannot cross an epoch in which a worker was isolated or restarted.
        for journal in self._journals:
            if any(fault["epoch"] == position.epoch for fault in journal.faults):
                is_due = True
        if is_best and not is_due:
            (progress,) = runs
            # The best epoch waits in memory for the next save. If it cannot, it is saved now.
            is_due = not self._only_journal.hold(progress)
        if is_due and not self._is_needless(position):
            self._start_save(runs, self._decided_at)
            if is_first_save:
                for journal in self._journals:
                    journal.checkpoints.when_saved(self._on_saved)
                self._is_first_unconfirmed = True
            if self.is_stopped:
                self.confirm()

    def confirm_first(self) -> None:
        """Confirms the first save, if not yet done. Call it at a pause, before the journals change.

        The metrics of a later epoch then prove that a checkpoint was written, so a resumed run can tell
        that its checkpoints are missing (`RunDirectory.require_checkpoints`).
        """
        if self._is_first_unconfirmed:
            self.confirm()

    def save_now(self, runs: Sequence[Progress], again: bool = False) -> None:
        """Saves the runs, unless their position is saved already, and confirms the save.

        `again` says that the state has changed at this position. It is then saved anew, unless the run
        has ended and keeps no last checkpoint.
        """
        position = position_of(runs)
        is_wanted = not self._is_needless(position) if again else position != self._saved_position
        if is_wanted:
            self._start_save(runs, time.monotonic())
        self.confirm()

    def confirm(self) -> None:
        """Waits until all processes have finished their saves. Raises like `finish`."""
        self.finish()
        self._is_first_unconfirmed = False
        self._processes.barrier(f"the end of the checkpoint of {self._saved_position}")
        for journal in self._journals:
            journal.confirm()

    def finish(self) -> None:
        """Waits for this process's saves in progress. Raises OSError if one failed."""
        for journal in self._journals:
            journal.checkpoints.finish()

    def _start_save(self, runs: Sequence[Progress], began: float) -> None:
        for journal, progress in zip(self._journals, runs, strict=True):
            journal.start_save(progress)
        self._saved_at = began
        self._saved_position = position_of(runs)
        self._blocked_seconds = time.monotonic() - began

    def _is_needless(self, position: Position) -> bool:
        """Returns whether the run ends there, and its last checkpoint would be deleted at once."""
        return position.epoch == self._settings.epochs and not self._keeps_last

    def _is_due(self, epoch: int, is_last: bool) -> bool:
        """Returns whether this process votes for a checkpoint at the end of an epoch."""
        settings = self._settings
        checkpoint_every = settings.checkpoint_every  # in epochs; 0 is never, and None is by time
        if self._saved_at is None and any(journal.is_unsaved for journal in self._journals):
            return True  # the processes have changed, and no checkpoint of theirs holds the state
        if any(journal.is_kept(Position(epoch)) for journal in self._journals):
            return True
        # With --steps, an epoch has `eval_every` steps, but the last one may be shorter.
        has_short_last_epoch = bool(
            settings.steps and settings.eval_every and settings.steps % settings.eval_every
        )
        if (
            has_short_last_epoch
            and epoch == settings.epochs - 1
            and self._keeps_last
            and checkpoint_every != 0
        ):
            return True  # a longer run would continue from here, to train that epoch in full
        if checkpoint_every is not None:
            return bool(checkpoint_every) and (is_last or epoch % checkpoint_every == 0)
        return is_last or self._saved_at is None or self._is_time()

    def _is_best(self, runs: Sequence[Progress]) -> bool:
        """Returns whether this pause has the best validation so far, and so must be kept for --best."""
        if not self._keeps_last:
            return False
        (progress,) = runs
        # The state is None if workers on Ray have not sent theirs.
        if progress.offset or progress.state is None or self._settings.checkpoint_every == 0:
            return False
        candidates = sorted(self._best_epochs | {progress.epoch})
        self._best_epochs = self._only_journal.ranking.worth_keeping(candidates)
        return progress.epoch in self._best_epochs

    def _is_time(self) -> bool:
        """Returns whether the interval since the last save has passed, and that save has ended."""
        interval = self._settings.checkpoint_seconds
        if interval is None:
            writing_seconds = sum(journal.checkpoints.seconds for journal in self._journals)
            interval = (self._blocked_seconds + writing_seconds) / _TIME_SHARE
        last_save = self._created_at if self._saved_at is None else self._saved_at
        has_passed = time.monotonic() - last_save >= interval
        return has_passed and not any(journal.checkpoints.is_writing for journal in self._journals)
