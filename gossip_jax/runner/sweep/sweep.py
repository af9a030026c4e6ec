"""Trains the runs that have no record yet, beside any other processes that see the results folder.

It can be stopped at any time, and repeats no run. A failure stops only the runs that depend on what has
failed. It needs neither the main thread nor a process of its own, and reports through `outlook`.
"""

import contextlib
import functools
import gc
import itertools
import math
import secrets
import shutil
import time
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from gossip_jax.runner.run.display import EpochProgress, Status
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints, folder_name
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.sweep import claims
from gossip_jax.runner.sweep.backlog import Backlog, Datasets, Download
from gossip_jax.runner.sweep.claims import Claim, ClaimLost, Claims
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import Ended, Expected, Failure, Note, Report, Training
from gossip_jax.runner.sweep.planned_run import Key, PlannedRun, distinct, model_path
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.util import keywords, ownership
from gossip_jax.runner.util.awake_clock import Stopwatch
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.files import copy_contents, exists_on_server, require_writable
from gossip_jax.runner.util.flag_names import either, flag
from gossip_jax.runner.util.messages import log, redirected
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.xla import is_out_of_memory


class Plan(NamedTuple):
    """The runs that a command wants. Its functions are asked again when runs have finished."""

    stages: Callable[[], Iterable[Sequence[PlannedRun]]]
    """Yields the runs that are known so far."""
    expected: Callable[[], Sequence[PlannedRun]]
    """Returns all runs, to be counted, with a guess at the choices of rows that are still tuned."""
    tables: Sequence[Table] = ()
    """Each is copied into the results folder once runs of its group have passed their checks."""
    warnings: Sequence[str] = ()
    datasets: Datasets = {}  # noqa: RUF012
    """Those that have been read already."""
    is_by_priority: bool = False
    """Whether a run gives way when the data of an earlier one arrives."""
    callback: Callable[..., object] | None = None
    """See `runner.table`."""


