"""Keeps a table from comparing rows that differ unnoticed in their optimizers or their amount of data.

Some protocols have their own default learning rate and momentum, and the default outer optimizer
depends on the number of periods. That suits a single run, but in a table a difference between rows
would then be that of their optimizers.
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

_OF_THE_OPTIMIZER = ("optimizer", "learning_rate", "momentum", "clip")

_Steps = Callable[[Resolved], int | None]
"""Returns the length of a run, if it is known."""


def require_equal_data(rows: Sequence[Row], options: SweepOptions) -> None:
    """Raises ValueError if the values that a row tunes would train on different amounts of data."""
    for row in rows:
        tuned = {name for name, values in row.grid if values[1:]} & {"participation", "batch_size"}
        if not tuned:
            continue
        config = options.config_of(row)
        is_in_steps = config["steps"] is not None and config["total_examples"] is None
        total = config["total_examples"]
        for size in dict(row.grid)["batch_size"] if total and "batch_size" in tuned else ():
            if total > EQUAL_DATA * (total - total % size):
                raise ValueError(
                    f"row {escaping.one_line(row.label)}: a batch_size of {size} would leave out "
                    f"{total % size} of the {total} total_examples: make those a multiple of each value"
                )
        names = tuned if is_in_steps else tuned - {"batch_size"}
        if names:
            remedy = "expand it instead"
            name = max(names)
            if name == "batch_size":
                remedy = f"give the length as total_examples, without {flag('steps')}; or {remedy}"
            raise ValueError(
                f"row {escaping.one_line(row.label)}: {name} cannot be tuned here, since its runs "
                f"would train on different amounts of data: {remedy}"
            )


def require_equal_defaults(table: Table, options: SweepOptions, num_steps: _Steps) -> list[str]:
    """Raises ValueError if a table's rows get different optimizers that it does not name.

    A table that an earlier release began in this results folder may go on, with the returned warning.
    """
    num_steps = functools.cache(num_steps)
    wanted = {row.label: row for row in table.rows}

    def shortened(row: Row) -> int | None:
        return None if options.epochs and row.config["steps"] else num_steps(options.config_of(row))

    unequal = _of_table(table, lambda row: num_steps(row.config))
    if not unequal:
        is_shortened = options.epochs or options.steps or options.train_examples
        if not (is_shortened and (unequal := _of_table(table, shortened))):
            return []
    with contextlib.suppress(KeyError, ValueError):  # it had other rows, or there is no copy
        copy = table_file.read_copy(table_file.copy_path(table, options.out))
        if _of_table(copy, lambda row: row.config["steps"] or num_steps(wanted[row.label].config)):
            return [f"{unequal}. The table began so with an earlier release, and continues"]
    raise ValueError(
        f"table {table.name}: {unequal}. Give values in [settings] or in each row; a list, as in "
        f"learning_rate = [0.01, 0.1], tunes each row"
    )


def unequal_defaults(runs: Sequence[tuple[Row, Mapping[str, Any]]]) -> str:
    """Describes the optimizer's settings whose defaults differ between rows of one task; else "".

    The outer optimizer of a branch does not count, since that follows its source's.

    Args:
      runs: each row at one of its choices, with any settings in which its stored runs differ from it.
    """
    has_own = any(row.config.spec.defaults.keys() & _OF_THE_OPTIMIZER for row, _ in runs)
    labels: dict[tuple[str, str], dict[object, str]] = {}  # by setting and task, then by value
    for row, stored in runs:
        config = row.config
        skipped = config.named | config.unused
        if config.spec.defaults.get("momentum") == 0:  # the protocol's own replaces the optimizer's
            skipped |= {"momentum"}
        keys = [(name, repr(config.task.defaults)) for name in _OF_THE_OPTIMIZER * has_own]
        keys += [
            (name, "")
            for name in outer.open_defaults(config)
            if name in stored and not config["init_from"]
        ]
        for key in (key for key in keys if key[0] not in skipped):
            value = stored.get(key[0], config[key[0]])
            label = row.label + f" with period {config['period']}" * ("period" in dict(row.grid))
            labels.setdefault(key, {}).setdefault(value, escaping.one_line(label))
    found = [
        f"{name} is " + " and ".join(f"{value} in {label}" for value, label in by_value.items())
        for (name, _), by_value in labels.items()
        if len(by_value) > 1
    ]
    return f"the rows get different optimizers by default: {'; '.join(found)}" if found else ""


def _of_table(table: Table, num_steps: Callable[[Row], int | None]) -> str:
    rows = [row.at(one) for row in table.rows for one in row.choices]
    is_open = [bool(outer.open_defaults(row.config)) for row in rows]
    runs = list[tuple[Row, dict[str, Any]]]()
    for row, derives in zip(rows, is_open, strict=True):
        steps = num_steps(row) if derives and sum(is_open) > 1 else None
        runs.append((row, (outer.derive(row.config, steps) if steps else {}) | dict(row.kept)))
    return unequal_defaults(runs)
