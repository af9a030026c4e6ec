"""Finds the rows whose scores would leave no room for the others on an axis."""

from collections.abc import Sequence

import numpy as np

from gossip_jax.runner.report.results import RowRuns

_MIN_KEPT = 4  # fewer rows may be close together by chance
_FAR = 20  # times the range of the better rows


def without_outliers(rows: Sequence[RowRuns]) -> list[RowRuns]:
    """Leaves out a minority of rows that score far worse than the rest, such as a collapsed run."""
    sign = -1 if rows[0].table.metric.is_higher_better else 1
    losses = np.array([sign * runs.scores("mean").mean() for runs in rows])
    ranked = np.sort(losses[np.isfinite(losses)])
    for kept in range(max(_MIN_KEPT, len(ranked) // 2 + 1), len(ranked)):
        worst = ranked[kept - 1]
        if ranked[kept] - worst > _FAR * (worst - ranked[0]) > 0:
            return [runs for runs, loss in zip(rows, losses, strict=True) if loss <= worst]
    return [*rows]
