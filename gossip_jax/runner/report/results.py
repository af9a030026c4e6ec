"""The records of a results folder, matched to the rows of their tables.

A record is stored as runs/GROUP/NAME/seed-N.json, so a group is here a table's folder. A row's grid
holds the values that it tunes, and a choice is one combination of them. A `Length` is a number of
epochs, steps or examples, and a row's full length is the one that its table asks for.
"""

import dataclasses
import functools
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.runner.config import Resolved, names_of, public
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.migrations.settings import from_stored, upgrade
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.planned_run import expected_settings, model_path
from gossip_jax.runner.sweep.respelling import respelled
from gossip_jax.runner.sweep.table import (
    LENGTH_IN_NAME,
    TUNING_SEED,
    Choice,
    Length,
    Row,
    Table,
    best_choice,
    digest,
    slug,
)
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util import keywords, numerics
from gossip_jax.runner.util.files import exists, files_below, require_local
from gossip_jax.runner.util.messages import progress

SCORES = {
    "rank0": "worker 0",
    "mean": "mean worker",
    "aggregate": "mean replica",
    "worst": "worst worker",
}
"""The heading of each kind of score, by its key in `Published`."""

_ROUNDING = 1e-6  # runs whose numbers differ by a smaller share count as identical

SYMBOLS = {
    "workers": "W",
    "graph": "graph",
    "dirichlet_alpha": "Dirichlet α",
    "p": "p",
    "period": "τ",
    "alpha": "α",
    "participation": "C",
}
"""The settings that have a column in a summary if they vary, with their headings."""


