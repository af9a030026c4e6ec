"""Shows the progress of runs and a table of their results, on a terminal or in a notebook.

A log is an output that cannot redraw lines, such as a file. It gets occasional lines in place of a bar.
"""

import datetime
import html
import importlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.config.user_protocol import OwnSpec
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.results import Result
from gossip_jax.runner.trainer.progress.state import Epoch
from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.text_tables import Grid, megabytes, percent

_SECONDS_BETWEEN_LINES = 2.0
_SECONDS_BETWEEN_FRAMES = 0.2
_LONGEST_SILENCE = 10.0  # seconds, after which a log gets a line within an epoch
# The shortest time between two lines, as a share of the elapsed time. It keeps a long run's log short.
_TIME_BETWEEN_LINES = 0.01
_SECONDS_BETWEEN_UPDATES = 0.5  # for a notebook's cell

Position = tuple[float, str]
"""The share of some work that is done, and a line about it."""


class Cell:
    """The output of a Python call in a notebook: one display with its messages and one bar.

    It updates in place and needs no widget, so it also shows in a saved notebook.
    A console writes to it as to a file. While the call runs, only the cell's own thread draws it.

    Attributes:
      most_messages: how many of the latest messages it shows. Warnings are always shown.
      run: returns the position of the run that is training.
      table: the position of the run's table. If there is a table, the bar shows its position.
    """

    def __init__(self) -> None:
        self.most_messages = 20
        self.run: Callable[[], Position] | None = None
        self.table: Position | None = None
        self._messages: list[str] = []
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._shown = self._content()

    def __enter__(self) -> Cell:
        display = importlib.import_module("IPython.display").display
        self._handle = display(self._shown, raw=True, display_id=True)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._has_ended.set()
        self._thread.join()
        self._draw()

    def write(self, text: str) -> int:
        """Adds a message."""
        if text.strip():
            self._messages.append(text.rstrip("\n"))
        return len(text)

    def flush(self) -> None:
        """Does nothing: the next frame shows the messages."""

    def _follow(self) -> None:
        """Redraws the cell at intervals until the call ends."""
        while not self._has_ended.wait(_SECONDS_BETWEEN_UPDATES):
            self._draw()

    def _draw(self) -> None:
        content = self._content()
        if content != self._shown and self._handle is not None:
            self._shown = content
            self._handle.update(content, raw=True)

    def _content(self) -> dict[str, str]:
        """Returns the messages, the bar and the status lines, by their MIME type."""
        messages = list(self._messages)
        first_recent = len(messages) - self.most_messages
        lines = [
            text for index, text in enumerate(messages) if index >= first_recent or "warning: " in text
        ]
        # Each attribute is read once, since the training thread may reset it.
        run_position = self.run
        table_position = self.table
        positions: list[Position] = []
        if table_position is not None:
            positions.append(table_position)
        if run_position is not None:
            positions.append(run_position())
        status = [text for _, text in positions]
        bar = ""
        if positions:
            share, _ = positions[0]
            style = "width: 100%; max-width: 40em"
            bar = f'<progress value="{share:.3f}" max="1" style="{style}"></progress>'
        return {
            "text/plain": "\n".join([*lines, *status]),
            "text/html": _preformatted(lines) + bar + _preformatted(status),
        }


def _preformatted(lines: list[str]) -> str:
    text = html.escape("\n".join(lines))
    return f'<pre style="white-space: pre-wrap; margin: 0">{text}</pre>' if lines else ""


class Status(NamedTuple):
    """How far a run has come."""

    unit: str  # "epoch" or "step"
    position: float
    total: int
    text: str
    seconds: tuple[float, float] | None  # the expected total and remaining time

    @property
    def reached(self) -> str:
        """The position as text, such as "epoch 3/20"."""
        return f"{self.unit} {int(self.position)}/{self.total}"


def has_bars(console: Console) -> bool:
    """Returns whether a console can redraw lines."""
    return console.is_terminal and not console.is_dumb_terminal


def cell_of(console: Console) -> Cell | None:
    """Returns the notebook's cell to which a console prints, if it does."""
    return console.file if isinstance(console.file, Cell) else None


