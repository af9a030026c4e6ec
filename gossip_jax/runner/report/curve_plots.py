"""Plots of training curves. Each takes rows of one table, and returns None if nothing applies."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from matplotlib.colors import to_hex

from gossip_jax.runner.config import Config
from gossip_jax.runner.report import labels, volumes
from gossip_jax.runner.report.charts import (
    Axis,
    Chart,
    Numbers,
    Panel,
    Series,
    chart,
    distinct_colors,
    graded_colors,
)
from gossip_jax.runner.report.outliers import score_chart, without_outliers
from gossip_jax.runner.report.results import RowRuns, grouped

_MAX_BANDS = 8  # more would hide the lines
_ROUNDING = 1e-4  # a consensus distance below this is rounding error


class _Curve(NamedTuple):
    x: np.ndarray
    y: np.ndarray
    band: tuple[Numbers, Numbers] = ((), ())


def score_over_steps(rows: Sequence[RowRuns]) -> Chart:
    """Plots the validation score; with few rows, also its range over all workers and seeds."""
    metric = rows[0].table.metric

    def curve(runs: RowRuns) -> _Curve:
        mean, low, high = (validation_scores(runs, of) for of in ("mean", "min", "max"))
        band = (low.min(axis=0), high.max(axis=0)) if len(rows) <= _MAX_BANDS else ((), ())
        return _Curve(_steps(runs), mean.mean(axis=0), band)

    # All runs start far off, so the axis is fitted to their last four fifths, without the worst 2%.
    late = np.concatenate(
        [
            np.asarray(values)[one.x >= one.x[-1] / 5]
            for one in map(curve, without_outliers(rows))
            for values in (one.band if len(one.band[0]) else [one.y])
        ]
    )
    late = late[np.isfinite(late)]
    shown = (0.02, 1) if metric.is_higher_better else (0, 0.98)
    bottom, top = np.quantile(late, shown) if len(late) else (0.0, 0.0)
    margin = 0.05 * (top - bottom)
    y = Axis(f"validation {metric.heading}", limits=(bottom - margin, top + margin))
    return chart(Axis("steps"), y, _panels(rows, curve))


def score_over_bytes(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots the validation score, with its deviation over seeds, over the bytes so far."""
    volume = volumes.of_plot(rows)

    def curve(runs: RowRuns) -> _Curve:
        sent = _history(runs, volume.key).mean(axis=0) / 1e6
        scores = validation_scores(runs, "mean")
        mean, deviation = scores.mean(axis=0), scores.std(axis=0, ddof=len(scores) > 1)
        return _Curve(np.where(sent > 0, sent, np.nan), mean, (mean - deviation, mean + deviation))

    sending = [runs for runs in rows if (runs.values("bytes_sent_per_worker") > 0).all()]
    if not sending:
        return None
    x = Axis(f"MB {volume.word} by a worker so far (log scale)", is_log=True)
    y = Axis(f"validation {rows[0].table.metric.heading}")
    return score_chart(x, y, lambda rows: _panels(rows, curve), sending)


def distance_over_steps(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots the consensus distance of the rows whose replicas can differ."""

    def curve(runs: RowRuns) -> _Curve:
        is_measured = ~np.any([[one.mean_age for one in run.metrics] for run in runs.records], axis=0)
        distances = _history(runs, "consensus_distance").mean(axis=0)
        return _Curve(_steps(runs)[is_measured], distances[is_measured])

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


def contact_rate(config: Config) -> float:
    """Returns how often a worker starts an exchange: p, or 1 / τ with a fixed period."""
    return config["p"] / config["period"]


def _panels(rows: Sequence[RowRuns], curve: Callable[[RowRuns], _Curve]) -> list[Panel]:
    """Returns a panel for each number of workers and partition. A single worker joins the smallest."""
    smallest = min((count for count in labels.values_of(rows, "workers") if count > 1), default=1)
    groups = grouped(
        rows, lambda runs: (max(runs.config.training.workers, smallest), labels.partition(runs.config))
    )
    style, panels = _styling(rows), []
    for (workers, partition), group in sorted(groups.items(), key=lambda item: item[0][0]):
        is_mixed = len({runs.config.training.workers for runs in group}) > 1
        names = labels.legend_names(group, ("shards", "dirichlet_alpha", *["workers"] * (not is_mixed)))
        styles = _made_distinct(group, [style(runs.config) for runs in group])
        series = [
            Series(name, one.x, one.y, color, dash, "o" * (len(one.x) == 1), band=one.band)
            for name, one, (color, dash) in zip(names, map(curve, group), styles, strict=True)
        ]
        panels.append(Panel(", ".join(filter(None, (f"W = {workers}", partition))), series))
    return panels


def _styling(rows: Sequence[RowRuns]) -> Callable[[Config], tuple[str, str]]:
    """Returns config -> (colour, dash). Colour shows α or p if there are few protocols, else these."""
    gossip = [runs for runs in rows if runs.config.spec.needs_schedule]
    does_alpha_vary = len(labels.values_of(gossip, "alpha")) > 1
    highest_p = max(labels.values_of(gossip, "p"), default=None)
    graded = (lambda config: config.options.alpha or 0.0) if does_alpha_vary else contact_rate
    values = sorted({graded(runs.config) for runs in gossip})
    colors = dict(zip(values, graded_colors(len(values)), strict=True))
    protocols = {runs.config.communication.protocol for runs in gossip}
    is_by_protocol = len(protocols) > (2 if len(values) > 1 else 1)

    def style(config: Config) -> tuple[str, str]:
        color, dash = to_hex(config.spec.color), config.spec.line
        if config.training.workers == 1:
            color, dash = "#666666", "-."
        if is_by_protocol:
            return color, "-" if labels.topology(config) in ("", "ring") else "--"
        if not config.spec.needs_schedule:
            return color, dash
        if config["period"] > 1:
            dash = ":"
        elif does_alpha_vary:
            dash = "-" if highest_p in (None, config["p"]) else "--"
        return colors[graded(config)], dash

    return style


def _made_distinct(rows: Sequence[RowRuns], styles: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Dots a repeated style. If that is not enough, colours rows by their place in the table."""
    dotted = [
        (color, ":" if (color, dash) in styles[:n] else dash) for n, (color, dash) in enumerate(styles)
    ]
    if len({*dotted}) == len(styles) and (len({*styles}) > 1 or len(styles) == 1):
        return dotted
    in_table = [row.label for row in rows[0].table.rows]
    colors = dict(zip(in_table, distinct_colors(len(in_table)), strict=True))
    return [(colors[runs.row.label], dash) for runs, (_, dash) in zip(rows, styles, strict=True)]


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