@dataclasses.dataclass(frozen=True)
class RowRuns:
    """The runs of a row at one length, in the order of their seeds. Only `survivors` have scores."""

    table: Table
    row: Row
    length: Length
    records: tuple[Record, ...]
    tried: dict[Choice, float] = dataclasses.field(default_factory=dict)
    """The validation score of each choice that was run. `row` and `records` are of the best one."""
    trials: tuple[Record, ...] = ()
    """The runs of all choices."""
    stopped: tuple[int, ...] = ()
    """The seeds that diverged and were stopped, so that they have no record."""

    @property
    def config(self) -> Resolved:
        """The settings of the row."""
        return self.row.config

    @functools.cached_property
    def settings(self) -> dict[str, Any]:
        """The row's `flat_settings`, and its number of `parameters`.

        An unused setting is None, and a p or α that a controller sets is "controlled".
        """
        may_be_unused = set(names_of("result")) - {"epochs"}
        unused = (self.config.unused | self.config.idle) & may_be_unused
        run_settings = self.records[0].settings | controlled(self.config) | dict.fromkeys(unused)
        return flat_settings(run_settings) | {"parameters": self.records[0].result.parameters}

    @property
    def main_score(self) -> str:
        """The key in `SCORES` by which the rows of its table are ranked and plotted."""
        return "rank0" if self.table.is_from_thesis else "mean"

    def of_choice(self, choice: Choice) -> RowRuns:
        """Returns the runs of one choice from the grid."""
        chosen = [record for record in self.trials if self.row.choice_of(record.settings) == choice]
        chosen.sort(key=lambda record: record.settings["seed"])
        return dataclasses.replace(self, row=self.row.at(choice), records=tuple(chosen), stopped=())

    def trials_along(self, name: str) -> list[RowRuns]:
        """Returns the tuning run of each value of a setting, at the best values of the other settings.

        If the row does not tune that setting, it returns these runs alone.
        """
        tuned_names = [tuned for tuned, _ in self.row.grid]
        if name not in tuned_names:
            return [self]
        index = tuned_names.index(name)
        best = self.choice
        trials: list[RowRuns] = []
        for choice in self.tried:
            if choice[:index] == best[:index] and choice[index + 1 :] == best[index + 1 :]:
                runs = self.of_choice(choice)
                # The tuning run has the lowest seed. The best choice may have been run with others too.
                trials.append(dataclasses.replace(runs, records=runs.records[:1]))
        return trials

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
        """Whether the whole grid was tried, no run ended early, and `on_nan` was the table's."""
        allowed = ("stop", self.config.faults.on_nan)  # a run that did not diverge records "stop"
        is_handled_as_told = all(run.settings["on_nan"] in allowed for run in self.records)
        return (
            len(self.tried) >= len(self.row.choices) and is_handled_as_told and not self.num_ended_early
        )

    @property
    def num_ended_early(self) -> int:
        """The number of runs that a callback has ended before their last step."""
        steps = self.records[0].settings["steps"]
        if steps:
            return sum(record.result.updates < steps for record in self.records)
        return sum(record.metrics[-1].epoch != self.length.epochs for record in self.records)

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
        """The table's seeds that neither finished nor diverged, though a higher seed did."""
        known = {*self.seeds, *self.stopped}
        planned = self.table.seeds or range(max(known))
        return [seed for seed in planned if seed < max(known) and seed not in known]

    @property
    def survivors(self) -> tuple[Record, ...]:
        """The runs that did not diverge."""
        return tuple(record for record in self.records if not record.diverged)

    @functools.cached_property
    def has_identical_seeds(self) -> bool:
        """Whether several seeds gave the same run, up to rounding. Their spread then says nothing."""
        histories = [_losses_and_scores(record) for record in self.survivors]
        if len(histories) < 2:
            return False
        first, *others = histories
        return all(
            other.shape == first.shape and np.allclose(other, first, rtol=_ROUNDING, atol=0)
            for other in others
        )

    @property
    def diverged_seeds(self) -> list[int]:
        """The seeds that diverged, whether or not their runs continued."""
        continued = [record.settings["seed"] for record in self.records if record.diverged]
        return sorted([*self.stopped, *continued])

    @property
    def num_runs(self) -> int:
        """The number of seeds that have finished or diverged."""
        return len(self.records) + len(self.stopped)

    def values(self, name: str) -> np.ndarray:
        """Returns a field of each run's result, or NaN where it was not counted: float64 [n, ...]."""
        return np.array([run.result.flat().get(name, np.nan) for run in self.records], np.float64)

    def scores(self, of: str) -> np.ndarray:
        """Returns the test score of each of the `survivors`, for a key of `SCORES`: float64 [n]."""
        return np.array([score_of(record, self.table.metric, of) for record in self.survivors], float)


def _losses_and_scores(record: Record) -> np.ndarray:
    """Returns a run's training losses and all its test scores."""
    losses = [metrics.training_loss for metrics in record.metrics]
    return np.hstack([losses, *record.result.scores.values()], dtype=float)


def worker_scores(record: Record, metric: Metric) -> np.ndarray:
    """Returns the test scores of a run's workers that were not lost or isolated."""
    return np.delete(record.result.scores[f"worker_{metric.name}"], record.gone)


def score_of(record: Record, metric: Metric, of: str) -> float:
    """Returns a run's test score, for a key of `SCORES`."""
    if of == "worst":
        return float(metric.worst(worker_scores(record, metric)))
    if of == "mean":
        return float(np.mean(worker_scores(record, metric)))
    return record.result.scores[f"{of}_{metric.name}"]


def half_interval(samples: np.ndarray) -> np.ndarray:
    """Returns half the width of Student's 95% interval of the mean of n ≥ 2 samples, [n, ...]."""
    # scipy is slow to import, so a table's summary, which has no interval, does without it.
    from scipy import special

    return special.stdtrit(len(samples) - 1, 0.975) * samples.std(axis=0, ddof=1) / len(samples) ** 0.5


