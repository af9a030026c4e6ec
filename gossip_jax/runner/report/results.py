"""The records of a results folder, matched to the rows of their tables."""

import dataclasses
import functools
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gossip_jax.runner.config import Config, Resolved, public
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep import table_file, tuning
from gossip_jax.runner.sweep.planned_run import expected_settings
from gossip_jax.runner.sweep.table import LENGTH_IN_NAME, Choice, Length, Row, Table, digest, slug
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import exists, files_below


@dataclasses.dataclass(frozen=True)
class RowRuns:
    """The runs of a row at one length, in the order of their seeds."""

    table: Table
    row: Row
    length: Length
    records: tuple[Record, ...]
    tried: dict[Choice, float] = dataclasses.field(default_factory=dict)
    """The validation score of each choice that was run. `row` and `records` are of the best one."""

    @property
    def config(self) -> Resolved:
        """The settings of the row."""
        return self.row.config

    @property
    def choice(self) -> Choice:
        """The choice with which these runs were made."""
        return self.row.choice_of(self.records[0].settings)

    @property
    def has_full_length(self) -> bool:
        """Whether the runs are as long as the table says."""
        return self.length == Length.of(self.config)

    @property
    def is_as_planned(self) -> bool:
        """Whether the whole grid was tried, and divergence was handled only as the table says."""
        allowed = ("stop", self.config.faults.on_nan)  # a run that did not diverge records "stop"
        is_tuned = len(self.tried) >= len(self.row.choices)
        return is_tuned and all(record.settings["on_nan"] in allowed for record in self.records)

    @property
    def has_standard_data(self) -> bool:
        """False if a run is known to have had a changed copy of MNIST or CIFAR-10."""
        starts = (start for record in self.records for start in record.provenance)
        return all(start.get("data", {}).get("is_standard") is not False for start in starts)

    @property
    def is_full(self) -> bool:
        """Whether the runs are the table's in every respect."""
        return self.has_full_length and self.is_as_planned and self.has_standard_data

    @property
    def seeds(self) -> list[int]:
        """The seed of each run."""
        return [record.settings["seed"] for record in self.records]

    @property
    def missing_seeds(self) -> list[int]:
        """Seeds below the highest one that have no record. Their runs may have diverged."""
        return sorted({*range(max(self.seeds))} - {*self.seeds})

    @property
    def has_diverged(self) -> bool:
        """Whether a worker was NaN or infinite at the end of a run."""
        return not np.isfinite(self.values("consensus_distance")).all()

    def values(self, name: str) -> np.ndarray:
        """Returns a field of each run's result: float64 [n, ...]."""
        return np.array([record.result.flat()[name] for record in self.records], np.float64)

    def scores(self, of: str) -> np.ndarray:
        """Returns the test score of each run: float64 [n].

        Args:
          of: "rank0" (worker 0), "aggregate" (the mean replica), "mean" (over workers) or "worst".
        """
        if of in ("worst", "mean"):
            reduce = self.table.metric.worst if of == "worst" else np.mean
            return np.array([reduce(of_run) for of_run in self.worker_scores()])
        return self.values(f"{of}_{self.table.metric.name}")

    def worker_scores(self) -> list[np.ndarray]:
        """Returns, for each run, the test scores of the workers that were not lost or isolated."""
        scores = self.values(f"worker_{self.table.metric.name}")
        return [np.delete(one, run.gone) for one, run in zip(scores, self.records, strict=True)]


def grouped(rows: Iterable[RowRuns], key: Callable[[RowRuns], Any]) -> dict[Any, list[RowRuns]]:
    """Groups rows by a key, keeping their order."""
    groups: dict[Any, list[RowRuns]] = {}
    for runs in rows:
        groups.setdefault(key(runs), []).append(runs)
    return groups


