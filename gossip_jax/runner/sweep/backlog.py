"""The runs that a process has yet to train. Each waits for its data and for its checks.

An *agenda* is all the runs that a command wants. They become known in *stages*, since some depend on
the results of others, such as a row's tuning. A process *claims* a run or a download by a file in the
results folder, so that no other process repeats the work. `run.group` is the folder of a run's table.
"""

import contextlib
import functools
import threading
from collections.abc import Collection, Hashable, Iterable, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.run import advice
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.storage.recovery.parent_run import with_origin
from gossip_jax.runner.sweep import claims, table_file
from gossip_jax.runner.sweep.claims import Claims
from gossip_jax.runner.sweep.outlook import RESUME_HINT, Entry, Failure, Note, Report, is_bad_input
from gossip_jax.runner.sweep.planned_run import Key, PlannedRun
from gossip_jax.runner.sweep.table import Table, digest
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.images import published
from gossip_jax.runner.trainer import run_groups
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.trainer.setup import RunSpec, set_up
from gossip_jax.runner.util.messages import log, redirected

Datasets = dict[tuple[Any, ...], tuple[Dataset, Programs]]
"""Each dataset with the programs compiled for it, by `Resolved.data_key`."""

_Errors = list[tuple[list[PlannedRun], Exception]]
"""Runs that cannot start, with the reason."""


class Download:
    """A download, which starts at once in a thread. Of several processes, only one downloads.

    Args:
      dataset: the name of a published dataset.
      data_dir: the directory that holds the datasets, or None for the default.
      results: the results folder, which gets the claim.
      command: a word that the processes of one command have in common.

    Attributes:
      error: why the download has failed, if it has.
      control: says why the download makes no progress, unless another process has the claim.
    """

    def __init__(self, dataset: str, data_dir: Path | None, results: Path, command: str):
        self.error: Exception | None = None
        self.control = published.Control()
        self._claims = Claims(command)
        folder = results / "checkpoints" / f".{dataset}-{digest(str(data_dir))}.claims"
        # The thread is a daemon that nobody waits for, since a server may block it in a system call.
        self._thread = threading.Thread(target=self._run, args=(dataset, data_dir, folder), daemon=True)
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        """Whether the files are there, or there is an `error`."""
        return not self._thread.is_alive()

    def stop(self) -> None:
        """Ends the download without waiting for its thread."""
        self.control.stop.set()
        self._claims.close()

    def _run(self, dataset: str, data_dir: Path | None, folder: Path) -> None:
        claim = None
        try:
            while not (claim := self._claims.take(folder)):
                cause = self._claims.failure(folder)
                if cause is not None:
                    raise OSError(cause)
                if self.control.stop.wait(claims.POLL_INTERVAL):
                    raise OSError("the download was stopped")
            # If another process has downloaded the files, this call only verifies them.
            published.download(dataset, data_dir, self.control)
            claim.finish()
        except Exception as error:
            self.error = error
            if claim is not None:
                if self.control.stop.is_set():
                    claim.release()
                else:
                    claim.fail(str(error))