class Volume(NamedTuple):
    """A count of bytes: its name in headings, and its keys in records."""

    word: str
    key: str
    share_key: str

    def size(self, runs: RowRuns) -> float:
        """Returns a worker's mean bytes; NaN if they are unknown."""
        return float(runs.values(self.key).mean())

    def share(self, runs: RowRuns) -> float:
        """Returns a worker's mean bytes as a share of All-reduce's."""
        return float(runs.values(self.share_key).mean())


SENT = Volume("sent", "bytes_sent_per_worker", "share_of_all_reduce_bytes")
NEEDED = Volume("needed", "bytes_needed_per_worker", "needed_share_of_all_reduce_bytes")


def volumes(rows: Sequence[RowRuns]) -> tuple[Volume, ...]:
    """Returns the counts of bytes to show: both if they differ in some row, and otherwise `SENT`."""
    return (SENT, NEEDED) if any(NEEDED.size(runs) < SENT.size(runs) for runs in rows) else (SENT,)


def plotted_volume(rows: Sequence[RowRuns]) -> Volume:
    """Returns `NEEDED` if it is below `SENT` in some row, unless a row lacks it; otherwise `SENT`."""
    # Unknown bytes are NaN, which fails `>= 0`. So a row that has neither count does not matter.
    is_lacking = any(SENT.size(runs) >= 0 and np.isnan(NEEDED.size(runs)) for runs in rows)
    return SENT if is_lacking else volumes(rows)[-1]


def flat_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns settings with each entry of a list of arguments by itself, as `optimizer_args.b2`.

    The lists themselves, `derived_defaults` and `origin` are left out.
    """
    flat = dict(settings)
    for name in ("optimizer_args", "task_args", "protocol_args"):
        arguments = flat.pop(name) or ()
        for key, text in keywords.by_name(arguments).items():
            flat[f"{name}.{key}"] = keywords.parse_value(text)
    flat.pop("derived_defaults", None)
    flat.pop("origin", None)
    return flat


def shown_settings(config: Resolved) -> dict[str, Any]:
    """Returns the flat settings for a page that others may get."""
    return flat_settings(public(config.settings()) | controlled(config))


def controlled(config: Resolved) -> dict[str, str]:
    """Maps "p" and "alpha" to the word "controlled" if their number is only a controller's start."""
    return {
        name: "controlled" for name in ("p", "alpha") if is_number(config[name]) and config.varies(name)
    }


