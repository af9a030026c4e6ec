"""Keeps rows whose scores would leave no room for the others from stretching an axis."""

from collections.abc import Callable, Sequence

import numpy as np

from gossip_jax.runner.report.charts import Axis, Chart, Panel, chart
from gossip_jax.runner.report.results import RowRuns

_FAR = 20  # times the range of the better rows
_MANY = 4  # fewer rows may be close together by chance, so the gap must also be half of their score


def score_chart(
    x: Axis, y: Axis, panels: Callable[[Sequence[RowRuns]], list[Panel]], rows: Sequence[RowRuns]
) -> Chart:
    """Returns a chart of all rows, whose y axis fits those that are not outliers."""
    return chart(x, y, panels(rows), fit_y_to=panels(without_outliers(rows)))


def without_outliers(rows: Sequence[RowRuns]) -> list[RowRuns]:
    """Leaves out a minority of rows that score far worse than the rest, such as a collapsed run."""
    sign = -1 if rows[0].table.metric.is_higher_better else 1
    losses = np.array([sign * runs.scores("mean").mean() for runs in rows])
    ranked = np.sort(losses[np.isfinite(losses)])
    for kept in range(len(ranked) // 2 + 1, len(ranked)):
        worst, gap = ranked[kept - 1], ranked[kept] - ranked[kept - 1]
        if gap > _FAR * (worst - ranked[0]) > 0 and (kept >= _MANY or gap > abs(worst) / 2):
            return [runs for runs, loss in zip(rows, losses, strict=True) if loss <= worst]
    return [*rows]
