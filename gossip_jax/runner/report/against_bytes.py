"""What protocols reach for the bytes that they send. Points are named in place, without a legend."""

from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.path import Path
from matplotlib.text import Text
from matplotlib.ticker import AutoLocator, FuncFormatter, LogLocator, NullLocator
from matplotlib.transforms import Bbox

from gossip_jax.protocols import SPECS
from gossip_jax.runner.report.selections import (
    division,
    graph_of,
    grouped,
    joined,
    metric_of,
    values_of,
)
from gossip_jax.runner.report.summary import RowRuns
from gossip_jax.runner.tasks.metric import Metric

_NEAR = 7  # points of 1/72 inch from a marker to its name
_LINE = 10  # of text
_PLACES = [
    (side * (_NEAR if shift == 0 else 2 * _NEAR), sign * shift * _LINE)
    for shift in range(12)
    for sign in (1, -1)
    for side in (1, -1)
]


class _Named(NamedTuple):
    x: float
    y: float
    name: str
    color: str


def loss_against_bytes(rows: list[RowRuns]) -> Figure | None:
    """The mean worker's loss, or error, against the bytes that a worker sends in the whole run.

    There is a panel for each division of the data.
    """
    talking = [runs for runs in rows if _megabytes(runs) > 0]
    if len({runs.row.config.communication.protocol for runs in talking}) < 2:
        return None
    panels, metric = grouped(rows, lambda runs: division(runs.row.config)), metric_of(rows)
    figure = Figure(figsize=(8.4, 6 * len(panels)), layout="constrained")
    figure.supxlabel(" ", fontsize="small")  # takes its place before names are given theirs
    all_axes = np.atleast_1d(figure.subplots(len(panels), sharex=True, sharey=True))
    least = min(map(_megabytes, talking))
    named = [_draw(axes, panel, least) for axes, panel in zip(all_axes, panels.values(), strict=True)]
    for axes, title in zip(all_axes, panels, strict=True):
        axes.set_title(title)
        axes.set_xlabel("MB sent by a worker over the run (log scale)")
        axes.set_xscale("log")
        plain_numbers(axes.xaxis)
        axes.margins(x=0.12)
        axes.xaxis.set_tick_params(labelbottom=True)
        axes.grid(alpha=0.3)
    is_log = metric.is_share and all(_loss(runs).mean() > 0 for runs in rows)  # none is perfect
    if is_log:
        all_axes[0].set_yscale("log")
        plain_numbers(all_axes[0].yaxis)
    elif metric.is_higher_better and not _is_turned(metric):
        all_axes[0].invert_yaxis()
    what = f"100 − test {metric.heading}" if _is_turned(metric) else f"test {metric.heading}"
    scale = ", log scale" if is_log else ""
    for axes in all_axes:
        axes.set_ylabel(f"{what}: mean worker{scale}")
    figure.draw_without_rendering()  # fixes where the points are
    for axes, points in zip(all_axes, named, strict=True):
        _write_names(axes, points)
    return figure


def _draw(axes: Axes, rows: list[RowRuns], least: float) -> list[_Named]:
    """A line for each protocol, number of workers and graph, where nothing else differs; and a level
    for what sends nothing, named where others send least.
    """
    has_sizes = len(values_of(rows, "workers") - {1}) > 1
    named = []
    lines = joined(
        rows, lambda config: (config.communication.protocol, config.training.workers, graph_of(config))
    )
    kinds = [kind for kind, _ in lines]
    for (kind, _), line in lines.items():
        protocol, num_workers, graph = kind
        line = sorted(line, key=_megabytes)
        where, loss = [_megabytes(runs) for runs in line], [_loss(runs).mean() for runs in line]
        spec, is_silent = SPECS[protocol], where[-1] == 0
        size = f"W = {num_workers}" if has_sizes else ""
        row = line[-1].row.label if kinds.count(kind) > 1 else ""
        parts = (spec.label, size, "" if graph == "ring" else graph, row, "sends nothing" * is_silent)
        name, color = ", ".join(filter(None, parts)), str(spec.color)
        if is_silent:
            axes.axhline(loss[-1], color=color, linestyle=spec.line, linewidth=1, label=name)
            named.append(_Named(least, loss[-1], name, color))
            continue
        spread = [_loss(runs).std(ddof=1) if len(runs.records) > 1 else np.nan for runs in line]
        hollow = None if graph in ("", "ring") else "white"
        axes.errorbar(
            where,
            loss,
            spread,
            color=color,
            marker="o",
            mfc=hollow,
            linewidth=0.8,
            capsize=2,
            label=name,
        )
        named.append(_Named(where[-1], loss[-1], name, color))
    return named


