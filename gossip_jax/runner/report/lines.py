"""Results as lines of named values, for CSV files and DataFrames."""

import itertools
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import SCORES, Results, RowRuns, score_of
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.planned_run import model_path

_Line = dict[str, Any]
Lines = list[_Line]


def runs(results: Results) -> Lines:
    """Returns a line for each run of a row's best choice, with its test scores and its origin."""
    found = Lines()
    for row, record, key, settings in _each(results):
        mean = {f"mean_worker_{row.table.metric.name}": score_of(record, row.table.metric, "mean")}
        found.append(key | settings | record.result.flat() | mean | origin(record))
    return found


def curves(results: Results) -> Lines:
    """Returns a line for each validation of those runs."""
    found = Lines()
    for _, record, key, _ in _each(results):
        key |= {name: record.settings[name] for name in ("epochs", "train_examples", "seed")}
        found += [key | metrics.flat() for metrics in record.metrics]
    return found


def trials(results: Results) -> Lines:
    """Returns a line for each run of every choice, with its last validation."""
    return [key | own | run.metrics[-1].flat() for _, run, key, own in _each(results, all_choices=True)]


def differences(results: Results) -> Lines:
    """Returns the paired difference of each row from its baseline, or else from each earlier row."""
    found = Lines()
    for table in results.tables:
        for rows in results.parts(table).values():
            earlier = (pair[::-1] for pair in itertools.combinations(rows, 2))
            for row, other in comparison.with_baselines(rows) if table.baseline else earlier:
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
        "resumed": len(starts) - 1,
    }


def model_of(record: Path) -> Path | None:
    """Returns the folder of a run's model, given the file of its record; None if it was not kept."""
    folder = record.parent if record.name == "result.json" else model_path(record.absolute())
    return folder if folder.is_dir() else None


def _each(
    results: Results, all_choices: bool = False
) -> Iterator[tuple[RowRuns, Record, _Line, _Line]]:
    """Yields each run with its key, and with its settings and its kept model.

    Settings that it does not use are empty. One that tables share comes for each, with the same `run`.
    """
    paths = {id(record): path for path, record in results.records.items()}
    for best in results.of(*results.tables):
        for row in map(best.of_choice, best.tried) if all_choices else [best]:
            unused = {name: None for name, value in row.settings.items() if value is None}
            for record in row.records:
                path = paths[id(record)]
                key = _key(row) | {"run": "/".join(path.parts[-3:])}
                key |= {"chosen": row.choice == best.choice} if all_choices else {}
                settings = row.row.tuned_values(row.choice) | row.settings | record.settings | unused
                model = None if results.has_single_runs else model_of(path)
                settings["kept_model"] = model and os.path.relpath(model, results.directory)
                yield row, record, key, settings


def _key(row: RowRuns) -> _Line:
    return {"table": row.table.name, "row": row.row.label, "length": str(row.length)}
