"""`Run`: the one driver of training, for the command, `runner.train` and the rows of a table.

An `Epoch` is a run's state, its `Progress`, with the metrics of its validation, if it had one. The
variable `after` holds an `Epoch` for each run. A snapshot is the copy of the state that a supervisor
process holds in memory for recovery.
"""

import contextlib
import functools
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path

import jax
import numpy as np

from gossip_jax.runner.run import resume
from gossip_jax.runner.run.display import EpochProgress
from gossip_jax.runner.storage import logs, parts
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery import nonfinite, restore, snapshots
from gossip_jax.runner.storage.recovery.restore import plain_hint
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.storage.saver import Saver
from gossip_jax.runner.tasks.user.indexed import ReadingStopped, stoppable
from gossip_jax.runner.trainer import (
    evaluation,
    group_evaluation,
    loop,
    mean_replica,
    score_checks,
)
from gossip_jax.runner.trainer.loop import Hooks
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from gossip_jax.runner.trainer.progress.state import Epoch, Progress, position_of
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.files import require_renames
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.interrupts import Interrupts, Stopped
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.position import Position

OnPhase = Callable[[str], object]
"""Called with the name of each phase: "compiling", "training", "scoring", "saving"."""

Callback = Callable[[EpochMetrics], object]
"""Called with the metrics of each validation. It ends the run by returning True."""

EpochTrainer = Callable[
    [Journal, Progress, Path, Callable[[int], bool], OnPhase], Generator[list[Epoch]]
]
"""Trains in place of `loop.epochs`, as `asynchronous.driver.epochs` does.

It is called as `(journal, progress, run_directory, is_saved, on_phase)`, where `is_saved(epoch)` says
whether that epoch gets a checkpoint.
"""


