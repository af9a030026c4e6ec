"""The records in a directory, by the rows of the tables that they belong to."""

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from experiments.links import records as link_records
from gossip_jax.runner.config import Config
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep import tuning
from gossip_jax.runner.sweep.rows import Choice, Row, Table
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import exists, files_below


class Length(NamedTuple):
    """How long a run is, and on how much of the data."""

    epochs: int
    train_examples: int | None  # None: on all


@dataclasses.dataclass(frozen=True)
class RowRuns:
    """The runs of a row that have one length: one for each seed, in their order."""

    table: Table
    row: Row
    length: Length
    records: tuple[Record, ...]
    tried: dict[Choice, float] = dataclasses.field(default_factory=dict)
    """Where the row has a grid: how each choice validated. The row and its runs are at the best."""

    @property
    def choice(self) -> Choice:
        """The one that these runs were made with."""
        return self.row.choice_of(self.records[0].settings)

    @property
    def is_full(self) -> bool:
        """Whether they are as the table's: as long, without help for a worker that turned NaN, and with
        what validated best of all that its grid has.
        """
        if len(self.tried) < len(self.row.choices):
            return False
        config = self.row.config
        # A run in which no worker turned NaN has had no help, and says stop.
        allowed = ("stop", config.faults.on_nan)
        has_help = any(record.settings["on_nan"] not in allowed for record in self.records)
        return self.length == (config.training.epochs, config.data.train_examples) and not has_help

    @property
    def seeds(self) -> list[int]:
        """Lists that of each run."""
        return [record.settings["seed"] for record in self.records]

    @property
    def missing(self) -> list[int]:
        """Seeds between others that have no record: those runs may have diverged.

        One after the last cannot be told from one that is yet to be run.
        """
        return sorted({*range(max(self.seeds))} - {*self.seeds})

    @property
    def has_diverged(self) -> bool:
        """Whether a worker was NaN or infinite at the end of one of them."""
        return not np.isfinite(self.figures("consensus_distance")).all()

    def figures(self, name: str) -> np.ndarray:
        """A figure of their results: float64 [n]."""
        return np.array([record.result.flat()[name] for record in self.records], np.float64)

    def scores(self, of: str) -> np.ndarray:
        """The table's metric: float64 [n].

        Args:
          of: "rank0", the "aggregate", or of `workers` the "worst" one of each run, or the "mean".
        """
        if of in ("worst", "mean"):
            take = self.table.metric.worst if of == "worst" else np.mean
            return np.array([take(of_run) for of_run in self.workers()])
        return self.figures(f"{of}_{self.table.metric.name}")

    def workers(self) -> list[np.ndarray]:
        """The table's metric of each worker that the run ended with, for each run: float64."""
        of_runs = self.figures(f"worker_{self.table.metric.name}")
        return [np.delete(*one) for one in zip(of_runs, (r.gone for r in self.records), strict=True)]