def is_number(value: object) -> bool:
    """Returns whether a value has a place on an axis. A schedule or a flag has none."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def grouped[T](items: Iterable[T], key: Callable[[T], Any]) -> dict[Any, list[T]]:
    """Groups items by a key, keeping their order."""
    groups: dict[Any, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


class Results:
    """The records of a results folder, matched to the rows of their tables.

    Attributes:
      directory: the results folder.
      tables: all tables, with or without records.
      records: every record, by its path.
      unused: the paths of the records that belong to no row.
      has_single_runs: whether the runs are read without a table, with a row for each directory.
    """

    has_single_runs = False

    def __init__(self, directory: Path, tables: Sequence[Table], all_groups: bool = False):
        """Reads the records of the groups of `tables`.

        With `all_groups`, each other group becomes a table with a row for each of its folders.

        Raises:
          ValueError: a record is damaged, was edited, or has other settings than its row.
          OSError: a record cannot be read.
        """
        self.directory = directory
        self.tables = tuple(tables)
        groups = {table.group for table in tables}
        paths = _record_paths(directory) if groups or all_groups else []
        paths = [path for path in paths if all_groups or _group_of(path) in groups]
        self.records = {path: _read(path) for path in paths}
        self.unused: list[Path] = []
        # The keys of `_by_row` and `_stopped` begin with a table's group and name, and a row's label.
        self._by_row: dict[tuple[str, str, str], list[Record]] = defaultdict(list)
        # These are the tables with their arguments spelled as in the stored runs.
        self._respelled = [
            respelled(table, self._settings_by_folder(table.group).items()) for table in tables
        ]
        self._candidates = functools.cache(self._candidates_of)
        for path in paths:
            if _group_of(path) in groups:
                self._match(path)
        for group in dict.fromkeys(_group_of(path) for path in paths if _group_of(path) not in groups):
            self._infer_tables(group)
        self._stopped: dict[tuple[str, str, str, Length], list[dict[str, Any]]] = defaultdict(list)
        for group in groups:
            for note in sorted((directory / "runs" / group).glob(f"*/seed-*{records.DIVERGED}")):
                if note.with_suffix(".json") not in self.records:
                    self._match_divergence(note)

    @classmethod
    def of_folder(cls, directory: Path, tables: Sequence[Table] = ()) -> Results:
        """Reads all records, with the folder's copies of tables. `tables` replace their copies.

        If a table has since moved to another group, its old copy stays, marked as an earlier version.
        """
        replaced = {(table.group, table.name) for table in tables}
        names = {table.name for table in tables}
        copies: list[Table] = []
        for path in table_file.copies(directory):
            if (path.parent.name, path.stem) in replaced:
                continue
            copy = table_file.read_copy(path)
            if copy.name in names:
                title = f"{copy.title} (earlier version, in runs/{copy.group})"
                copy = dataclasses.replace(copy, title=title, is_from_thesis=False)
            copies.append(copy)
        copies.sort(key=lambda table: (table.order, table.name))
        versioned = [table_file.with_stored_versions(table, directory) for table in tables]
        return cls(directory, [*versioned, *copies], all_groups=True)

    @classmethod
    def of_paths(cls, paths: Sequence[Path], tables: Sequence[Table] = ()) -> Results:
        """Reads a results folder with its tables, or else all runs in these folders and files.

        Raises:
          ValueError: a path holds no finished run, a record is damaged, or the metrics differ.
          OSError: a file cannot be read.
        """
        for path in paths:
            require_local(path, "the folder")
        if len(paths) == 1 and (tables or any(paths[0].glob("runs/*/*/seed-*.json"))):
            return cls.of_folder(paths[0], tables)
        if tables or not paths:
            raise ValueError(f"name a results folder or, without tables, runs; got {len(paths)} paths")
        by_path: dict[Path, Record] = {}
        for path in paths:
            by_path.update(_runs_in(path))
        results = cls.of_runs(by_path)
        results.directory = paths[0]
        return results

    @classmethod
    def of_runs(cls, by_path: Mapping[Path, Record]) -> Results:
        """Makes one table of records, with a row for each folder.

        Raises:
          ValueError: the metrics of the records differ.
        """
        files_by_folder = grouped(by_path, lambda path: os.path.abspath(path.parent))
        common_folder = os.path.commonpath([os.path.dirname(folder) for folder in files_by_folder])
        rows: list[Row] = []
        for folder, files in files_by_folder.items():
            record = by_path[files[0]]
            parts = [
                _public_folder(part, record) for part in Path(folder).relative_to(common_folder).parts
            ]
            rows.append(Row("/".join(parts) or ".", from_stored(record.settings)))
        metrics = dict.fromkeys(row.config.task.metric.label for row in rows)
        if len(metrics) > 1:
            raise ValueError(f"runs are compared by one metric; these have {' and '.join(metrics)}")
        # The table names only the highest seed, so that no lower one counts as missing.
        highest_seed = max(record.settings["seed"] for record in by_path.values())
        table = Table("runs", "Runs", "runs", 0, tuple(rows), seeds=(highest_seed,))

        # A file that was named by two different paths counts once.
        files_of_rows: list[list[Path]] = []
        for files in files_by_folder.values():
            by_name = {file.name: file for file in files}
            files_of_rows.append(list(by_name.values()))
        first_path = next(iter(by_path))
        results = cls(first_path.parent, tables=())
        results.records = {path: by_path[path] for files in files_of_rows for path in files}
        results.has_single_runs = True
        results._add_table(table, files_of_rows)
        return results

    def runs(self, table: Table, row: Row) -> list[RowRuns]:
        """Returns a row's runs by length: the table's length first, then from the longest down."""
        row_records = self._by_row[table.group, table.name, row.label]
        # The tuning seed counts in a tuned row's results only if it was asked for.
        hides_tuning_seed = bool(row.grid and table.seeds) and TUNING_SEED not in table.seeds
        by_length: list[RowRuns] = []
        for length, trials in grouped(row_records, lambda record: Length.of(record.settings)).items():
            tuning_runs = [record for record in trials if record.settings["seed"] == TUNING_SEED]
            tried = table.validation_scores(row, tuning_runs or trials[:1])
            choice = best_choice(table.metric, tried)
            all_choices = RowRuns(table, row, length, records=(), tried=tried, trials=tuple(trials))
            best = all_choices.of_choice(choice)
            shown = best.records
            if hides_tuning_seed:
                shown = tuple(record for record in shown if record.settings["seed"] != TUNING_SEED)
            if not shown:
                continue
            stopped = tuple(
                settings["seed"]
                for settings in self.stopped(table, row, length)
                if row.choice_of(settings) == choice
            )
            by_length.append(dataclasses.replace(best, records=shown, stopped=stopped))
        by_length.sort(key=lambda runs: (runs.has_full_length, *_length_key(runs.length)), reverse=True)
        return by_length

    def stopped(self, table: Table, row: Row, length: Length) -> list[dict[str, Any]]:
        """Returns the settings of a row's runs that diverged and were stopped, without a record."""
        return self._stopped[table.group, table.name, row.label, length]

    def all_stopped(self, table: Table, length: Length | None) -> list[tuple[Row, int]]:
        """Returns the rows whose runs of a length all diverged and stopped, with their seed counts.

        A `length` of None stands for each row's full length.
        """
        shown = {runs.row.label for runs in self.parts(table).get(length, ())}
        counts = []
        for row in table.rows:
            stopped = self.stopped(table, row, length or Length.of(row.config))
            if stopped and row.label not in shown:
                counts.append((row, len({settings["seed"] for settings in stopped})))
        return counts

    def of(self, *tables: Table) -> list[RowRuns]:
        """Returns the runs of all rows of these tables, in their order."""
        return [runs for table in tables for row in table.rows for runs in self.runs(table, row)]

    def of_length(self, table: Table, length: Length) -> list[RowRuns]:
        """Returns a table's runs of one length."""
        return [runs for runs in self.of(table) if runs.length == length]

    def parts(self, table: Table) -> dict[Length | None, list[RowRuns]]:
        """Returns a table's runs of full length, under None, and then others from the longest down."""
        rows = self.of(table)
        full = [runs for runs in rows if runs.has_full_length]
        others = [runs for runs in rows if not runs.has_full_length]
        others.sort(key=lambda runs: _length_key(runs.length), reverse=True)
        return grouped([*full, *others], lambda runs: None if runs.has_full_length else runs.length)

    def lengths(self, table: Table) -> list[Length]:
        """Returns the lengths of a table's runs, from the longest down."""
        return sorted({runs.length for runs in self.of(table)}, key=_length_key, reverse=True)

    def public_path(self, path: Path) -> str:
        """Names a record for others: by its group if it has one, its `_public_folder`, and its file."""
        name = f"{_public_folder(path.parent.name, self.records[path])}/{path.name}"
        return name if self.has_single_runs else f"{_group_of(path)}/{name}"

    def _settings_by_folder(self, group: str) -> dict[str, dict[str, Any]]:
        """Returns the settings of a run in each folder of a group."""
        paths = (path for path in self.records if _group_of(path) == group)
        return {path.parent.name: self.records[path].settings for path in paths}

    def _add_table(self, table: Table, paths: Iterable[Sequence[Path]]) -> None:
        """Adds a table that was made from records. `paths` holds the paths of each row's records."""
        self.tables += (table,)
        for row, row_paths in zip(table.rows, paths, strict=True):
            for path in row_paths:
                records.require_scored(path, self.records[path], table.metric)
                self._by_row[table.group, table.name, row.label].append(self.records[path])

    def _match(self, path: Path) -> None:
        """Adds a record to each row that it belongs to. Raises ValueError if only its name fits."""
        record = self.records[path]
        errors: list[ValueError] = []
        is_used = False
        settings = record.settings
        protocol = path.parent.name.partition("-")[0]  # A folder's name begins with its protocol.
        candidates_by_folder = self._candidates(_group_of(path), protocol, Length.of(settings))
        # A row accepts a record with any settings of JAX, such as jax_enable_x64.
        jax_settings = {name: settings[name] for name in numerics.STANDARD if name in settings}
        for table, row, config, present_name in candidates_by_folder.get(path.parent.name, []):
            if (
                present_name != path.parent.name
                and path.parents[1] / present_name / path.name in self.records
            ):
                continue  # a later release trained this run again, under its present name
            try:
                expected = expected_settings(config.with_seed(settings["seed"]), settings)
                records.require_equal(path, settings, expected | jax_settings)
                records.require_scored(path, record, table.metric)
            except ValueError as error:
                errors.append(ValueError(f"table {table.name}, row {row.label}: {error}"))
                continue
            self._by_row[table.group, table.name, row.label].append(record)
            is_used = True
        if errors and not is_used:
            raise errors[0]
        if not is_used:
            self.unused.append(path)

    def _match_divergence(self, note: Path) -> None:
        """Adds a stopped run to each row that still has its settings. `note` records its divergence."""
        settings = records.read_divergence(note)
        folder_name = note.parent.name
        length = Length.of(settings)
        protocol = folder_name.partition("-")[0]
        candidates_by_folder = self._candidates(_group_of(note), protocol, length)
        for table, row, config, _ in candidates_by_folder.get(folder_name, []):
            if upgrade(expected_settings(config.with_seed(settings["seed"]), settings)) == settings:
                self._stopped[table.group, table.name, row.label, length].append(settings)

    def _candidates_of(
        self, group: str, protocol: str, length: Length
    ) -> dict[str, list[tuple[Table, Row, Resolved, str]]]:
        """Returns the runs that the rows could have with a protocol and a length.

        Returns:
          For each folder name, present or earlier, the table, row, settings and present folder name of
          each run that could be stored under it.
        """
        candidates: dict[str, list[tuple[Table, Row, Resolved, str]]] = {}
        for table in self._respelled:
            if table.group != group:
                continue
            for row in table.rows:
                can_have_length = not (length.epochs and row.config.training.steps)
                if row.config.spec.name != protocol or not can_have_length:
                    continue
                for choice in row.choices:
                    chosen = row.at(choice)
                    if 0 < (length.total_examples or 0) < chosen.config["batch_size"]:
                        continue  # The run would have no step.
                    config = chosen.run(0, *length)
                    names = chosen.names(config)
                    for name in names:
                        candidates.setdefault(name, []).append((table, row, config, names[0]))
        return candidates

    def _infer_tables(self, group: str) -> None:
        """Adds a table for the records of a group whose table is unknown; one for each metric."""
        settings = {
            path: record.settings for path, record in self.records.items() if _group_of(path) == group
        }
        by_metric = grouped(settings, lambda path: from_stored(settings[path]).task.metric)
        for number, paths in enumerate(by_metric.values(), start=1):
            # The longest run stands for the table's full length.
            longest = max(paths, key=lambda path: _length_key(Length.of(settings[path])))
            full_length = {name: settings[longest][name] for name in Length._fields}
            paths_by_label: dict[str, list[Path]] = {}
            for path in paths:
                folder = _public_folder(path.parent.name, self.records[path])
                paths_by_label.setdefault(LENGTH_IN_NAME.sub("", folder), []).append(path)
            rows = tuple(
                Row(label, from_stored(settings[row_paths[-1]] | full_length))
                for label, row_paths in paths_by_label.items()
            )
            title = group if number == 1 else f"{group}-{number}"
            self._add_table(Table(slug(title), title, group, 1_000, rows), paths_by_label.values())


