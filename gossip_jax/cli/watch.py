"""`gossip-jax watch`: shows the progress of runs from their files."""

import dataclasses
import datetime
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

_RECENT = 20  # how many of the last validations are read; a loss spike stays on the screen that long
# The three tables, each with no title, a header, no rows yet, and a note. `_table` adds the rows.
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
# A run may have stopped if it has written nothing for longer than both of these: a time, and a number
# of intervals between validations.
_STALLED_SECONDS = 20.0
_STALLED_INTERVALS = 3
# This limit applies instead before the first validation, while a run may be reading data or compiling.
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

    cells: tuple[str, ...]  # its row in `_RUNS`
    is_over: bool = False  # it has finished, or cannot be read
    error: str = ""
    training: tuple[tuple[str, ...], ...] = ()  # its row in `_TRAINING`; none if from an old release
    processes: tuple[tuple[str, ...], ...] = ()  # its rows in `_PROCESSES`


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
    if not 0 < options.every < math.inf:
        raise ValueError(f"--every must be a positive number of seconds; got {options.every}")
    with Live(console=console, auto_refresh=False, transient=True) as live:
        while True:
            statuses = [_status(path) for path in _find_runs(options.directories)]
            # The newest come first, because a terminal may be too short for all.
            running = [status for status in reversed(statuses) if not status.is_over]
            if not running or not console.is_interactive:
                break
            live.update(_table(running, statuses, console), refresh=True)
            try:
                time.sleep(min(options.every, 86_400))  # at most a day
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
    candidates: set[Path] = set()
    for directory in directories:
        # Unlike Path.rglob, os.walk tolerates a run deleting a checkpoint meanwhile.
        for folder, _, files in os.walk(directory):
            if _is_run(Path(folder), files):
                candidates.add(Path(folder))
    # A run sets abandoned work aside in a subfolder, which looks like another run.
    set_aside = {
        path for path in candidates if path.name.startswith(SET_ASIDE) and path.parent in candidates
    }
    runs = candidates - set_aside
    if not runs:
        places = ", ".join(map(str, directories))
        raise ValueError(f"there is no run in {places}: a run's directory has a config.json")
    return sorted(runs, key=lambda path: (path.stat().st_ctime, path))


def _is_run(folder: Path, files: Sequence[str]) -> bool:
    """Tells runs, even damaged ones, from other folders with a config.json, such as exported models."""
    if "config.json" not in files:
        return False
    if "metrics.jsonl" in files:
        return True
    try:
        return "protocol" in strict_json.read(folder / "config.json")
    except ValueError, OSError, TypeError:
        return True  # it may be a damaged run


def _status(path: Path) -> Status:
    """Reads a run's files, which another process may be writing."""
    try:
        return _read_status(RunDirectory(path, writes=False))
    except (ValueError, OSError) as error:
        return Status(_sparse_row(path, "", "unreadable"), is_over=True, error=str(error))


def _read_status(run: RunDirectory) -> Status:
    """Builds a run's rows from its settings and last metrics. Raises ValueError if they are damaged."""
    config = run.read_config()  # read at each refresh, since a resumed run may be longer now
    lines = run.last_metrics(_RECENT)
    latest_file = run.path / ("metrics.jsonl" if lines else "config.json")
    idle_seconds = max(time.time() - latest_file.stat().st_mtime, 0.0)
    if not lines:
        state = _stall_notice(idle_seconds, _STARTING_SECONDS) or "not validated yet"
        return Status(_sparse_row(run.path, _progress(config, 0, 0), state))
    last = lines[-1]
    if last is None and len(lines) > 1:  # the last line may be incomplete
        last = lines[-2]
    if last is None or not (last.epoch >= 1 and 0 < last.seconds < 1e9):
        raise ValueError(f"{latest_file} is damaged")
    metric = config.task.metric
    name = one_line(str(run.path))
    recent = [line for line in lines if line is not None]
    try:
        mean, lowest, highest = (
            metric.on_terminal(last.scores[f"validation_{metric.name}_{statistic}"])
            for statistic in ("mean", "min", "max")
        )
        worst_to_best = f"{lowest}-{highest}" if metric.is_higher_better else f"{highest}-{lowest}"
        is_finished = run.has_result
        cells = (
            name,
            _progress(config, last.epoch, last.updates),
            "diverged" if last.diverged else mean,
            worst_to_best,
            # Across hosts, not every validation measures the distance; `mean_age` is 0 if it did.
            "not measured" if last.mean_age else f"{last.consensus_distance:.3g}",
            megabytes(last.bytes_sent_per_worker),
            f"{_steps_per_second(recent):.1f}",
            "finished" if is_finished else _running_state(config, recent, idle_seconds),
        )
        training_cells = _training_cells(recent)
        training = ((name, *training_cells),) if training_cells else ()
        processes = tuple((name, *row) for row in _process_rows(config, last))
    except KeyError:
        raise ValueError(
            f"{latest_file} has no score of {metric.name}, its task's main metric"
        ) from None
    except OverflowError, ZeroDivisionError:
        raise ValueError(f"{latest_file} is damaged") from None
    return Status(cells, is_over=is_finished, training=training, processes=processes)


def _steps_per_second(recent: Sequence[EpochMetrics]) -> float:
    """Returns the rate between the last two validations, without scoring and saving."""
    *earlier, last = recent
    if earlier and last.seconds > earlier[-1].seconds:
        return (last.updates - earlier[-1].updates) / (last.seconds - earlier[-1].seconds)
    return last.updates / last.seconds


