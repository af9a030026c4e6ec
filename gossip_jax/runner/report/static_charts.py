"""Draws figures with matplotlib, as PNG and PDF files."""

import contextlib
import hashlib
import io
import itertools
import math
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import matplotlib.figure
import matplotlib.style
import numpy as np
from matplotlib.axes import Axes
from matplotlib.font_manager import FontProperties
from matplotlib.layout_engine import ConstrainedLayoutEngine, TightLayoutEngine
from matplotlib.ticker import NullLocator
from matplotlib.transforms import Affine2D, Bbox, offset_copy

from gossip_jax.runner.report import legends
from gossip_jax.runner.report.document import MARKS_PER_CURVE, Chart, Figure, Heatmaps, Panel, Series
from gossip_jax.runner.storage.pictures import plot_shards
from gossip_jax.runner.util import escaping, ownership

_REVISION = 3
"""Raise it when charts are drawn differently, so that existing PNG files are replaced."""

_DIGEST_KEY = "gossip_jax chart"
_FONT_SIZE = 8  # in points, as in the captions of a paper
_SMALL = 6.5  # of the notes beside points, and of the source
_STYLE = {
    "text.parse_math": False,  # a $ is text
    "pdf.fonttype": 42,  # publishers refuse Type 3 fonts
    "font.size": _FONT_SIZE,
    "axes.titlesize": "medium",
}
_DPI = 200
_POINTS = 72  # in an inch
_COLUMN_WIDTH = 3.3  # of a page with two columns, in inches as the next two
_PAGE_WIDTH = 6.8
_PANEL_HEIGHT = 2.3
_MOST_NARROW_LINES = 9  # a panel with a longer legend gets the page's width
_PANELS_IN_A_ROW = {1: 1, 2: 2, 3: 3, 4: 2, 5: 3, 6: 3}
_PAD = 3  # around texts, in points
_NOTE_PLACES = np.array([(1, 1), (1, -1), (-1, 1), (-1, -1), (1.1, 0), (-1.1, 0), (0, 1.3), (0, -1.3)])


def write_png(figure: Figure, path: Path) -> None:
    """Writes a figure, unless the file already shows its data.

    The pixels depend on the versions of matplotlib and FreeType, so the file holds a digest of the
    data.
    """
    digest = hashlib.sha256(repr((_REVISION, figure.chart, figure.source)).encode()).hexdigest()
    if not (path.is_file() and f"{_DIGEST_KEY}\0{digest}".encode() in path.read_bytes()):
        metadata = {"Software": None, _DIGEST_KEY: digest}
        ownership.write(path, encoded(_final(figure), "png", dpi=_DPI, metadata=metadata))


def write_pdf(figure: Figure, path: Path) -> None:
    """Writes a figure as vector graphics."""
    ownership.write(path, encoded(_final(figure), "pdf", metadata={"CreationDate": None}))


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


@_styled()
def _final(figure: Figure) -> matplotlib.figure.Figure:
    """Draws a figure for a file. A chart is laid out already, so saving need not repeat that."""
    drawn = draw(figure)
    if isinstance(figure.chart, Chart):
        drawn.set_layout_engine(None)
    return drawn


