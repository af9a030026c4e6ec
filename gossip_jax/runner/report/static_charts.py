"""Draws figures with matplotlib, as PNG and PDF files."""

import contextlib
import hashlib
import io
import math
import textwrap
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import matplotlib.figure
import matplotlib.style
import numpy as np
from matplotlib.axes import Axes
from matplotlib.legend import Legend
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator
from matplotlib.transforms import Affine2D, Bbox

from gossip_jax.runner.report.document import MARKS_PER_CURVE, Chart, Figure, Heatmaps, Panel, Series
from gossip_jax.runner.storage.pictures import plot_shards
from gossip_jax.runner.util import escaping, ownership

_REVISION = 2
"""Raise it when charts are drawn differently, so that existing PNG files are replaced."""

_DIGEST_KEY = "gossip_jax chart"
_STYLE = {
    "text.parse_math": False,  # a $ is text
    "pdf.fonttype": 42,  # publishers refuse Type 3 fonts
}
_LEGEND_LINES = 20  # fit beside a panel
_COLUMNS = 4  # of small panels
_NOTE_SIZE = 7  # in points
_NOTE_PLACES = np.array([(1, 1), (1, -1), (-1, 1), (-1, -1), (1.1, 0), (-1.1, 0), (0, 1.3), (0, -1.3)])


def write_png(figure: Figure, path: Path) -> None:
    """Writes a figure, unless the file already shows its data.

    The pixels depend on the versions of matplotlib and FreeType, so the file holds a digest of the
    data.
    """
    digest = hashlib.sha256(repr((_REVISION, figure.chart, figure.source)).encode()).hexdigest()
    if not (path.is_file() and f"{_DIGEST_KEY}\0{digest}".encode() in path.read_bytes()):
        metadata = {"Software": None, _DIGEST_KEY: digest}
        ownership.write(path, encoded(draw(figure), "png", dpi=130, metadata=metadata))


def write_pdf(figure: Figure, path: Path) -> None:
    """Writes a figure as vector graphics."""
    ownership.write(path, encoded(draw(figure), "pdf", metadata={"CreationDate": None}))


@contextlib.contextmanager
def _styled() -> Iterator[None]:
    with matplotlib.style.context(["default", _STYLE]), warnings.catch_warnings():
        # matplotlib's font lacks some scripts. The HTML page shows them.
        warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not support")
        yield


@_styled()
def encoded(drawn: matplotlib.figure.Figure, format: str, **options: Any) -> bytes:
    """Returns the content of a file. `options` are arguments of `savefig`."""
    drawn.savefig(content := io.BytesIO(), format=format, **options)
    return content.getvalue()


@_styled()
def draw(figure: Figure) -> matplotlib.figure.Figure:
    """Returns the matplotlib figure."""
    if isinstance(figure.chart, Heatmaps):
        return plot_shards({title: np.array(one) for title, one in figure.chart.counts.items()})
    return _draw_chart(figure.chart, figure.source)


