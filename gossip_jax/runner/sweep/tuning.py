"""Settings of which a table gives several values: validation chooses, for each row."""

import math
from collections.abc import Iterable, Mapping

from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.rows import Choice, Row, Table
from gossip_jax.runner.tasks.metric import Metric

SEED = 0
"""Of the runs that choose; the other seeds are run with what was chosen."""


def scores(table: Table, row: Row, records: Iterable[Record]) -> dict[Choice, float]:
    """How each choice of a row did in the last validation of its run, by what the table goes by.

    Raises:
      ValueError: a run was made before that was measured.
    """
    name, found = f"validation_{table.metric.name}_{table.chosen_by}", {}
    for record in records:
        choice, last = row.choice_of(record.settings), record.metrics[-1].scores
        if row.grid and name not in last:
            raise ValueError(
                f"table {table.name}: {row.label} was run with {row.named(choice)} before there was a "
                f"{name} to choose by: move its record elsewhere to have it run again, or give the "
                f"table another group"
            )
        found[choice] = table.metric.or_worst(last.get(name, math.nan))
    return found


def best(metric: Metric, scores: Mapping[Choice, float]) -> Choice:
    """The choice that validated best; of several, that with the lowest values."""
    return metric.best(sorted(scores), key=lambda choice: scores[choice])