class Results:
    """The records of a results folder, matched to the rows of their tables.

    Attributes:
      directory: the results folder.
      tables: all tables, with or without records.
      records: every record, by its path.
      unused: the paths of the records that belong to no row.
      has_single_runs: whether they are runs of `train`, each a row of its own.
    """

    has_single_runs = False

    def __init__(self, directory: Path, tables: Sequence[Table], all_groups: bool = False):
        """Reads the records of the groups of `tables`.

        With `all_groups`, each other group becomes a table with a row for each of its folders.

        Raises:
          ValueError: a record is damaged, was edited, or has other settings than its row.
          OSError: a record cannot be read.
        """
        self.directory, self.tables = directory, tuple(tables)
        groups = {table.group for table in tables}
        paths = _record_paths(directory) if groups or all_groups else []
        paths = [path for path in paths if all_groups or _group(path) in groups]
        self.records = {path: _read(path) for path in paths}
        self.unused: list[Path] = []
        self._by_row: dict[tuple[str, str, str], dict[Length, list[Record]]] = {}
        self._candidates = functools.cache(self._candidates_of)
        for path in paths:
            if _group(path) in groups:
                self._match(path)
        for group in dict.fromkeys(_group(path) for path in paths if _group(path) not in groups):
            self._infer_tables(group)

    @classmethod
    def of_folder(cls, directory: Path, tables: Sequence[Table] = ()) -> "Results":
        """Reads all records, with the folder's copies of tables. `tables` replace their copies.

        The copy of one that has since moved to another group stays, marked as an earlier version.
        """
        given = {(table.group, table.name) for table in tables}
        paths = table_file.copies(directory)
        kept = [table_file.read_copy(one) for one in paths if (one.parent.name, one.stem) not in given]
        names = {table.name for table in tables}
        kept = [_superseded(table) if table.name in names else table for table in kept]
        kept.sort(key=lambda table: (table.order, table.name))
        tables = [table_file.with_stored_versions(table, directory) for table in tables]
        return cls(directory, [*tables, *kept], all_groups=True)

    @classmethod
    def of_runs(cls, found: Mapping[Path, Record]) -> "Results":
        """Makes one table of runs of `train`, by their directories.

        Raises:
          ValueError: they have different metrics.
        """
        common = os.path.commonpath([os.path.dirname(os.path.abspath(path)) for path in found])
        rows = [
            Row(os.path.relpath(path, common), from_stored(one.settings)) for path, one in found.items()
        ]
        metrics = dict.fromkeys(row.config.task.metric.label for row in rows)
        if len(metrics) > 1:
            raise ValueError(f"runs are compared by one metric; these have {' and '.join(metrics)}")
        results, table = cls(next(iter(found)), ()), Table("runs", "Runs", "runs", 0, tuple(rows))
        results.tables, results.has_single_runs = (table,), True
        for row, (path, record) in zip(rows, found.items(), strict=True):
            records.require_scored(path / "result.json", record, row.config.task.metric)
            results.records[path / "result.json"] = record
            results._add(table, row, record)
        return results

    def runs(self, table: Table, row: Row) -> list[RowRuns]:
        """Returns a row's runs by length: the table's length first, then from the longest down."""
        by_length = self._by_row.get((table.group, table.name, row.label), {})
        found = [_best_choice(table, row, length, some) for length, some in by_length.items()]
        return sorted(found, key=lambda runs: (runs.has_full_length, *_size(runs.length)), reverse=True)

    def of(self, *tables: Table) -> list[RowRuns]:
        """Returns the runs of all rows of these tables, in their order."""
        return [runs for table in tables for row in table.rows for runs in self.runs(table, row)]

    def of_length(self, table: Table, length: Length) -> list[RowRuns]:
        """Returns a table's runs of one length."""
        return [runs for runs in self.of(table) if runs.length == length]

    def lengths(self, table: Table) -> list[Length]:
        """Returns the lengths of a table's runs, from the longest down."""
        return sorted({runs.length for runs in self.of(table)}, key=_size, reverse=True)

    def folder_of(self, path: Path) -> str:
        """Returns the name of a record's folder, abridged if it may spell out a private setting."""
        settings, name = self.records[path].settings, path.parent.name
        private = [key for key, value in public(settings).items() if value != settings[key]]
        if not any(f"-{key}" in name for key in private):
            return name
        stem = LENGTH_IN_NAME.sub("", name)
        return f"{stem.partition('-')[0]}-{digest(stem)}{name.removeprefix(stem)}"

    def _add(self, table: Table, row: Row, record: Record) -> None:
        by_length = self._by_row.setdefault((table.group, table.name, row.label), {})
        by_length.setdefault(Length.of(record.settings), []).append(record)

    def _match(self, path: Path) -> None:
        """Adds a record to each row that it belongs to. Raises ValueError if only its name fits."""
        record, errors, is_used = self.records[path], list[ValueError](), False
        settings = record.settings
        protocol = path.parent.name.partition("-")[0]
        by_name = self._candidates(_group(path), protocol, Length.of(settings))
        of_jax = {name: settings[name] for name in numerics.STANDARD if name in settings}
        for table, row, config, name in by_name.get(path.parent.name, []):
            if name != path.parent.name and path.parents[1] / name / path.name in self.records:
                continue  # a later release trained this run again, under its present name
            try:
                expected = expected_settings(config.replace(seed=settings["seed"]), record)
                records.require_equal(path, settings, expected | of_jax)
                records.require_scored(path, record, table.metric)
            except ValueError as error:
                errors.append(ValueError(f"table {table.name}, row {row.label}: {error}"))
                continue
            self._add(table, row, record)
            is_used = True
        if errors and not is_used:
            raise errors[0]
        if not is_used:
            self.unused.append(path)

    def _candidates_of(
        self, group: str, protocol: str, length: Length
    ) -> dict[str, list[tuple[Table, Row, Resolved, str]]]:
        """Returns the possible runs of a protocol and length, with their present names, by any name."""
        found: dict[str, list[tuple[Table, Row, Resolved, str]]] = {}
        for table in self.tables:
            for row in table.rows if table.group == group else ():
                can_have_length = length.steps or not row.config.training.steps
                if row.config.spec.name != protocol or not can_have_length:
                    continue
                for chosen in map(row.at, row.choices):
                    config = chosen.run(0, *length)
                    for name in (names := chosen.names(config)):
                        found.setdefault(name, []).append((table, row, config, names[0]))
        return found

    def _infer_tables(self, group: str) -> None:
        """Adds a table for the records of a group whose table is unknown; one for each metric."""
        paths = [path for path in self.records if _group(path) == group]
        configs = {path: from_stored(self.records[path].settings) for path in paths}
        metrics = {path: config.task.metric for path, config in configs.items()}
        for number, metric in enumerate(dict.fromkeys(metrics.values())):
            own = [path for path in paths if metrics[path] == metric]
            longest = max((configs[path] for path in own), key=lambda one: _size(Length.of(one)))
            length = longest.select(("epochs", "steps", "train_examples"))
            labels = {path: LENGTH_IN_NAME.sub("", self.folder_of(path)) for path in own}
            rows = {
                label: Row(label, configs[path].replace(**length)) for path, label in labels.items()
            }
            name = f"{group}-{number + 1}" if number else group
            table = Table(slug(name), name, group, 1_000, tuple(rows.values()))
            self.tables += (table,)
            for path in own:
                records.require_scored(path, self.records[path], metric)
                self._add(table, rows[labels[path]], self.records[path])


