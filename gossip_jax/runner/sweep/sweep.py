"""Trains the runs that have no record yet, beside any other processes that see the results folder.

It can be stopped at any time, and repeats no run. A failure stops only the runs that depend on what has
failed. It needs neither the main thread nor a process of its own, and reports through `outlook`.

A process trains a run only while it holds the run's *claim*, which is a file in the results folder. The
*backlog* lists the runs that have no record. Once a run has passed its checks, the backlog also has its
*kind*: a value that is equal for the runs that can train in one program. The backlog *has news* when
a dataset's download has ended.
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


class Agenda(NamedTuple):
    """The runs that a command wants. Its functions are asked again when runs have finished."""

    stages: Callable[[], Iterable[Sequence[PlannedRun]]]
    """Yields the runs that are known so far, in lists (stages) that are trained in order."""
    expected: Callable[[], Sequence[PlannedRun]]
    """Returns all runs, to be counted, with a guess at the choices of rows that are still tuned."""
    tables: Sequence[Table] = ()
    """The tables. Each is copied into the results folder once some of its runs pass their checks."""
    warnings: Sequence[str] = ()
    datasets: Datasets = {}  # noqa: RUF012
    """The datasets that have been read already."""
    is_by_priority: bool = False
    """Whether a run gives way when the data of an earlier one arrives."""
    callback: Callable[..., object] | None = None
    """The user's `callback(metrics)`, as given to `runner.table`. It ends a run by returning True. It
    also gets those of the keywords `row`, `seed` and `config` that it takes."""


class Sweep:
    """One process's part in an agenda.

    Args:
      agenda: the runs.
      options: the results folder, and what to keep there.
      console: shows each run's progress.
      report: gets the notes, the failures and the other events.
      deadline: a time of `time.monotonic`, at which the run is saved and the sweep ends.
      should_stop: polled from any thread; returning True has the same effect as the deadline.
      command: an identifier that the processes of one command share. Default: a random one.
      skipped: the records of runs to leave out.
      jobs: the number of the command's processes. Compatible runs are divided among them.
    """

    def __init__(
        self,
        agenda: Agenda,
        options: SweepOptions,
        console: Console,
        report: Report,
        deadline: float,
        should_stop: Callable[[], bool],
        command: str | None = None,
        skipped: Collection[Path] = (),
        jobs: int = 1,
    ):
        self._agenda = agenda
        self._results = options.out
        self._console = console
        self._report = report
        self._options = options
        self._deadline = deadline
        self._should_stop = should_stop
        self._jobs = jobs
        # For each kind of run that has run out of memory, this holds the largest group to try next.
        self._most_that_fit: dict[Hashable, int] = {}
        self._claims = Claims(command or secrets.token_hex(8))
        self._backlog = Backlog(
            options.out, agenda.tables, agenda.datasets, self._claims, report, skipped
        )

    def run(self) -> None:
        """Trains each run that has no record, from its last checkpoint, or waits for its process.

        Raises:
          ValueError, OSError: the input is bad, as `Backlog.add` says, or the folder is read-only.
        """
        require_writable(self._results)
        backlog = self._backlog
        backlog.warn(self._agenda.warnings)
        with contextlib.closing(self._claims), contextlib.closing(backlog):
            while True:
                old_counts = len(backlog.known), len(backlog.missing)
                self._go_through_stages()
                new_counts = len(backlog.known), len(backlog.missing)
                # After a change the stages are asked again, since a result may make more runs known.
                has_changed = backlog.has_news or old_counts != new_counts
                if not (backlog.missing or has_changed):
                    return
                is_stopped = bool(backlog.missing) and self._is_stopped()
                if not is_stopped and (has_changed or self._wait()):
                    continue
                if time.monotonic() >= self._deadline:
                    # Unless it had stopped before `_wait`, the process was waiting at the deadline.
                    backlog.give_up_downloads(is_idle=not is_stopped)
                return

    def _is_stopped(self) -> bool:
        return self._should_stop() or time.monotonic() >= self._deadline

    def _go_through_stages(self) -> None:
        """Trains the available runs of each stage, until arriving data changes their order."""
        backlog = self._backlog
        queue: dict[Key, None] = {}  # an ordered set
        backlog.collect_downloads()
        backlog.expected = distinct(self._agenda.expected())
        self._report(Expected(backlog.entries(backlog.expected)))
        for stage in self._agenda.stages():
            runs = distinct(stage)
            backlog.add(runs)
            for run in runs:
                queue[run.key] = None
            while self._train_next(queue):
                pass
            if backlog.has_news or (backlog.missing and self._is_stopped()):
                return

    def _wait(self) -> bool:
        """Waits until a run has ended, or there is one to train. Returns False after a stop."""
        backlog = self._backlog
        num_missing = len(backlog.missing)
        downloading = [run.config.task.name for run in backlog.missing.values() if backlog.awaited(run)]
        for name in dict.fromkeys(downloading):
            self._report(Note(f"waiting for the download of {name}", is_common=True))
        # A checked run that is still missing is being trained by another process.
        num_claimed = len(backlog.missing.keys() & backlog.kinds.keys())
        if num_claimed:
            noun = "runs" if num_claimed > 1 else "run"
            self._report(Note(f"waiting for {num_claimed} {noun} of other processes", is_common=True))
        while len(backlog.missing) == num_missing and not backlog.has_news:
            if self._train_next(list(backlog.missing)):
                break
            if self._is_stopped():
                return False
            time.sleep(claims.POLL_INTERVAL)
        return True

    def _train_next(self, queue: Iterable[Key]) -> bool:
        """Trains the first group with runs that no process holds, and returns whether there was one.

        With `is_by_priority`, the group is saved and stopped when the data of an earlier run arrives.
        """
        backlog = self._backlog
        results = self._results
        runs = [backlog.missing[key] for key in queue if key in backlog.missing]
        awaited: set[Download] = set()  # the downloads that more urgent runs wait for

        def must_stop() -> bool:
            if self._is_stopped():
                return True
            return any(download.has_ended and not download.error for download in awaited)

        for group in self._groups(runs):
            backlog.drop(run for run in group if run.has_record(results))
            if self._agenda.is_by_priority:
                download = backlog.awaited(group[0])
                if download:
                    awaited.add(download)
            if self._is_stopped() or backlog.has_news:
                continue
            run_claims: dict[PlannedRun, Claim] = {}
            for run in group:
                claim = self._claim(run)
                if claim:
                    run_claims[run] = claim
            if run_claims:
                try:
                    self._train_or_give_up(run_claims, must_stop)
                finally:
                    for claim in run_claims.values():
                        claim.release()
                return True
        return False

    def _groups(self, runs: Sequence[PlannedRun]) -> Iterator[list[PlannedRun]]:
        """Yields the runs in groups that can train together, in the order of each group's first run."""
        # A callback may end a run, so each run then trains alone.
        wanted_size = 1 if self._agenda.callback else self._options.runs_at_once
        compatible_runs: dict[tuple[int, Hashable], list[PlannedRun]] = {}
        for run in runs:
            kind, default_size = self._backlog.kinds.get(run.key, (None, 1))
            if kind is None:
                max_size = 1
            else:
                max_size = default_size if wanted_size == "auto" else wanted_size
                max_size = min(max_size, self._most_that_fit.get(kind, max_size))
            key = run.key if max_size == 1 else (kind, _position(run, self._results))
            compatible_runs.setdefault((max_size, key), []).append(run)
        for (max_size, _), compatible in compatible_runs.items():
            # The groups get similar sizes, and are small enough that the other jobs get runs too.
            num_groups = max(math.ceil(len(compatible) / max_size), self._jobs)
            group_size = math.ceil(len(compatible) / num_groups)
            for group in itertools.batched(compatible, group_size, strict=False):
                yield list(group)

    def _claim(self, run: PlannedRun) -> Claim | None:
        """Claims a run if it may train. A run that has finished or failed leaves the backlog."""
        if run.key not in self._backlog.missing or run.key not in self._backlog.kinds:
            return None
        folder = run.claims(self._results)
        try:
            claim = self._claims.take(folder)
        except OSError as error:
            self._backlog.give_up([run], Failure.of(error, self._backlog.label([run])))
            return None
        if claim is None:
            if self._claims.failure(folder) is None:  # Another process is training it.
                return None
        elif exists_on_server(run.record_path(self._results)):  # Another process has just finished it.
            claim.finish()
        else:
            return claim
        self._backlog.drop([run])
        return None

    def _train_or_give_up(
        self, run_claims: Mapping[PlannedRun, Claim], must_stop: Callable[[], bool]
    ) -> None:
        """Trains claimed runs together, and gives up on those that fail.

        If a group fails, its runs that may be healthy resume from a checkpoint, in smaller groups.
        """
        backlog = self._backlog
        pending_groups = [list(run_claims)]
        while pending_groups and not must_stop():
            group = pending_groups.pop(0)
            is_finished = False
            label = backlog.label(group)
            self._report(Training(label, backlog.entries(group)))
            try:
                is_finished = self._train({run: run_claims[run] for run in group}, must_stop)
            except Diverged as error:
                (diverged,) = (
                    run for run in group if run.checkpoints(self._results).path == error.checkpoints
                )
                self._give_up_diverged(diverged, run_claims[diverged])
                pending_groups += _regrouped(
                    group, diverged, is_first_attempt=len(group) == len(run_claims)
                )
            except Exception as error:
                failure = Failure.of(error, label)
                # Some runs may have got their records before the error.
                group = [run for run in group if run.key in backlog.missing]
                if isinstance(error, ClaimLost) or not all(run_claims[run].is_held for run in group):
                    self._report(Note(f"{label}: another process has taken it over"))
                elif len(group) > 1 and (isinstance(error, DoesNotFitError) or is_out_of_memory(error)):
                    # The runs stay in the backlog, from which `_groups` forms smaller groups.
                    kind, _ = backlog.kinds[group[0].key]
                    self._most_that_fit[kind] = len(group) // 2
                    self._report(Note(f"{label}: the memory is too small; now training fewer at once"))
                elif len(group) > 1:
                    self._report(Note(f"{failure.warning()}; now training them one by one"))
                    pending_groups += [[run] for run in group]
                elif group:
                    backlog.give_up(group, failure._replace(is_in_training=True))
            # Only programs and the frames of an error need a collection: they are in reference cycles,
            # and a run's arrays are not.
            if backlog.free_programs(run_claims) or not is_finished:
                gc.collect()
            self._report(Ended(is_finished))

    def _give_up_diverged(self, run: PlannedRun, claim: Claim) -> None:
        """Records and reports that a run has diverged, so that no other process repeats it."""
        with contextlib.suppress(OSError):  # The divergence is the failure to report.
            records.write_divergence(run.record_path(self._results), run.config.settings())
        again = either("run the same command", "repeat the same call")
        cause = f"diverged, and has no record; {again} with {flag('on_nan', 'continue')} to finish it"
        claim.fail(cause)
        failure = Failure(self._backlog.label([run]), (), cause, 1, is_final=True)
        self._backlog.give_up([run], failure)

    def _train(self, run_claims: Mapping[PlannedRun, Claim], must_stop: Callable[[], bool]) -> bool:
        """Trains a run or a group to its records. Returns False if they are stopped and saved."""
        backlog = self._backlog
        results = self._results
        runs = list(run_claims)
        label = backlog.label(runs)
        entries = backlog.entries(runs)

        def note(text: str) -> None:
            self._report(Note(f"{label}: {text}"))

        def show(status: Status) -> None:
            self._report(Training(label, entries, status))

        checkpoints = [
            _ClaimedCheckpoints(run.checkpoints(results).path, run_claims[run]) for run in runs
        ]
        callback = None
        if self._agenda.callback:
            (only,) = runs  # With a callback, runs train alone.
            callback = functools.partial(
                keywords.call, self._agenda.callback, row=only.label, seed=only.seed, config=only.config
            )
        log_folders = [run.logs(results) for run in runs] if self._options.log else []
        for folder in log_folders:
            folder.mkdir(parents=True, exist_ok=True)
        with redirected(log, note):
            if len(runs) > 1:
                log.info(f"training together: {'; '.join(backlog.label([run]) for run in runs)}")
            training = Run.of_table([backlog.set_up(run) for run in runs], checkpoints)
            # Each run is described, since the runs may differ in values such as p.
            descriptions: list[str] = []
            for setup in training.group.members:
                descriptions.extend(factory_arguments.describe(setup.config))
            for line in dict.fromkeys(descriptions):
                log.info(line)
            display = EpochProgress(self._console, label, training.group.engine, training.step, show)
            stopwatch = Stopwatch("compiling")
            new_records = training.train(
                display, None, stopwatch.enter, must_stop, callback, log_folders
            )
            if not new_records:
                return False
        outcomes = zip(
            runs, new_records, checkpoints, training.journals, training.progress, strict=True
        )
        for run, record, run_checkpoints, journal, progress in outcomes:
            run_claims[run].require_held()
            model = model_path(run.record_path(results))
            ownership.set_aside(model, "is from an earlier run", _rename_over_file)
            if self._options.keep_models or run.is_parent:
                _keep_model(model, record, journal, progress)
                note(f"the model is in {model}")
            records.write(run.record_path(results), record)
            backlog.drop([run])
            with contextlib.suppress(OSError):  # the next command deletes what is left
                run.record_path(results).with_suffix(records.DIVERGED).unlink(missing_ok=True)
                run_checkpoints.delete()
            run_claims[run].finish()
        self._report(Note(f"{label}, took {stopwatch}"))
        return True


