"""Results as lines of named values, for CSV files and DataFrames.

A line is a dict from the names of columns to values. A choice is one combination of the values that a
row tunes.
"""

import itertools
import os
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gossip_jax.runner.config.stored import public, public_text
from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import SCORES, Results, RowRuns, flat_settings, grouped, score_of
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.planned_run import model_path
from gossip_jax.runner.sweep.table import name_of
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from gossip_jax.runner.util import keywords

_Line = dict[str, Any]
Lines = list[_Line]


def runs(results: Results, is_public: bool = False) -> Lines:
    """Returns a line for each run of a row's best choice, with its test scores and its origin.

    Lines that are `is_public` are for others: they hold no folders, and of a task's arguments only
    those that vary within their table.
    """
    lines: Lines = []
    for row, record, key, settings in _each_run(results, is_public):
        metric = row.table.metric
        outcome = record.result.flat() | {
            f"mean_worker_{metric.name}": score_of(record, metric, "mean")
        }
        if record.diverged:
            outcome = _without_scores(outcome, ("rank0_", "aggregate_", "worker_", "mean_worker_"))
        divergence = {"diverged": record.diverged, "diverged_seeds": row.diverged_seeds}
        lines.append(key | settings | outcome | divergence | origin(record))
    return lines


def curves(results: Results, is_public: bool = False) -> Lines:
    """Returns a line for each validation of the runs that `runs` lists."""
    lines: Lines = []
    for _, record, key, _ in _each_run(results, is_public):
        for name in ("epochs", "train_examples", "seed"):
            key[name] = record.settings[name]
        key["runs_at_once"] = record.runs_at_once
        lines.extend(key | _validation(metrics) for metrics in record.metrics)
    return lines


def trials(results: Results, is_public: bool = False) -> Lines:
    """Returns a line for each run of every choice, with its last validation."""
    return [
        key | settings | _validation(record.metrics[-1])
        for _, record, key, settings in _each_run(results, is_public, all_choices=True)
    ]


def differences(results: Results) -> Lines:
    """Returns the paired difference of each row from its baseline, or else from each earlier row."""
    lines: Lines = []
    for table in results.tables:
        for rows in results.parts(table).values():
            if table.baselines:
                pairs = comparison.with_baselines(rows)
            else:
                pairs = [(later, earlier) for earlier, later in itertools.combinations(rows, 2)]
            for row, baseline in pairs:
                key = _key(row) | {"baseline": baseline.row.label}
                lines.extend(key | {"of": of} | comparison.paired(row, baseline, of) for of in SCORES)
    return lines


def columns(lines: Lines) -> list[str]:
    """Returns the columns that are neither None nor [] in some line, in the order of first appearance.

    The lines of different tables may have different columns.
    """
    names: dict[str, None] = {}  # an ordered set
    filled: set[str] = set()
    for line in lines:
        for name, value in line.items():
            names[name] = None
            if repr(value) not in ("None", "[]"):
                filled.add(name)
    return [name for name in names if name in filled]


def origin(record: Record) -> dict[str, Any]:
    """Returns when and where a run was made. A + after its commit marks uncommitted changes."""
    starts = record.provenance
    devices = Counter(device.partition(" ")[2] for device in starts[-1]["devices"])
    releases = [start["versions"].get("gossip_jax", "unknown") for start in starts]
    commit = starts[-1]["commit"] or ""
    return {
        "began": starts[0]["began"],
        "release": ", ".join(dict.fromkeys(releases)),
        "processor": ", ".join(dict.fromkeys(start.get("processor") or "unknown" for start in starts)),
        "devices": ", ".join(f"{count} × {kind}" for kind, count in devices.items()),
        "placement": starts[-1]["placement"],
        "jax": starts[-1]["versions"]["jax"],
        "commit": commit[:7] + ("+" if "+" in commit else ""),
        "seconds": record.metrics[-1].seconds,
        "runs_at_once": record.runs_at_once,
        "resumed": len(starts) - 1,
    }


