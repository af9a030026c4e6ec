"""Runs what is missing of many runs: in any order, stopped at any moment, never one twice."""

import dataclasses
import functools
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console

from gossip_jax.runner.config import Config
from gossip_jax.runner.recovery.nonfinite import Diverged, Treatment
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal, begin
from gossip_jax.runner.storage.provenance import different_data
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.revisions import is_outdated
from gossip_jax.runner.storage.saving import Saving
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer import advice, loop, run
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.trainer.program import Programs
from gossip_jax.runner.trainer.progress import EpochProgress
from gossip_jax.runner.trainer.run import Setup
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import exists, only_one_process
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts
from gossip_jax.runner.util.stopwatch import Stopwatch

GO_ON = "the same command goes on from there"


class Job(NamedTuple):
    """A run that is wanted."""

    label: str  # of its row
    group: str  # of its table
    name: str  # equal for the seeds of a row
    config: Config
    choice: str = ""  # what is tried of settings that validation chooses

    def record_path(self, results: Path) -> Path:
        """Where its record is, once it has finished."""
        return records.path_of(results, self.group, self.name, self.config.training.seed)

    def checkpoints(self, results: Path) -> Checkpoints:
        """Finds its checkpoints, which are there until it has finished."""
        return Checkpoints(
            results / "checkpoints" / self.group / self.name / f"seed-{self.config.training.seed}"
        )

    def record(self, results: Path) -> Record | None:
        """Its record; None where it has not finished.

        Raises:
          ValueError: the file that should be its record is not.
          OSError: it cannot be read.
        """
        path = self.record_path(results)
        settings = self.config.settings() | numerics.unusual()
        return records.read_expected(path, settings) if exists(path) else None


def distinct(jobs: Iterable[Job]) -> list[Job]:
    """The jobs, each once: tables of one group share their runs.

    Raises:
      ValueError: two of one name have other settings, so that one would take the other's record.
    """
    found: dict[tuple[str, str, int], Job] = {}
    for job in jobs:
        first = found.setdefault((job.group, job.name, job.config.training.seed), job)
        # A record serves whatever --on-nan says, unless it had an effect.
        alike = dataclasses.replace(job.config, on_nan=first.config.faults.on_nan)
        if first.config.settings() != alike.settings():
            raise ValueError(
                f"the rows {first.label} and {job.label} of {job.group} are both called {job.name}, "
                f"but their settings differ: what they differ in must be set in the row"
            )
    return list(found.values())


def run_missing(
    jobs: Sequence[Job],
    results: Path,
    console: Console,
    together: int = 1,
    deadline: float = float("inf"),
    interrupts: Interrupts | None = None,
    longest: dict[str, float] | None = None,
) -> bool:
    """Runs those jobs that have no record yet, each from its last checkpoint.

    Args:
      jobs: the runs that are wanted, the most urgent first.
      results: the directory of records and checkpoints.
      console: to show progress on.
      together: how many seeds of a row to train in one program.
      deadline: on `time.monotonic`'s clock: no epoch begins that would not be over by then, as far
        as the one before tells.
      interrupts: after an epoch in which a signal came, no other begins.
      longest: the seconds of the longest epoch so far, by dataset; new ones are noted in it.

    Returns:
      Whether all have finished.

    Raises:
      ValueError: a record is damaged, it or a checkpoint is of other settings, `distinct` refuses the
        jobs, a row's settings do not fit the data, the data cannot be read, or another process is at
        work.
      OSError: a file cannot be read, or not be written. What finished before is kept.
      Interrupted: a signal came, and was not too late to stop anything.
      Diverged: workers of some runs turned NaN, and --on-nan is stop; all other runs have finished.
    """
    jobs, diverged, is_time_up = distinct(jobs), list[str](), False
    longest = {} if longest is None else longest

    def end(group: Sequence[Job], seconds: float) -> bool:
        """After an epoch of a group: whether there is no time for another one."""
        nonlocal is_time_up
        dataset = group[0].config.data.dataset
        longest[dataset] = max(seconds, longest.get(dataset, 0.0))
        if group[0].record_path(results).exists():
            return False  # whether another group begins is decided below
        if interrupts is not None and interrupts.received is not None:
            raise Interrupted(interrupts.received, GO_ON)
        is_time_up = time.monotonic() + seconds > deadline
        return is_time_up

    with only_one_process(results):
        found = {job: record for job in jobs if (record := job.record(results)) is not None}
        missing = [job for job in jobs if job not in found]
        if found:
            console.print(f"{len(found)} of {len(jobs)} runs are there already")
        _warn_of_older_code(found, results, console)
        for job in found:
            job.checkpoints(results).delete()  # left where a kill came right after the record
        datasets = _read(missing, found, results, console)
        for group in _groups(missing, results, together):
            config = group[0].config
            if interrupts is not None and interrupts.received is not None:
                raise Interrupted(interrupts.received, GO_ON)
            if time.monotonic() + longest.get(config.data.dataset, 0.0) >= deadline:
                return False
            while group:
                setups = [run.set_up(job.config, *datasets[config.source]) for job in group]
                try:
                    _train(group, setups, results, console, end)
                    break
                except Diverged as error:
                    # The others go on without it, from their last checkpoint.
                    diverged.append(
                        _label([job for job in group if job.config.training.seed == error.seed])
                    )
                    # At once, since time may be up before all others have finished.
                    console.print(f"{diverged[-1]} diverged", soft_wrap=True)
                    group = [job for job in group if job.config.training.seed != error.seed]
            if is_time_up:
                return False
    if diverged:
        raise Diverged(
            f"{', '.join(diverged)} diverged, and has no record; the same command with --on-nan "
            f"continue goes on with it"
        )
    return True


