"""A run on the terminal: its progress, and a table of results."""

import datetime
import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any

import numpy as np
from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, ProgressColumn, SpinnerColumn, TextColumn
from rich.progress import Progress as Bar

from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.trainer.results import Result
from gossip_jax.runner.trainer.run import Epoch, Setup
from gossip_jax.runner.util import awake
from gossip_jax.runner.util.grids import Grid, megabytes, percent

_SECONDS_BETWEEN_LINES = 2.0
_LONGEST_SILENCE = 60.0  # seconds, after which a log gets a line within an epoch
_TIME_BETWEEN_LINES = 0.01  # minimum, as a share of the elapsed time: keeps long logs short
_MOST_OF_AN_EPOCH = 0.99  # the largest share shown before an epoch has ended


class _Bar(Bar):
    """A bar that also advances within an epoch, estimated from the previous one."""

    def __init__(self, *columns: ProgressColumn, now: Callable[[], tuple[float, str]], **options: Any):
        self._now = now
        super().__init__(*columns, **options)

    def get_renderables(self) -> Iterable[RenderableType]:
        for task in self.tasks:
            task.completed, task.fields["status"] = self._now()
        return super().get_renderables()


class EpochProgress:
    """Shows the position, steps a second, the validation score, the time left and the current phase.

    It draws a bar on a terminal, and prints occasional lines elsewhere.
    """

    def __init__(self, console: Console, label: str, setup: Setup, done: int = 0):
        """Starts after `done` epochs."""
        self._console, self._label, self._setup = console, label, setup
        self._epochs, self._first = setup.config.training.epochs, done
        steps = setup.config.training.steps
        self._unit, self._total = ("epoch", self._epochs) if steps is None else ("step", steps)
        self._last_line = -_SECONDS_BETWEEN_LINES
        self._score, self._phase = "", ""
        self._began = self._entered = awake.seconds()
        self._settled = 0.0  # the end of the first epoch, after which everything is compiled
        self._has_bar = console.is_terminal and not console.is_dumb_terminal
        self._done, self._epoch_began, self._epoch_took = done, self._began, math.inf
        self._status = ""
        self._has_ended, self._reminder = (
            threading.Event(),
            threading.Thread(target=self._remind, daemon=True),
        )
        self._printed = self._began
        self._bar = _Bar(
            SpinnerColumn(),
            TextColumn(f"{{task.description}}, {self._unit}", markup=False),
            MofNCompleteColumn(),
            BarColumn(bar_width=None),
            TextColumn("{task.fields[status]}", markup=False),
            console=console,
            disable=not self._has_bar,
            transient=True,
            now=self._now,
        )
        self._bar.add_task(label, total=self._total, completed=self._position(done), status="")

    def __enter__(self) -> "EpochProgress":
        if self._has_bar:
            self._bar.start()
        else:
            self._reminder.start()
        if self._first:
            self._print(f"resumed at {self._unit} {self._position(self._first)} of {self._total}")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._has_ended.set()
        if self._has_bar:
            self._bar.stop()
        else:
            self._reminder.join()

    def enter(self, phase: str) -> None:
        """Shows the current phase: "compiling", "training", "scoring", "saving"."""
        if phase == self._phase:
            return
        now = awake.seconds()
        if self._phase == "compiling":
            self._epoch_began = now
        self._phase, self._entered = phase, now
        if not self._has_bar and not self._status and phase in ("compiling", "training"):
            self._print(phase)

    def update(self, after: Sequence[Epoch]) -> None:
        """Shows the progress after an epoch."""
        progress, metrics = after[0]
        if metrics is not None:
            metric = self._setup.config.task.metric
            score = metric.on_terminal(metrics.scores[f"validation_{metric.name}_mean"])
            self._score = f", validation {score}"
        updates = self._setup.steps_after(progress.epoch)
        now = awake.seconds()
        if epochs := progress.epoch - self._first - 1:
            # This includes evaluation and checkpoints.
            of_epoch = (now - self._settled) / epochs
        else:
            self._settled, of_epoch = now, now - self._epoch_began
        left = of_epoch * (self._epochs - progress.epoch)
        self._status = (
            f"{format_rate(updates / progress.seconds)} steps/s{self._score}, "
            f"left {datetime.timedelta(seconds=round(left))}"
        )
        self._done, self._epoch_began, self._epoch_took = progress.epoch, now, now - self._epoch_began
        since_line, apart = now - self._last_line, _TIME_BETWEEN_LINES * (now - self._began)
        is_due = since_line >= max(_SECONDS_BETWEEN_LINES, apart)
        if not self._has_bar and (is_due or progress.epoch == self._epochs):
            self._last_line = now
            self._print(f"{self._unit} {self._position(progress.epoch)}/{self._total}, {self._status}")

    def _remind(self) -> None:
        """Prints the bar's text whenever a log has been silent for long."""
        while not self._has_ended.wait(_LONGEST_SILENCE / 10):
            now = awake.seconds()
            if now - self._printed >= max(_LONGEST_SILENCE, _TIME_BETWEEN_LINES * (now - self._began)):
                self._print(
                    f"{self._unit} {self._position(self._done)}/{self._total}, {self._now()[1]}"
                )

    def _now(self) -> tuple[float, str]:
        """Returns the position, including the current epoch's share, and the text beside the bar."""
        now = awake.seconds()
        part = min((now - self._epoch_began) / self._epoch_took, _MOST_OF_AN_EPOCH)
        seconds = datetime.timedelta(seconds=round(now - self._entered))
        phase = f"{self._phase} {seconds}" if self._phase else ""
        start, end = self._position(self._done), self._position(self._done + 1)
        return start + part * (end - start), ", ".join(filter(None, (self._status, phase)))

    def _position(self, epoch: int) -> int:
        return epoch if self._unit == "epoch" else self._setup.steps_after(epoch)

    def _print(self, line: str) -> None:
        self._printed = awake.seconds()
        self._console.print(f"{self._label}, {line}", soft_wrap=True)


def result_grid(results: Mapping[str, Result], metric: Metric, gone: Sequence[int] = ()) -> Grid:
    """Returns a table with a row for each run. The range of scores leaves out the `gone` workers."""
    lines = []
    for label, result in results.items():
        rank0, aggregate, workers = (
            result.scores[f"{of}_{metric.name}"] for of in ("rank0", "aggregate", "worker")
        )
        workers = np.delete(workers, gone)
        worst, best = metric.worst_and_best(workers)
        lines.append(
            (
                label,
                metric.on_terminal(rank0),
                metric.on_terminal(aggregate),
                f"{metric.on_terminal(worst)}-{metric.on_terminal(best)}",
                f"{result.exchanges:,}",
                megabytes(result.bytes_sent_per_worker),
                percent(result.share_of_all_reduce_bytes),
            )
        )
    return Grid(
        "",
        ("run", "worker 0", "mean", "workers", "exchanges", "MB sent", "share"),
        tuple(lines),
        f"Test {metric.label} of worker 0, of the mean replica, and of the worst to the best worker; "
        "exchanges; mean MB sent by a worker, and its share of All-reduce's",
    )


def format_rate(steps_per_second: float) -> str:
    """Formats a rate with one decimal, or with two significant digits if it is below 1."""
    return f"{steps_per_second:.1f}" if steps_per_second >= 1 else f"{steps_per_second:.2g}"