class Sweep:
    """One process's part in a plan.

    Args:
      plan: the runs.
      options: the results folder, and what to keep there.
      console: shows each run's progress.
      report: gets the notes, the failures and the other events.
      deadline: a time of `time.monotonic`, at which the run is saved and the sweep ends.
      should_stop: polled from any thread; True has the same effect.
      command: a word that the processes of one command have in common. Default: a new one.
      skipped: the records of runs to leave out.
      jobs: the number of the command's processes. Runs form at least so many groups.
    """

    def __init__(
        self,
        plan: Plan,
        options: SweepOptions,
        console: Console,
        report: Report,
        deadline: float,
        should_stop: Callable[[], bool],
        command: str | None = None,
        skipped: Collection[Path] = (),
        jobs: int = 1,
    ):
        self._plan = plan
        self._results = options.out
        self._console = console
        self._report = report
        self._options = options
        self._deadline = deadline
        self._should_stop = should_stop
        self._jobs = jobs
        self._most_that_fit = dict[Hashable, int]()
        self._claims = Claims(command or secrets.token_hex(8))
        self._backlog = Backlog(options.out, plan.tables, plan.datasets, self._claims, report, skipped)

    def run(self) -> None:
        """Trains each run that has no record, from its last checkpoint, or waits for its process.

        Raises:
          ValueError, OSError: the input is bad, as `Backlog.add` says, or the folder is read-only.
        """
        require_writable(self._results)
        backlog = self._backlog
        backlog.warn(self._plan.warnings)
        with contextlib.closing(self._claims), contextlib.closing(backlog):
            while True:
                before = len(backlog.known), len(backlog.missing)
                self._go_through_stages()
                has_changed = backlog.has_news or before != (len(backlog.known), len(backlog.missing))
                if not (backlog.missing or has_changed):
                    return
                is_stopped = bool(backlog.missing) and self._is_stopped()
                if is_stopped or not (has_changed or self._wait()):
                    if time.monotonic() >= self._deadline:
                        backlog.give_up_downloads(is_idle=not is_stopped)
                    return

    def _is_stopped(self) -> bool:
        return self._should_stop() or time.monotonic() >= self._deadline

    def _go_through_stages(self) -> None:
        """Trains what it can of each stage. It ends when data arrives, which changes the order."""
        backlog = self._backlog
        queue = dict[Key, None]()
        backlog.collect_downloads()
        backlog.expected = distinct(self._plan.expected())
        self._report(Expected(backlog.entries(backlog.expected)))
        for stage in map(distinct, self._plan.stages()):
            backlog.add(stage)
            queue |= dict.fromkeys(run.key for run in stage)
            while self._train_next(queue):
                pass
            if backlog.has_news or (backlog.missing and self._is_stopped()):
                return

    def _wait(self) -> bool:
        """Waits until a run has ended, or there is one to train. Returns False if it is stopped."""
        backlog = self._backlog
        count = len(self._backlog.missing)
        runs = backlog.missing.values()
        for name in dict.fromkeys(run.config.task.name for run in runs if backlog.awaited(run)):
            self._report(Note(f"waiting for the download of {name}", is_common=True))
        others = len(backlog.missing.keys() & backlog.kinds.keys())
        if others:
            text = f"waiting for {others} run{'s' * (others > 1)} of other processes"
            self._report(Note(text, is_common=True))
        while len(runs) == count and not (backlog.has_news or self._train_next(list(backlog.missing))):
            if self._is_stopped():
                return False
            time.sleep(claims.POLL_INTERVAL)
        return True

    def _train_next(self, queue: Iterable[Key]) -> bool:
        """Trains the first runs that no process holds, and returns whether there were any."""
        backlog = self._backlog
        results = self._results
        runs = [backlog.missing[key] for key in queue if key in backlog.missing]
        awaited = set[Download]()  # by more urgent runs

        def must_stop() -> bool:
            return self._is_stopped() or any(one.has_ended and not one.error for one in awaited)

        for batch in self._groups(runs):
            backlog.drop(run for run in batch if run.has_record(results))
            if self._plan.is_by_priority and (download := backlog.awaited(batch[0])):
                awaited.add(download)
            if self._is_stopped() or backlog.has_news:
                continue
            held = {run: claim for run in batch if (claim := self._claim(run))}
            if held:
                try:
                    self._train_or_give_up(held, must_stop)
                finally:
                    for claim in held.values():
                        claim.release()
                return True
        return False

    def _groups(self, runs: Sequence[PlannedRun]) -> Iterator[list[PlannedRun]]:
        """Yields the runs in groups that can train together, in the order of each group's first run."""
        wanted = 1 if self._plan.callback else self._options.runs_at_once  # a callback may end a run
        alike: dict[tuple[int, Hashable], list[PlannedRun]] = {}
        for run in runs:
            kind, size = self._backlog.kinds.get(run.key, (None, 1))
            size = size if wanted == "auto" else wanted
            size = 1 if kind is None else min(size, self._most_that_fit.get(kind, size))
            key = run.key if size == 1 else (kind, _position(run, self._results))
            alike.setdefault((size, key), []).append(run)
        for (size, _), found in alike.items():
            count = max(math.ceil(len(found) / size), self._jobs)
            yield from map(list, itertools.batched(found, math.ceil(len(found) / count), strict=False))

    def _claim(self, run: PlannedRun) -> Claim | None:
        """Claims a run if it may train. One that finished or failed meanwhile leaves the backlog."""
        if run.key not in self._backlog.missing or run.key not in self._backlog.kinds:
            return None
        folder = run.claims(self._results)
        try:
            claim = self._claims.take(folder)
        except OSError as error:
            self._backlog.give_up([run], Failure.of(error, self._backlog.label([run])))
            return None
        if claim is not None and exists_on_server(run.record_path(self._results)):
            claim.finish()
        elif claim is not None or self._claims.failure(folder) is None:
            return claim
        self._backlog.drop([run])
        return None

    def _train_or_give_up(
        self, held: Mapping[PlannedRun, Claim], must_stop: Callable[[], bool]
    ) -> None:
        """Trains runs together. If that fails, those that may be healthy resume from a checkpoint."""
        backlog = self._backlog
        batches = [list(held)]
        while batches and not must_stop():
            batch = batches.pop(0)
            is_finished = False
            label = backlog.label(batch)
            self._report(Training(label, backlog.entries(batch)))
            try:
                is_finished = self._train({run: held[run] for run in batch}, must_stop)
            except Diverged as error:
                (diverged,) = (
                    run for run in batch if run.checkpoints(self._results).path == error.checkpoints
                )
                with contextlib.suppress(OSError):  # the divergence is the failure to report
                    path = diverged.record_path(self._results)
                    records.write_divergence(path, diverged.config.settings())
                again = either("run the same command", "repeat the same call")
                remedy = f"{again} with {flag('on_nan', 'continue')} to finish it"
                held[diverged].fail(cause := f"diverged, and has no record; {remedy}")
                failure = Failure(backlog.label([diverged]), (), cause, 1, is_final=True)
                backlog.give_up([diverged], failure)
                # A group of a new size compiles again. So only one is formed, without the other seeds.
                rest = [run for run in batch if run.name != diverged.name and len(batch) == len(held)]
                alone = ([run] for run in batch if run not in (diverged, *rest))
                batches += filter(None, [rest, *alone])
            except Exception as error:
                failure = Failure.of(error, label)
                batch = [run for run in batch if run.key in backlog.missing]  # some may have records
                if isinstance(error, ClaimLost) or not all(held[run].is_held for run in batch):
                    self._report(Note(f"{label}: another process has taken it over"))
                elif len(batch) > 1 and (isinstance(error, DoesNotFitError) or is_out_of_memory(error)):
                    self._most_that_fit[backlog.kinds[batch[0].key][0]] = len(batch) // 2
                    self._report(Note(f"{label}: the memory is too small; now training fewer at once"))
                elif len(batch) > 1:
                    self._report(Note(f"{failure.warning()}; now training them one by one"))
                    batches += [[run] for run in batch]
                elif batch:
                    backlog.give_up(batch, failure._replace(is_in_training=True))
            # Programs and the frames of an error are in reference cycles. A run's arrays are not.
            if backlog.free_programs(held) or not is_finished:
                gc.collect()
            self._report(Ended(is_finished))

    def _train(self, held: Mapping[PlannedRun, Claim], must_stop: Callable[[], bool]) -> bool:
        """Trains a run or a group to its records. Returns False if they are stopped and saved."""
        backlog = self._backlog
        results = self._results
        runs = list(held)
        label = backlog.label(runs)
        entries = backlog.entries(runs)

        def note(text: str) -> None:
            self._report(Note(f"{label}: {text}"))

        def show(status: Status) -> None:
            self._report(Training(label, entries, status))

        checkpoints = [_ClaimedCheckpoints(run.checkpoints(results).path, held[run]) for run in runs]
        about = {"row": runs[0].label, "seed": runs[0].seed, "config": runs[0].config}
        given = self._plan.callback
        callback = given and functools.partial(keywords.call, given, **about)
        folders = [run.logs(results) for run in runs if self._options.log]
        for folder in folders:
            folder.mkdir(parents=True, exist_ok=True)
        with redirected(log, note):
            if len(runs) > 1:
                log.info(f"training together: {'; '.join(backlog.label([run]) for run in runs)}")
            training = Run.of_table(list(map(backlog.set_up, runs)), checkpoints)
            named = training.group.members[0]  # the run after which the label names the group
            for line in factory_arguments.describe(named.config):
                log.info(line)
            shown = EpochProgress(self._console, label, training.group.engine, training.step, show)
            watch = Stopwatch("compiling")
            finished = training.train(shown, None, watch.enter, must_stop, callback, folders)
            if not finished:
                return False
        ended = zip(runs, finished, checkpoints, training.journals, training.progress, strict=True)
        for run, record, saved, journal, progress in ended:
            held[run].require_held()
            model = model_path(run.record_path(results))
            ownership.set_aside(model, "is from an earlier run", _rename_over_file)
            if self._options.keep_models or run.is_source:
                _keep_model(model, record, journal, progress)
                note(f"the model is in {model}")
            records.write(run.record_path(results), record)
            backlog.drop([run])
            with contextlib.suppress(OSError):  # the next command deletes what is left
                run.record_path(results).with_suffix(records.DIVERGED).unlink(missing_ok=True)
                saved.delete()
            held[run].finish()
        self._report(Note(f"{label}, took {watch}"))
        return True


