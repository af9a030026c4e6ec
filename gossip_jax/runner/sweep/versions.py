"""Finds the stored runs of each row as it is now, and sets aside those of other code or data.

A run's *identity* holds the digests of the code and the data that it depends on. Its *provenance* has
an entry for each time that it started or resumed. A *choice* is one point of a row's tuning grid.

A row's `version` is a part of its folders' names. It is chosen by comparing the identities that the
folders hold, so that an upgrade, which may change every digest, never restarts a row by itself.
"""

import contextlib
import dataclasses
import functools
import itertools
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved, resolve, typed, user_objects
from gossip_jax.runner.storage import changes, records
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.checkpoints import WHOLE, Checkpoints
from gossip_jax.runner.storage.migrations.runs import is_outdated
from gossip_jax.runner.storage.migrations.settings import describe_kept, kept_defaults, upgrade
from gossip_jax.runner.storage.recovery.parent_run import ParentCheckpoint
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.backlog import Datasets
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.respelling import respelled
from gossip_jax.runner.sweep.table import LENGTH_IN_NAME, Length, Row, Table, digest
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

_VERSIONED = re.compile(r"(.*)-([0-9a-f]{8})")  # a folder's stem and its version
_PER_RUN_SETTINGS = ("seed", "epochs", "steps", "total_examples", "eval_every")
"""The settings in which the runs of one row may differ."""


class _StoredRun(NamedTuple):
    """A finished or unfinished run in one of a row's folders."""

    config: Resolved  # the row's present settings, with this run's seed, length, choice and defaults
    kept: dict[str, Any]  # the earlier defaults with which it began
    settings: Mapping[str, Any]
    provenance: Sequence[changes.Start]
    record: Path | None  # None if the run is unfinished
    has_other_parent: bool = False  # whether it started from another run than the row does now