def _bars(runs: Sequence[tuple[str, Status | None]], width: int) -> Table:
    """Returns a line with a bar for each labelled run. A run without a status is starting."""
    label = Column(no_wrap=True, max_width=width // 2)
    columns = label, Column(no_wrap=True), Column(width=10), Column(ratio=1)
    grid = Table.grid(*columns, padding=(0, 1), expand=True)
    for name, status in runs:
        if status is None:
            grid.add_row(Text(name), "", "", "starting")
        else:
            bar = ProgressBar(status.total, status.position)
            grid.add_row(Text(name), status.reached, bar, Text(status.text))
    return grid


def _range_of(values: Sequence[float], format_spec: str) -> str:
    """Formats the value of a run, or the lowest and the highest of a group. NaN is the highest."""
    ordered = np.sort(values)
    lowest = format(ordered[0], format_spec)
    highest = format(ordered[-1], format_spec)
    return lowest if lowest == highest else f"{lowest} to {highest}"


class EpochProgress:
    """Shows a run's position, loss, steps per second, validation score, remaining time and phase.

    It draws a bar on a terminal and in a notebook, and prints occasional lines elsewhere.
    """

    def __init__(
        self,
        console: Console,
        label: str,
        engine: Engine,
        done: int = 0,
        on_status: Callable[[Status], object] = lambda status: None,
    ):
        """Starts after `done` steps. `on_status` gets each change, for a display of several runs."""
        self._console = console
        self._label = label
        self._engine = engine
        self._on_status = on_status
        self._epochs = engine.settings.epochs
        self._step = done
        steps = engine.settings.steps
        self._unit = "epoch" if steps is None else "step"
        self._total = self._epochs if steps is None else steps
        self._epoch_line_at = -_SECONDS_BETWEEN_LINES  # when the last line about an epoch was printed
        self._loss = self._score = self._phase = ""
        self._scored_at = 0  # the step of the last validation
        self._began = awake_clock.seconds()
        self._entered = self._began  # when the current phase began
        self._timed_from = self._began, done  # the time and the step from which the rate is measured
        self._is_settled = False  # whether an epoch has ended, after which everything is compiled
        self._cell = cell_of(console)
        self._has_bar = has_bars(console) or self._cell is not None
        self._measured_text = (
            ""  # the text on the loss, rate, score and time; empty until a rate is measured
        )
        self._first_step = done
        self._seconds: tuple[float, float] | None = None  # the expected total and remaining time
        self._any_line_at = self._began  # when the last line of any sort was printed
        self._has_ended = threading.Event()
        self._reminder = threading.Thread(target=self._remind, daemon=True)
        self._bar = Live(
            console=console,
            transient=True,
            get_renderable=lambda: _bars([(label, self._current_status())], console.width),
        )

    def __enter__(self) -> EpochProgress:
        if self._cell is not None:
            self._cell.run = lambda: (self._position / self._total, f"{self._label}, {self._line()}")
        elif self._has_bar:
            self._bar.start(refresh=True)
        else:
            self._reminder.start()
        if self._step:
            is_within_epoch = self._position % 1 != 0
            step_text = f", step {self._step}" if is_within_epoch else ""
            self._print(f"resumed at {self._unit} {int(self._position)} of {self._total}{step_text}")
        return self

    def __exit__(self, *error: object) -> None:
        self._has_ended.set()
        if self._cell is not None:
            self._cell.run = None
        elif self._has_bar:
            self._bar.stop()
        else:
            self._reminder.join()

    def enter(self, phase: str) -> None:
        """Shows the current phase: "compiling", "training", "scoring", "saving"."""
        if phase == self._phase:
            return
        now = awake_clock.seconds()
        if self._phase == "compiling":
            self._timed_from = now, self._step
        self._phase = phase
        self._entered = now
        if not self._has_bar and not self._measured_text and phase in ("compiling", "training"):
            self._print(phase)
        self._tell()

    def step(self, step: int, losses: Sequence[float]) -> None:
        """Notes the steps done, and the recent training loss of each run."""
        name = "local loss" if self._engine.processes.size > 1 else "loss"
        self._loss = f"{name} {_range_of(losses, '.4g')}, "
        self._reach(step)
        self._tell()

    def update(self, after: Sequence[Epoch]) -> None:
        """Shows the progress after an epoch. `after` holds the state and the metrics of each run."""
        progress, metrics = after[0]
        if metrics is not None:
            metric = self._engine.settings.metric
            key = f"validation_{metric.name}_mean"
            validations = [epoch.metrics for epoch in after if epoch.metrics is not None]
            scores = [values.scores[key] for values in validations if not values.diverged]
            score = _range_of(scores, metric.format) if scores else "diverged"
            if 0 < len(scores) < len(validations):
                score += f" ({len(validations) - len(scores)} diverged)"
            self._score = f", validation {metric.label} {score}"
            self._scored_at = metrics.updates
        self._reach(self._engine.steps_after(progress.epoch))
        now = awake_clock.seconds()
        if not self._is_settled:
            self._is_settled = True
            self._timed_from = now, self._step
        seconds_since_line = now - self._epoch_line_at
        min_interval = _TIME_BETWEEN_LINES * (now - self._began)
        is_due = seconds_since_line >= max(_SECONDS_BETWEEN_LINES, min_interval)
        if not self._has_bar and (is_due or progress.epoch == self._epochs):
            self._epoch_line_at = now
            self._print(f"{self._current_status().reached}, {self._measured_text}")
        self._tell()

    def _tell(self) -> None:
        """Passes the status to `on_status`, without the phase's duration, which would go stale."""
        if not self._measured_text:
            text = self._phase
        elif self._phase in ("", "training"):
            text = self._measured_text
        else:
            text = f"{self._measured_text}, {self._phase}"
        self._on_status(self._current_status()._replace(text=text))

    def _reach(self, step: int) -> None:
        """Notes the steps done, and updates the rate, the remaining time and the status text."""
        start_time, start_step = self._timed_from
        self._step = step
        if step <= start_step:
            return
        seconds = awake_clock.seconds() - start_time
        if not seconds:
            return
        steps_per_second = (step - start_step) / seconds  # This includes evaluations and checkpoints.
        remaining_seconds = (self._engine.steps_after(self._epochs) - step) / steps_per_second
        seconds_before_resuming = self._first_step / steps_per_second
        total_seconds = (
            seconds_before_resuming + awake_clock.seconds() - self._began + remaining_seconds
        )
        self._seconds = total_seconds, remaining_seconds
        step_text = f"step {step}, " if self._unit == "epoch" else ""
        scored_at = f" at step {self._scored_at}" if 0 < self._scored_at < step else ""
        self._measured_text = (
            f"{step_text}{self._loss}{format_rate(steps_per_second)} steps/s{self._score}{scored_at}, "
            f"left {datetime.timedelta(seconds=round(remaining_seconds))}"
        )

    def _remind(self) -> None:
        """Prints the bar's text whenever a log has been silent for long."""
        while not self._has_ended.wait(_LONGEST_SILENCE / 10):
            now = awake_clock.seconds()
            if now - self._any_line_at >= max(
                _LONGEST_SILENCE, _TIME_BETWEEN_LINES * (now - self._began)
            ):
                self._print(self._line())

    def _current_status(self) -> Status:
        """Returns the current status. Its text ends with the phase, unless steps are being counted."""
        seconds = datetime.timedelta(seconds=round(awake_clock.seconds() - self._entered))
        parts = [self._measured_text] if self._measured_text else []
        if self._phase and not (self._phase == "training" and self._measured_text):
            parts.append(f"{self._phase} {seconds}")
        text = ", ".join(parts)
        return Status(self._unit, self._position, self._total, text, self._seconds)

    def _line(self) -> str:
        status = self._current_status()
        return f"{status.reached}, {status.text}"

    @property
    def _position(self) -> float:
        return self._step / self._engine.steps_after(1) if self._unit == "epoch" else self._step

    def _print(self, line: str) -> None:
        self._any_line_at = awake_clock.seconds()
        self._console.print(f"{self._label}, {line}", soft_wrap=True)


class RunsProgress:
    """Shows a bar for each of several runs, and a summary. A log gets only the summary, occasionally.

    It starts no thread and leaves `sys.stdout` alone, so that its process may fork.
    """

    def __init__(self, console: Console):
        self._console = console
        self._summary = ""
        self._began = self._shown = time.monotonic()
        self._live = Live(
            console=console,
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )

    def __enter__(self) -> RunsProgress:
        if has_bars(self._console):
            self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._live.stop()

    def show(self, runs: Sequence[tuple[str, Status | None]], summary: Callable[[], str]) -> None:
        """Shows labelled runs, if a frame or a line is due. A run without a status is starting."""
        now = time.monotonic()
        if self._live.is_started:
            min_interval = _SECONDS_BETWEEN_FRAMES
        else:
            min_interval = max(_LONGEST_SILENCE, _TIME_BETWEEN_LINES * (now - self._began))
        if now - self._shown < min_interval:
            return
        previous_summary = self._summary
        self._summary = summary()
        self._shown = now
        if not self._live.is_started:
            if self._summary != previous_summary:
                self._console.print(self._summary, soft_wrap=True)
            return
        self._live.update(Group(_bars(runs, self._console.width), Text(self._summary)), refresh=True)


def describe(config: Resolved) -> Iterator[str]:
    """Yields a line each for a run's task, its optimizer and, unless it is a user's, its protocol."""

    def with_settings(title: str, *names: str) -> str:
        parts = [title]
        for name in names:
            if config[name] is not None and name not in config.unused:
                parts.append(f"{name.replace('_', ' ')} {config[name]}")
        return ", ".join(parts)

    task = config.task
    model = f"task: {task.name}" if config.data.task else f"model: {config['model']} on {task.name}"
    yield f"{model}, scored by {task.metric.label}"
    optimizer = "the task's own" if config["optimizer"] == OWN else config["optimizer"]
    yield with_settings(f"optimizer: {optimizer}", "learning_rate", "momentum")
    if isinstance(config.spec, OwnSpec):  # `factory_arguments.describe` shows a user's protocol.
        return
    outer_names = outer.settings(config)
    names = "peers", "graph", "p", "period", "alpha", "gain", *outer_names
    line = with_settings(f"protocol: {config.spec.name}", *names)
    is_plain = [config[name] for name in outer_names] == [1, 0]  # outer learning rate and momentum
    if is_plain and not config.spec.needs_schedule:
        line += " (plain averages, as in local_sgd)"
    yield line


def result_grid(
    results: Mapping[str, Result], metric: Metric, gone: Sequence[int] = (), shows_needed: bool = False
) -> Grid:
    """Returns a table with a row for each run.

    Args:
      results: the result of each run, by its label.
      metric: the score that is shown.
      gone: the workers that the range of scores leaves out.
      shows_needed: whether to give the bytes that the contacts need, in place of those that are sent.
    """
    lines = []
    for label, result in results.items():
        rank0 = result.scores[f"rank0_{metric.name}"]
        aggregate = result.scores[f"aggregate_{metric.name}"]
        worker_scores = np.delete(result.scores[f"worker_{metric.name}"], gone)
        worst, best = metric.worst_and_best(worker_scores)
        num_bytes = result.bytes_sent_per_worker
        share = result.share_of_all_reduce_bytes
        if shows_needed:
            num_bytes = result.bytes_needed_per_worker or 0.0
            share = result.needed_share_of_all_reduce_bytes or 0.0
        lines.append(
            (
                label,
                metric.on_terminal(rank0),
                metric.on_terminal(aggregate),
                f"{metric.on_terminal(worst)}-{metric.on_terminal(best)}",
                "unknown" if math.isnan(result.exchanges) else f"{result.exchanges:,}",
                megabytes(num_bytes),
                percent(share),
            )
        )
    bytes_heading = "MB needed" if shows_needed else "MB sent"
    return Grid(
        "",
        ("run", "worker 0", "mean replica", "worst-best", "exchanges", bytes_heading, "of All-reduce"),
        tuple(lines),
        f"The scores are the test {metric.label}. The bytes are those of an average worker.",
    )


def format_rate(steps_per_second: float) -> str:
    """Formats a rate with one decimal, or with two significant digits if it is below 1."""
    return f"{steps_per_second:.1f}" if steps_per_second >= 1 else f"{steps_per_second:.2g}"
