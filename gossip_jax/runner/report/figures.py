"""The report's figures. Each shows rows of one table, with runs of one length."""

from collections.abc import Callable
from typing import Any, NamedTuple

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.container import ErrorbarContainer
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, NullLocator

from gossip_jax.runner.config import Config
from gossip_jax.runner.report.against_bytes import loss_against_bytes, plain_numbers
from gossip_jax.runner.report.charts import distinct_colors
from gossip_jax.runner.report.selections import (
    division,
    graph_of,
    grouped,
    how_often,
    joined,
    metric_of,
    values_of,
)
from gossip_jax.runner.report.summary import RowRuns
from gossip_jax.runner.util.grids import fraction

_FEW = 2  # protocols that can be told apart by the style of a line
_FEW_BANDS = 8  # that do not bury the lines
_FEW_EXCHANGES = 10  # in a run, with which the moving rate does next to nothing
_MOST_TICKS = 10  # whose labels fit side by side
_ROUNDING = 1e-4  # of the consensus distance


class Plot(NamedTuple):
    """A kind of figure."""

    name: str  # where {metric} stands for the table's metric, as in the caption
    caption: str
    draw: Callable[[list[RowRuns]], Figure | None]  # None: these rows do not make such a figure


def score_over_updates(rows: list[RowRuns]) -> Figure | None:
    """The validation score, the mean over workers and seeds; for few rows, with the band of all."""
    are_few = len(rows) <= _FEW_BANDS

    def draw(axes: Axes, runs: RowRuns, style: dict[str, Any]) -> None:
        updates, low, mean, high = _validation(runs)
        axes.plot(updates, mean, marker=_marker(updates), **style)
        if are_few:
            axes.fill_between(updates, low, high, color=style["color"], alpha=0.12, linewidth=0)

    figure = _over_updates(rows, draw, f"validation {metric_of(rows).heading}")
    # All start far off: the scale is for what comes after a fifth of the run, but for the worst.
    later = [
        figures[updates >= updates[-1] / 5]
        for updates, low, mean, high in map(_validation, rows)
        for figures in ((low, high) if are_few else (mean,))
    ]
    shown = (0.02, 1) if metric_of(rows).is_higher_better else (0, 0.98)
    finite = np.concatenate(later)
    finite = finite[np.isfinite(finite)]
    bottom, top = np.quantile(finite, shown) if len(finite) else (0.0, 1.0)
    if top > bottom:
        for axes in figure.axes:
            axes.set_ylim(bottom - 0.05 * (top - bottom), top + 0.05 * (top - bottom))
    return figure


def score_over_bytes(rows: list[RowRuns]) -> Figure | None:
    """The mean worker's validation score over the bytes sent so far, with its deviation over seeds."""
    metric = metric_of(rows)

    def draw(axes: Axes, runs: RowRuns, style: dict[str, Any]) -> None:
        sent = _series(runs, "bytes_sent_per_worker")[1].mean(axis=0) / 1e6
        sent = np.where(sent > 0, sent, np.nan)  # nobody has talked yet
        scores = metric.scale * _series(runs, f"validation_{metric.name}_mean")[1]
        mean, spread = scores.mean(axis=0), scores.std(axis=0, ddof=len(scores) > 1)
        axes.plot(sent, mean, marker=_marker(sent), **style)
        axes.fill_between(
            sent, mean - spread, mean + spread, color=style["color"], alpha=0.2, linewidth=0
        )
        axes.set_xscale("log")

    talking = [runs for runs in rows if runs.figures("bytes_sent_per_worker").all()]
    if not talking:
        return None
    figure = _over_updates(talking, draw, f"validation {metric.heading}")
    for axes in figure.axes:
        axes.set_xlabel("MB sent by a worker so far (log scale)")
        plain_numbers(axes.xaxis)
    return figure