def model_of(record: Path) -> Path | None:
    """Returns the folder of a run's model, given the file of its record; None if it was not kept."""
    folder = record.parent if record.name == "result.json" else model_path(record.absolute())
    return folder if folder.is_dir() else None


def _validation(metrics: EpochMetrics) -> _Line:
    """Returns the columns of one validation."""
    values = metrics.flat()
    score_prefixes = "validation_", "worker_validation_"
    return _without_scores(values, score_prefixes) if metrics.diverged else values


def _without_scores(values: _Line, prefixes: tuple[str, ...]) -> _Line:
    """Sets a diverged run's scores to NaN. Even its constant answer could have a finite accuracy."""
    scores = {name: value for name, value in values.items() if name.startswith(prefixes)}
    return values | {
        name: np.full_like(value, np.nan, float).tolist() for name, value in scores.items()
    }


def _each_run(
    results: Results, is_public: bool, all_choices: bool = False
) -> Iterator[tuple[RowRuns, Record, _Line, _Line]]:
    """Yields each run as its row, its record, the columns that identify it, and its settings.

    The settings include the path of the kept model. Unused settings are None. A run that tables
    share is yielded for each of them, with the same value in the column `run`.
    """
    paths = {id(record): path for path, record in results.records.items()}
    for table in results.tables:
        rows = results.of(table)
        varied = _varied_task_arguments(rows) if is_public else None
        for best in rows:
            runs_of_choices = (
                [best.of_choice(choice) for choice in best.tried] if all_choices else [best]
            )
            for row in runs_of_choices:
                for record in row.records:
                    path = paths[id(record)]
                    full_name = "/".join(path.parts[-3:])  # in a table, GROUP/NAME/seed-N.json
                    name = results.public_path(path) if is_public else full_name
                    key = _key(row) | {"run": name}
                    if all_choices:
                        key["chosen"] = row.choice == best.choice
                    # The model's path repeats the folder's name, so an abridged name must hide it too.
                    shows_model = not results.has_single_runs and name == full_name
                    model = model_of(path) if shows_model else None
                    kept_model = None if model is None else os.path.relpath(model, results.directory)
                    yield row, record, key, _settings(row, record, varied) | {"kept_model": kept_model}


def _settings(row: RowRuns, record: Record, varied: Collection[str] | None) -> _Line:
    """Returns a run's settings as columns.

    `varied` is None for a private line. For a public line, it names the only task arguments to show,
    and paths lose their folders.
    """
    stored = record.settings
    if varied is not None:
        texts = keywords.by_name(stored["task_args"]).items()
        shown = [f"{name}={public_text(text)}" for name, text in texts if name in varied]
        stored = public(stored) | {"task_args": shown}
    flat = flat_settings(stored)
    # A tuned argument also gets a column under its short name, as "b2" for "optimizer_args.b2".
    short_and_full_names = zip(row.row.tuned_values(row.choice), dict(row.row.grid), strict=True)
    tuned = {short: flat.get(name) for short, name in short_and_full_names}
    unused = {name: None for name, value in row.settings.items() if value is None}
    # `stored` adds the whole lists of arguments, which `flat` lacks. `columns` drops a column that is
    # None in every line, as the last two are.
    return tuned | flat | stored | unused | {"derived_defaults": None, "origin": None}


def _varied_task_arguments(rows: Sequence[RowRuns]) -> set[str]:
    """Returns the arguments that differ between the runs of a task."""
    all_settings = [record.settings for runs in rows for record in runs.trials]
    varied: set[str] = set()
    for task_settings in grouped(all_settings, lambda settings: settings["task"]).values():
        first, *others = (keywords.by_name(settings["task_args"]) for settings in task_settings)
        for other in others:
            varied.update(first.keys() ^ other.keys())
            for name in first.keys() & other.keys():
                if not keywords.is_spelling_of(first[name], other[name]):
                    varied.add(name)
    return varied


def _key(row: RowRuns) -> _Line:
    """Returns the columns that identify a row."""
    key: _Line = {"table": row.table.name, "row": row.row.label, "length": str(row.length)}
    if row.row.sizes:
        key["method"] = row.row.method
        key["size"] = name_of(row.row.size)
    return key