def _draw_chart(chart: Chart, source: str) -> matplotlib.figure.Figure:
    """Draws a grid of panels above their legend and source, as wide as a paper's column or its page."""
    listed = legends.entries(chart.panels)
    count = len(chart.panels)
    columns = _PANELS_IN_A_ROW.get(count, 4)
    rows = -(-count // columns)
    lines = sum(1 + len(entry.text) // 40 for entry in listed)
    is_narrow = count == 1 and lines <= _MOST_NARROW_LINES
    width = _COLUMN_WIDTH if is_narrow else _PAGE_WIDTH
    height = _PANEL_HEIGHT * (1.4 if count == 1 and not is_narrow else rows)
    drawn = matplotlib.figure.Figure((width, height), _DPI)
    for number, panel in enumerate(chart.panels):
        axes = drawn.add_subplot(rows, columns, number + 1)
        _draw_panel(axes, chart, panel)
        if number % columns:
            axes.set_ylabel("")
            axes.tick_params(labelleft=False)
        _wrap_labels(axes, _POINTS * (width - 0.7) / columns - 10, _POINTS * height / rows - 40)
    titles = max(axes.get_title().count("\n") for axes in drawn.axes)
    height += rows * titles * 1.2 * _FONT_SIZE / _POINTS
    below = _add_legend_and_source(drawn, listed, chart.note, source)
    drawn.set_size_inches(width, height + below)
    share = below / (height + below)
    drawn.set_layout_engine("constrained", rect=(0, share, 1, 1 - share))
    _lay_out(drawn)
    _separate_ticks(drawn, drawn.axes)
    for axes, panel in zip(drawn.axes, chart.panels, strict=True):
        _annotate(axes, panel)
    return drawn


def _add_legend_and_source(
    drawn: matplotlib.figure.Figure, listed: Sequence[legends.Entry], note: str, source: str
) -> float:
    """Stacks both at the bottom of a figure, and returns their height in inches."""
    inches = drawn.dpi_scale_trans
    pad = _PAD / _POINTS
    room = _POINTS * drawn.get_figwidth() - 2 * _PAD
    text = legends.wrapped(escaping.one_line(source), room, _SMALL)
    printed = drawn.text(pad, pad, text, transform=inches, va="bottom", size=_SMALL, color="0.3")
    top = printed.get_window_extent().y1 / drawn.dpi
    if listed:
        legend = drawn.legend(
            **legends.arguments(listed, [note], room, _FONT_SIZE - 0.5),
            loc="lower center",
            bbox_to_anchor=(drawn.get_figwidth() / 2, top + pad),
            bbox_transform=inches,
            borderaxespad=0,
            frameon=False,
        )
        top = legend.get_window_extent().y1 / drawn.dpi
    return top


@matplotlib.rc_context({"text.parse_math": False})
def draw_on(given: Any, figure: Figure) -> None:
    """Draws a chart on a user's axes, with one legend: inside them if it hides nothing, or else below.

    Raises:
      ValueError: there are not as many axes as the chart has panels.
    """
    chart = figure.chart
    assert isinstance(chart, Chart)
    every: list[Axes] = list(np.ravel(given))
    if len(every) != len(chart.panels) or not all(isinstance(one, Axes) for one in every):
        titles = [panel.title for panel in chart.panels]
        raise ValueError(f"ax must be one Axes, or one for each of the panels {titles}; got {given!r}")
    root = cast(matplotlib.figure.Figure, every[0].get_figure(root=True))
    for axes, panel in zip(every, chart.panels, strict=True):
        _draw_panel(axes, chart, panel)
        width, height = _size_in_points(axes)
        _wrap_labels(axes, 0.9 * width, 0.9 * height)
    _lay_out(root, every)
    _separate_ticks(root, every)
    listed = legends.entries(chart.panels)
    notes = [*chart.note.split("; "), *(f"{escaping.one_line(text)}." for text in figure.warnings)]
    if listed and not any(_put_legend_inside(axes, listed, notes) for axes in every):
        _put_legend_below(root, every, listed, notes)
    for axes, panel in zip(every, chart.panels, strict=True):
        _annotate(axes, panel)


def _put_legend_inside(axes: Axes, listed: Sequence[legends.Entry], notes: Sequence[str]) -> bool:
    """Adds a legend if the axes have a free place for it, and returns whether they have."""
    width, _ = _size_in_points(axes)
    arguments = legends.arguments(listed, notes, 0.8 * width, _legend_size(), most_columns=1)
    legend = axes.legend(**arguments, loc="best")
    legend.set_in_layout(False)
    box = legend.get_window_extent()
    around = box.padded(_PAD * axes.figure.dpi / _POINTS)
    lines = (line.get_transform().transform_path(line.get_path()) for line in axes.lines)
    bands = (
        axes.transData.transform_path(path) for band in axes.collections for path in band.get_paths()
    )
    is_free = (
        axes.bbox.count_contains(box.corners()) == len(box.corners())
        and not any(path.intersects_bbox(around, filled=False) for path in lines)
        and not any(path.intersects_bbox(around, filled=len(path) > 2) for path in bands)
    )
    if not is_free:
        legend.remove()
    return is_free


def _put_legend_below(
    root: matplotlib.figure.Figure,
    every: Sequence[Axes],
    listed: Sequence[legends.Entry],
    notes: Sequence[str],
) -> None:
    """Adds a legend below the lowest axes. If that would halve their height, the figure grows."""
    axes = min(every, key=lambda axes: round(axes.bbox.y0))
    pixel = _POINTS / root.dpi
    frame = cast(Bbox, axes.get_tightbbox(bbox_extra_artists=[]))
    depth = (axes.bbox.y0 - frame.y0) * pixel + _PAD
    beside = (axes.bbox.x0 - frame.x0) * pixel  # the width of the y axis's labels
    legend = axes.legend(
        **legends.arguments(listed, notes, axes.bbox.width * pixel + beside - _PAD, _legend_size()),
        loc="upper center",
        bbox_to_anchor=(0.5, 0),
        bbox_transform=offset_copy(axes.transAxes, root, -beside / 2, -depth, units="points"),
        borderaxespad=0,
        frameon=False,
    )
    needed = legend.get_window_extent().height + _PAD / pixel
    lacking = needed - 0.3 * axes.bbox.height
    if lacking > 0:
        root.set_figheight(root.get_figheight() * (1 + lacking / axes.bbox.height))
    # A constrained layout starts from these positions, and gives up if the legend is far outside.
    is_tight = isinstance(root.get_layout_engine(), TightLayoutEngine)
    for other in () if is_tight else every:
        if round(other.bbox.y0) == round(axes.bbox.y0):
            _move(other, Bbox([(other.bbox.x0, other.bbox.y0 + needed), other.bbox.p1]))
    _lay_out(root, every)
    for other in every:
        _wrap_labels(other, *_size_in_points(other))
    _lay_out(root, every)


def _legend_size() -> float:
    """Returns the size of a legend's font on a user's axes, in points."""
    own = FontProperties(size=matplotlib.rcParams["legend.fontsize"]).get_size_in_points()
    return min(own, FontProperties(size="small").get_size_in_points())


def _size_in_points(axes: Axes) -> np.ndarray:
    return np.array(axes.bbox.size) * _POINTS / axes.figure.dpi


def _lay_out(root: matplotlib.figure.Figure, every: Sequence[Axes] = ()) -> None:
    """Runs a figure's layout engine. Without one, these axes shrink until their labels are in it."""
    engine = root.get_layout_engine()
    if isinstance(engine, ConstrainedLayoutEngine | TightLayoutEngine):
        engine.execute(root)
        return
    page = root.bbox.padded(-_PAD * root.dpi / _POINTS)
    for axes in every:
        frame = cast(Bbox, axes.get_tightbbox(for_layout_only=True))
        start = axes.bbox.p0 + np.maximum(np.subtract(page.p0, frame.p0), 0)
        end = axes.bbox.p1 - np.maximum(np.subtract(frame.p1, page.p1), 0)
        if (start < end).all():
            _move(axes, Bbox([start, end]))


def _move(axes: Axes, pixels: Bbox) -> None:
    """Gives axes a position, which a layout engine may still change."""
    is_in_layout = axes.get_in_layout()
    axes.set_position(pixels.transformed(axes.figure.transSubfigure.inverted()))
    axes.set_in_layout(is_in_layout)


def _wrap_labels(axes: Axes, width: float, height: float) -> None:
    """Wraps the title and the labels of axes that have this size in points."""
    for text, room in ((axes.title, width), (axes.xaxis.label, width), (axes.yaxis.label, height)):
        if not text.get_parse_math():  # the user's own title stays as it is
            size = text.get_fontproperties().get_size_in_points()
            text.set_text(legends.wrapped(text.get_text().replace("\n", " "), room, size))


def _separate_ticks(root: matplotlib.figure.Figure, every: Sequence[Axes]) -> None:
    """If tick labels of an x axis overlap, breaks those of all axes at spaces, or else turns them."""
    if not any(map(_has_crowded_ticks, every)):
        return
    for axes in every:
        texts = [label.get_text() for label in axes.get_xticklabels()]
        if any(" " in text for text in texts):
            lines = [text.replace(", " if ", " in text else " ", "\n") for text in texts]
            axes.set_xticks(axes.get_xticks(), lines)
    if any(map(_has_crowded_ticks, every)):
        for axes in every:
            axes.tick_params("x", labelrotation=90)
    _lay_out(root, every)
    for axes in every:
        _wrap_labels(axes, *_size_in_points(axes))
    _lay_out(root, every)


def _has_crowded_ticks(axes: Axes) -> bool:
    low, high = axes.get_xlim()
    shown = [text for text in axes.get_xticklabels() if low <= text.get_position()[0] <= high]
    boxes = [text.get_window_extent().padded(axes.figure.dpi / _POINTS) for text in shown]
    return any(left.overlaps(right) for left, right in itertools.pairwise(boxes))


def _draw_panel(axes: Axes, chart: Chart, panel: Panel) -> None:
    """Draws a panel without its legend on axes, which may be a user's."""
    x = panel.x or chart.x
    # By default, a line would run off to a zero from the point beside it.
    if x.is_log:
        axes.set_xscale("log", nonpositive="mask")
    if chart.y.is_log:
        axes.set_yscale("log", nonpositive="mask")
    elif axes.get_yscale() == "log":
        axes.set_yscale("linear")
    axes.set(xlim=x.limits, ylim=chart.y.limits)
    if panel.title:
        axes.set_title(panel.title, parse_math=False)
    for drawn, axis in ((axes.xaxis, x), (axes.yaxis, chart.y)):
        drawn.set_label_text(axis.label, parse_math=False)
        drawn.set_minor_locator(NullLocator())
        if axis.ticks:
            drawn.set_ticks([place for place, _ in axis.ticks], [text for _, text in axis.ticks])
    axes.grid(alpha=0.3)
    for number, series in enumerate(panel.series):
        _draw_series(axes, series, number, len(panel.series))


def _draw_series(axes: Axes, series: Series, number: int, count: int) -> None:
    """Draws one of `count` series."""
    every = 1 if series.is_points else max(round(len(series.x) / MARKS_PER_CURVE), 1)
    axes.plot(
        series.x,
        series.y,
        label=series.label,  # for a user's own legend
        markevery=(number % every, every),  # staggered, so that curves do not hide each other's
        **legends.line_style(series, min(matplotlib.rcParams["font.size"], 10)),
    )
    if len(series.band[0]) and series.is_points:
        bars = np.abs(np.array(series.band) - series.y)
        axes.errorbar(series.x, series.y, bars, fmt="none", color=series.color, lw=1, capsize=2)
    elif len(series.band[0]):
        opacity = 0.15 if count <= 8 else 0.08
        axes.fill_between(series.x, *series.band, color=series.color, alpha=opacity, linewidth=0)


def _annotate(axes: Axes, panel: Panel) -> None:
    """Puts each note beside its point, where it covers the least. Equal notes nearby are one."""
    to_points = axes.transData + axes.figure.dpi_scale_trans.inverted() + Affine2D().scale(72)
    if not any(note for one in panel.series for note in one.notes):
        return
    taken = []
    for one in panel.series:  # small boxes along each line and error bar
        points, *edges = (
            to_points.transform(list(zip(one.x, y, strict=False)) or np.empty((0, 2)))
            for y in (one.y, *one.band)
        )
        ends = [(points, points), (points[:-1], points[1:]), *[edges] * one.is_points]
        along = np.concatenate([np.linspace(start, end, 20).reshape(-1, 2) for start, end in ends])
        taken += [Bbox([point - 1, point + 1]) for point in along if np.isfinite(point).all()]
    legend = axes.get_legend()
    if legend is not None:
        taken += [
            legend.get_window_extent().transformed(Affine2D().scale(_POINTS / axes.figure.dpi))
        ] * 50
    frame = axes.viewLim.transformed(to_points)
    placed = []
    for series in panel.series:
        for note, *point in zip(series.notes, series.x, series.y, strict=False):
            at = to_points.transform(point)
            if not note or not frame.contains(*at):
                continue
            if any(note == text and math.dist(at, near) < 25 for text, near in placed):
                continue
            half = np.array([0.29 * len(note), 0.5]) * _SMALL
            centres = at + _NOTE_PLACES * (half + 4)
            boxes = [Bbox([centre - half, centre + half]) for centre in centres]
            box = min(
                boxes,
                key=lambda box: box.count_overlaps(taken) - 50 * frame.count_contains(box.corners()),
            )
            where = {"xytext": box.p0 + half - at, "textcoords": "offset points", "ha": "center"}
            printed = axes.annotate(
                note, (point[0], point[1]), va="center", size=_SMALL, color="0.15", **where
            )
            printed.set_in_layout(False)
            taken += [box] * 50
            placed.append((note, at))
