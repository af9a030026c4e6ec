"""`PlannedRun`: one run of a table, with the places of its record and checkpoints.

A row's *grid* holds the values that it tunes, and a *choice* is one combination of them. A *claim* is
the file by which a process reserves a run. `results` is always the results folder.
"""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from gossip_jax.runner.config import Resolved, outer, resolve
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.migrations.settings import kept_defaults
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.util import numerics
from gossip_jax.runner.util.files import exists

Key = tuple[str, str, int]
"""The group, name and seed of a run. Runs with equal keys have the same record."""


class PlannedRun(NamedTuple):
    """One seed of one row, with one choice from its grid."""

    label: str  # the label of its row
    group: str  # the folder of its table
    name: str  # the folder of its record, shared by all seeds
    config: Resolved
    choice: str = ""  # the values from the grid, for progress messages
    old_names: tuple[str, ...] = ()  # other folders that may hold its record
    parent_record: Path | None = None  # the record of the run in its table that it starts from
    is_parent: bool = False  # whether other rows start from it
    short_label: str = ""  # the method and the size of its row, for progress messages

    @property
    def seed(self) -> int:
        """The seed of the run."""
        return self.config.training.seed

    @property
    def key(self) -> Key:
        """Identifies the run in a results folder."""
        return self.group, self.name, self.seed

    def record_path(self, results: Path) -> Path:
        """Returns the path of its record, which exists once it has finished."""
        names = (self.name, *self.old_names)
        paths = [records.path_of(results, self.group, name, self.seed) for name in names]
        for path in paths:
            if os.path.lexists(path):
                return path
        return paths[0]

    def has_record(self, results: Path) -> bool:
        """Returns whether it is known to have finished."""
        return os.path.exists(self.record_path(results))

    def claims(self, results: Path) -> Path:
        """Returns the folder of its claims, beside that of its checkpoints."""
        return results / "checkpoints" / self.group / self.name / f"seed-{self.seed}.claims"

    def checkpoints(self, results: Path) -> Checkpoints:
        """Returns its checkpoints, which are kept until it has finished."""
        return Checkpoints(results / "checkpoints" / self.group / self.name / f"seed-{self.seed}")

    def logs(self, results: Path) -> Path:
        """Returns the folder for `--log`."""
        return results / "logs" / self.group / self.name / f"seed-{self.seed}"

    def record(self, results: Path) -> Record | None:
        """Returns its record, or None if it has not finished.

        Raises:
          ValueError: the record is damaged, or has other settings.
          OSError: it cannot be read.
        """
        path = self.record_path(results)
        if not exists(path):
            return None
        record = records.read(path)
        expected = expected_settings(self.config, record.settings) | numerics.unusual()
        records.require_equal(path, record.settings, expected)
        factory_arguments.require_same(self.config, record.settings, path)
        return record


def model_path(record: Path) -> Path:
    """Returns the run directory with the model of a table's record, which exists if that was kept."""
    results = record.parents[3]  # The record is RESULTS/runs/GROUP/NAME/seed-N.json.
    group, name = record.parts[-3:-1]
    return results / "models" / group / name / record.stem


def expected_settings(config: Resolved, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that a `stored` run must have to count as a run of `config`.

    The stored run may differ in:

    - `on_nan`, which the report marks;
    - `origin` and `task_info`, which `versions.py` compares;
    - settings that the run does not read, or that only a user's code can compare;
    - defaults of an earlier release, which it keeps.
    """
    may_differ = ("on_nan", "origin", "task_info", *config.left_to_factories)
    expected = config.settings() | {name: stored[name] for name in may_differ}
    earlier_defaults = kept_defaults(config, stored) | outer.derived_earlier(config, stored)
    expected.update(earlier_defaults)
    different = {name for name, value in stored.items() if expected.get(name, value) != value}
    if different:  # Resolving is slow, so it is done only if needed.
        unused = resolve(config.replace(**earlier_defaults)).unused
        for name in different & unused:
            expected[name] = stored[name]
    return expected


def distinct(runs: Iterable[PlannedRun]) -> list[PlannedRun]:
    """Returns the runs without duplicates: tables of one group share their runs.

    Raises:
      ValueError: two runs with different settings would have the same record.
    """
    by_key: dict[Key, PlannedRun] = {}
    for run in runs:
        first = by_key.setdefault(run.key, run)
        if first is run:
            continue
        # A record serves every --on-nan, unless a worker diverged.
        comparable = run.config.replace(on_nan=first.config.faults.on_nan)
        if first.config.settings() != comparable.settings():
            raise ValueError(
                f"the rows {first.label} and {run.label} of {run.group} are both called {run.name}, "
                f"but their settings differ: set what differs in the rows, not in [settings]"
            )
    return list(by_key.values())
