"""Fabricated tables of methods at several sizes, whose losses may span many decades."""

import dataclasses
import json
from pathlib import Path

import numpy as np

from gossip_jax.runner.report.results import Results
from gossip_jax.runner.report.table_results import TableResults
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.table import Row, Table
from tests.support.fabricated import write_run
from tests.support.table_text import parse_table


def study(methods: dict[str, str], sizes: list[str], settings: str = "") -> Table:
    """Returns a table scored by a distance. Methods and sizes are the insides of inline tables."""
    entries = ", ".join(f"{{ {size} }}" for size in sizes)
    rows = "\n".join(f"{json.dumps(label)} = {{ {row} }}" for label, row in methods.items())
    shared = f"dataset = 'quadratic'\nmomentum = 0\n{settings or 'learning_rate = 0.1'}"
    return parse_table("study", f"expand.size = [{entries}]\n[settings]\n{shared}\n[rows]\n{rows}")


def write_descent(
    folder: Path, table: Table, row: Row, last: float, seed: int = 0, diverged: bool = False, **changes
) -> None:
    """Writes a run whose distance goes from 1 to `last`, by equal factors. `changes` edit it."""
    path = write_run(folder, table, row, last, seed, worker_step=0, diverged=diverged)
    record = records.read(path)
    distances = np.geomspace(1, last, len(record.metrics) + 1)[1:].tolist()
    metrics = tuple(
        validation._replace(scores=dict.fromkeys(validation.scores, distance))
        for validation, distance in zip(record.metrics, distances, strict=True)
    )
    result = record.result._replace(scores=record.result.scores | {"aggregate_distance": last})
    records.write(path, dataclasses.replace(record, metrics=metrics, result=result, **changes))


def write_stop(folder: Path, table: Table, row: Row, seed: int = 0) -> None:
    """Notes that a run has diverged and was stopped, without a record."""
    config = row.run(seed)
    path = records.path_of(folder, table.group, row.name(config), seed)
    path.parent.mkdir(parents=True, exist_ok=True)
    records.write_divergence(path, config.settings())


def results_of(folder: Path, table: Table) -> TableResults:
    return TableResults(Results(folder, [table]))
