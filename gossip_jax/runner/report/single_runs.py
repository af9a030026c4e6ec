"""The report of runs of `gossip-jax train`, which belong to no table."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from gossip_jax.runner.config import Config, Resolved, names_of, public, resolve
from gossip_jax.runner.report import comparison, plots, provenance
from gossip_jax.runner.report.document import Document, Page
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.util.grids import Grid
from gossip_jax.runner.util.spelling import flag

_BASIC = ("dataset", "task", "task_info", "model", "protocol", "protocol_info", "workers", "batch_size")
"""The defaults of the other settings depend on these."""


def read(directories: Sequence[Path]) -> Results:
    """Reads finished runs as the rows of one table.

    Raises:
      ValueError: a directory holds no finished run, or the runs have different metrics.
      OSError: a file cannot be read.
    """
    return Results.of_runs({path: RunDirectory(path).read_result() for path in directories})


@np.errstate(invalid="ignore", over="ignore")  # the scores of a diverged run are not finite
def build(rows: Sequence[RowRuns]) -> Document:
    """Returns a report of one page."""
    document = Document()
    parts = [
        _settings(rows).markdown(),
        "## Results",
        comparison.details(rows).markdown(),
        *map(document.shown, plots.add_all(document, rows, "runs", "").values()),
        "## Provenance",
        provenance.grid({runs.row.label: runs.records[0] for runs in rows}).markdown(),
    ]
    document.pages["runs"] = Page("Runs of gossip-jax train", parts)
    return document


def _settings(rows: Sequence[RowRuns]) -> Grid:
    """Returns a column for each run. The settings in which they differ come first."""
    configs, lines = [runs.config for runs in rows], []
    defaults = [resolve(Config(**config.select(_BASIC))) for config in configs]
    for name in names_of("result"):
        values = [_shown(config, name) for config in configs]
        is_default = values == [_shown(default, name) for default in defaults]
        if any(values) and (
            name in (*_BASIC, "epochs", "seed") or not is_default or len({*values}) > 1
        ):
            lines.append((flag(name), *values))
    return Grid(
        "Settings",
        ("setting", *(runs.row.label for runs in rows)),
        tuple(sorted(lines, key=lambda line: len({*line[1:]}) == 1)),
        "All other settings have their defaults.",
    )


def _shown(config: Resolved, name: str) -> str:
    replaced_by = {"dataset": "task", "epochs": "steps"}.get(name)
    value = public(config.settings())[name]
    if name.endswith("_info") or value is None or (replaced_by and config[replaced_by]):
        return ""
    return " ".join(map(str, value)) if isinstance(value, list) else str(value)