class Backlog:
    """The missing runs of an agenda, as far as its stages have been added.

    Args:
      results: the results folder.
      tables: the tables to copy into the results folder, once their runs have passed the checks.
      datasets: the datasets that have been read already.
      held: tells which runs other processes train.
      report: gets the notes and failures.
      skipped: the records of runs to leave out.

    Attributes:
      missing: the runs that have neither finished nor failed.
      known: the keys of all runs that were ever added.
      expected: all runs of the agenda, also those of stages that are yet to be added.
      datasets: the datasets that have been read.
      kinds: for each checked run, a pair. Its first item is the *kind*, which is equal for runs that
        can train in one program, and None for a run that trains alone. Its second item is the default
        size of such a group. A run that is not in here must not train yet.
    """

    def __init__(
        self,
        results: Path,
        tables: Sequence[Table],
        datasets: Datasets,
        held: Claims,
        report: Report,
        skipped: Collection[Path],
    ):
        self.missing: dict[Key, PlannedRun] = {}
        self.expected: Sequence[PlannedRun] = ()
        self.datasets: Datasets = dict(datasets)
        self._results = results
        self._tables = tables
        self._claims = held
        self._report = report
        self._skipped = skipped
        self.kinds: dict[Key, tuple[Hashable | None, int]] = {}
        self.known: set[Key] = set()
        self._downloads: dict[tuple[str, Path | None], Download] = {}
        self._collected: set[Download] = set()  # the ended downloads that `add` may use
        self._unreadable: dict[object, Exception] = {}  # by `Resolved.data_key`
        self._warned: set[str] = set()
        self._compiled = functools.cache(Resolved.compiled)

    def add(self, runs: Sequence[PlannedRun]) -> None:
        """Adds the new runs of a stage, and checks those whose data is there. It starts downloads.

        Bad input in the first stage is refused, since nothing has trained yet. Later, and for a dataset
        that only some runs need, it is a failure of the runs that it concerns.

        Raises:
          ValueError: a record or checkpoint is damaged or has other settings, a row does not fit its
            data, or no dataset can be read.
          OSError: a file cannot be read or written.
        """
        results = self._results
        is_first_stage = not self.known
        new_keys = {run.key for run in runs} - self.known
        if not new_keys and not any(self._is_unchecked(run) and not self.awaited(run) for run in runs):
            return
        finished = {run.key: run for run in runs if run.record(results) is not None}
        if is_first_stage:
            num_finished = len([run for run in self.expected if run.has_record(results)])
            if num_finished:
                self._report(
                    Note(
                        f"{num_finished} of {len(self.expected)} runs are there already", is_common=True
                    )
                )
        for run in runs:
            if run.key in finished:
                self.drop([run])
                # A kill right after the record was written leaves the checkpoints behind.
                with contextlib.suppress(OSError):
                    run.checkpoints(results).delete()
                claims.remove(run.claims(results))
            elif run.key in new_keys and run.record_path(results) not in self._skipped:
                self.missing[run.key] = run
        self.known |= new_keys

        missing = [self.missing[run.key] for run in runs if run.key in self.missing]
        config_by_data = {run.config.data_key: run.config for run in missing}
        for config in config_by_data.values():
            self._read(config)
        if (
            is_first_stage
            and missing
            and all(run.config.data_key in self._unreadable for run in missing)
        ):
            raise self._unreadable[missing[0].config.data_key]
        self._give_up_unreadable()
        readable = [run for run in missing if run.config.data_key in self.datasets]
        unchecked = [run for run in readable if self._is_unchecked(run)]
        warnings, errors = self._check(unchecked)
        if is_first_stage:
            for failed, error in errors:
                if not is_bad_input(error):
                    continue
                if isinstance(error, ValueError):
                    raise ValueError(f"{failed[0].label}: {error}")
                raise error
        self.warn(warnings)
        for failed, error in errors:
            self.give_up(failed, Failure.before_training(error, self.label(failed)))
        for table in self._tables:
            if any(run.group == table.group for run in (*finished.values(), *unchecked)):
                table_file.save_copy(table, results)

    def set_up(self, run: PlannedRun) -> RunSpec:
        """Sets up a run whose data has been read."""
        dataset, programs = self.datasets[run.config.data_key]
        try:
            config = with_origin(run.config, dataset)
        except ValueError as error:
            if run.parent_record is None:
                raise
            raise ValueError(
                f"{error}. A row keeps the checkpoints that other rows need while it trains: to train "
                f"it again, move {run.parent_record} elsewhere"
            ) from error
        return set_up(config, dataset, programs)

    def awaited(self, run: PlannedRun) -> Download | None:
        """Returns the download that a run waits for, or None once `collect_downloads` saw it end."""
        download = self._downloads.get((run.config.data.dataset, run.config.data.data_dir))
        return download if self._is_unchecked(run) and download not in self._collected else None

    def collect_downloads(self) -> None:
        """Lets `add` see the downloads that have ended."""
        self._collected = {download for download in self._downloads.values() if download.has_ended}

    @property
    def has_news(self) -> bool:
        """Whether a download has ended since `collect_downloads`."""
        return any(download.has_ended for download in set(self._downloads.values()) - self._collected)

    def give_up_downloads(self, is_idle: bool) -> None:
        """At the deadline, fails the runs whose download has failed, or whose last attempt has.

        `is_idle` says that the process had nothing to train when the time ended. Then a download that
        is merely unfinished fails its runs too.
        """
        for run in self.missing.values():
            download = self.awaited(run)
            if download is None:
                continue
            if download.has_ended:
                error = download.error
            else:
                trouble = download.control.trouble
                if not (trouble or is_idle):
                    continue
                detail = f" ({trouble})" if trouble else ""
                error = OSError(f"the time ended before the download did{detail}; {RESUME_HINT}")
            if error is not None:
                self._unreadable[run.config.data_key] = error
        self._give_up_unreadable()

    def close(self) -> None:
        """Stops the downloads."""
        for download in self._downloads.values():
            download.stop()

    def drop(self, runs: Iterable[PlannedRun]) -> None:
        """Forgets runs that this process need not train."""
        for run in runs:
            self.missing.pop(run.key, None)

    def free_programs(self, runs: Iterable[PlannedRun]) -> bool:
        """Drops the programs of these runs that no later one shares. Returns whether there were any."""
        later_runs = list(self.missing.values())
        later_runs.extend(run for run in self.expected if run.key not in self.known)
        has_dropped = False
        for run in runs:
            compiled = self._compiled(run.config)
            if not any(self._compiled(other.config) == compiled for other in later_runs):
                _, programs = self.datasets[run.config.data_key]
                programs.drop(compiled)
                has_dropped = True
        return has_dropped

    def give_up(self, runs: Sequence[PlannedRun], failure: Failure) -> None:
        """Drops runs, and reports why."""
        self.drop(runs)
        self._report(failure._replace(runs=self.entries(runs)))

    def label(self, runs: Sequence[PlannedRun]) -> str:
        """Names a run, or a group by its first run."""
        first = runs[0]
        name = f"{first.short_label}{first.choice} seed {first.seed}"
        folders = {table.group for table in self._tables}
        if len(folders) > 1:  # Tables in different folders may have equal labels.
            name = f"{first.group} {name}"
        return f"group of {len(runs)} runs ({name}, ...)" if len(runs) > 1 else name

    def entries(self, runs: Iterable[PlannedRun]) -> list[Entry]:
        """Returns the entries by which the reported events refer to these runs."""
        return [Entry(run.record_path(self._results), run.group, run.label) for run in runs]

    def warn(self, warnings: Iterable[str]) -> None:
        """Reports each warning once."""
        for warning in warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                self._report(Note(f"warning: {warning}", is_common=True))

    def _is_unchecked(self, run: PlannedRun) -> bool:
        return run.key in self.missing and run.key not in self.kinds

    def _check(self, runs: Sequence[PlannedRun]) -> tuple[list[str], _Errors]:
        """Returns the warnings about missing runs, and the seeds that cannot start, with the reason."""
        warnings: list[str] = []
        errors: _Errors = []
        rows: dict[tuple[str, str], list[PlannedRun]] = {}
        for run in runs:
            rows.setdefault((run.group, run.name), []).append(run)
        for row_runs in rows.values():
            try:
                # These runs differ only in their seeds, so one of them is checked for all.
                setup = self.set_up(row_runs[-1])
                if row_runs[-1].choice and not setup.has_validation:
                    raise ValueError(
                        "the data has no validation set, and its test set must not choose among tuned "
                        "values: give it one, as in Dataset(validation=...)"
                    )
                warnings += [
                    f"{row_runs[-1].short_label}: {warning}" for warning in advice.warnings(setup)
                ]
                kind = run_groups.kind_of(setup), run_groups.default_size(setup)
                for run in row_runs:
                    self.kinds[run.key] = kind
            except Exception as error:
                errors.append((row_runs, error))
                continue
            for run in row_runs:
                try:
                    checkpoints = run.checkpoints(self._results)
                    if checkpoints.positions():
                        # The run is restored on trial. Its warnings are shown later, when it trains.
                        with redirected(log, lambda text: None):
                            restore.latest([Journal(self.set_up(run), checkpoints)])
                except Exception as error:
                    # The error does not count if another process trains the run or has finished it,
                    # since that process may have deleted a checkpoint meanwhile.
                    is_taken = self._claims.is_taken(run.claims(self._results))
                    if not (is_taken or run.has_record(self._results)):
                        errors.append(([run], error))
        return warnings, errors

    def _read(self, config: Resolved) -> None:
        """Reads a dataset, notes why that fails, or starts its download."""
        place = config.data.dataset, config.data.data_dir
        download = self._downloads.get(place)
        is_known = config.data_key in self.datasets or config.data_key in self._unreadable
        if is_known or (download and download not in self._collected):
            return
        if download and download.error:
            self._unreadable[config.data_key] = download.error
            return
        self._report(Note(f"reading {config.task.name}", is_common=True))
        try:
            # The first attempt must not download, since that is left to the thread of a `Download`.
            dataset = config.load(may_download=bool(download))
            self.datasets[config.data_key] = dataset, Programs(dataset)
        except Exception as error:
            # With --download, a ValueError may mean missing files, so one download is tried.
            if download or not (config.data.download and isinstance(error, ValueError)):
                self._unreadable[config.data_key] = error
                return
            self._downloads[place] = Download(*place, self._results, self._claims.command)

    def _give_up_unreadable(self) -> None:
        for data_key, error in self._unreadable.items():
            runs = [run for run in self.missing.values() if run.config.data_key == data_key]
            if runs:
                label = f"the runs on {runs[0].config.task.name}"
                self.give_up(runs, Failure.before_training(error, label))