def _draw_chart(chart: Chart, source: str) -> matplotlib.figure.Figure:
    """Draws panels one below the other or, if there are many with one legend, in a grid."""
    legends = {tuple((one.name, one.color) for one in panel.series) for panel in chart.panels}
    is_grid = len(chart.panels) >= _COLUMNS and len(legends) == 1
    columns, width, height, space = (_COLUMNS, 11.0, 3.1, 0.42) if is_grid else (1, 6.4, 4.4, 0.3)
    rows = -(-len(chart.panels) // columns)
    drawn = matplotlib.figure.Figure(figsize=(width, height * rows))
    places = drawn.add_gridspec(rows, columns, hspace=space, wspace=0.08)
    for number, panel in enumerate(chart.panels):
        axes, entries = drawn.add_subplot(places[number]), sum(bool(one.name) for one in panel.series)
        beside = {"loc": "upper left", "bbox_to_anchor": (1.03, 1), "frameon": False}
        _draw_panel(axes, chart, panel, ncols=-(-entries // _LEGEND_LINES) or 1, **beside)
        if number % columns:
            axes.set_ylabel("")
            axes.tick_params(labelleft=False)
        if is_grid and number < len(chart.panels) - 1:
            axes.legend_ = None
    text = textwrap.fill(escaping.one_line(source), 100)
    below = {"xytext": (0, -42), "textcoords": "offset points", "xycoords": "axes fraction"}
    bottom_left = drawn.axes[(rows - 1) * columns]
    bottom_left.annotate(text, (0, 0), va="top", fontsize="small", color="0.3", **below)
    box, size = drawn.get_tightbbox().padded(0.1), drawn.get_size_inches()  # with legends and source
    drawn.set_size_inches(*box.size)
    for axes in drawn.axes:
        axes.set_position(Bbox((axes.get_position().get_points() * size - box.p0) / box.size))
    return drawn


def draw_on(given: Any, figure: Figure) -> None:
    """Draws a chart on a user's axes. Raises ValueError unless there are as many as it has panels."""
    chart, every = figure.chart, np.ravel(given)
    assert isinstance(chart, Chart)
    if len(every) != len(chart.panels) or not all(isinstance(one, Axes) for one in every):
        titles = [panel.title for panel in chart.panels]
        raise ValueError(f"ax must be one Axes, or one for each of the panels {titles}; got {given!r}")
    for axes, panel in zip(every, chart.panels, strict=True):
        _draw_panel(axes, chart, panel)
        legend = cast(Legend, axes.get_legend())
        box = legend.get_window_extent()
        paths = [line.get_path() for line in axes.lines]
        paths += [path for band in axes.collections for path in band.get_paths()]
        if any(path.transformed(axes.transData).intersects_bbox(box, filled=False) for path in paths):
            # No corner is free, so the y axis grows by the legend's height.
            share = min(box.height / axes.bbox.height + 0.05, 0.5)
            is_above = box.y0 + box.y1 > axes.bbox.y0 + axes.bbox.y1
            end = 1 / (1 - share) if is_above else -share / (1 - share)
            _, limit = (axes.transAxes - axes.transData).transform((0, end))
            axes.set_ylim(**{"top" if is_above else "bottom": limit})
            legend.set_loc("upper right" if is_above else "lower right")


@matplotlib.rc_context({"text.parse_math": False})
def _draw_panel(axes: Axes, chart: Chart, panel: Panel, **of_legend: Any) -> None:
    """Draws a panel on axes, which may be a user's. `of_legend` are arguments of `Axes.legend`."""
    for set_scale, axis in ((axes.set_xscale, chart.x), (axes.set_yscale, chart.y)):
        if axis.is_log:  # by default, a line would run off to a zero from the point beside it
            set_scale("log", nonpositive="mask")
    axes.set(xlim=chart.x.limits, ylim=chart.y.limits, title=panel.title or axes.get_title())
    for drawn, axis in ((axes.xaxis, chart.x), (axes.yaxis, chart.y)):
        drawn.set_label_text(axis.label)
        drawn.set_minor_locator(NullLocator())
        if axis.ticks:
            drawn.set_ticks([place for place, _ in axis.ticks], [text for _, text in axis.ticks])
    axes.grid(alpha=0.3)
    count = len(panel.series)
    lines = [_draw_series(axes, one, number, count) for number, one in enumerate(panel.series)]
    named = [(line, one.name) for line, one in zip(lines, panel.series, strict=True) if one.name]
    small = {"fontsize": "small", "title_fontsize": "small", "alignment": "left", "handlelength": 3.2}
    if named:
        axes.legend(
            *zip(*named, strict=True), title=chart.note.replace("; ", "\n"), **small, **of_legend
        )
    _annotate(axes, panel)


def _draw_series(axes: Axes, series: Series, number: int, count: int) -> Line2D:
    """Draws one of `count` series, and returns its handle for the legend."""
    every = 1 if series.is_points else max(len(series.x) // MARKS_PER_CURVE, 1)
    (line,) = axes.plot(
        series.x,
        series.y,
        label=series.name,  # for a user's own legend
        color=series.color,
        linestyle=series.dash or "none",
        linewidth=1.2,
        marker=series.marker,
        markersize=8 if series.marker == "*" else 5.5,
        markevery=(number % every, every),  # staggered, so that curves do not hide each other's
        markerfacecolor="white" if series.is_hollow else series.color,
    )
    if len(series.band[0]) and series.is_points:
        bars = np.abs(np.array(series.band) - series.y)
        axes.errorbar(series.x, series.y, bars, fmt="none", color=series.color, lw=1, capsize=2)
    elif len(series.band[0]):
        opacity = 0.15 if count <= 8 else 0.08
        axes.fill_between(series.x, *series.band, color=series.color, alpha=opacity, linewidth=0)
    return line


def _annotate(axes: Axes, panel: Panel) -> None:
    """Puts each note beside its point, where it covers the least. Equal notes nearby are one."""
    to_points = axes.transData + axes.figure.dpi_scale_trans.inverted() + Affine2D().scale(72)
    if not any(note for one in panel.series for note in one.notes):
        return
    taken = []
    for one in panel.series:  # small boxes along each line and error bar
        points, *edges = (
            to_points.transform([*zip(one.x, y, strict=False)] or np.empty((0, 2)))
            for y in (one.y, *one.band)
        )
        ends = [(points, points), (points[:-1], points[1:]), *[edges] * one.is_points]
        along = np.concatenate([np.linspace(start, end, 20).reshape(-1, 2) for start, end in ends])
        taken += [Bbox([point - 1, point + 1]) for point in along if np.isfinite(point).all()]
    frame, placed = axes.viewLim.transformed(to_points), []
    for series in panel.series:
        for note, *point in zip(series.notes, series.x, series.y, strict=False):
            at = to_points.transform(point)
            if not note or any(note == text and math.dist(at, near) < 25 for text, near in placed):
                continue
            half = np.array([0.29 * len(note), 0.5]) * _NOTE_SIZE
            centres = at + _NOTE_PLACES * (half + 4)
            boxes = [Bbox([centre - half, centre + half]) for centre in centres]
            box = min(
                boxes,
                key=lambda box: box.count_overlaps(taken) - 50 * frame.count_contains(box.corners()),
            )
            where = {"xytext": box.p0 + half - at, "textcoords": "offset points", "ha": "center"}
            axes.annotate(
                note, (point[0], point[1]), va="center", size=_NOTE_SIZE, color="0.15", **where
            )
            taken += [box] * 50
            placed.append((note, at))
