"""Fabricated records, for tests of the code that reads them."""

from pathlib import Path
from typing import Any

from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from tests.support.table_text import parse_table

PROVENANCE = {
    "from_epoch": 0,
    "began": "2026-01-01T00:00:00+00:00",
    "placement": "pmap",
    "devices": ["cpu:0 cpu", "cpu:1 cpu"],
    "platform": "Linux",
    "versions": {"jax": "0.10.2"},
    "commit": "0123456789abcdef",
}


def accuracy_of(workers: list[float], aggregate: float) -> dict[str, Any]:
    """Returns the scores of a run whose workers and mean replica have these accuracies."""
    return {
        "rank0_accuracy": workers[0],
        "aggregate_accuracy": aggregate,
        "worker_accuracy": workers,
    }


def write_choices(results: Path, table: Table, row: Row) -> None:
    """Writes a run for each choice of a row, each better than the one before."""
    for number, choice in enumerate(row.choices):
        write_run(results, table, row.at(choice), 0.5 + number / 100)


def write_run(
    results: Path,
    table: Table,
    row: Row,
    rank0: float,
    seed: int = 0,
    epochs: int | None = None,
    train_examples: int | None = None,
    provenance: dict[str, Any] | None = None,
    worker_step: float = 0.0001,
    diverged: bool = False,
) -> Path:
    """Writes a run in which worker 0 has the score `rank0`. Other values follow by simple rules."""
    name = table.metric.name
    config = row.run(seed, epochs, train_examples)
    p = 0.1 if config.varies("p") else config["p"]
    share = 1.0 if config["protocol"] == "all_reduce" else p / config["period"]
    share *= config.communication.protocol != "no_communication"
    measured = [
        epoch
        for epoch in range(1, config.training.epochs + 1)
        if epoch % config.training.validate_every == 0 or epoch == config.training.epochs
    ]
    metrics = tuple(
        EpochMetrics(
            epoch=epoch,
            updates=400 * epoch,
            training_loss=1 / epoch,
            scores={
                f"validation_{name}_mean": rank0 - 0.1 / epoch,
                f"validation_{name}_min": rank0 - 0.1 / epoch - 0.01,
                f"validation_{name}_max": rank0 - 0.1 / epoch + 0.01,
                f"validation_{name}_aggregate": -rank0,  # ranks choices in reverse
            },
            consensus_distance=10.0 + epoch,
            exchanges=int(400 * epoch * share),
            bytes_sent_per_worker=1e7 * 400 * epoch * share,
            seconds=8.0 * epoch,
            diverged=diverged and epoch == measured[-1],
        )
        for epoch in measured
    )
    result = Result(
        scores={
            f"rank0_{name}": rank0,
            f"aggregate_{name}": rank0 + 0.001,
            f"worker_{name}": [
                rank0 + worker_step * worker for worker in range(config.training.workers)
            ],
        },
        consensus_distance=10.0 + config.training.epochs,
        exchanges=metrics[-1].exchanges,
        bytes_sent_per_worker=metrics[-1].bytes_sent_per_worker,
        share_of_all_reduce_bytes=share,
        updates=400 * config.training.epochs,
        updates_per_second=50.0,
    )
    path = records.path_of(results, table.group, row.name(config), seed)
    about = [PROVENANCE | (provenance or {})]
    records.write(path, Record(config.settings(), result, metrics, about))
    return path


def write_single_run(folder: Path, settings: str = "", seed: int = 0) -> None:
    """Writes the result of a run of `train`, with settings as in a table's row."""
    table = parse_table("t", f"[settings]\nepochs = 2\n[rows]\nA = {{ {settings} }}")
    write_run(folder, table, table.rows[0], 0.9 + seed % 7 / 100, seed).rename(folder / "result.json")
    (folder / "config.json").touch()


def report_in(results: Path) -> str:
    """Returns all pages of a report, beginning with REPORT.md."""
    first, *others = sorted(results.glob("*.md"), key=lambda path: path.name != "REPORT.md")
    return "\n".join(path.read_text(encoding="utf-8") for path in (first, *others))


def pages_of(results: Path, *tables: Table) -> str:
    """Returns all pages of the report of these tables, without drawing its plots."""
    return "\n".join(page.text for page in build(Results(results, tables)).pages.values())


def rows_of(results: Path, *lines: str, first: float = 0.9, **options: Any) -> list[RowRuns]:
    """Writes one epoch of each row of a new table, each a point better than the one before."""
    table = parse_table("mine", "[settings]\nepochs = 1\n[rows]\n" + "\n".join(lines))
    for number, row in enumerate(table.rows):
        write_run(results, table, row, first + 0.01 * number, **options)
    return Results(results, [table]).of(table)