class Matcher:
    """Gives the rows of tables their versions.

    Attributes:
      datasets: the datasets that it has read, for the runs to use.
      warnings: about the stored runs that are set aside, or that keep earlier defaults.
    """

    def __init__(self, options: SweepOptions):
        self.datasets: Datasets = {}
        self.warnings: list[str] = []
        self._options = options
        self._absent_datasets: set[object] = set()  # the `data_key`s whose data is not on this machine
        # By `data_key`, a function that loads the task's frozen parameters once and then holds them.
        self._frozen: dict[object, Callable[[], PyTree]] = {}

    def matched(self, table: Table, labels: Collection[str] | None = None) -> Table:
        """Returns the table with each row's version and earlier defaults.

        `labels` are the rows that the command is to train; None means all. Only those get a first
        version, or the earlier defaults that their stored runs of the wanted length keep.

        Raises:
          ValueError: a record is damaged; or a row among `labels` cannot be compared with its runs.
          OSError: a record cannot be read or written.
        """
        out = self._options.out
        rows: list[Row] = []
        labels_by_note: dict[str, list[str]] = {}
        folders = _folders_by_stem(table, out)
        latest_versions = table_file.stored_versions(table, out)
        table = respelled(table, _first_runs(out, table.group, folders))
        for row in table.rows:
            row = dataclasses.replace(row, version="")
            runs_by_version = self._stored_runs(table, row, folders)
            is_selected = labels is None or row.label in labels
            if is_selected and row.config["init_from"]:
                table_so_far = dataclasses.replace(table, rows=(*rows, row))
                for version, runs in runs_by_version.items():
                    runs_by_version[version] = [
                        self._with_parent_compared(table_so_far, row, run) for run in runs
                    ]
            version, note = self._version(
                row, runs_by_version, latest_versions.get(row.label), is_selected
            )
            config = self._options.config_of(row) if is_selected else row.config
            length = Length.of(config) if is_selected else None  # None matches no run
            runs = [
                run for run in runs_by_version.get(version, ()) if Length.of(run.settings) == length
            ]
            earlier_defaults = {name: value for run in runs for name, value in run.kept.items()}
            rows.append(dataclasses.replace(row, version=version, kept=tuple(earlier_defaults.items())))
            starts = [start for run in runs for start in run.provenance]
            for text in (note, describe_kept(earlier_defaults, config, starts)):
                if text:
                    labels_by_note.setdefault(text, []).append(row.short_label)
        for text, noted_labels in labels_by_note.items():
            if len(rows) > 1 and len(noted_labels) == len(rows):
                self.warnings.append(f"all rows: {text}")
            else:
                self.warnings.append(f"{', '.join(noted_labels)}: {text}")
        self._frozen.clear()
        return dataclasses.replace(table, rows=tuple(rows))

    def num_steps(self, config: Resolved) -> int | None:
        """Returns the length of a run, or None if it depends on data that cannot be read now."""
        if config["steps"] is not None:
            return config["steps"]
        with contextlib.suppress(ValueError, OSError):  # The row's runs report that error.
            identity = self._identity(self._options.placed(config))
            if identity is not None:
                return identity.data.batches.num_steps
        return None

    def _with_parent_compared(self, table: Table, row: Row, run: _StoredRun) -> _StoredRun:
        """Returns a stored run with `has_other_parent` set, if the row now starts from elsewhere.

        If `init_from` names a row of the table, the names of the parents' folders are compared. If it
        has paths, the checkpoint that is there now is compared with the one that the run started from.
        """
        planned_parent = self._options.parent_run(table, row, run.config["seed"])
        if planned_parent is not None:
            stored_folder = Path(run.provenance[0]["started_from"]["folder"]).parent.name
            present_folder = planned_parent.record_path(self._options.out).parent.name
            # Only runs of the wanted length are compared. The flags may give the parent row another
            # length too, and the length is part of its folder's name.
            is_comparable = Length.of(run.settings) == Length.of(self._options.config_of(row))
            return run._replace(has_other_parent=is_comparable and stored_folder != present_folder)
        folders = self._options.folders_of(table, row)
        try:
            parent = ParentCheckpoint(Resolved.unchecked(row.config, init_folders=folders))
        except ValueError, OSError:  # The parent may have been deleted since.
            return run
        origin = run.config["origin"]
        return run._replace(has_other_parent=(parent.run, parent.step) != (origin.run, origin.step))

    def _version(
        self, row: Row, stored: Mapping[str, list[_StoredRun]], latest: str | None, is_selected: bool
    ) -> tuple[str, str]:
        """Returns the version that a row has now, and a note on how it differs from its latest runs.

        That is the latest version if its runs fit the row, or else an earlier one whose runs do, or
        else a new one. If no change is known but some parts cannot be compared, the latest version
        stays. The note is empty if nothing differs.

        Args:
          row: the row, without a version.
          stored: the row's stored runs, by version.
          latest: the version with which the row was last run, if the table's copy records it.
          is_selected: whether the command is to train this row.

        Raises:
          ValueError: a selected row cannot be compared, and `--accept-changes` is not given.
        """
        if not stored:
            version = self._new_version(row, taken_versions=()) if is_selected else ""
            return version, ""
        if latest is None or latest not in stored:
            latest = max(
                stored, key=lambda name: max(run.provenance[-1]["began"] for run in stored[name])
            )
        differences = Changes.of_all(self._changes(run) for run in stored[latest])
        if not differences:
            return latest, ""
        for version, runs in stored.items():
            if version != latest and not any(self._changes(run) for run in runs):
                return version, f"{differences} since the last runs, and earlier ones that fit are used"
        if differences.changed:
            note = f"{differences}. The runs from before are not used, but stay in {self._options.out}"
            return self._new_version(row, stored.keys()), note + differences.hint
        # Nothing is known to have changed, but some parts cannot be compared.
        if is_selected:
            if not self._options.accept_changes:
                otherwise = f"train anew with another {flag('out')} or group"
                raise ValueError(differences.refusal(f"row {row.label}", otherwise))
            for run in stored[latest]:
                self._record_acceptance(run)
        return latest, f"{differences}. The stored runs are used"

    def _record_acceptance(self, run: _StoredRun) -> None:
        """Notes in a finished run's record that `--accept-changes` has accepted its differences."""
        if run.record is None:
            return
        differences = self._changes(run)
        if not differences:
            return
        identity = self._traced_identity(run.config)
        if identity is not None:
            record = changes.accepted_later(records.read(run.record), differences, identity)
            records.write(run.record, record)

    def _new_version(self, row: Row, taken_versions: Collection[str]) -> str:
        """Returns a version for a row that no stored runs match.

        It is a digest of the row's identity, so processes with other code choose another. The first
        version of a row with a published dataset and no code of the user's is empty.
        """
        config = self._options.placed(row.config)
        is_published = registry.is_published(
            config.data.task, config.data.dataset, config.data.text_file
        )
        has_user_code = any(
            user_objects.names_user_code(config[name]) for name in user_objects.SETTINGS
        )
        if is_published and not has_user_code and not taken_versions:
            return ""
        parts = None
        identity = self._traced_identity(config)
        if identity is not None:
            parts = [
                changes.described(identity)["parts"],
                identity.data.first_batches(),
                identity.about.get("sha256"),
                config["task_info"],
            ]
        version = digest(repr(parts))
        # The digest covers only the first choice of the row's grid. So it may be that of stored runs
        # which differ in another choice.
        while version in taken_versions:
            version = digest(version)
        return version

    def _changes(self, run: _StoredRun) -> Changes:
        """Returns how the row's present code and data differ from those of a stored run."""
        if run.has_other_parent:
            return Changes(("run that it starts from",))
        # An identity holds the protocol's revision too, but this also covers a run that stored none.
        if is_outdated(run.settings, run.provenance):
            return Changes(("built-in task or protocol",))
        if _has_other_info(run):
            return Changes(("task's metrics or defaults",))
        try:
            identity = self._identity(run.config)
            if identity is None:  # Without its published dataset, the run counts as unchanged.
                return Changes()
            return changes.since(run.provenance, identity, range(run.config["workers"]), any_order=True)
        except (ValueError, OSError) as error:
            return changes.unreadable(error)

    def _identity(self, config: Resolved) -> Identity | None:
        """Returns the identity of a run, or None if its published dataset is not on this machine.

        The dataset is read only once. Raises ValueError or OSError.
        """
        dataset_key = config.data_key
        if dataset_key not in self.datasets:
            if dataset_key in self._absent_datasets:
                return None
            log.info(f"reading {config.task.name}")
            dataset = changes.load(config)
            if dataset is None:
                self._absent_datasets.add(dataset_key)
                return None
            self.datasets[dataset_key] = dataset, Programs(dataset)
        dataset, programs = self.datasets[dataset_key]
        frozen = self._frozen.setdefault(dataset_key, functools.cache(config.task.frozen))
        return Identity(config, dataset, frozen, programs.digests)

    def _traced_identity(self, config: Resolved) -> Identity | None:
        """Returns the computed identity of a run, or None if its data is absent or its task fails.

        The row's runs then report the failure, and the other rows can still train.
        """
        try:
            identity = self._identity(config)
            if identity is not None:
                # An identity is computed lazily, so these calls make a faulty task fail here.
                changes.described(identity)
                identity.data.first_batches()
        except ValueError, OSError:
            return None
        return identity

    def _stored_runs(
        self, table: Table, row: Row, folders: Mapping[str, list[tuple[str, str]]]
    ) -> dict[str, list[_StoredRun]]:
        """Returns the runs of all lengths and choices that have the row's names, by their version.

        `folders` is the result of `_folders_by_stem`.
        """
        if not folders:
            return {}
        runs_by_version: dict[str, list[_StoredRun]] = {}
        for choice in row.choices:
            chosen = row.at(choice)
            config = self._options.placed(chosen.config)
            for stem in {LENGTH_IN_NAME.sub("", name) for name in chosen.names(config)}:
                for version, folder in folders.get(stem, ()):
                    for settings, provenance, record in _runs_in(
                        self._options.out, table.group, folder
                    ):
                        run = _describe_stored_run(config, settings, provenance, record)
                        runs_by_version.setdefault(version, []).append(self._with_present_reader(run))
        return runs_by_version

    def _with_present_reader(self, run: _StoredRun) -> _StoredRun:
        """Returns a run of `Reader.PIECEWISE` with today's reader, if that gives it the same data."""
        if run.kept.get("reader") != Reader.PIECEWISE:
            return run
        config = Resolved.unchecked(run.config, reader=Reader.WHOLE.value)
        kept = {name: value for name, value in run.kept.items() if name != "reader"}
        present = run._replace(config=config, kept=kept)
        return run if self._changes(present) else present