def distance_over_updates(rows: list[RowRuns]) -> Figure | None:
    """The consensus distance. Replicas that stay equal, as All-reduce's do, are left out."""

    def draw(axes: Axes, runs: RowRuns, style: dict[str, Any]) -> None:
        updates, distance = _series(runs, "consensus_distance")
        axes.plot(updates, distance.mean(axis=0), marker=_marker(updates), **style)
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.yaxis.set_major_formatter(FuncFormatter(lambda distance, _: f"{distance:g}"))
        axes.yaxis.set_minor_locator(NullLocator())

    apart = [
        runs
        for runs in rows
        if runs.row.config.training.workers > 1 and not runs.row.config.spec.averages_gradients
    ]
    if not apart:
        return None
    figure = _over_updates(apart, draw, "consensus distance (log scale)")
    # Where all workers have just met, only rounding keeps them apart.
    shown = np.concatenate([_series(runs, "consensus_distance")[1].mean(axis=0) for runs in apart])
    if (is_apart := shown > _ROUNDING).any():
        figure.axes[0].set_ylim(bottom=shown[is_apart].min() / 1.5)
    return figure


def score_against_p(rows: list[RowRuns]) -> Figure | None:
    """The rank-0 test score against the communication probability."""
    pairwise = [runs for runs in rows if runs.row.config.depends_on_p]
    others = [runs for runs in rows if runs not in pairwise]

    def line(config: Config) -> str:
        fixed = ", fixed period τ" if config["period"] > 1 else ""
        return f"{config.spec.label}, W = {config.training.workers}{fixed}"

    has_lines = any(
        len({_frequency(runs.row.config) for runs in of_line}) > 1
        for of_line in joined(pairwise, line).values()
    )
    if len(values_of(pairwise, "alpha")) > 1 or not has_lines:
        return None

    ticks = _apart({_frequency(runs.row.config) for runs in pairwise} - {0})
    figure = Figure(figsize=(9, 5), layout="constrained")
    axes = figure.subplots()
    _lines(axes, pairwise, line, _frequency)
    lowest, highest = axes.get_ylim()
    for runs in others:
        spec = runs.row.config.spec
        by_workers = {1: "-.", 4: spec.line}
        style = by_workers.get(runs.row.config.training.workers, (0, (1, 4)))  # sparser for a larger W
        level = _rank0(runs).mean()
        label = f"{runs.row.label} ({level:{metric_of(rows).report_format}})"
        axes.axhline(level, color=spec.color, linestyle=style, linewidth=1, label=label)
    # What is far worse would squeeze all else together; the legend has its value.
    low, high = axes.get_ylim()
    if metric_of(rows).is_higher_better:
        axes.set_ylim(bottom=max(low, lowest - (highest - lowest) / 5))
    else:
        axes.set_ylim(top=min(high, highest + (highest - lowest) / 5))
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_locator(FixedLocator(ticks))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda p, _: fraction(p)))
    axes.xaxis.set_minor_locator(NullLocator())
    has_periods = len(values_of(pairwise, "period")) > 1
    axes.set_xlabel("communication probability p" + (", or 1 / period τ" if has_periods else ""))
    return _with_legend(figure, f"rank-0 test {metric_of(rows).heading}")


def _apart(probabilities: set[float]) -> list[float]:
    """Those whose labels have room on a logarithmic axis; of close ones, that with the shortest."""
    room = (max(probabilities) / min(probabilities)) ** (1 / _MOST_TICKS)  # as a ratio
    kept: list[float] = []
    for p in sorted(probabilities, key=lambda p: (len(fraction(p)), p)):
        if not any(p / room < other < p * room for other in kept):
            kept.append(p)
    return sorted(kept)


def score_against_alpha(rows: list[RowRuns]) -> Figure | None:
    """The rank-0 test score against the moving rate."""
    rows = [
        runs
        for runs in rows
        if runs.row.config.spec.has("alpha") and runs.figures("exchanges").min() >= _FEW_EXCHANGES
    ]
    if len(values_of(rows, "alpha")) < 2:
        return None

    def line(config: Config) -> str:
        return ", ".join([config.spec.label, f"W = {config.training.workers}", *how_often(config)])

    figure = Figure(figsize=(9, 5), layout="constrained")
    axes = figure.subplots()
    _lines(axes, rows, line, lambda config: config.options.alpha or 0.0)
    axes.set_xlabel("moving rate α")
    return _with_legend(figure, f"rank-0 test {metric_of(rows).heading}")