def _public_folder(name: str, record: Record) -> str:
    """Returns the name of a record's folder, abridged if it may spell out a private setting.

    A setting is private if `public` changes it, as it does a path. An abridged name keeps the protocol
    and the length, and has a digest in place of the settings.
    """
    private = [key for key, value in public(record.settings).items() if value != record.settings[key]]
    if not any(f"-{key}" in name for key in private):
        return name
    stem = LENGTH_IN_NAME.sub("", name)
    return f"{stem.partition('-')[0]}-{digest(stem)}{name.removeprefix(stem)}"


def _length_key(length: Length) -> tuple[float, ...]:
    """Returns a key that sorts by training examples, and then by epochs, total examples or steps."""
    return (
        length.train_examples or float("inf"),  # None is the whole training set
        length.epochs or 0,
        length.total_examples or 0,
        length.steps or 0,
    )


def _group_of(path: Path) -> str:
    """Returns the group of a file in runs/GROUP/NAME."""
    return path.parts[-3]


def _read(path: Path) -> Record:
    """Reads a record, and checks that it has today's settings and the seed in its name."""
    record = records.read(path)
    mismatched_names = (record.settings.keys() - numerics.STANDARD) ^ set(names_of("result"))
    if mismatched_names:
        raise ValueError(
            f"{path} is from another version: it lacks or adds the settings "
            f"{', '.join(sorted(mismatched_names))}. Move it elsewhere to run it again"
        )
    if path.name != f"seed-{record.settings['seed']}.json":
        raise ValueError(
            f"{path} holds the run of seed {record.settings['seed']}: rename it, or move it elsewhere"
        )
    return record


