"""Results as lines of named values, for CSV files and DataFrames."""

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
    found = Lines()
    for row, record, key, settings in _each(results, is_public):
        mean = {f"mean_worker_{row.table.metric.name}": score_of(record, row.table.metric, "mean")}
        outcome = record.result.flat() | mean
        if record.diverged:
            outcome = _without_scores(outcome, ("rank0_", "aggregate_", "worker_", "mean_worker_"))
        outcome |= {"diverged": record.diverged, "diverged_seeds": row.diverged_seeds}
        found.append(key | settings | outcome | origin(record))
    return found


def curves(results: Results, is_public: bool = False) -> Lines:
    """Returns a line for each validation of those runs."""
    found = Lines()
    for _, record, key, _ in _each(results, is_public):
        key |= {name: record.settings[name] for name in ("epochs", "train_examples", "seed")}
        key["runs_at_once"] = record.runs_at_once
        found += [key | _validation(metrics) for metrics in record.metrics]
    return found


def trials(results: Results, is_public: bool = False) -> Lines:
    """Returns a line for each run of every choice, with its last validation."""
    every = _each(results, is_public, all_choices=True)
    return [key | settings | _validation(record.metrics[-1]) for _, record, key, settings in every]


def differences(results: Results) -> Lines:
    """Returns the paired difference of each row from its baseline, or else from each earlier row."""
    found = Lines()
    for table in results.tables:
        for rows in results.parts(table).values():
            earlier = (pair[::-1] for pair in itertools.combinations(rows, 2))
            for row, other in comparison.with_baselines(rows) if table.baselines else earlier:
                key = _key(row) | {"baseline": other.row.label}
                found += [key | {"of": of} | comparison.paired(row, other, of) for of in SCORES]
    return found


def columns(lines: Lines) -> list[str]:
    """Returns the names that have a value in some line. Tables differ in theirs."""
    filled = {name for line in lines for name, one in line.items() if repr(one) not in ("None", "[]")}
    return [name for name in dict.fromkeys(name for line in lines for name in line) if name in filled]


def origin(record: Record) -> dict[str, Any]:
    """Returns when and where a run was made. A + after its commit marks uncommitted changes."""
    starts = record.provenance
    devices = Counter(device.partition(" ")[2] for device in starts[-1]["devices"])
    releases = [one["versions"].get("gossip_jax", "unknown") for one in starts]
    commit = starts[-1]["commit"] or ""
    return {
        "began": starts[0]["began"],
        "release": ", ".join(dict.fromkeys(releases)),
        "processor": ", ".join(dict.fromkeys(one.get("processor") or "unknown" for one in starts)),
        "devices": ", ".join(f"{count} × {kind}" for kind, count in devices.items()),
        "placement": starts[-1]["placement"],
        "jax": starts[-1]["versions"]["jax"],
        "commit": commit[:7] + "+" * ("+" in commit),
        "seconds": record.metrics[-1].seconds,
        "runs_at_once": record.runs_at_once,
        "resumed": len(starts) - 1,
    }


def model_of(record: Path) -> Path | None:
    """Returns the folder of a run's model, given the file of its record; None if it was not kept."""
    folder = record.parent if record.name == "result.json" else model_path(record.absolute())
    return folder if folder.is_dir() else None


def _validation(metrics: EpochMetrics) -> _Line:
    values = metrics.flat()
    scores = "validation_", "worker_validation_"
    return _without_scores(values, scores) if metrics.diverged else values


def _without_scores(values: _Line, prefixes: tuple[str, ...]) -> _Line:
    """Sets a diverged run's scores to NaN. They may be finite, as the accuracy of a constant answer."""
    scores = {name: one for name, one in values.items() if name.startswith(prefixes)}
    return values | {name: np.full_like(one, np.nan, float).tolist() for name, one in scores.items()}


def _each(
    results: Results, is_public: bool, all_choices: bool = False
) -> Iterator[tuple[RowRuns, Record, _Line, _Line]]:
    """Yields each run with its key, and with its settings and its kept model.

    Settings that it does not use are empty. One that tables share comes for each, with the same `run`.
    """
    paths = {id(record): path for path, record in results.records.items()}
    for table in results.tables:
        rows = results.of(table)
        varied = _varied_task_arguments(rows) if is_public else None
        for best in rows:
            for row in map(best.of_choice, best.tried) if all_choices else [best]:
                for record in row.records:
                    path = paths[id(record)]
                    run = results.public_path(path) if is_public else "/".join(path.parts[-3:])
                    key = _key(row) | {"run": run}
                    key |= {"chosen": row.choice == best.choice} if all_choices else {}
                    is_named = not results.has_single_runs and run == "/".join(path.parts[-3:])
                    model = model_of(path) if is_named else None  # its path repeats the folder's name
                    kept = {"kept_model": model and os.path.relpath(model, results.directory)}
                    yield row, record, key, _settings(row, record, varied) | kept


def _settings(row: RowRuns, record: Record, varied: Collection[str] | None) -> _Line:
    """Returns a run's settings. They are for others if the `varied` task arguments are given."""
    stored = record.settings
    if varied is not None:
        texts = keywords.by_name(stored["task_args"]).items()
        shown = [f"{name}={public_text(text)}" for name, text in texts if name in varied]
        stored = public(stored) | {"task_args": shown}
    flat = flat_settings(stored)
    names = zip(row.row.tuned_values(row.choice), dict(row.row.grid), strict=True)
    tuned = {short: flat.get(name) for short, name in names}
    unused = {name: None for name, value in row.settings.items() if value is None}
    return tuned | flat | stored | unused | {"derived_defaults": None, "origin": None}


def _varied_task_arguments(rows: Sequence[RowRuns]) -> set[str]:
    """Returns the arguments that differ between the runs of a task."""
    every = [record.settings for runs in rows for record in runs.trials]
    varied = set[str]()
    for of_task in grouped(every, lambda settings: settings["task"]).values():
        first, *others = (keywords.by_name(settings["task_args"]) for settings in of_task)
        for other in others:
            varied |= first.keys() ^ other.keys()
            varied |= {
                name
                for name in first.keys() & other.keys()
                if not keywords.is_spelling_of(first[name], other[name])
            }
    return varied


def _key(row: RowRuns) -> _Line:
    key = {"table": row.table.name, "row": row.row.label, "length": str(row.length)}
    if row.row.sizes:
        key |= {"method": row.row.method, "size": name_of(row.row.size)}
    return key
