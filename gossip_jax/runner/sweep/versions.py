"""Finds the stored runs that belong to each row as it is now. Those of other code or data stay apart.

A row's `version` is a part of its folders' names. It is chosen by comparing the identities that the
folders hold, so that an upgrade, which may change every digest, never starts a row anew by itself.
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
from gossip_jax.runner.storage.recovery.parent_run import Source
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.backlog import Datasets
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.respelling import respelled
from gossip_jax.runner.sweep.table import LENGTH_IN_NAME, Length, Row, Table, digest
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.programs.program import Programs
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

_VERSIONED = re.compile(r"(.*)-([0-9a-f]{8})")
_OF_EACH_RUN = ("seed", "epochs", "steps", "total_examples", "eval_every")  # a row's runs may differ


class _Stored(NamedTuple):
    """A finished or unfinished run in one of a row's folders."""

    config: Resolved  # the row's present settings, with this run's seed, length, choice and defaults
    kept: dict[str, Any]  # those defaults
    settings: Mapping[str, Any]
    provenance: Sequence[changes.Start]
    record: Path | None
    has_other_source: bool = False  # than the row starts from now


class Matcher:
    """Gives the rows of tables their versions.

    Attributes:
      datasets: those that it has read, for the runs to use.
      warnings: about the stored runs that are set aside, or that keep earlier defaults.
    """

    def __init__(self, options: SweepOptions):
        self.datasets: Datasets = {}
        self.warnings: list[str] = []
        self._options = options
        self._absent = set[object]()
        self._frozen: dict[object, Callable[[], PyTree]] = {}

    def matched(self, table: Table, labels: Collection[str] | None = None) -> Table:
        """Returns the table with each row's version and earlier defaults.

        Raises:
          ValueError: a record is damaged; or a row among `labels` cannot be compared with its runs.
          OSError: a record cannot be read or written.
        """
        out = self._options.out
        rows = list[Row]()
        notes = dict[str, list[str]]()
        folders = _folders(table, out)
        latest = table_file.stored_versions(table, out)
        table = respelled(table, _first_runs(out, table.group, folders))
        for row in table.rows:
            row = dataclasses.replace(row, version="")
            stored = self._stored(table, row, folders)
            is_selected = labels is None or row.label in labels
            if is_selected and row.config["init_from"]:
                so_far = dataclasses.replace(table, rows=(*rows, row))
                for of_version in stored.values():
                    of_version[:] = [self._with_source_compared(so_far, row, one) for one in of_version]
            version, note = self._version(row, stored, latest.get(row.label), is_selected)
            config = self._options.config_of(row) if is_selected else row.config
            length = Length.of(config) if is_selected else None
            runs = [run for run in stored.get(version, ()) if Length.of(run.settings) == length]
            kept = {name: value for run in runs for name, value in run.kept.items()}
            rows.append(dataclasses.replace(row, version=version, kept=tuple(kept.items())))
            starts = [start for run in runs for start in run.provenance]
            for text in filter(None, (note, describe_kept(kept, config, starts))):
                notes.setdefault(text, []).append(row.label)
        for text, named in notes.items():
            labelled = "all rows" if len(named) == len(rows) > 1 else ", ".join(named)
            self.warnings.append(f"{labelled}: {text}")
        self._frozen.clear()
        return dataclasses.replace(table, rows=tuple(rows))

    def num_steps(self, config: Resolved) -> int | None:
        """Returns the length of a run, or None if it depends on data that cannot be read now."""
        with contextlib.suppress(ValueError, OSError):  # its runs report that
            if config["steps"] is None and (found := self._identity(self._options.placed(config))):
                return found.data.batches.num_steps
        return config["steps"]

    def _with_source_compared(self, table: Table, row: Row, run: _Stored) -> _Stored:
        """Notes whether the row now starts from something else than a stored run did."""
        source = self._options.source_run(table, row, run.config["seed"])
        if source:
            # The flags may give both rows another length, which names other folders.
            then = Path(run.provenance[0]["started_from"]["folder"]).parent.name
            now = source.record_path(self._options.out).parent.name
            is_comparable = Length.of(run.settings) == Length.of(self._options.config_of(row))
            return run._replace(has_other_source=is_comparable and then != now)
        folders = self._options.folders_of(table, row)
        try:
            found = Source(Resolved.unchecked(row.config, init_folders=folders))
        except ValueError, OSError:  # it may have been deleted since
            return run
        origin = run.config["origin"]
        return run._replace(has_other_source=(found.run, found.step) != (origin.run, origin.step))

    def _version(
        self, row: Row, stored: Mapping[str, list[_Stored]], latest: str | None, is_selected: bool
    ) -> tuple[str, str]:
        """Returns the version that a row has now, and a note if that is not simply the latest one."""
        if not stored:
            return self._new_version(row, ()) if is_selected else "", ""
        if latest is None or latest not in stored:
            began = {one: max(run.provenance[-1]["began"] for run in stored[one]) for one in stored}
            latest = max(began, key=began.__getitem__)
        found = Changes.of_all(map(self._changes, stored[latest]))
        if not found:
            return latest, ""
        for version, runs in stored.items():
            if version != latest and not any(map(self._changes, runs)):
                return version, f"{found} since the last runs, and earlier ones that fit are used"
        if found.changed:
            aside = f"{found}. The runs from before are not used, but stay in {self._options.out}"
            return self._new_version(row, stored.keys()), aside + found.hint
        if is_selected and not self._options.accept_changes:
            otherwise = f"train anew with another {flag('out')} or group"
            raise ValueError(found.refusal(f"row {row.label}", otherwise))
        for run in stored[latest] if is_selected else ():
            if run.record and (own := self._changes(run)) and (now := self._traced(run.config)):
                records.write(run.record, changes.accepted_later(records.read(run.record), own, now))
        return latest, f"{found}. The stored runs are used"

    def _new_version(self, row: Row, taken: Collection[str]) -> str:
        """Returns a name from the row's identity, which processes with other code will not choose."""
        config = self._options.placed(row.config)
        is_ours = registry.is_published(config.data.task, config.data.dataset, config.data.text_file)
        if is_ours and not (
            taken or any(user_objects.is_own(config[name]) for name in user_objects.SETTINGS)
        ):
            return ""
        parts = None
        now = self._traced(config)
        if now:
            described = changes.described(now)["parts"], now.data.first_batches()
            parts = [*described, now.about.get("sha256"), config["task_info"]]
        version = digest(repr(parts))
        while version in taken:  # it differs in another choice of its grid
            version = digest(version)
        return version

    def _changes(self, run: _Stored) -> Changes:
        if run.has_other_source:
            return Changes(("run that it starts from",))
        if is_outdated(run.settings, run.provenance):  # also if it has no identity
            return Changes(("built-in task or protocol",))
        if _has_other_info(run):
            return Changes(("task's metrics or defaults",))
        try:
            now = self._identity(run.config)
            if now is None:
                return Changes()
            return changes.since(run.provenance, now, range(run.config["workers"]), any_order=True)
        except (ValueError, OSError) as error:
            return changes.unreadable(error)

    def _identity(self, config: Resolved) -> Identity | None:
        """Returns None for a published dataset that is not here. Raises ValueError or OSError."""
        source = config.source
        if source not in self.datasets:
            if source in self._absent:
                return None
            log.info(f"reading {config.task.name}")
            dataset = changes.load(config)
            if dataset is None:
                self._absent.add(source)
                return None
            self.datasets[source] = dataset, Programs(dataset)
        dataset, programs = self.datasets[source]
        frozen = self._frozen.setdefault(source, functools.cache(config.task.frozen))
        return Identity(config, dataset, frozen, programs.digests)

    def _traced(self, config: Resolved) -> Identity | None:
        """Like `_identity`, but None if the task fails. Its runs report that, and spare the others."""
        try:
            now = self._identity(config)
            if now:
                _ = changes.described(now), now.data.first_batches()
        except ValueError, OSError:
            return None
        return now

    def _stored(
        self, table: Table, row: Row, folders: Mapping[str, list[tuple[str, str]]]
    ) -> dict[str, list[_Stored]]:
        """Returns the runs of all lengths and choices that have the row's names, by their version."""
        found: dict[str, list[_Stored]] = {}
        for chosen in map(row.at, row.choices if folders else ()):
            config = self._options.placed(chosen.config)
            for stem in {LENGTH_IN_NAME.sub("", name) for name in chosen.names(config)}:
                for version, folder in folders.get(stem, ()):
                    for settings, starts, path in _runs_in(self._options.out, table.group, folder):
                        kept = kept_defaults(config, settings)
                        begun = resolve(config.replace(**kept)) if kept else config
                        as_run = {name: settings[name] for name in _OF_EACH_RUN}
                        origin = typed("origin", settings["origin"])
                        begun = Resolved.unchecked(begun, **as_run, origin=origin)
                        run = _Stored(begun, kept, settings, starts, path)
                        found.setdefault(version, []).append(run)
        return found


