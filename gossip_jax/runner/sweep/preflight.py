"""The errors and warnings about a table's runs, which come before the first: a table can take hours."""

import glob
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.run.console import advice
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.migrations.starts import is_outdated
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery import restore
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.claims import Claims
from gossip_jax.runner.sweep.planned_run import PlannedRun
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer.program import Programs
from gossip_jax.runner.trainer.setup import set_up
from gossip_jax.runner.util.messages import log, redirected

Datasets = dict[tuple[Any, ...], tuple[Dataset, Programs]]
"""Each dataset with the programs compiled for it, by `Resolved.source`."""


Errors = list[tuple[list[PlannedRun], Exception]]
"""Seeds of a row, with the reason why they cannot start or resume."""


def check(
    missing: Sequence[PlannedRun],
    finished: Mapping[PlannedRun, Record],
    results: Path,
    datasets: Datasets,
    claims: Claims,
) -> tuple[list[str], Errors]:
    """Returns the warnings and the errors.

    Args:
      missing: runs without a record.
      finished: those with a record.
      results: the results folder.
      datasets: of the missing runs.
      claims: tells which of them other processes train.
    """
    errors, warnings = Errors(), [*_outdated_records(finished, results)]
    rows: dict[tuple[str, str], list[PlannedRun]] = {}
    for run in missing:
        rows.setdefault((run.group, run.name), []).append(run)
    for seeds in rows.values():
        try:
            setup = set_up(seeds[-1].config, *datasets[seeds[-1].config.source])
            if seeds[-1].choice and not setup.has_validation:
                raise ValueError(
                    "the data has no validation set, and its test set must not choose among tuned "
                    "values: give it one, as in Dataset(validation=...)"
                )
            warnings += [f"{seeds[-1].label}: {warning}" for warning in advice.warnings(setup)]
        except Exception as error:
            errors.append((seeds, error))
            continue
        for run in seeds:
            try:
                _try_resuming(run, results, datasets)
            except Exception as error:  # another process may have deleted a checkpoint as it was read
                if not (claims.is_taken(run.claims(results)) or run.has_record(results)):
                    errors.append(([run], error))
    return warnings, errors


def _try_resuming(run: PlannedRun, results: Path, datasets: Datasets) -> None:
    """Raises ValueError or OSError if a run has checkpoints that it cannot use."""
    if (checkpoints := run.checkpoints(results)).positions():
        setup = set_up(run.config, *datasets[run.config.source])
        with redirected(log, lambda text: None):  # the run itself warns
            restore.latest([Journal(setup, checkpoints)])


def _outdated_records(finished: Mapping[PlannedRun, Record], results: Path) -> Iterator[str]:
    """Yields a warning for each protocol whose records are from an earlier revision of it."""
    outdated: dict[tuple[str, str], set[str]] = {}
    for run, record in finished.items():
        if is_outdated(record.settings, record.provenance):
            outdated.setdefault((run.config.communication.protocol, run.group), set()).add(run.name)
    for (protocol, group), names in outdated.items():
        yield (
            f"{protocol} was changed after these runs: {', '.join(sorted(names))}. To run them again, "
            f"move their folders out of {results / 'runs' / group}"
        )


def left_behind(table: Table, results: Path) -> Iterator[str]:
    """Yields a warning for each earlier group of a table that has unfinished runs."""
    for copy in table_file.copies(results):
        is_earlier = copy.stem == table.name and copy.parent.name != table.group
        begun = glob.iglob("*/seed-*[0-9]/[0-9]*", root_dir=results / "checkpoints" / copy.parent.name)
        if is_earlier and any(begun):
            yield (
                f"an earlier version of {table.name} has unfinished runs, which are kept apart. To "
                f"continue them as they began: gossip-jax table {shlex.quote(str(copy))} --out "
                f"{shlex.quote(str(results))}, with the flags that they had"
            )