class Results:
    """The records in a directory, by the rows of the tables that they belong to."""

    def __init__(self, directory: Path, tables: Sequence[Table]):
        """Reads all of them.

        Raises:
          ValueError: one is damaged, was edited, or is of other settings than its row; it names it.
          OSError: one cannot be read.
        """
        self.tables = tuple(tables)
        self.records = {
            path: records.read(path)
            for path in sorted(_below(directory / "runs"), key=_by_seed)
            if _is_record(path, directory / "runs")
        }
        self.links = link_records.read_all(directory)
        """What was measured over slow links."""
        self._of_row: dict[tuple[str, str], dict[Length, list[Record]]] = {}  # at any learning rate
        self.strangers: list[Path] = []
        """Records that belong to no row of these tables."""
        for path, record in self.records.items():
            _require_this_version(path, record)
            length = Length(record.settings["epochs"], record.settings["train_examples"])
            rows = list(self._rows_of(path, record))
            for table, row in rows:
                of_row = self._of_row.setdefault((table.name, row.label), {})
                of_row.setdefault(length, []).append(record)
            if not rows:
                self.strangers.append(path)

    def _rows_of(self, path: Path, record: Record) -> Iterator[tuple[Table, Row]]:
        """The rows that a record belongs to: tables of one group share their runs."""
        group, name, settings = path.parent.parent.name, path.parent.name, record.settings
        for table in self.tables:
            for row in table.rows if table.group == group else ():
                if not name.startswith(
                    f"{row.config.communication.protocol}-"
                ):  # as all names of its runs do
                    continue
                for candidate in map(row.at, row.choices):
                    config = candidate.run(
                        settings["seed"], settings["epochs"], settings["train_examples"]
                    )
                    # Not by `run`, which would refuse what only other rows can do.
                    config = dataclasses.replace(config, on_nan=settings["on_nan"])
                    if candidate.name(config) == name:
                        of_jax = {one: settings[one] for one in numerics.STANDARD if one in settings}
                        records.require_equal(path, settings, config.settings() | of_jax)
                        records.require_scored(path, record, table.metric)
                        yield table, row

    def runs(self, table: Table, row: Row) -> list[RowRuns]:
        """The runs of a row, by length: the thesis's first, then from the longest down."""
        of_row = [
            _of_the_best_choice(table, row, length, found)
            for length, found in self._of_row.get((table.name, row.label), {}).items()
        ]
        return sorted(of_row, key=lambda runs: (runs.is_full, *_size(runs.length)), reverse=True)

    def of(self, *tables: Table) -> list[RowRuns]:
        """The runs of all rows of these tables, in their order."""
        return [runs for table in tables for row in table.rows for runs in self.runs(table, row)]

    def of_length(self, table: Table, length: Length) -> list[RowRuns]:
        """The runs of a table that have one length, by row."""
        return [runs for runs in self.of(table) if runs.length == length]

    def lengths(self, table: Table) -> list[Length]:
        """The lengths of a table's runs, from the longest down."""
        return sorted({runs.length for runs in self.of(table)}, key=_size, reverse=True)

    def full(self, table: str, label: str) -> RowRuns | None:
        """The runs of a row that are as long as the thesis's; None where there are none."""
        full = (
            runs
            for of_name in self.tables
            if of_name.name == table
            for row in of_name.select([label])
            for runs in self.runs(of_name, row)
            if runs.is_full
        )
        return next(full, None)


def _of_the_best_choice(table: Table, row: Row, length: Length, found: list[Record]) -> RowRuns:
    """The runs of a row that have one length, with what validated best."""
    # Where the runs that choose are not there, any one does.
    deciding = [one for one in found if one.settings["seed"] == tuning.SEED] or found[:1]
    tried = tuning.scores(table, row, deciding)
    best = tuning.best(table.metric, tried)
    of_best = tuple(one for one in found if row.choice_of(one.settings) == best)
    return RowRuns(table, row.at(best), length, of_best, tried)


def _size(length: Length) -> tuple[float, int]:
    """Orders lengths: by examples, then by epochs."""
    return length.train_examples or float("inf"), length.epochs


def _require_this_version(path: Path, record: Record) -> None:
    """Raises ValueError where a record has not the settings of today, or not its name's seed."""
    if set(record.settings) - set(numerics.STANDARD) != set(Config().settings()):
        raise ValueError(
            f"{path} is of another version, with the settings {', '.join(sorted(record.settings))}: "
            f"use another directory, or move it elsewhere to have it run again"
        )
    if path.name != f"seed-{record.settings['seed']}.json":
        raise ValueError(
            f"{path} holds the run of seed {record.settings['seed']}: give it that name, or move it "
            f"elsewhere"
        )


def _is_record(path: Path, runs: Path) -> bool:
    """Whether a file is the record of a run.

    Raises:
      ValueError: it seems to be, but is not where records are, as where one `runs` was copied into
        another: it could be there twice.
    """
    if not path.match("seed-*.json"):
        return False
    if len(path.relative_to(runs).parts) != 3:
        raise ValueError(
            f"{path} is not where records are, {runs}/TABLE/RUN/seed-N.json: move it there"
        )
    return True


def _below(directory: Path) -> list[Path]:
    """All files in a directory, where there is one; OSError where one in it cannot be read."""
    return files_below(directory, follows_links=True) if exists(directory) else []


def _by_seed(path: Path) -> tuple[str, int]:
    seed = path.stem.removeprefix("seed-")
    return str(path.parent), int(seed) if seed.isdecimal() else -1