def _read(
    missing: Sequence[Job], found: Mapping[Job, Record], results: Path, console: Console
) -> dict[tuple[Any, ...], tuple[Dataset, Programs]]:
    """The data of the runs that are missing, by their source.

    What is odd about a run, or wrong, is said here, and so before the first one: it may take hours.
    """
    datasets: dict[tuple[Any, ...], tuple[Dataset, Programs]] = {}
    for job in missing:
        if job.config.source not in datasets:
            console.print(f"reading {job.config.data.dataset}")
            dataset = job.config.load()
            datasets[job.config.source] = dataset, Programs(dataset)
    for source in dict.fromkeys(job.config.source for job in [*found, *missing]):
        here = [{"data": datasets[source][0].about}] if source in datasets else []
        before = [one.provenance[-1] for job, one in found.items() if job.config.source == source]
        if different := different_data(source[0], [*here, *before]):
            console.print(f"warning: {different}", soft_wrap=True)
    rows = {(job.group, job.name): job for job in missing}
    begun = [job for job in missing if job.checkpoints(results).epochs()]
    odd = [
        _checked(job, results, *datasets[job.config.source])
        for job in dict.fromkeys([*rows.values(), *begun])
    ]
    for warning in dict.fromkeys(filter(None, odd)):
        console.print(f"warning: {warning}", soft_wrap=True)
    return datasets


def _checked(job: Job, results: Path, dataset: Dataset, programs: Programs) -> str | None:
    """What is odd about a run, if anything.

    Raises:
      ValueError: it cannot be made, or not go on from its checkpoint; it names the row.
    """
    try:
        setup = run.set_up(job.config, dataset, programs)
        if job.checkpoints(results).epochs():
            begin([Journal(setup, job.checkpoints(results))], lambda text: None)
        warning = "; ".join(advice.warnings(setup))
    except ValueError as error:
        raise ValueError(f"{job.label}: {error}") from error
    return f"{job.label}: {warning}" if warning else None


def _warn_of_older_code(found: Mapping[Job, Record], results: Path, console: Console) -> None:
    """Names the rows that ran with an earlier revision of their protocol: settings do not tell."""
    changed: dict[tuple[str, str], set[str]] = {}
    for job, record in found.items():
        if is_outdated(record.settings, record.provenance):
            changed.setdefault((job.config.communication.protocol, job.group), set()).add(job.name)
    for (protocol, group), names in changed.items():
        console.print(
            f"warning: {protocol} was changed after these runs: {', '.join(sorted(names))}. To have "
            f"them run anew, move their folders in {results / 'runs' / group} elsewhere",
            soft_wrap=True,
        )


def _train(
    group: Sequence[Job],
    setups: Sequence[Setup],
    results: Path,
    console: Console,
    end: Callable[[Sequence[Job], float], bool],
) -> None:
    """Trains jobs that differ in their seed until all have a record, or `end` says so.

    `end` is told the seconds that an epoch took, all told.
    """
    journals = [
        Journal(setup, job.checkpoints(results)) for job, setup in zip(group, setups, strict=True)
    ]
    say = functools.partial(console.print, soft_wrap=True)
    progress = begin(journals, say)
    began, watch = time.monotonic(), Stopwatch("compiling")

    saving = Saving(journals, keeps_last=False)

    def record(after: Sequence[Epoch]) -> None:
        if after[0].progress.epoch == group[0].config.training.epochs:
            for job, journal, epoch in zip(group, journals, after, strict=True):
                records.write(job.record_path(results), journal.record(epoch.progress))
                journal.checkpoints.delete()

    def end_after(after: Sequence[Epoch]) -> bool:
        nonlocal began
        seconds, began = time.monotonic() - began, time.monotonic()
        is_end = True
        try:
            is_end = end(group, seconds)
        finally:
            if is_end:
                saving.keep(after)
        return is_end

    with saving, EpochProgress(console, _label(group), setups[0], progress[0].epoch) as shown:

        def show(phase: str) -> None:
            watch.enter(phase)
            shown.enter(phase)

        loop.train(
            setups,
            progress,
            (saving, record, shown.update, end_after),
            Treatment(journals, lambda text: say(f"{_label(group)}: {text}")),
            show,
        )
    say(f"{_label(group)}, took {watch}")


def _label(group: Sequence[Job]) -> str:
    seeds = [job.config.training.seed for job in group]
    last = f" to {seeds[-1]}" if len(seeds) > 1 else ""
    return f"{group[0].label}{group[0].choice} seed {seeds[0]}{last}"


def _groups(jobs: Sequence[Job], results: Path, together: int) -> Iterator[list[Job]]:
    """Jobs that follow each other and differ only in their seed, at most so many at a time.

    They share a checkpoint, and none has come more than an epoch further: none starts anew.
    """

    def can_go_on_together(jobs: Sequence[Job]) -> bool:
        saved = [{0, *job.checkpoints(results).epochs()} for job in jobs]
        last = [max(epochs) for epochs in saved]
        return max(set.intersection(*saved)) == min(last) >= max(last) - 1

    group: list[Job] = []
    for job in jobs:
        if group and not (
            len(group) < together
            and (job.group, job.name) == (group[0].group, group[0].name)
            and can_go_on_together([*group, job])
        ):
            yield group
            group = []
        group.append(job)
    if group:
        yield group
