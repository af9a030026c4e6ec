"""Plots of test scores against a setting or a cost. Each returns None if it has nothing to show."""

from collections.abc import Callable, Sequence

import numpy as np

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.report import colors, labels, volumes
from gossip_jax.runner.report.charts import DASHES, MARKERS, Axis, Chart, Panel, Series
from gossip_jax.runner.report.curve_plots import contact_rate
from gossip_jax.runner.report.outliers import score_chart
from gossip_jax.runner.report.results import RowRuns, grouped
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util.grids import fraction

_MIN_EXCHANGES = 10  # with fewer in a run, the moving rate has almost no effect
_MAX_TICKS = 10  # whose labels fit side by side


def score_against_p(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots worker 0's test score against the communication probability; other rows as levels."""
    random = [runs for runs in rows if runs.config.depends_on_p]
    has_line = any(len({*map(_contact_rate, line)}) > 1 for _, line in _lines_over_p(random))
    if len(labels.values_of(random, "alpha")) > 1 or not has_line:
        return None
    has_periods = len(labels.values_of(random, "period")) > 1
    x = Axis(
        "communication probability p" + ", or 1 / period τ" * has_periods,
        is_log=True,
        ticks=tuple((p, fraction(p)) for p in _spaced({*map(_contact_rate, random)} - {0})),
    )

    def panels(rows: Sequence[RowRuns]) -> list[Panel]:
        lines = _lines_over_p([runs for runs in rows if runs.config.depends_on_p])
        levels = _levels([runs for runs in rows if not runs.config.depends_on_p])
        return [Panel("", [*worker0_series(lines, _contact_rate), *levels])]

    return score_chart(x, Axis(f"test {rows[0].table.metric.heading} of worker 0"), panels, rows)


def score_against_alpha(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots worker 0's test score against the moving rate."""
    rows = [
        runs
        for runs in rows
        if runs.config.spec.has("alpha") and runs.values("exchanges").min() >= _MIN_EXCHANGES
    ]
    if len(labels.values_of(rows, "alpha")) < 2:
        return None

    def line_name(config: Resolved) -> str:
        return ", ".join(
            [config.spec.label, f"W = {config.training.workers}", *labels.frequency(config)]
        )

    def panels(rows: Sequence[RowRuns]) -> list[Panel]:
        lines = labels.lines_of(rows, line_name)
        return [Panel("", worker0_series(lines, lambda runs: runs.config["alpha"]))]

    y = Axis(f"test {rows[0].table.metric.heading} of worker 0")
    return score_chart(Axis("moving rate α"), y, panels, rows)


def score_against_bytes(rows: Sequence[RowRuns]) -> Chart | None:
    """Plots the mean test loss or error against a worker's traffic, with a panel for each partition."""
    volume = volumes.of_plot(rows)
    rows = [runs for runs in rows if volume.size(runs) >= 0]
    if len({runs.config.communication.protocol for runs in rows if volume.size(runs) > 0}) < 2:
        return None
    metric = rows[0].table.metric
    is_error = shows_error(metric)

    def loss(runs: RowRuns) -> np.ndarray:
        shown = metric.scale * runs.scores("mean")
        return 100 - shown if is_error else shown

    is_log = metric.is_share and all(loss(runs).mean() > 0 for runs in rows)
    y = Axis(
        f"{'100 − ' * is_error}test {metric.heading}{', log scale' * is_log}",
        is_log,
        is_reversed=bool(metric.is_higher_better) and not is_error,
    )

    def panels(rows: Sequence[RowRuns]) -> list[Panel]:
        groups = grouped(rows, lambda runs: labels.partition(runs.config))
        return [Panel(title, _traffic_series(group, loss, volume)) for title, group in groups.items()]

    x = Axis(f"MB {volume.word} by a worker over the run (log scale)", is_log=True)
    return score_chart(x, y, panels, rows)


def shows_error(metric: Metric) -> bool:
    """Whether `score_against_bytes` plots 100 minus the score."""
    return metric.is_share and bool(metric.is_higher_better)


def worker0_series(
    lines: Sequence[tuple[str, list[RowRuns]]], x: Callable[[RowRuns], float]
) -> list[Series]:
    """Returns worker 0's test scores for each named line of rows, and the published ones."""
    names, series = [name for name, _ in lines], []
    hues = [colors.of(line[0]).method for _, line in lines]
    for number, (name, line) in enumerate(lines):
        color, alike = _line_color(line), hues[:number].count(hues[number])
        dash, marker = "--" if alike else "-", MARKERS[alike % len(MARKERS)]
        if names.count(name) > 1:
            name += f": {', '.join(runs.row.label for runs in line)}"
        line, table = sorted(line, key=x), line[0].table
        mean, error = _mean_and_deviation([*map(_worker0, line)])
        series.append(Series(name, [*map(x, line)], mean, color, dash, marker, error=error))
        known = {x(runs): one for runs in line if (one := runs.row.published.rank0) is not None}
        if known and all(runs.is_full for runs in line):
            name += ": thesis" if table.is_from_thesis else ": published"
            scores = [table.metric.scale * one for one in known.values()]
            series.append(Series(name, [*known], scores, color, ":", marker, is_hollow=True))
    return series


def _line_color(line: Sequence[RowRuns]) -> str:
    return colors.of(line[0]).method if len(line) > 1 else colors.of(line[0]).row


def _lines_over_p(rows: Sequence[RowRuns]) -> list[tuple[str, list[RowRuns]]]:
    def name(config: Resolved) -> str:
        fixed = ", fixed period τ" if config["period"] > 1 else ""
        return f"{config.spec.label}, W = {config.training.workers}{fixed}"

    return labels.lines_of(rows, name)


def _levels(rows: Sequence[RowRuns]) -> list[Series]:
    """Returns a horizontal line at worker 0's test score for each row, with the score in its name."""
    levels = []
    for number, name in enumerate(labels.legend_names(rows) if rows else ()):
        runs = rows[number]
        level = _worker0(runs).mean()
        name += f" ({level:{runs.table.metric.report_format}})"
        levels.append(Series(name, (), [level], colors.of(runs).row, DASHES[number % len(DASHES)]))
    return levels


def _traffic_series(
    rows: Sequence[RowRuns], loss: Callable[[RowRuns], np.ndarray], volume: volumes.Volume
) -> list[Series]:
    """Returns a line for each protocol, size and graph; a level if it sends nothing."""
    has_sizes = len(labels.values_of(rows, "workers") - {1}) > 1
    row_names = labels.legend_names(rows, ("shards", "dirichlet_alpha"))
    name_of = {runs.row.label: name for runs, name in zip(rows, row_names, strict=True)}
    lines = labels.lines_of(
        rows, lambda config: (config.spec.label, config.training.workers, labels.topology(config))
    )
    kinds, series = [kind for kind, _ in lines], []
    for number, (kind, line) in enumerate(lines):
        protocol, workers, graph = kind
        line, color = sorted(line, key=volume.size), _line_color(line)
        name = ", ".join(filter(None, (protocol, f"W = {workers}" * has_sizes, graph)))
        if len(line) == 1:
            name = name_of[line[0].row.label]
        elif kinds.count(kind) > 1:
            name += f": {', '.join(runs.row.label for runs in line)}"
        sent = [volume.size(runs) / 1e6 for runs in line]
        mean, error = _mean_and_deviation([*map(loss, line)])
        if sent[-1] == 0:
            earlier = sum(not len(one.x) for one in series)
            dash = DASHES[1 + earlier % (len(DASHES) - 1)]
            series.append(Series(f"{name} (sends nothing)", (), mean[-1:], color, dash))
        else:
            marker, dash = MARKERS[number % len(MARKERS)], "-" * (len(line) > 1)
            series.append(Series(name, sent, mean, color, dash, marker, error=error))
    return series


def _mean_and_deviation(points: Sequence[np.ndarray]) -> tuple[list[float], list[float]]:
    """Reduces each point over its seeds. A single run has no deviation."""
    deviation = [scores.std(ddof=1) if len(scores) > 1 else np.nan for scores in points]
    return [scores.mean() for scores in points], deviation


def _spaced(probabilities: set[float]) -> list[float]:
    """Returns those whose labels fit on a logarithmic axis, preferring short labels."""
    ratio = (max(probabilities) / min(probabilities)) ** (1 / _MAX_TICKS)
    kept: list[float] = []
    for p in sorted(probabilities, key=lambda p: (len(fraction(p)), p)):
        if not any(p / ratio < other < p * ratio for other in kept):
            kept.append(p)
    return sorted(kept)


def _contact_rate(runs: RowRuns) -> float:
    return contact_rate(runs.config)


def _worker0(runs: RowRuns) -> np.ndarray:
    return runs.table.metric.scale * runs.scores("rank0")