def _regrouped(
    group: Sequence[PlannedRun], diverged: PlannedRun, is_first_attempt: bool
) -> list[list[PlannedRun]]:
    """Returns the groups in which the other runs continue after one run of a group has diverged.

    Each new size of group compiles again, so only the first attempt forms a smaller group. The other
    seeds of the diverged row train alone, since they are likely to diverge too.
    """
    together: list[PlannedRun] = []
    alone: list[list[PlannedRun]] = []
    for run in group:
        if is_first_attempt and run.name != diverged.name:
            together.append(run)
        elif run != diverged:
            alone.append([run])
    return [together, *alone] if together else alone


def _position(run: PlannedRun, results: Path) -> object:
    """Returns where a run would resume. Only runs at the same position can form a group."""
    try:
        return max(run.checkpoints(results).positions(), default=Position())
    except OSError:  # No other run has this key, so the run will fail alone.
        return run.key


def _keep_model(path: Path, record: Record, journal: Journal, progress: Progress) -> None:
    """Writes a finished run as a run directory, with its last checkpoint and those that it keeps.

    The directory is filled under a hidden name, so it appears at `path` only when it is complete.
    """
    directory = RunDirectory(path.with_name(f".{path.name}.partial"))
    shutil.rmtree(directory.path, ignore_errors=True)
    directory.make()
    training_checkpoints = journal.checkpoints
    # From here on the journal saves into the new directory.
    journal.checkpoints = directory.checkpoints
    journal.checkpoints.path.mkdir()
    for position in training_checkpoints.positions():
        if journal.is_kept(position):
            name = folder_name(position)
            copy_contents(training_checkpoints.path / name, journal.checkpoints.path / name)
    journal.start_save(progress)
    journal.checkpoints.finish()
    directory.rewrite(journal)
    directory.write_result(record)
    directory.path.rename(path)


def _rename_over_file(folder: Path, file: Path) -> None:
    """Moves a folder to the name that `ownership.set_aside` has reserved by an empty file."""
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
