"""The events by which a sweep reports, and what follows: its progress, failures and remaining time.

A *sweep* trains the missing runs of one or more tables. In this module, a run's *group* is the folder
of its table.
"""

import collections
import datetime
import os
import statistics
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from gossip_jax.runner.run.display import Status
from gossip_jax.runner.util.cli import explain_out_of_memory
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.files import brief, exists_on_server
from gossip_jax.runner.util.interrupts import Stopped
from gossip_jax.runner.util.xla import is_out_of_memory, is_runtime_failure

RESUME_HINT = "run the same command to resume"

_MAX_LABELS = 5  # the most labels of runs that one message names


class Entry(NamedTuple):
    """A run. The path of its record identifies it."""

    record: Path
    group: str
    row: str


class Expected(NamedTuple):
    """All runs that the command wants."""

    runs: list[Entry]


class Training(NamedTuple):
    """The runs that a process trains together. It sends this first without a status."""

    label: str
    runs: list[Entry]
    status: Status | None = None


class Ended(NamedTuple):
    """The process has stopped training the runs of its last `Training`."""

    is_finished: bool = False  # whether the process has written their records


class Note(NamedTuple):
    """A line for the user."""

    text: str
    is_common: bool = False  # whether every job would say it, so that it is shown only once


class Failure(NamedTuple):
    """Runs that a process has given up. Without runs, the process itself cannot continue."""

    label: str
    runs: Sequence[Entry]
    cause: str
    exit_code: int  # 2 for bad input, a file or a lack of memory; 128 + N after signal N; else 1
    is_final: bool = False  # whether it would happen on any device
    is_in_training: bool = False  # whether an error in training may have spoilt the devices

    @classmethod
    def of(cls, error: Exception, label: str = "", runs: Sequence[Entry] = ()) -> Failure:
        """Describes an exception in one line. It keeps no frame, since frames hold arrays."""
        if is_runtime_failure(error) and "Traceback" in brief(error):
            # A Python callback in a compiled program has raised; the last line gives its error.
            return cls(label, runs, str(error).strip().splitlines()[-1], 1)
        if is_out_of_memory(error):
            return cls(label, runs, explain_out_of_memory(error), 2)
        if is_runtime_failure(error):
            return cls(label, runs, brief(error), 1)
        if isinstance(error, ValueError | OSError):
            return cls(label, runs, str(error), 2)
        frames = traceback.extract_tb(error.__traceback__)[-1:]
        where = "".join(f" ({frame.filename}, line {frame.lineno})" for frame in frames)
        return cls(label, runs, f"{type(error).__name__}: {brief(error)}{where}", 1)

    @classmethod
    def before_training(cls, error: Exception, label: str = "") -> Failure:
        """Describes an exception from before the first step. Bad input makes the failure final."""
        return cls.of(error, label)._replace(is_final=is_bad_input(error))

    def warning(self, place: str = "") -> str:
        """Returns the line to show at once, with the devices on which it has happened."""
        where = f" on {place}" if place else ""
        return f"warning: {self.label}{where}: {self.cause}"


Event = Expected | Training | Ended | Note | Failure
Report = Callable[[Event], object]
"""Takes events. Any thread may call it."""


def is_bad_input(error: BaseException) -> bool:
    """Returns whether settings or files, and not a device, caused an error before the first step."""
    errors = [error]
    if error.__cause__ is not None:  # An error in a user's code is wrapped.
        errors.append(error.__cause__)
    is_device_error = any(is_runtime_failure(raised) or is_out_of_memory(raised) for raised in errors)
    is_too_large = any(isinstance(raised, DoesNotFitError) for raised in errors)
    return isinstance(error, ValueError | OSError) and not (is_device_error or is_too_large)


class Failed(Stopped):
    """Some runs, datasets or jobs have failed, and all other runs have ended.

    Attributes:
      failures: all of them.
    """

    def __init__(self, failures: Sequence[Failure]):
        self.failures = failures
        self.exit_code = max(failure.exit_code for failure in failures)
        super().__init__("\n".join(self.messages))

    @property
    def messages(self) -> list[str]:
        """A message for each cause, with what it has stopped."""
        labels_by_cause: dict[str, list[str]] = {}
        for failure in self.failures:
            labels = labels_by_cause.setdefault(failure.cause, [])
            if failure.label and failure.label not in labels:
                labels.append(failure.label)
        messages: list[str] = []
        for cause, labels in labels_by_cause.items():
            stopped = ", ".join(labels[:_MAX_LABELS])
            if len(labels) > _MAX_LABELS:
                stopped += f" and {len(labels) - _MAX_LABELS} more"
            messages.append(f"{stopped}: {cause}" if labels else cause)
        return messages