def _write_names(axes: Axes, points: list[_Named]) -> None:
    """Writes each name beside its point, where it covers nothing and, if possible, is near no other."""
    inside, to_pixels = axes.get_window_extent(), axes.transData.transform
    drawn = [to_pixels(container[0].get_xydata()) for container in axes.containers]
    bars = [
        to_pixels(bar) for _, _, found in axes.containers for bar in found[0].get_segments() if len(bar)
    ]
    taken = [Bbox.from_extents(x - 5, y - 5, x + 5, y + 5) for line in drawn for x, y in line]
    taken += [Bbox.from_extents(x - 2, low, x + 2, high) for (x, low), (_, high) in bars]
    written = list[tuple[Bbox, Path]]()  # names, each with the line that leads to it

    def is_free(box: Bbox) -> bool:
        is_inside = (
            inside.x0 < box.x0 and box.x1 < inside.x1 and inside.y0 < box.y0 < box.y1 < inside.y1
        )
        return is_inside and not any(box.overlaps(other) for other in taken)

    def lead_to(point: _Named, box: Bbox) -> Path:
        return Path([to_pixels(point[:2]), np.mean([box.min, box.max], axis=0)])

    def is_crossed(point: _Named, box: Bbox) -> bool:
        """Whether a line to a name goes through another."""
        lead = lead_to(point, box)
        return any(lead.intersects_bbox(name) or other.intersects_bbox(box) for name, other in written)

    def is_nearest(point: _Named, box: Bbox) -> bool:
        """Whether no other marker is as near to the name as its own."""
        markers = np.concatenate([*drawn, to_pixels([point[:2]])])
        markers = markers[np.isfinite(markers).all(axis=1)]  # a run may have diverged
        distances = np.hypot(*(markers - np.clip(markers, box.min, box.max)).T)
        return distances[-1] <= distances.min() + 1

    for point in sorted(points, key=lambda point: -point.y):
        second = None
        for place in _PLACES:
            text, box = _write(axes, point, place)
            if is_free(box) and not is_crossed(point, box):
                if is_nearest(point, box):
                    break
                second = second or place
            text.remove()
        else:
            _, box = _write(axes, point, second or _PLACES[0])
        taken.append(box)
        written.append((box, lead_to(point, box)))


def _write(axes: Axes, point: _Named, place: tuple[int, int]) -> tuple[Text, Bbox]:
    """Writes a name at a distance from its point: it, and its box without the line between them."""
    text = axes.annotate(
        point.name,
        point[:2],
        xytext=place,
        textcoords="offset points",
        ha="left" if place[0] > 0 else "right",
        va="center",
        fontsize=8,
        color=point.color,
        bbox={"facecolor": "white", "edgecolor": "none", "pad": 0.5, "alpha": 0.8},
        arrowprops={"arrowstyle": "-", "color": point.color, "linewidth": 0.4} if place[1] else None,
    )
    text.set_in_layout(False)
    text.get_window_extent()  # has it find its position
    return text, Text.get_window_extent(text)


def plain_numbers(axis: Axis) -> None:
    """Has a logarithmic axis say 1, 2, 5, 10, and not 10¹; panels beside it have the same ticks."""
    name = "xaxis" if axis is axis.axes.xaxis else "yaxis"
    alike = [getattr(axes, name) for axes in axis.axes.figure.axes]
    low = min(one.get_minpos() for one in alike)
    high = max(one.get_data_interval()[1] for one in alike)
    subs = (1, 2, 5) if high < 100 * low else (1,)
    axis.set_major_locator(AutoLocator() if high < 5 * low else LogLocator(subs=subs))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(lambda x, _: f"{x:,.10g}"))


def _megabytes(runs: RowRuns) -> float:
    return float(runs.figures("bytes_sent_per_worker").mean()) / 1e6


def _loss(runs: RowRuns) -> np.ndarray:
    """The mean over workers; of a share such as the accuracy, what it lacks: float64 [n]."""
    shown = runs.table.metric.scale * runs.scores("mean")
    return 100 - shown if _is_turned(runs.table.metric) else shown


def _is_turned(metric: Metric) -> bool:
    return metric.is_share and metric.is_higher_better