class Run:
    """Opens, trains, saves and finishes a run, or a group of runs together.

    With several processes, each has a `Run` for its own workers, and all call the same methods.

    Attributes:
      group: the runs, and what they share.
      journals: the history of each run.
      progress: the state of each run.
      directory: the run's files. A table's runs have none: they have checkpoints until they finish.
      saver: decides when to save, and knows the signal that has stopped the run.
    """

    def __init__(
        self,
        group: RunGroup,
        journals: Sequence[Journal],
        progress: Sequence[Progress],
        directory: RunDirectory | None = None,
    ):
        """Takes restored states. To start or resume a run, use `open` or `of_table`."""
        self.group = group
        self.journals = list(journals)
        self.progress = list(progress)
        self.directory = directory
        if directory is None:
            self.saver = Saver(group.engine, self.journals, keeps_last=False)
        else:
            (journal,) = journals
            # A bound method would form a reference cycle, which keeps the states alive after the run.
            on_saved = functools.partial(directory.rewrite, journal)
            self.saver = Saver(group.engine, self.journals, on_saved=on_saved)

    @classmethod
    def of_table(cls, setups: Sequence[RunSpec], checkpoints: Sequence[Checkpoints]) -> Run:
        """Starts or resumes a table's run, or a group of them. It raises the errors of `open`."""
        group = RunGroup(setups)
        journals = [
            Journal(setup, run_checkpoints)
            for setup, run_checkpoints in zip(group.members, checkpoints, strict=True)
        ]
        progress = restore.latest(journals)
        _require_usable_disk(journals[0])  # a table's runs are all in one results folder
        return cls(group, journals, progress)

    @classmethod
    def open(cls, setup: RunSpec, directory: RunDirectory, flags: str = "") -> Run:
        """Starts, resumes or rejoins the run in a directory. `flags` are added to suggested commands.

        Raises:
          ValueError: see `restore.one_run`; or the checkpoint is from a longer run, or is missing.
          OSError: a file cannot be read or written.
        """
        is_new = not directory.has_config
        processes = setup.engine.processes
        config = setup.config
        journal = Journal(setup, directory.checkpoints, has_directory=True)

        def hint(marks: tuple[str, ...]) -> str:
            """Says how to start again with these values of `--abandon`, which name work to give up."""
            if is_new:
                return plain_hint(marks)
            return resume.hint(directory.path, config, flags, abandon=marks)

        progress, left_behind, has_snapshot = restore.one_run(journal, directory.read_name(), hint)
        if progress.position > Position(config.training.epochs):
            raise ValueError(
                f"the run in {directory.path} has reached {progress.position}: {flag('epochs')} must "
                f"be that or more; got {config.training.epochs}"
            )
        if not (is_new or progress.position or processes.has_snapshots):
            if not config.output.abandon:
                directory.require_checkpoints()
            log.info("there is no checkpoint to resume from: the run begins again at epoch 0")
        _require_usable_disk(journal)
        # The next saves could replace or delete checkpoints with work that the restored state lacks.
        if left_behind and directory.writes:
            log.warning(directory.set_aside(left_behind))
            directory.rewrite(journal)
        memory.trim()  # This frees the buffers of the restore, to make room for the snapshot.
        # The snapshot is taken before any file is written. A restarted trainer without a snapshot would
        # take the files for another run's.
        snapshots.take_first(journal, progress, has_snapshot)
        processes.barrier("the first snapshot")
        if is_new:
            directory.rewrite(journal)
            if setup.batches.label_counts is not None and config.data.shards != "iid":
                directory.draw_shards(setup.batches.label_counts)
        return cls(RunGroup([setup]), [journal], [progress], directory)

    @property
    def position(self) -> Position:
        """How far the runs have trained."""
        return position_of(self.progress)

    @property
    def epoch(self) -> int:
        """The number of epochs trained."""
        return self.position.epoch

    @property
    def step(self) -> int:
        """The number of steps trained."""
        return self.group.engine.steps_done(self.position)

    def train(
        self,
        shown: EpochProgress,
        interrupts: Interrupts | None = None,
        on_phase: OnPhase = lambda phase: None,
        should_stop: Callable[[], bool] = lambda: False,
        callback: Callback | None = None,
        log_folders: Sequence[Path] = (),
        train_epochs: EpochTrainer | None = None,
    ) -> list[Record]:
        """Trains, validates, logs and saves up to the last epoch, and tests the run.

        Args:
          shown: shows the progress.
          interrupts: after a signal to any process, the run is saved and stops within a few steps.
          on_phase: called with each phase.
          should_stop: polled from any thread. True has the effect of a signal.
          callback: gets each validation, and ends the run by returning True. It is for one run in a
            single process.
          log_folders: where `--log` writes, for each run. Default: the run's directory, if it has one.
          train_epochs: trains the epochs of an asynchronous run.

        Returns:
          The record of each run, or an empty list if a signal or `should_stop` ended the run.

        Raises:
          Diverged: a worker became NaN or infinite, and --on-nan is stop.
          OSError: a file cannot be written.
          ValueError: there is a callback, and the data needs a validation set for it.
        """
        if callback is not None and self.group.only.batches.missing_validation:
            reason = self.group.only.batches.missing_validation
            raise ValueError(f"a callback reads the validation scores, and {reason}")

        def enter(phase: str) -> None:
            on_phase(phase)
            shown.enter(phase)

        self.saver.interrupts = interrupts
        self.saver.should_stop = should_stop
        hooks = Hooks(enter, shown.step, self.saver.pause_request)
        engine = self.group.engine
        writer_folders = log_folders
        if not writer_folders and self.directory is not None:
            writer_folders = [self.directory.path]
        records: list[Record] = []
        with contextlib.ExitStack() as stack:
            # The variables of a `for` statement would keep a run's first state alive while it trains.
            writers = [
                stack.enter_context(
                    logs.Log(journal.setup.config.output.log, journal, progress, folder)
                )
                for journal, progress, folder in zip(
                    self.journals, self.progress, writer_folders, strict=False
                )
            ]
            stack.enter_context(self._saved_after_errors())
            stack.enter_context(shown)
            with (
                contextlib.closing(self._epochs(hooks, train_epochs, callback is not None)) as epochs,
                self._saved_if_stuck(interrupts) as writing,
            ):
                for after in epochs:
                    enter("saving")
                    self.progress = [epoch.progress for epoch in after]
                    with writing:
                        self._record(after)
                        self.saver(self.progress)
                    if not self.position.offset:  # No step has followed the last complete epoch.
                        shown.update(after)
                    for writer, epoch in zip(writers, after, strict=False):
                        writer(epoch.metrics)
                    self._check_scores(after)
                    if _ends_run(callback, after) or self.saver.is_stopped:
                        break
                    if self.epoch < engine.settings.epochs:  # Free the mean replica for the steps.
                        self.progress = [progress._replace(mean=None) for progress in self.progress]
                        after.clear()
            is_single_process = engine.processes.size == 1
            examples_at_once = loop.scored_at_once(engine)
            # In a single process, a signal also stops the reading of a source for the test.
            with stoppable(lambda: is_single_process and hooks.must_stop(), examples_at_once):
                records = [] if self.saver.is_stopped else self._finish(enter)
            for writer, record in zip(writers, records, strict=False):
                writer.end(record.result)
        return records

    def _saved_if_stuck(
        self, interrupts: Interrupts | None
    ) -> contextlib.AbstractContextManager[contextlib.AbstractContextManager[object]]:
        """Returns a context that saves the snapshot if training does not pause soon after a signal.

        The context yields a lock to hold while snapshots or checkpoints are written. Only a single run
        can have a supervisor, and so snapshots.
        """
        if self.group.engine.processes.snapshots is None:
            return contextlib.nullcontext(contextlib.nullcontext())
        (journal,) = self.journals
        return snapshots.saved_if_stuck(journal, interrupts)

    def _check_scores(self, after: Sequence[Epoch]) -> None:
        """Checks the task's scores after a validation. The runs share the task, so one is checked."""
        journal = self.journals[0]
        progress, metrics = after[0]
        if metrics is not None:
            score_checks.after_validation(journal.setup, progress, len(journal.metrics))

    def _is_unsaved(self) -> bool:
        """Returns whether the runs have trained beyond the last position that all processes saved."""
        return any(self.position > journal.confirmed for journal in self.journals)

    @contextlib.contextmanager
    def _saved_after_errors(self) -> Iterator[None]:
        """Waits for a save in progress however training ends, and saves after an error.

        `ReadingStopped` is no error: a request to stop has interrupted the reading of a source. The run
        then ends as after a signal, and is saved if it has unsaved steps.
        """
        try:
            yield
        except ReadingStopped:
            saver = self.saver
            saver.is_stopped = True
            saver.signal = 0
            if saver.interrupts and saver.interrupts.received:
                saver.signal = saver.interrupts.received
            if self._is_unsaved():
                saver.save_now(self.progress)
        except BaseException as error:
            with contextlib.suppress(OSError):  # The first error is the one to report.
                self.saver.finish()
                is_failure = isinstance(error, Exception) and not isinstance(error, Stopped)
                if is_failure and self._can_rescue():
                    self.saver.save_now(self.progress)
            raise
        self.saver.finish()

    def _can_rescue(self) -> bool:
        """Returns whether an unsaved state survived an error, and no supervisor will save it."""
        arrays = jax.tree.leaves([progress.state for progress in self.progress])
        is_donated = any(isinstance(array, jax.Array) and array.is_deleted() for array in arrays)
        is_supervised = bool(self.group.engine.processes.snapshots)
        return bool(arrays) and self._is_unsaved() and not (is_donated or is_supervised)

    def _record(self, after: Sequence[Epoch]) -> None:
        """Adds an epoch to each run's journal, snapshot and file of metrics."""
        try:
            self.saver.confirm_first()  # The first checkpoint must precede later metrics on disk.
        finally:
            # The journals get the epoch even if the previous save has failed, since
            # `_saved_after_errors` then tries to save this state in its place.
            for journal, epoch in zip(self.journals, after, strict=True):
                journal.add(*epoch)
        for journal, (progress, metrics) in zip(self.journals, after, strict=True):
            # The snapshot comes before the file, since the disk may be full. If the run's end has
            # completed a pending exchange, `resumable` is the state before that.
            snapshots.take(journal, progress.resumable)
            if metrics is not None and self.directory is not None:
                self.directory.append_metrics(metrics)

    def _epochs(
        self, hooks: Hooks, train_epochs: EpochTrainer | None, may_end: bool
    ) -> Generator[list[Epoch]]:
        """Returns the epochs of training. If a callback `may_end` the run, any epoch may be saved."""

        def is_saved(epoch: int) -> bool:
            return may_end or self.saver.is_due(Position(epoch))

        if any(setup.config.asynchrony.asynchronous for setup in self.group.members):
            assert train_epochs is not None
            assert self.directory is not None
            (journal,) = self.journals
            (progress,) = self.progress
            return train_epochs(journal, progress, self.directory.path, is_saved, hooks.on_phase)
        recover = functools.partial(nonfinite.recover, self.group, self.journals)
        return loop.epochs(self.group, self.progress, recover, hooks)

    def _finish(self, on_phase: OnPhase) -> list[Record]:
        """Ends the run here, and returns the record of each run. A directory gets the result."""
        engine = self.group.engine
        settings = engine.settings
        members = self.group.members
        self.saver.confirm_first()
        # An exchange of --overlap is still pending if a callback has stopped the run, or if the run was
        # resumed after its last step. Completing it changes the state, which is therefore saved again.
        has_pending_exchange = any(progress.exchange is not None for progress in self.progress)
        if has_pending_exchange:
            on_phase("scoring")
            (journal,) = self.journals
            ended = loop.end(self.group.only, *self.progress)
            self.progress = [ended.progress]
            journal.add(*ended)
        if self.epoch < settings.epochs or (has_pending_exchange and settings.checkpoint_every != 0):
            self.saver.save_now(self.progress, again=has_pending_exchange)
        if len(engine.local_workers) < settings.num_workers and self.directory:
            self._collect_models(on_phase)
        on_phase("scoring")
        test_evaluations = group_evaluation.evaluate(
            self.group, self.progress, [setup.test for setup in members]
        )
        records: list[Record] = []
        for setup, journal, progress, evaluated in zip(
            members, self.journals, self.progress, test_evaluations, strict=True
        ):
            result = _checked_result(setup, progress, evaluated)
            records.append(journal.record(progress, result))
        on_phase("saving")
        self.saver.confirm()
        if self.directory is not None:
            (journal,) = self.journals
            (record,) = records
            self.directory.rewrite(journal, again=has_pending_exchange)
            self.directory.write_result(record)
        return records

    def _collect_models(self, on_phase: OnPhase) -> None:
        """Forms the final mean replica of several processes, and saves it on every disk.

        With `--collect-models`, process 0 also gets the final and the best models. A run without
        checkpoints saves nothing.
        """
        (journal,) = self.journals
        (progress,) = self.progress
        setup = self.group.only
        on_phase("saving")
        self.progress = [progress._replace(mean=mean_replica.of(setup, progress))]
        if setup.config.output.checkpoint_every == 0:
            return
        # The checkpoint lacks the mean replica if the workers have changed since the last validation.
        self.saver.save_now(self.progress, again=progress.mean is None)
        if not setup.config.output.collect_models:
            return
        best = journal.ranking.best(journal.checkpoints.epochs())
        # Every process must make both calls, but only process 0's epochs count. None collects nothing.
        for epoch in (self.epoch, None if best == self.epoch else best):
            parts.collect_replicas(setup, journal.checkpoints, epoch)


def _ends_run(callback: Callback | None, after: Sequence[Epoch]) -> bool:
    """Calls the callback after a validation. Only True ends the run, also as a NumPy or JAX bool."""
    if callback is None:
        return False
    (epoch,) = after
    answer = None if epoch.metrics is None else callback(epoch.metrics)
    if isinstance(answer, np.generic | np.ndarray | jax.Array):
        return answer.dtype == bool and bool(answer)
    return answer is True


def _require_usable_disk(journal: Journal) -> None:
    """Checks that the disk supports the renaming of files, unless the run saves no checkpoints."""
    if journal.setup.config.output.checkpoint_every != 0:
        require_renames(journal.checkpoints.path, f"checkpoints in {journal.checkpoints.path}")


def _checked_result(setup: RunSpec, progress: Progress, known: evaluation.Evaluated | None) -> Result:
    """Checks the task's scores on the final mean replica, and then evaluates the run.

    `known` is the run's evaluation on the test set if its group has computed it already, or else None.
    """
    mean = mean_replica.of(setup, progress)
    # The first two fields of the mean replica are its parameters and its model state.
    score_checks.require_means(setup, lambda: mean[:2], seed=0)
    return evaluation.result(setup, progress._replace(mean=mean), known)