PLOTS = (
    Plot(
        "{metric}",
        "Validation {metric} over updates: the mean over workers and, of up to eight rows, the band "
        "from the worst to the best worker of all seeds",
        score_over_updates,
    ),
    Plot(
        "over-bytes",
        "Validation {metric} over the bytes that a worker has sent: the mean over workers, and the "
        "deviation over seeds",
        score_over_bytes,
    ),
    Plot(
        "against-p",
        "Rank-0 test {metric} against the communication probability",
        score_against_p,
    ),
    Plot(
        "against-alpha",
        "Rank-0 test {metric} against the moving rate",
        score_against_alpha,
    ),
    Plot(
        "against-bytes",
        "Test {metric}, the best at the bottom, against the bytes that a worker sends: the mean over "
        "workers, and the deviation over seeds. Where a name has no graph, it is a ring, or none",
        loss_against_bytes,
    ),
    Plot(
        "consensus",
        "Consensus distance √(mean ‖θ_i − θ̄‖²) of the replicas over updates. It falls to 0 whenever "
        "all workers meet, so with a period τ it depends on how long ago that was",
        distance_over_updates,
    ),
)


def _over_updates(
    rows: list[RowRuns], draw: Callable[[Axes, RowRuns, dict[str, Any]], None], label: str
) -> Figure:
    """A panel for each number of workers and division of the data.

    Of few protocols, α or p, whichever varies, is told by color; of many, the protocol.
    """
    # A single worker is shown beside the smallest number of several.
    several = min((w for w in values_of(rows, "workers") if w > 1), default=1)

    def panel_of(runs: RowRuns) -> Any:
        return max(runs.row.config.training.workers, several), division(runs.row.config)

    panels = grouped(rows, panel_of)
    pairwise = [runs for runs in rows if runs.row.config.spec.draws_rounds]
    vary_alpha = len(values_of(pairwise, "alpha")) > 1
    colored = (lambda config: config.options.alpha or 0.0) if vary_alpha else _frequency
    values = sorted({colored(runs.row.config) for runs in pairwise})
    few = _FEW if len(values) > 1 else 1  # where neither varies, color is free to tell two protocols
    are_many = len({runs.row.config.communication.protocol for runs in pairwise}) > few
    colors = matplotlib.colormaps["viridis"](np.linspace(0, 0.9, max(len(values), 1)))
    figure = Figure(figsize=(8.4, 5 * len(panels) + 0.5), layout="constrained")
    all_axes = np.atleast_1d(figure.subplots(len(panels), sharex=True, sharey=True))
    by_size = sorted(panels.items(), key=lambda panel: panel[0][0])
    for axes, ((num_workers, divided), panel) in zip(all_axes, by_size, strict=True):
        styles = []
        for runs in panel:
            config = runs.row.config
            color, line = config.spec.color, config.spec.line
            if config.training.workers == 1:
                color, line = "0.4", "-."
            if are_many:
                line = "-" if graph_of(config) in ("", "ring") else "--"
            elif runs in pairwise:
                color = colors[values.index(colored(config))]
                line = _line_of_pairwise(config, pairwise)
            styles.append((to_hex(color), line))
        styles = _told_apart(panel, styles)
        for runs, (color, line) in zip(panel, styles, strict=True):
            style = {"color": color, "linestyle": line, "linewidth": 1.2, "label": runs.row.label}
            draw(axes, runs, style)
        axes.set_xlabel("updates")
        axes.set_title(", ".join(filter(None, (f"W = {num_workers}", divided))))
        axes.grid(alpha=0.3)
        # Below: within, it would hide lines.
        axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.13), fontsize="small", ncols=4)
        axes.set_ylabel(label)
        axes.xaxis.set_tick_params(labelbottom=True)
    return figure


