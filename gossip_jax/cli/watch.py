"""Shows how far runs have come, while they go: `gossip-jax watch --help`."""

import contextlib
import dataclasses
import datetime
import itertools
import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console
from rich.live import Live

from gossip_jax.runner.storage.records import metrics_from
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.files import reason
from gossip_jax.runner.util.grids import Grid, megabytes

_HEADER = ("run", "epoch", "validation", "workers", "consensus", "MB sent", "updates a second", "state")
_NOTE = "Validation scores: the mean over workers, and the worst to the best of them"
# A run has more likely ended than not where it has been silent for so many seconds, and for so many
# times as long as it takes from one validation to the next.
_SILENT, _PATIENCE = 600.0, 3


@dataclasses.dataclass(frozen=True)
class Options:
    """Show how far runs of gossip-jax train have come: on a terminal, until all have finished."""

    directories: Annotated[tuple[Path, ...], tyro.conf.Positional] = (Path("runs"),)
    """Directories of runs, or directories that contain runs at any depth."""
    every: float = 1.0
    """Seconds from one look to the next."""


class Watched:
    """A run in its directory, as its files show it. Another process may be writing them."""

    def __init__(self, path: Path):
        """Reads nothing yet."""
        self.path = path
        self._directory = RunDirectory(path)

    def look(self) -> tuple[bool, tuple[str, ...]]:
        """Whether it has finished, and its line in the table.

        Raises:
          ValueError: a file is damaged, or of another version.
          OSError: a file cannot be read.
        """
        config = self._directory.read_config()  # anew, as it may go on for longer
        last, age = self._last_epoch()
        between = last.seconds / last.epoch * config.training.validate_every if last else 0.0
        is_silent = age > max(_SILENT, _PATIENCE * between)
        silent = f"silent {datetime.timedelta(seconds=round(age))}" if is_silent else ""
        if last is None:
            return False, _line(
                self.path, f"0/{config.training.epochs}", state=silent or "not validated yet"
            )
        metric = config.task.metric
        if f"validation_{metric.name}_mean" not in last.scores:
            raise ValueError(f"{self.path} is of before its task had the metric {metric.name}")
        worst_to_best = ("min", "max") if metric.is_higher_better else ("max", "min")
        mean, worst, best = (
            metric.on_terminal(last.scores[f"validation_{metric.name}_{of}"])
            for of in ("mean", *worst_to_best)
        )
        done = self._directory.has_result
        left = max(last.seconds / last.epoch * (config.training.epochs - last.epoch) - age, 0.0)
        training = f"training left {datetime.timedelta(seconds=round(left))}"
        state = "finished" if done else silent or training
        return done, (
            str(self.path),
            f"{last.epoch}/{config.training.epochs}",
            mean,
            f"{worst}-{best}",
            f"{last.consensus_distance:.3g}",
            megabytes(last.bytes_sent_per_worker),
            f"{last.updates / last.seconds:.1f}",
            state,
        )

    def _last_epoch(self) -> tuple[EpochMetrics | None, float]:
        """The last epoch that was validated, if any, and for how many seconds nothing was written."""
        path = self.path / "metrics.jsonl"
        try:
            lines, written = path.read_bytes().splitlines(), path.stat().st_mtime
        except FileNotFoundError:
            lines, written = [], (self.path / "config.json").stat().st_mtime
        except OSError as error:
            raise OSError(f"{path} cannot be read: {reason(error)}") from error
        age = max(time.time() - written, 0.0)
        for line in reversed(lines[-2:]):
            # It may just be being written.
            with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
                return metrics_from(json.loads(line)), age
        if lines:
            raise ValueError(f"{path} is damaged")
        return None, age


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line; it exits with 2 where there are no runs."""
    options = tyro.cli(Options, prog="gossip-jax watch", args=arguments)
    console = make_console()
    with reported(ValueError, OSError):
        watch(options, console)


def watch(options: Options, console: Console) -> None:
    """Shows all runs once. On a terminal, it first shows those that go on, the newest on top, again and
    again, until all have finished or Ctrl-C.

    Raises:
      ValueError: there are no runs, or `every` is not a positive number.
    """
    if not 0 < options.every < float("inf"):
        raise ValueError(f"--every must be a positive number of seconds; got {options.every}")
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while True:
            runs = [*map(Watched, _runs_in(options.directories))]
            if not runs:
                places = ", ".join(map(str, options.directories))
                raise ValueError(f"there is no run in {places}: a run's directory has a config.json")
            lines, note = _look_at(runs)
            going = [line for is_over, line in reversed(lines) if not is_over]  # a terminal is short
            if not going or not console.is_interactive:  # a dumb terminal shows a text once
                break
            live.update(Grid("", _HEADER, tuple(going), note).rich(console.width), refresh=True)
            try:
                time.sleep(options.every)
            except KeyboardInterrupt:
                break
    every = tuple(line for _, line in lines)
    console.print(Grid("", _HEADER, every, note).rich(console.width))


def _runs_in(directories: Sequence[Path]) -> list[Path]:
    """Where runs are, oldest first; OSError where a directory is not there."""
    for directory in directories:
        if not directory.is_dir():
            raise OSError(f"{directory} is no directory; name one that holds runs of gossip-jax train")
    # Unlike Path.rglob, it goes on where a run deletes a checkpoint meanwhile.
    walked = itertools.chain.from_iterable(map(os.walk, directories))
    found = {Path(folder) for folder, _, files in walked if "config.json" in files}
    return sorted(found, key=lambda path: (path.stat().st_ctime, path))


def _look_at(runs: Sequence[Watched]) -> tuple[list[tuple[bool, tuple[str, ...]]], str]:
    """Whether each run has finished, with its line; and what is to be said below them."""
    lines, mistakes = [], []
    for run in runs:
        try:
            is_over, line = run.look()
        except (ValueError, OSError) as error:
            is_over, line = True, _line(run.path, state="unreadable")
            mistakes.append(str(error))
        lines.append((is_over, line))
    return lines, "\n".join([_NOTE, *mistakes])


def _line(path: Path, epoch: str = "", state: str = "") -> tuple[str, ...]:
    return str(path), epoch, *[""] * (len(_HEADER) - 3), state