def _describe_stored_run(
    config: Resolved,
    settings: Mapping[str, Any],
    provenance: Sequence[changes.Start],
    record: Path | None,
) -> _StoredRun:
    """Combines a row's present `config` with the stored `settings` that are particular to one run."""
    kept = kept_defaults(config, settings)
    if kept:
        config = resolve(config.replace(**kept))
    per_run = {name: settings[name] for name in _PER_RUN_SETTINGS}
    config = Resolved.unchecked(config, **per_run, origin=typed("origin", settings["origin"]))
    return _StoredRun(config, kept, settings, provenance, record)


def _has_other_info(run: _StoredRun) -> bool:
    """Returns whether the task has other metrics now, or another default that the run would get."""
    stored_info = typed("task_info", run.settings["task_info"])
    present_info = run.config["task_info"]
    if stored_info is None or present_info is None:
        return stored_info != present_info
    differing_defaults = set(stored_info.defaults) ^ set(present_info.defaults)
    # A default does not matter if the row sets that setting itself.
    edited = {name for name, _ in differing_defaults} - run.config.named
    return stored_info.scored != present_info.scored or bool(edited)


def _folders_by_stem(table: Table, out: Path) -> dict[str, list[tuple[str, str]]]:
    """Returns the version and the name of each folder of a table's group, by the name's stem.

    The stem is what precedes the version and the length. A name with eight hexadecimal digits before
    its length is listed twice, with and without a version, since those digits may belong to a setting.
    """
    names: set[str] = set()
    for parent in (out / "runs" / table.group, out / "checkpoints" / table.group):
        if parent.is_dir():
            names.update(os.listdir(parent))
    suffixes = {row.suffix for row in table.rows}
    by_stem: dict[str, list[tuple[str, str]]] = {}
    for name in sorted(names):
        stem = LENGTH_IN_NAME.sub("", name)
        by_stem.setdefault(stem, []).append(("", name))
        match = _VERSIONED.fullmatch(stem)
        # A row's `suffix` has eight hexadecimal digits too, but is part of the stem.
        if match and match[2] not in suffixes:
            by_stem.setdefault(match[1], []).append((match[2], name))
    return by_stem