def _superseded(table: Table) -> Table:
    title = f"{table.title} (earlier version, in runs/{table.group})"
    return dataclasses.replace(table, title=title, is_from_thesis=False)


def _best_choice(table: Table, row: Row, length: Length, found: list[Record]) -> RowRuns:
    """Returns those of a row's records that were made with the best choice from its grid."""
    tuning_runs = [one for one in found if one.settings["seed"] == tuning.SEED] or found[:1]
    tried = tuning.scores(table, row, tuning_runs)
    best = tuning.best(table.metric, tried)
    of_best = [one for one in found if row.choice_of(one.settings) == best]
    of_best.sort(key=lambda record: record.settings["seed"])
    return RowRuns(table, row.at(best), length, tuple(of_best), tried)


def _size(length: Length) -> tuple[float, int, int]:
    """A sort key: by training examples, then by epochs or steps."""
    return length.train_examples or float("inf"), length.epochs or 0, length.steps or 0


def _group(path: Path) -> str:
    return path.parts[-3]


def _read(path: Path) -> Record:
    """Reads a record, and checks that it has today's settings and the seed in its name."""
    record = records.read(path)
    expected = set(Config().settings())
    if different := (set(record.settings) - set(numerics.STANDARD)) ^ expected:
        raise ValueError(
            f"{path} is from another version: it lacks or adds the settings "
            f"{', '.join(sorted(different))}. Move it elsewhere to run it again"
        )
    if path.name != f"seed-{record.settings['seed']}.json":
        raise ValueError(
            f"{path} holds the run of seed {record.settings['seed']}: rename it, or move it elsewhere"
        )
    return record


def _record_paths(directory: Path) -> list[Path]:
    """Returns the paths of all records, by folder and seed.

    Raises:
      ValueError: one is at the wrong depth, as after copying `runs` into `runs`; it could count twice.
    """
    runs = directory / "runs"
    files = files_below(runs, follows_links=True) if exists(runs) else []
    paths = [path for path in files if path.match("seed-*.json")]
    for path in paths:
        if len(path.relative_to(runs).parts) != 3:
            raise ValueError(f"{path} is misplaced: records belong in {runs}/GROUP/RUN/seed-N.json")
    return sorted(paths, key=lambda path: (str(path.parent), len(path.name), path.name))