class Outlook:
    """Follows the events of a command's processes.

    A run is expected to take as long as those of its row, or else of its table's group, took in this
    command. Records do not count, since they may be from other machines.

    Attributes:
      training: what each process trains, by its number.
      processes: how many share the work.
    """

    def __init__(self, processes: int = 1):
        self.training: dict[int, Training] = {}
        self.processes = processes
        self._total = 0
        self._failures: list[Failure] = []
        self._last_failures: dict[Path, Failure] = {}  # by record, until the run trains again
        self._missing: list[Entry] = []
        self._seconds: dict[Entry, float] = {}  # the estimated time of each whole run
        self._seconds_left: dict[Entry, float] = {}  # the remaining time of each run that has begun

    def add(self, event: Event, process: int = 0) -> None:
        """Notes an event."""
        match event:
            case Expected(runs):
                self._total = len(runs)
                self._missing = runs
                self.look_for_records()
            case Training(_, runs, status):
                self.training[process] = event
                if status is not None and status.seconds is not None:
                    total_seconds, seconds_left = status.seconds
                    for run in runs:
                        self._seconds[run] = total_seconds / len(runs)
                        self._seconds_left[run] = seconds_left / len(runs)
                        # The run has taken steps, so an earlier failure no longer stands.
                        self._last_failures.pop(run.record, None)
            case Ended():
                self.training.pop(process, None)
                self.look_for_records()
            case Failure():
                self._failures.append(event)
                for run in event.runs:
                    self._last_failures[run.record] = event

    @property
    def failures(self) -> list[Failure]:
        """The last failure of each run that has not trained since, and the failures without runs."""
        unresolved = {
            id(failure) for path, failure in self._last_failures.items() if not os.path.exists(path)
        }
        return [failure for failure in self._failures if id(failure) in unresolved or not failure.runs]

    def require_success(self) -> None:
        """Raises Failed if there are `failures`."""
        failures = self.failures
        if failures:
            raise Failed(failures)

    @property
    def has_missing_runs(self) -> bool:
        """Whether some runs have no record."""
        return bool(self._missing)

    def look_for_records(self, asks_server: bool = False) -> None:
        """Notes which runs have finished, also in other commands.

        `asks_server` bypasses the cache of a network file system.
        """
        exists = exists_on_server if asks_server else os.path.exists
        self._missing = [run for run in self._missing if not exists(run.record)]

    @property
    def share_done(self) -> float:
        """The share of all runs that is done, with the parts of those that are training."""
        runs_in_progress = sum(
            len(runs) * status.position / status.total
            for _, runs, status in self.training.values()
            if status
        )
        return (self._total - len(self._missing) + runs_in_progress) / max(self._total, 1)

    def summary(self) -> str:
        """Returns a line such as "3 of 12 runs are done; the rest takes about 0:04:10"."""
        if not self._total:
            return "starting"
        text = f"{self._total - len(self._missing)} of {self._total} runs are done"
        seconds, untimed = self._time_left()
        if seconds is None:
            return text
        text += f"; the rest takes about {datetime.timedelta(seconds=round(seconds))}"
        if untimed:
            others = " and ".join(f"{count} of {group}" for group, count in untimed.items())
            text += f", without the runs that are not timed yet: {others}"
        return text

    def _time_left(self) -> tuple[float | None, collections.Counter[str]]:
        """Returns the seconds left for the runs with an estimate, and counts the others by group.

        The seconds are None if no missing run has an estimate.
        """
        seconds_by_key: dict[tuple[str, ...], list[float]] = {}
        for run, seconds in self._seconds.items():
            for key in ((run.group, run.row), (run.group,)):
                seconds_by_key.setdefault(key, []).append(seconds)
        means = {key: statistics.fmean(values) for key, values in seconds_by_key.items()}
        remaining_seconds: list[float] = []
        untimed: collections.Counter[str] = collections.Counter()
        for run in self._missing:
            mean_seconds = means.get((run.group, run.row), means.get((run.group,)))
            if mean_seconds is None:
                untimed[run.group] += 1
            else:
                remaining_seconds.append(self._seconds_left.get(run, mean_seconds))
        if not remaining_seconds:
            return None, untimed
        # The processes share the work, but cannot end before the longest run does.
        return max(sum(remaining_seconds) / self.processes, max(remaining_seconds)), untimed
