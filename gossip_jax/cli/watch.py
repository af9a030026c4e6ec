"""`gossip-jax watch`: shows the progress of runs from their files."""

import contextlib
import dataclasses
import datetime
import itertools
import math
import os
import statistics
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import tyro
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.run_directory import SET_ASIDE, RunDirectory
from gossip_jax.runner.trainer.progress.results import ACTIVITIES, OF_PROCESSES, EpochMetrics
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.escaping import one_line
from gossip_jax.runner.util.files import require_local
from gossip_jax.runner.util.text_tables import Grid, megabytes

_RECENT = 20  # validations in which a spike of the loss stays on the screen
_RUNS = Grid(
    "",
    ("run", "progress", "validation", "workers", "consensus", "MB sent", "steps/s", "state"),
    (),
    "Validation scores: the mean over workers, and the range from the worst worker to the best",
)
_TRAINING = Grid(
    "",
    ("run", "examples/s", "units/s", "mean loss", "largest loss", "of worker", "by step", "others"),
    (),
    f"Training loss: the range of the workers' means; and, of the last {_RECENT} validations, the one "
    "in which a worker's largest loss of a step most exceeds the largest of the others",
)
_PROCESSES = Grid(
    "",
    ("run", "process", "seconds", *(activity.replace("_", " ") for activity in ACTIVITIES)),
    (),
    "Time between the last two validations. If all processes wait for peers, the link is slow. If one "
    "does not, the others wait for that one",
)
# A run may have stopped if it has written nothing for this long, and for this many intervals between
# validations. Before its first validation, it may still be reading or compiling.
_STALLED_SECONDS = 20.0
_STALLED_INTERVALS = 3
_STARTING_SECONDS = 600.0


@dataclasses.dataclass(frozen=True)
class Options:
    """Show the progress of runs. On a terminal, the table refreshes until all runs have finished.

    Below it are the workers' losses, and what each process spends its time on. The exit code is 2 if
    there is no readable run.
    """

    directories: Annotated[tuple[Path, ...], tyro.conf.Positional] = (Path("runs"),)
    """Run directories, or directories that contain runs at any depth."""
    every: float = 1.0
    """Seconds between refreshes."""


class Status(NamedTuple):
    """A run's rows in the tables."""

    cells: tuple[str, ...]
    is_over: bool = False  # it has finished, or cannot be read
    error: str = ""
    training: tuple[tuple[str, ...], ...] = ()  # one row; none in a run of an earlier release
    processes: tuple[tuple[str, ...], ...] = ()


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. It exits with 2 on bad input."""
    options = tyro.cli(Options, prog="gossip-jax watch", args=arguments)
    console = make_console()
    with reported(ValueError, OSError):
        watch(options, console)


def watch(options: Options, console: Console) -> None:
    """Prints a table of all runs.

    On a terminal, it first shows a live table of the unfinished runs, until all finish or Ctrl-C.

    Raises:
      ValueError: there is no readable run, or `every` is not a positive number.
      OSError: a directory does not exist.
    """
    if not 0 < options.every < float("inf"):
        raise ValueError(f"--every must be a positive number of seconds; got {options.every}")
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while True:
            statuses = list(map(_status, _find_runs(options.directories)))
            # The newest come first, because a terminal may be too short for all.
            running = [status for status in reversed(statuses) if not status.is_over]
            if not running or not console.is_interactive:
                break
            live.update(_table(running, statuses, console), refresh=True)
            try:
                time.sleep(min(options.every, 86_400))
            except KeyboardInterrupt:
                break
    if all(status.error for status in statuses):
        raise ValueError("\n".join(one_line(status.error) for status in statuses))
    console.print(_table(statuses, statuses, console))


def _find_runs(directories: Sequence[Path]) -> list[Path]:
    """Returns the run directories, oldest first."""
    for directory in directories:
        require_local(directory, "the directory")
        if not directory.is_dir():
            raise OSError(
                f"{directory} is not a directory; name one that holds runs of gossip-jax train"
            )
    # Unlike Path.rglob, os.walk tolerates a run deleting a checkpoint meanwhile.
    walked = itertools.chain.from_iterable(map(os.walk, directories))
    found = {Path(folder) for folder, _, files in walked if _is_run(Path(folder), files)}
    found -= {one for one in found if one.name.startswith(SET_ASIDE) and one.parent in found}
    if not found:
        places = ", ".join(map(str, directories))
        raise ValueError(f"there is no run in {places}: a run's directory has a config.json")
    return sorted(found, key=lambda path: (path.stat().st_ctime, path))


def _is_run(folder: Path, files: Sequence[str]) -> bool:
    """Tells runs, even damaged ones, from other folders with a config.json, such as exported models."""
    if "config.json" in files and "metrics.jsonl" not in files:
        with contextlib.suppress(ValueError, OSError, TypeError):
            return "protocol" in strict_json.read(folder / "config.json")
    return "config.json" in files


def _status(path: Path) -> Status:
    """Reads a run's files, which another process may be writing."""
    try:
        return _read_status(RunDirectory(path, writes=False))
    except (ValueError, OSError) as error:
        return Status(_sparse_row(path, "", "unreadable"), True, str(error))


