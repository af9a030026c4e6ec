"""Plots of training curves. Each takes rows of one table, and returns None if nothing applies."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.report import colors, labels, volumes
from gossip_jax.runner.report.charts import Axis, Chart, Numbers, Panel, Series, chart
from gossip_jax.runner.report.outliers import score_chart, without_outliers
from gossip_jax.runner.report.results import RowRuns, grouped

_MAX_BANDS = 8  # more would hide the lines
_ROUNDING = 1e-4  # a consensus distance below this is rounding error


class Curve(NamedTuple):
    """A line, with the lower and the upper edge of its band."""

    x: np.ndarray
    y: np.ndarray
    band: tuple[Numbers, Numbers] = ((), ())


def score_over_steps(rows: Sequence[RowRuns]) -> Chart:
    """Plots the validation score; with few rows, also that of the worst and the best worker."""
    has_bands = len(rows) <= _MAX_BANDS
    y = Axis(f"validation {rows[0].table.metric.heading}", limits=late_range(rows, has_bands))
    return chart(Axis("steps"), y, _panels(rows, lambda runs: score_curve(runs, has_bands)))


def score_curve(runs: RowRuns, has_band: bool) -> Curve:
    """Returns the mean, worst and best worker's validation score, each averaged over seeds."""
    mean, low, high = (validation_scores(runs, of).mean(axis=0) for of in ("mean", "min", "max"))
    return Curve(_steps(runs), mean, (low, high) if has_band else ((), ()))


def late_range(rows: Sequence[RowRuns], has_bands: bool) -> tuple[float, float]:
    """Returns limits that fit the last four fifths of `score_curve`, without the worst 2%.

    All runs start far off, which would leave no room for their differences.
    """
    curves = [score_curve(runs, has_bands) for runs in without_outliers(rows)]
    late = np.concatenate(
        [
            np.asarray(values)[one.x >= one.x[-1] / 5]
            for one in curves
            for values in (one.band if has_bands else [one.y])
        ]
    )
    late = late[np.isfinite(late)]
    shown = (0.02, 1) if rows[0].table.metric.is_higher_better else (0, 0.98)
    bottom, top = np.quantile(late, shown) if len(late) else (0.0, 0.0)
    margin = 0.05 * (top - bottom)
    return bottom - margin, top + margin


def score_over_bytes(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots the validation score, with its deviation over seeds, over the bytes so far."""
    volume = volumes.of_plot(rows)

    def curve(runs: RowRuns) -> Curve:
        sent = _history(runs, volume.key).mean(axis=0) / 1e6
        scores = validation_scores(runs, "mean")
        mean, deviation = scores.mean(axis=0), scores.std(axis=0, ddof=len(scores) > 1)
        return Curve(np.where(sent > 0, sent, np.nan), mean, (mean - deviation, mean + deviation))

    sending = [runs for runs in rows if (runs.values("bytes_sent_per_worker") > 0).all()]
    if not sending:
        return None
    x = Axis(f"MB {volume.word} by a worker so far (log scale)", is_log=True)
    y = Axis(f"validation {rows[0].table.metric.heading}")
    return score_chart(x, y, lambda rows: _panels(rows, curve), sending)


def distance_over_steps(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots the consensus distance of the rows whose replicas can differ."""

    def curve(runs: RowRuns) -> Curve:
        is_measured = ~np.any([[one.mean_age for one in run.metrics] for run in runs.records], axis=0)
        distances = _history(runs, "consensus_distance").mean(axis=0)
        return Curve(_steps(runs)[is_measured], distances[is_measured])

    apart = [
        runs
        for runs in rows
        if runs.config.training.workers > 1 and not runs.config.spec.averages_gradients
    ]
    if not apart:
        return None
    # Right after a global average, only rounding separates the replicas.
    distances = np.concatenate([curve(runs).y for runs in apart])
    lowest = min(distances[distances > _ROUNDING] / 1.5, default=None)
    y = Axis("consensus distance (log scale)", is_log=True, limits=(lowest, None))
    return chart(Axis("steps"), y, _panels(apart, curve))


def contact_rate(config: Resolved) -> float:
    """Returns how often a worker starts an exchange: p, or 1 / τ with a fixed period."""
    return config["p"] / config["period"]


def _panels(rows: Sequence[RowRuns], curve: Callable[[RowRuns], Curve]) -> list[Panel]:
    """Returns a panel for each number of workers and partition. A single worker joins the smallest."""
    smallest = min((count for count in labels.values_of(rows, "workers") if count > 1), default=1)
    groups = grouped(
        rows, lambda runs: (max(runs.config.training.workers, smallest), labels.partition(runs.config))
    )
    panels = []
    for (workers, partition), group in sorted(groups.items(), key=lambda item: item[0][0]):
        is_mixed = len({runs.config.training.workers for runs in group}) > 1
        names = labels.legend_names(group, ("shards", "dirichlet_alpha", *["workers"] * (not is_mixed)))
        series = [
            Series(
                name, x, y, colors.of(runs).row, runs.config.spec.line, "o" * (len(x) == 1), band=band
            )
            for name, runs, (x, y, band) in zip(names, group, map(curve, group), strict=True)
        ]
        panels.append(Panel(", ".join(filter(None, (f"W = {workers}", partition))), series))
    return panels


def _steps(runs: RowRuns) -> np.ndarray:
    """Returns the steps after which the runs were validated: [T]."""
    return np.array([metrics.updates for metrics in runs.records[0].metrics])


def _history(runs: RowRuns, name: str) -> np.ndarray:
    """Returns a metric at each validation of each run: [n, T]."""
    return np.array([[metrics.flat()[name] for metrics in run.metrics] for run in runs.records])


def validation_scores(runs: RowRuns, over_workers: str) -> np.ndarray:
    """Returns the workers' "mean", "min" or "max" score, in the report's unit: [n, T]."""
    metric = runs.table.metric
    return metric.scale * _history(runs, f"validation_{metric.name}_{over_workers}")