def _first_runs(
    out: Path, group: str, folders: Mapping[str, list[tuple[str, str]]]
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the name of each of the `folders` that holds a run, with the settings of its first run."""
    for name in sorted({name for versions in folders.values() for _, name in versions}):
        for settings, _, _ in itertools.islice(_runs_in(out, group, name), 1):
            yield name, settings


def _runs_in(
    out: Path, group: str, folder: str
) -> Iterator[tuple[Mapping[str, Any], Sequence[changes.Start], Path | None]]:
    """Yields the settings and provenance of each seed, and its record's path if it has one."""
    record_paths = sorted((out / "runs" / group / folder).glob("seed-*.json"))
    for path in record_paths:
        record = records.read(path)
        yield record.settings, record.provenance, path
    finished = {path.stem for path in record_paths}
    for path in sorted((out / "checkpoints" / group / folder).glob("seed-*[0-9]")):
        if path.name in finished:
            continue
        checkpoints = Checkpoints(path)
        # An unfinished run is described by its newest readable checkpoint. Resuming reports any damage.
        with contextlib.suppress(OSError):
            for position in reversed(checkpoints.positions()):
                with contextlib.suppress(ValueError, KeyError, TypeError):
                    notes = checkpoints.notes(position, WHOLE)
                    yield upgrade(notes["settings"]), changes.starts_in(notes), None
                    break