def _read_status(run: RunDirectory) -> Status:
    config, lines = run.read_config(), run.last_metrics(_RECENT)  # a resumed run may be longer now
    written = run.path / ("metrics.jsonl" if lines else "config.json")
    idle = max(time.time() - written.stat().st_mtime, 0.0)
    if not lines:
        state = _stalled(idle, _STARTING_SECONDS) or "not validated yet"
        return Status(_sparse_row(run.path, _progress(config, 0, 0), state))
    last = lines[-1] or lines[-2:][0]  # the last line may be incomplete
    if last is None or not (last.epoch >= 1 and 0 < last.seconds < 1e9):
        raise ValueError(f"{written} is damaged")
    metric = config.task.metric
    name = one_line(str(run.path))
    recent = list(filter(None, lines))
    extremes = ("min", "max") if metric.is_higher_better else ("max", "min")
    try:
        mean, worst, best = (
            metric.on_terminal(last.scores[f"validation_{metric.name}_{statistic}"])
            for statistic in ("mean", *extremes)
        )
        is_finished = run.has_result
        cells = (
            name,
            _progress(config, last.epoch, last.updates),
            "diverged" if last.diverged else mean,
            f"{worst}-{best}",
            # Across hosts, not every validation measures the distance.
            "not measured" if last.mean_age else f"{last.consensus_distance:.3g}",
            megabytes(last.bytes_sent_per_worker),
            f"{_steps_per_second(recent):.1f}",
            "finished" if is_finished else _running_state(config, recent, idle),
        )
        training = tuple((name, *row) for row in _training(recent))
        processes = tuple((name, *row) for row in _processes(config, last))
    except KeyError:
        raise ValueError(f"{written} has no score of {metric.name}, its task's main metric") from None
    except OverflowError, ZeroDivisionError:
        raise ValueError(f"{written} is damaged") from None
    return Status(cells, is_finished, "", training, processes)


def _steps_per_second(recent: Sequence[EpochMetrics]) -> float:
    """Returns the rate between the last two validations, without scoring and saving."""
    *earlier, last = recent
    if earlier and last.seconds > earlier[-1].seconds:
        return (last.updates - earlier[-1].updates) / (last.seconds - earlier[-1].seconds)
    return last.updates / last.seconds


def _training(recent: Sequence[EpochMetrics]) -> Iterator[tuple[str, ...]]:
    """Yields the cells of a run's throughput and losses, if it has recorded them."""
    last = recent[-1]
    speed = recent[-1].speed or {}
    if last.worker_training_loss is None:
        return
    rates = (speed.get(f"{name}_per_second") for name in ("examples", "units"))
    means = list(filter(math.isfinite, last.worker_training_loss)) or [math.nan]
    peak = max(filter(None, map(_peak, recent)), default=None)
    yield (
        *("" if rate is None else f"{rate:,.{int(rate < 100)}f}" for rate in rates),
        f"{min(means):.4g} to {max(means):.4g}",
        *(peak[1] if peak else [""] * 4),
    )