def _training_cells(recent: Sequence[EpochMetrics]) -> list[str]:
    """Returns the cells of a run's throughput and losses, or none if it has not recorded them."""
    last = recent[-1]
    if last.worker_training_loss is None:
        return []
    speed = last.speed or {}
    cells = [
        _format_rate(speed.get("examples_per_second")),
        _format_rate(speed.get("units_per_second")),
    ]

    mean_losses = [loss for loss in last.worker_training_loss if math.isfinite(loss)]
    lowest = min(mean_losses, default=math.nan)
    highest = max(mean_losses, default=math.nan)
    cells.append(f"{lowest:.4g} to {highest:.4g}")

    spikes = [_loss_spike(metrics) for metrics in recent]
    largest_spike = max((spike for spike in spikes if spike is not None), default=None)
    cells.extend(("", "", "", "") if largest_spike is None else largest_spike.cells)
    return cells


def _format_rate(rate: float | None) -> str:
    if rate is None:
        return ""
    return f"{rate:,.1f}" if rate < 100 else f"{rate:,.0f}"


class _Spike(NamedTuple):
    """The largest loss of a step between two validations. Spikes are ordered by their `excess`."""

    excess: float  # how far it exceeds the other workers' largest loss or, without one, the mean loss
    cells: tuple[str, ...]  # the loss, its worker, the step of the validation, and the others' loss


def _loss_spike(metrics: EpochMetrics) -> _Spike | None:
    """Returns a validation's largest loss, or None if it has recorded no finite one."""
    losses = metrics.worker_largest_loss or ()
    ranked = sorted((loss, worker) for worker, loss in enumerate(losses) if math.isfinite(loss))
    if not ranked:
        return None
    largest, worker = ranked[-1]
    cells = (f"{largest:.4g}", str(worker), str(metrics.updates))
    if len(ranked) == 1:
        return _Spike(largest - metrics.training_loss, (*cells, ""))
    second_largest, _ = ranked[-2]
    return _Spike(largest - second_largest, (*cells, f"{second_largest:.4g}"))


def _process_rows(config: Resolved, last: EpochMetrics) -> Iterator[tuple[str, ...]]:
    """Yields the cells of each process's time, if the run has recorded it."""
    speed = last.speed or {}
    seconds_by_activity = [speed.get(OF_PROCESSES + activity, ()) for activity in ACTIVITIES]
    for number, seconds in enumerate(zip(*seconds_by_activity, strict=False)):
        name = f"worker {number}" if config.asynchrony.asynchronous else str(number)
        total = sum(seconds)
        if total > 0:
            shares = [f"{spent / total:.0%}" for spent in seconds]
            yield name, f"{total:,.1f}", *shares
        else:  # the times of an absent process are NaN
            blanks = [""] * len(seconds)
            yield name, "absent", *blanks


def _progress(config: Resolved, epoch: int, step: int) -> str:
    training = config.training
    if training.steps is None:
        return f"epoch {epoch}/{training.epochs}"
    return f"step {step}/{training.steps}"


def _running_state(config: Resolved, recent: Sequence[EpochMetrics], idle: float) -> str:
    """Returns the estimated time left of an unfinished run, or says that it may have stopped.

    `idle` is the number of seconds since the run last wrote its metrics.
    """
    training = config.training
    last = recent[-1]
    # Only the later half of the validations is used, so that the estimate follows a change of speed and
    # leaves out the first validation, which includes compilation.
    speeds = [metrics.speed or {} for metrics in recent[len(recent) // 2 :]]
    step_times = [
        speed["wall_seconds_per_update"] for speed in speeds if "wall_seconds_per_update" in speed
    ]
    seconds_per_step = statistics.fmean(step_times) if step_times else last.seconds / last.updates
    steps_per_epoch = last.updates / last.epoch
    total_steps = training.steps or steps_per_epoch * training.epochs
    remaining_seconds = seconds_per_step * (total_steps - last.updates)
    # Scoring the test set takes about as long as a validation.
    scoring_times = speeds[-1].get(f"{OF_PROCESSES}scoring", ())
    remaining_seconds += max(
        (seconds for seconds in scoring_times if math.isfinite(seconds)), default=0
    )

    validation_interval = seconds_per_step * steps_per_epoch * training.validate_every
    patience_seconds = max(_STALLED_SECONDS, _STALLED_INTERVALS * validation_interval)
    return (
        _stall_notice(idle, patience_seconds) or f"{_duration(max(remaining_seconds - idle, 0.0))} left"
    )


def _stall_notice(idle: float, patience: float) -> str:
    """Returns a notice if a run has been idle for more than `patience` seconds; otherwise nothing."""
    return f"no output for {_duration(idle)}" if idle > patience else ""


def _duration(seconds: float) -> str:
    return str(datetime.timedelta(seconds=round(seconds)))


def _sparse_row(path: Path, progress: str, state: str) -> tuple[str, ...]:
    """Returns the cells of a run that has no metrics to show."""
    blanks = [""] * (len(_RUNS.header) - 3)
    return one_line(str(path)), progress, *blanks, state


def _table(shown: Sequence[Status], statuses: Sequence[Status], console: Console) -> Group:
    """Returns the tables of the runs in `shown`, followed by the errors of all `statuses`."""
    runs = dataclasses.replace(_RUNS, lines=tuple(status.cells for status in shown))
    parts: list[Group | Text] = [runs.rich(console.width)]
    training_rows = tuple(row for status in shown for row in status.training)
    process_rows = tuple(row for status in shown for row in status.processes)
    for template, rows in ((_TRAINING, training_rows), (_PROCESSES, process_rows)):
        if rows:
            grid = dataclasses.replace(template, lines=rows).without_empty_columns()
            parts += [Text(), grid.rich(console.width)]
    parts.extend(Text(one_line(status.error)) for status in statuses if status.error)
    return Group(*parts)