def _told_apart(panel: list[RowRuns], styles: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Colors and lines of rows of which no two are alike, and which are the same in all figures."""
    again = [
        (color, ":" if (color, line) in styles[:n] else line) for n, (color, line) in enumerate(styles)
    ]
    if len({*again}) == len(styles) and (len({*styles}) > 1 or len(styles) == 1):
        return again
    labels = [row.label for row in panel[0].table.rows]  # as of graphs: colors by their place there
    colors = dict(zip(labels, distinct_colors(len(labels)), strict=True))
    return [(colors[runs.row.label], line) for runs, (_, line) in zip(panel, styles, strict=True)]


def _marker(updates: np.ndarray) -> str:
    """One of which there is a single point would not be seen without."""
    return "o" if len(updates) == 1 else ""


def _line_of_pairwise(config: Config, rows: list[RowRuns]) -> str:
    """Tells protocols apart, or, where there is one only, a fixed period, or p."""
    if config["period"] > 1:
        return ":"
    if len(values_of(rows, "alpha")) > 1:
        return "-" if config["p"] == max(values_of(rows, "p"), default=config["p"]) else "--"
    return config.spec.line


def _lines(
    axes: Axes,
    rows: list[RowRuns],
    line: Callable[[Config], str],
    x: Callable[[Config], float],
) -> None:
    """A line for each group of rows: ours, with the deviation over seeds, and what was published."""
    groups = joined(rows, line)
    names = [name for name, _ in groups]
    colors = distinct_colors(len(groups))
    for index, ((label, _), group) in enumerate(groups.items()):
        if names.count(label) > 1:
            label += f": {', '.join(runs.row.label for runs in group)}"
        group = sorted(group, key=lambda runs: x(runs.row.config))
        where = [x(runs.row.config) for runs in group]
        accuracy = [_rank0(runs) for runs in group]
        axes.errorbar(
            where,
            [figures.mean() for figures in accuracy],
            # No bar for a single run.
            [figures.std(ddof=1) if len(figures) > 1 else np.nan for figures in accuracy],
            color=colors[index],
            marker="o",
            capsize=2,
            elinewidth=len(groups) - index,  # bars at one p lie in each other, and are all seen
            label=label,
        )
        known = [runs for runs in group if runs.row.published.rank0 is not None]
        if known and all(runs.is_full for runs in group):
            axes.plot(
                [x(runs.row.config) for runs in known],
                [metric_of(rows).scale * (runs.row.published.rank0 or 0.0) for runs in known],
                color=colors[index],
                linestyle=":",
                marker="o",
                markerfacecolor="none",
                label=f"{label}: published",
            )


def _with_legend(figure: Figure, label: str) -> Figure:
    (axes,) = figure.axes
    axes.set_ylabel(label)
    axes.grid(alpha=0.3)
    named = zip(*axes.get_legend_handles_labels(), strict=True)
    ours_first = sorted(named, key=lambda one: not isinstance(one[0], ErrorbarContainer))
    figure.legend(*zip(*ours_first, strict=True), loc="outside right upper", fontsize="small")
    return figure


def _rank0(runs: RowRuns) -> np.ndarray:
    """Worker 0's scores, as the report shows them: float64 [n]."""
    return runs.table.metric.scale * runs.scores("rank0")


def _validation(runs: RowRuns) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Updates, and the least, mean and highest validation score at each, as the report shows them."""
    metric = runs.table.metric
    updates, mean = _series(runs, f"validation_{metric.name}_mean")
    low = _series(runs, f"validation_{metric.name}_min")[1].min(axis=0)
    high = _series(runs, f"validation_{metric.name}_max")[1].max(axis=0)
    return updates, metric.scale * low, metric.scale * mean.mean(axis=0), metric.scale * high


def _series(runs: RowRuns, name: str) -> tuple[np.ndarray, np.ndarray]:
    """The updates at which runs were measured [T], and a figure of their metrics there [n, T]."""
    updates = np.array([metrics.updates for metrics in runs.records[0].metrics])
    return updates, np.array(
        [[metrics.flat()[name] for metrics in record.metrics] for record in runs.records]
    )


def _frequency(config: Config) -> float:
    """How often a worker initiates contact: p, or 1 / τ where the period is fixed."""
    return config["p"] / config["period"]
