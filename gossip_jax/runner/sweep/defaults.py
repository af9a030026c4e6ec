"""Keeps a table from comparing rows that differ unnoticed in their optimizers or their amount of data.

Some protocols have their own default learning rate and momentum, and the default outer optimizer
depends on the number of periods. That suits a single run, but in a table a difference between rows
would then stem from their optimizers.

A row's *grid* holds the values that it tunes, and a *choice* is one combination of them. An *open*
default is an option of the outer optimizer that is still to be derived from the run's length. A table's
*copy* is the version stored in the results folder.
"""

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_jax.runner.config import Resolved, outer
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.flag_names import flag

EQUAL_DATA = 1.01
"""The ratio of two runs' examples that still counts as equal data, since batches are whole."""

_OPTIMIZER_SETTINGS = ("optimizer", "learning_rate", "momentum", "clip")

_CountSteps = Callable[[Resolved], int | None]
"""`num_steps(config)` returns the steps of a run, or None if they are unknown."""


def require_equal_data(rows: Sequence[Row], options: SweepOptions) -> None:
    """Raises ValueError if the values that a row tunes would train on different amounts of data."""
    for row in rows:
        varied = {name for name, values in row.grid if len(values) > 1}
        tuned = varied & {"participation", "batch_size"}
        if not tuned:
            continue
        config = options.config_of(row)
        total_examples = config["total_examples"]
        if total_examples and "batch_size" in tuned:
            for batch_size in dict(row.grid)["batch_size"]:
                num_left_out = total_examples % batch_size
                if total_examples > EQUAL_DATA * (total_examples - num_left_out):
                    raise ValueError(
                        f"row {escaping.one_line(row.label)}: a batch_size of {batch_size} would "
                        f"leave out {num_left_out} of the {total_examples} total_examples: make those "
                        "a multiple of each value"
                    )
        is_in_steps = config["steps"] is not None and total_examples is None
        if "participation" in tuned:
            name = "participation"
            remedy = "expand it instead"
        elif is_in_steps:
            name = "batch_size"
            remedy = f"give the length as total_examples, without {flag('steps')}; or expand it instead"
        else:
            continue
        raise ValueError(
            f"row {escaping.one_line(row.label)}: {name} cannot be tuned here, since its runs "
            f"would train on different amounts of data: {remedy}"
        )


def require_equal_defaults(table: Table, options: SweepOptions, num_steps: _CountSteps) -> list[str]:
    """Raises ValueError if a table's rows get different optimizers that it does not name.

    A table that an earlier release began in this results folder may continue, and gets a warning.

    Returns:
      That warning, or an empty list.
    """
    num_steps = functools.cache(num_steps)
    rows_by_label = {row.label: row for row in table.rows}

    def steps_when_shortened(row: Row) -> int | None:
        if options.epochs and row.config["steps"]:  # --epochs cannot shorten such a row
            return None
        return num_steps(options.config_of(row))

    def steps_in_copy(row: Row) -> int | None:
        return row.config["steps"] or num_steps(rows_by_label[row.label].config)

    unequal = _unequal_defaults_of_table(table, lambda row: num_steps(row.config))
    is_shortened = options.epochs or options.steps or options.train_examples
    if not unequal and is_shortened:
        unequal = _unequal_defaults_of_table(table, steps_when_shortened)
    if not unequal:
        return []
    # This release begins no table with unequal defaults, so such a copy is from an earlier one.
    with contextlib.suppress(KeyError, ValueError):  # The copy has other rows, or there is no copy.
        copy = table_file.read_copy(table_file.copy_path(table, options.out))
        if _unequal_defaults_of_table(copy, steps_in_copy):
            return [f"{unequal}. The table began so with an earlier release, and continues"]
    raise ValueError(
        f"table {table.name}: {unequal}. Give values in [settings] or in each row; a list, as in "
        f"learning_rate = [0.01, 0.1], tunes each row"
    )


def unequal_defaults(runs: Sequence[tuple[Row, Mapping[str, Any]]]) -> str:
    """Describes the optimizer's settings whose defaults differ between rows of one task; else "".

    The outer optimizer of a branch does not count, since it follows that of the parent run.

    Args:
      runs: each row at one of its choices, with settings that take the place of the row's: those of a
        stored run, or the defaults that a run will derive or keep. An open default is compared only if
        it is among them.
    """
    has_protocol_defaults = any(
        row.config.spec.defaults.keys() & _OPTIMIZER_SETTINGS for row, _ in runs
    )
    # For each setting and task, the label of the first row that gets each value. Tasks are told apart
    # by the text of their defaults.
    labels: dict[tuple[str, str], dict[object, str]] = {}
    for row, stored in runs:
        config = row.config
        skipped = config.named | config.unused  # A value that the table names is no default.
        if config.spec.defaults.get("momentum") == 0:
            # The protocol's momentum replaces the optimizer's, so a 0 there is no real difference.
            skipped |= {"momentum"}
        compared: list[tuple[str, str]] = []  # keys of `labels`
        if has_protocol_defaults:
            compared.extend((name, repr(config.task.defaults)) for name in _OPTIMIZER_SETTINGS)
        for name in outer.open_defaults(config):
            if name in stored and not config["init_from"]:
                compared.append((name, ""))  # The outer optimizer is compared across all tasks.
        label = row.short_label
        if "period" in dict(row.grid):
            label += f" with period {config['period']}"
        for name, task in compared:
            if name not in skipped:
                label_by_value = labels.setdefault((name, task), {})
                label_by_value.setdefault(stored.get(name, config[name]), escaping.one_line(label))

    differences: list[str] = []
    for (name, _), label_by_value in labels.items():
        if len(label_by_value) > 1:
            values = " and ".join(f"{value} in {label}" for value, label in label_by_value.items())
            differences.append(f"{name} is {values}")
    if not differences:
        return ""
    return f"the rows get different optimizers by default: {'; '.join(differences)}"


def _unequal_defaults_of_table(table: Table, num_steps: Callable[[Row], int | None]) -> str:
    """Returns `unequal_defaults` for all rows of a table, at every choice of their grids."""
    rows = [row.at(choice) for row in table.rows for choice in row.choices]
    has_open_defaults = [bool(outer.open_defaults(row.config)) for row in rows]
    # Counting the steps may read a dataset, so it is done only if several rows derive defaults.
    needs_steps = has_open_defaults.count(True) > 1
    runs: list[tuple[Row, dict[str, Any]]] = []
    for row, is_open in zip(rows, has_open_defaults, strict=True):
        steps = num_steps(row) if is_open and needs_steps else None
        derived = outer.derive(row.config, steps) if steps else {}
        runs.append((row, derived | dict(row.kept)))
    return unequal_defaults(runs)