def _runs_in(path: Path) -> dict[Path, Record]:
    """Reads a record, the run in a directory, or all finished runs below a folder."""
    if path.is_file():
        return _runs_in(path.parent) if path.name == "result.json" else {path: _read(path)}
    run = RunDirectory(path)
    if run.has_config or run.has_result or not path.is_dir():
        return {path / "result.json": run.read_result()}
    files = files_below(path, follows_links=True)
    by_path = {file: _read(file) for file in files if file.match("seed-*.json")}
    # A table's kept model is a run directory too, and must not count beside its record. `model_path`
    # needs a path as deep as RESULTS/runs/GROUP/NAME/seed-N.json.
    kept_models = {model_path(file.absolute()) for file in by_path if len(file.absolute().parts) > 4}
    run_folders = [file.parent for file in files if file.name == "config.json"]
    for folder in run_folders:
        if RunDirectory(folder).has_result:
            if folder.absolute() not in kept_models:
                by_path.update(_runs_in(folder))
        elif exists(folder / "metrics.jsonl"):
            progress.warning(f"{folder} has not finished, and is left out")
    if not by_path:
        raise ValueError(f"{path} holds no finished run of `table` or `train`")
    return by_path


def _record_paths(directory: Path) -> list[Path]:
    """Returns the paths of all records, sorted by folder and seed.

    Raises:
      ValueError: a record is at the wrong depth, as after copying `runs` into `runs`. It could
        count twice.
    """
    runs = directory / "runs"
    files = files_below(runs, follows_links=True) if exists(runs) else []
    paths = [path for path in files if path.match("seed-*.json")]
    for path in paths:
        if len(path.relative_to(runs).parts) != 3:
            raise ValueError(f"{path} is misplaced: records belong in {runs}/GROUP/RUN/seed-N.json")
    # The name's length puts seed-2 before seed-10.
    return sorted(paths, key=lambda path: (str(path.parent), len(path.name), path.name))
