"""Chooses each row's hyperparameters from its grid, by the last validation score."""

import math
from collections.abc import Iterable, Mapping

from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.table import Choice, Row, Table
from gossip_jax.runner.tasks.metric import Metric

SEED = 0
"""The seed of the tuning runs. The other seeds are run with the best choice only."""


def scores(table: Table, row: Row, records: Iterable[Record]) -> dict[Choice, float]:
    """Returns the last validation score of each choice that has a record.

    Raises:
      ValueError: a record is from a release that did not measure the table's `chosen_by` score.
    """
    name, found = f"validation_{table.metric.name}_{table.chosen_by}", {}
    for record in records:
        choice, last = row.choice_of(record.settings), record.metrics[-1].scores
        if row.grid and name not in last:
            raise ValueError(
                f"table {table.name}: the run of {row.label} with {row.tuned_values(choice)} has no "
                f"{name} to choose by: move its record elsewhere to run it again, or give the table "
                f"another group"
            )
        found[choice] = table.metric.or_worst(last.get(name, math.nan))
    return found


def best(metric: Metric, scores: Mapping[Choice, float]) -> Choice:
    """Returns the choice with the best score; in a tie, the one with the lowest values."""
    ordered = sorted(scores, key=lambda choice: [(isinstance(one, str), one) for one in choice])
    return metric.best(ordered, key=lambda choice: scores[choice])