def _position(run: PlannedRun, results: Path) -> object:
    """Returns where a run would resume."""
    try:
        return max(run.checkpoints(results).positions(), default=Position())
    except OSError:  # it will fail alone
        return run.key


def _keep_model(path: Path, record: Record, journal: Journal, progress: Progress) -> None:
    """Writes a finished run as a run directory with its last and its kept checkpoints, all at once."""
    directory = RunDirectory(path.with_name(f".{path.name}.partial"))
    shutil.rmtree(directory.path, ignore_errors=True)
    directory.make()
    saved = journal.checkpoints
    journal.checkpoints = directory.checkpoints
    journal.checkpoints.path.mkdir()
    for name in map(folder_name, filter(journal.is_kept, saved.positions())):
        copy_contents(saved.path / name, journal.checkpoints.path / name)
    journal.start_save(progress)
    journal.checkpoints.finish()
    directory.rewrite(journal)
    directory.write_result(record)
    directory.path.rename(path)


def _rename_over_file(folder: Path, file: Path) -> None:
    file.unlink()
    folder.rename(file)


class _ClaimedCheckpoints(Checkpoints):
    """A run's checkpoints, which refuse a save once its claim is lost."""

    def __init__(self, path: Path, claim: Claim):
        super().__init__(path)
        self._claim = claim

    def start_save_parts(self, *arguments: Any, **options: Any) -> None:
        self._claim.require_held()
        super().start_save_parts(*arguments, **options)