def _has_other_info(run: _Stored) -> bool:
    """Returns whether the task has other metrics now, or another default that the run would get."""
    then = typed("task_info", run.settings["task_info"])
    now = run.config["task_info"]
    if then is None or now is None:
        return then != now
    edited = {name for name, _ in set(then.defaults) ^ set(now.defaults)} - run.config.named
    return then.scored != now.scored or bool(edited)


def _folders(table: Table, out: Path) -> dict[str, list[tuple[str, str]]]:
    """Returns the versions and names of a group's folders, by what precedes version and length."""
    places = (out / kind / table.group for kind in ("runs", "checkpoints"))
    found = dict[str, list[tuple[str, str]]]()
    suffixes = {row.suffix for row in table.rows}
    for name in sorted({name for place in places if place.is_dir() for name in os.listdir(place)}):
        found.setdefault(stem := LENGTH_IN_NAME.sub("", name), []).append(("", name))
        match = _VERSIONED.fullmatch(stem)
        if match and match[2] not in suffixes:
            found.setdefault(match[1], []).append((match[2], name))
    return found


def _first_runs(
    out: Path, group: str, folders: Mapping[str, list[tuple[str, str]]]
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the name of each of `_folders` that holds a run, with the settings of its first."""
    for name in sorted({name for some in folders.values() for _, name in some}):
        for settings, _, _ in itertools.islice(_runs_in(out, group, name), 1):
            yield name, settings


def _runs_in(
    out: Path, group: str, folder: str
) -> Iterator[tuple[Mapping[str, Any], Sequence[changes.Start], Path | None]]:
    """Yields the settings and provenance of each seed, and its record's path if it has one."""
    for path in (paths := sorted((out / "runs" / group / folder).glob("seed-*.json"))):
        record = records.read(path)
        yield record.settings, record.provenance, path
    for path in sorted((out / "checkpoints" / group / folder).glob("seed-*[0-9]")):
        if path.name in {one.stem for one in paths}:
            continue
        checkpoints = Checkpoints(path)
        with contextlib.suppress(OSError):  # resuming reports what cannot be read
            for position in reversed(checkpoints.positions()):
                with contextlib.suppress(ValueError, KeyError, TypeError):
                    notes = checkpoints.notes(position, WHOLE)
                    yield upgrade(notes["settings"]), changes.starts_in(notes), None
                    break