def _peak(metrics: EpochMetrics) -> tuple[float, tuple[str, ...]] | None:
    """Returns by how much a validation's largest loss exceeds the other workers', and its cells."""
    losses = enumerate(metrics.worker_largest_loss or ())
    ranked = sorted((loss, worker) for worker, loss in losses if math.isfinite(loss))
    if not ranked:
        return None
    (largest, worker) = ranked[-1]
    others = [loss for loss, _ in ranked[-2:-1]]
    cells = f"{largest:.4g}", str(worker), str(metrics.updates), f"{others[0]:.4g}" if others else ""
    return largest - (others[0] if others else metrics.training_loss), cells


def _processes(config: Resolved, last: EpochMetrics) -> Iterator[tuple[str, ...]]:
    """Yields the cells of each process's time, if the run has recorded it."""
    columns = ((last.speed or {}).get(OF_PROCESSES + activity, ()) for activity in ACTIVITIES)
    for number, seconds in enumerate(zip(*columns, strict=False)):
        name = f"worker {number}" if config.asynchrony.asynchronous else str(number)
        total = sum(seconds)
        if total > 0:
            yield name, f"{total:,.1f}", *(f"{one / total:.0%}" for one in seconds)
        else:
            yield name, "absent", *[""] * len(seconds)


def _progress(config: Resolved, epoch: int, step: int) -> str:
    training = config.training
    if training.steps is None:
        return f"epoch {epoch}/{training.epochs}"
    return f"step {step}/{training.steps}"


def _running_state(config: Resolved, recent: Sequence[EpochMetrics], idle: float) -> str:
    training = config.training
    last = recent[-1]
    # The later half follows a change of speed, and leaves out the first validation, which compiles.
    speeds = [one.speed or {} for one in recent[len(recent) // 2 :]]
    paces = [one["wall_seconds_per_update"] for one in speeds if "wall_seconds_per_update" in one]
    pace = statistics.fmean(paces) if paces else last.seconds / last.updates
    per_epoch = last.updates / last.epoch
    remaining = pace * ((training.steps or per_epoch * training.epochs) - last.updates)
    # Scoring the test set takes about as long as a validation.
    remaining += max(filter(math.isfinite, speeds[-1].get(f"{OF_PROCESSES}scoring", ())), default=0)
    interval = pace * per_epoch * training.validate_every
    stalled = _stalled(idle, max(_STALLED_SECONDS, _STALLED_INTERVALS * interval))
    return stalled or f"{_duration(max(remaining - idle, 0.0))} left"


def _stalled(idle: float, patience: float) -> str:
    return f"no output for {_duration(idle)}" if idle > patience else ""


def _duration(seconds: float) -> str:
    return str(datetime.timedelta(seconds=round(seconds)))


def _sparse_row(path: Path, progress: str, state: str) -> tuple[str, ...]:
    return one_line(str(path)), progress, *[""] * (len(_RUNS.header) - 3), state


def _table(shown: Sequence[Status], statuses: Sequence[Status], console: Console) -> Group:
    runs = dataclasses.replace(_RUNS, lines=tuple(status.cells for status in shown))
    parts: list[Group | Text] = [runs.rich(console.width)]
    for grid, rows in (
        (_TRAINING, tuple(row for status in shown for row in status.training)),
        (_PROCESSES, tuple(row for status in shown for row in status.processes)),
    ):
        if rows:
            filled = dataclasses.replace(grid, lines=rows).without_empty_columns()
            parts += [Text(), filled.rich(console.width)]
    return Group(*parts, *(Text(one_line(status.error)) for status in statuses if status.error))
