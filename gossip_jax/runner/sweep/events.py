"""The typed messages by which a sweep reports, to its caller or from a job to its pool."""

import os
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from gossip_jax.runner.run.console.display import Status
from gossip_jax.runner.util.cli import DoesNotFitError, explain_out_of_memory
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.runtime_errors import is_out_of_memory, is_runtime_failure


class Entry(NamedTuple):
    """A run. The path of its record identifies it."""

    record: Path
    group: str
    row: str

    @property
    def has_record(self) -> bool:
        """Whether it is known to have finished."""
        return os.path.exists(self.record)


class Expected(NamedTuple):
    """All runs that the command wants."""

    runs: list[Entry]


class Training(NamedTuple):
    """The runs that a process trains together. It sends this first without a status."""

    label: str
    runs: list[Entry]
    status: Status | None = None


class Ended(NamedTuple):
    """The process has left those runs."""

    is_finished: bool = False  # it has written their records


class Note(NamedTuple):
    """A line for the user."""

    text: str
    is_common: bool = False  # every job would say it, and once is enough


class Failure(NamedTuple):
    """Runs that a process has given up. Without runs, the process itself cannot continue."""

    label: str
    runs: Sequence[Entry]
    cause: str
    exit_code: int  # 2 for bad input, a file or a lack of memory, else 1
    is_final: bool = False  # whether it would happen on any device
    is_in_training: bool = False  # whether an error in training may have spoilt the devices

    @classmethod
    def of(cls, error: Exception, label: str = "", runs: Sequence[Entry] = ()) -> "Failure":
        """Describes an exception in one line. It keeps no frame, since frames hold arrays."""
        if is_runtime_failure(error) and "Traceback" in brief(error):  # of a callback in a program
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

    def warning(self, place: str = "") -> str:
        """Returns the line to show at once, with the devices on which it has happened."""
        return f"warning: {self.label}{f' on {place}' * bool(place)}: {self.cause}"


Event = Expected | Training | Ended | Note | Failure
Report = Callable[[Event], object]
"""Takes events. Any thread may call it."""


def is_bad_input(error: BaseException) -> bool:
    """Returns whether settings or files, and not a device, caused an error before the first step."""
    errors = [error, *filter(None, [error.__cause__])]  # that of a user's code is wrapped
    is_of_device = any(is_runtime_failure(one) or is_out_of_memory(one) for one in errors)
    is_too_large = any(isinstance(one, DoesNotFitError) for one in errors)
    return isinstance(error, ValueError | OSError) and not (is_of_device or is_too_large)
