"""Keeps a table from comparing protocols that would get different optimizers by default.

Some protocols have their own default learning rate and momentum. That suits a single run, but in a
table a difference between rows would then be that of their optimizers.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.util import escaping

_OF_THE_OPTIMIZER = ("optimizer", "learning_rate", "momentum", "clip")


def require_equal_defaults(table: Table, results: Path) -> list[str]:
    """Raises ValueError if a table's rows get different optimizers that it does not name.

    A table that an earlier release began in this results folder may go on, with the returned warning.
    """
    if not (unequal := _of_table(table)):
        return []
    try:
        has_begun = bool(_of_table(table_file.read_copy(table_file.copy_path(table, results))))
    except ValueError:  # there is no copy
        has_begun = False
    if has_begun:
        return [f"{unequal}. The table began so with an earlier release, and continues"]
    raise ValueError(
        f"table {table.name}: {unequal}. Give values in [settings] or in each row; a list, as in "
        f"learning_rate = [0.01, 0.1], tunes each row"
    )


def unequal_defaults(runs: Sequence[tuple[Row, Mapping[str, Any]]]) -> str:
    """Describes the optimizer's settings whose defaults differ between rows of one task; else "".

    Args:
      runs: each row at one of its choices, with any settings in which its stored runs differ from it.
    """
    if not any(row.config.spec.defaults.keys() & _OF_THE_OPTIMIZER for row, _ in runs):
        return ""
    labels: dict[tuple[str, str], dict[object, str]] = {}  # by setting and task, then by value
    for row, stored in runs:
        config = row.config
        skipped = config.named | config.unused
        if config.spec.defaults.get("momentum") == 0:  # the protocol's own replaces the optimizer's
            skipped |= {"momentum"}
        for name in (name for name in _OF_THE_OPTIMIZER if name not in skipped):
            by_value = labels.setdefault((name, repr(config.task.defaults)), {})
            by_value.setdefault(stored.get(name, config[name]), escaping.one_line(row.label))
    found = [
        f"{name} is " + " and ".join(f"{value} in {label}" for value, label in by_value.items())
        for (name, _), by_value in labels.items()
        if len(by_value) > 1
    ]
    return f"the rows get different optimizers by default: {'; '.join(found)}" if found else ""


def _of_table(table: Table) -> str:
    return unequal_defaults(
        [(row.at(one), dict(row.kept)) for row in table.rows for one in row.choices]
    )
