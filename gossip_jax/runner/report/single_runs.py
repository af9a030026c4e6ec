"""The report of runs of `gossip-jax train`, which are in no table."""

import os
from collections.abc import Sequence
from pathlib import Path

import matplotlib

from gossip_jax.runner.config import Config, names_of, typed
from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.gallery import Gallery
from gossip_jax.runner.report.provenance import grid_of
from gossip_jax.runner.report.summary import Length, RowRuns
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.rows import Published, Row, Table
from gossip_jax.runner.util.cli import flag
from gossip_jax.runner.util.files import exists
from gossip_jax.runner.util.grids import Grid

_ALWAYS = ("dataset", "model", "protocol", "workers", "batch_size", "epochs", "seed")
"""What is always shown: the defaults of all else depend on these."""


def read(directories: Sequence[Path]) -> list[RowRuns]:
    """Reads finished runs, each as a row of one table.

    Raises:
      ValueError: a directory holds no finished run, or they are scored by different metrics.
      OSError: a file cannot be read.
    """
    found = {}
    for directory in directories:
        path = directory / "result.json"
        if not exists(path):
            raise ValueError(f"--runs {directory} holds no finished run: there is no {path}")
        found[directory] = records.read(path)
    rows = [
        Row(_label(directory), _config(record.settings), Published(), ())
        for directory, record in found.items()
    ]
    metrics = dict.fromkeys(row.config.task.metric.label for row in rows)
    if len(metrics) > 1:
        raise ValueError(f"--runs are compared by one metric; these have {' and '.join(metrics)}")
    for row, (directory, record) in zip(rows, found.items(), strict=True):
        records.require_scored(directory / "result.json", record, row.config.task.metric)
    table = Table("runs", "Runs", "runs", 0, tuple(rows))
    return [
        RowRuns(
            table, row, Length(row.config.training.epochs, row.config.data.train_examples), (record,)
        )
        for row, record in zip(rows, found.values(), strict=True)
    ]


def compose(runs: Sequence[RowRuns], gallery: Gallery) -> str:
    """The report of runs, in Markdown."""
    with matplotlib.rc_context({"text.parse_math": False}):  # a name may have a $ in it
        figures = gallery.show_all(list(runs), "runs", "runs")
    return "\n\n".join(
        [
            "# Runs of `gossip-jax train`",
            _settings(runs).markdown(),
            "## What came out",
            comparison.of_length(runs).markdown(),
            *figures,
            "## Provenance",
            grid_of({runs.row.label: runs.records[0] for runs in runs}).markdown(),
        ]
    )


def _label(directory: Path) -> str:
    """Its path; matplotlib leaves out of legends what begins with an underscore."""
    name = os.fsencode(directory).decode(errors="replace")  # matplotlib wants UTF-8
    return f"./{name}" if name.startswith("_") else name


def _settings(runs: Sequence[RowRuns]) -> Grid:
    """A column for each run, and first the settings in which they differ."""
    configs, lines = [of_run.row.config for of_run in runs], []
    defaults = [Config(**config.select(_ALWAYS)).checked() for config in configs]
    for name in names_of("result"):
        values = [str(config[name]) for config in configs]
        usual = [str(getattr(default, name)) for default in defaults]
        if name in _ALWAYS or values != usual or len({*values}) > 1:
            lines.append((flag(name), *values))
    return Grid(
        "Settings",
        ("setting", *(of_run.row.label for of_run in runs)),
        tuple(sorted(lines, key=lambda line: len({*line[1:]}) == 1)),
        "All other settings are at their defaults.",
    )


def _config(settings: dict) -> Config:
    return Config(**{name: typed(name, settings[name]) for name in names_of("result")})
