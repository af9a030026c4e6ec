"""Draws figures with matplotlib, as PNG and PDF files.

`figure` is a report's `Figure`, which is plain data, and `drawn` and `root` are matplotlib figures.
`source` is the credit line below a chart, and `listed` holds the entries of its legend.
"""

import contextlib
import hashlib
import io
import itertools
import math
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import matplotlib.figure
import matplotlib.style
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.font_manager import FontProperties
from matplotlib.layout_engine import ConstrainedLayoutEngine, TightLayoutEngine
from matplotlib.lines import Line2D
from matplotlib.path import Path as Outline
from matplotlib.ticker import NullLocator
from matplotlib.transforms import Bbox, offset_copy

from gossip_jax.runner.report import legends
from gossip_jax.runner.report.document import (
    MARKS_PER_CURVE,
    Chart,
    Figure,
    Heatmaps,
    Panel,
    Series,
)
from gossip_jax.runner.storage.pictures import plot_shards
from gossip_jax.runner.util import escaping, ownership

_REVISION = 5
"""Raise it when charts are drawn differently, so that existing PNG files are replaced."""

_DIGEST_KEY = "gossip_jax chart"
_FONT_SIZE = 8  # in points, as in the captions of a paper
_SMALL_FONT_SIZE = 6.5  # for the notes beside points, and for the source
_STYLE = {
    "text.parse_math": False,  # a $ is text
    "pdf.fonttype": 42,  # publishers refuse Type 3 fonts
    "font.size": _FONT_SIZE,
    "axes.titlesize": "medium",
}
_DPI = 200
_POINTS = 72  # typographic points per inch
# These three lengths are in inches.
_COLUMN_WIDTH = 3.3  # of a page with two columns
_PAGE_WIDTH = 6.8
_PANEL_HEIGHT = 2.3
_MOST_NARROW_LINES = 9  # a panel with a longer legend gets the page's width
_PANELS_IN_A_ROW = {1: 1, 2: 2, 3: 3, 4: 2, 5: 3, 6: 3}  # by the total number of panels
_PAD = 3  # around texts, in points
_PANEL_GAP = 0.06  # as a share of the figure's width; it parts the tick labels of adjacent panels
_NOTE_DIRECTIONS = np.concatenate(
    [
        [(1, 1), (1, -1), (-1, 1), (-1, -1), (1, 0), (-1, 0), (0, 1), (0, -1)],
        [(0.5, 1), (0.5, -1), (-0.5, 1), (-0.5, -1), (1, 0.5), (1, -0.5), (-1, 0.5), (-1, -0.5)],
    ]
)
"""The directions from a point in which its note may stand."""
_NOTE_GAPS = (4, 10, 18, 28)
"""The distances from a point to its note, in points. Beyond the first, a thin line joins the two."""
_NEARBY = 25  # Equal notes whose points are closer than this, in points, are printed once.


class _NotePlace(NamedTuple):
    """A place in which a note may stand."""

    point: np.ndarray  # the point that it belongs to, in pixels
    gap: int  # one of _NOTE_GAPS
    box: Bbox  # in pixels

    @property
    def leader(self) -> Outline:
        """The line from the point to the centre of the note."""
        return Outline([self.point, self.box.get_points().mean(axis=0)])


def write_png(figure: Figure, path: Path) -> None:
    """Writes a figure, unless the file already shows its data.

    The pixels depend on the versions of matplotlib and FreeType, so the file holds a digest of the
    data.
    """
    digest = hashlib.sha256(repr((_REVISION, figure.chart, figure.source)).encode()).hexdigest()
    if not (path.is_file() and f"{_DIGEST_KEY}\0{digest}".encode() in path.read_bytes()):
        metadata = {"Software": None, _DIGEST_KEY: digest}
        ownership.write(path, encoded(_draw_for_file(figure), "png", dpi=_DPI, metadata=metadata))


def write_pdf(figure: Figure, path: Path) -> None:
    """Writes a figure as vector graphics."""
    ownership.write(path, encoded(_draw_for_file(figure), "pdf", metadata={"CreationDate": None}))


@contextlib.contextmanager
def _styled() -> Iterator[None]:
    with matplotlib.style.context(["default", _STYLE]), warnings.catch_warnings():
        # matplotlib's font lacks some scripts. The HTML page shows them.
        warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not support")
        yield


@_styled()
def encoded(drawn: matplotlib.figure.Figure, format: str, **options: Any) -> bytes:
    """Returns the content of a file. `options` are arguments of `savefig`."""
    content = io.BytesIO()
    drawn.savefig(content, format=format, **options)
    return content.getvalue()


@_styled()
def draw(figure: Figure) -> matplotlib.figure.Figure:
    """Returns the matplotlib figure."""
    if isinstance(figure.chart, Heatmaps):
        width = _COLUMN_WIDTH if len(figure.chart.counts) == 1 else _PAGE_WIDTH
        return plot_shards(figure.chart.arrays, (width, _PANEL_HEIGHT))
    return _draw_chart(figure.chart, figure.source)


@_styled()
def _draw_for_file(figure: Figure) -> matplotlib.figure.Figure:
    """Draws a figure for a file. A chart is laid out already, so saving need not repeat that."""
    drawn = draw(figure)
    if isinstance(figure.chart, Chart):
        drawn.set_layout_engine(None)
    return drawn


def _draw_chart(chart: Chart, source: str) -> matplotlib.figure.Figure:
    """Draws a grid of panels above their legend and source, as wide as a paper's column or its page."""
    listed = legends.entries(chart.panels)
    num_panels = len(chart.panels)
    num_columns = _PANELS_IN_A_ROW.get(num_panels, 4)
    num_rows = math.ceil(num_panels / num_columns)
    # This estimate assumes 40 characters on a line.
    legend_lines = sum(1 + len(entry.text) // 40 for entry in listed)
    is_narrow = num_panels == 1 and legend_lines <= _MOST_NARROW_LINES
    width = _COLUMN_WIDTH if is_narrow else _PAGE_WIDTH
    height = _PANEL_HEIGHT * (1.4 if num_panels == 1 and not is_narrow else num_rows)
    drawn = matplotlib.figure.Figure((width, height), _DPI)
    for number, panel in enumerate(chart.panels):
        axes = drawn.add_subplot(num_rows, num_columns, number + 1)
        _draw_panel(axes, chart, panel)
        if number % num_columns:  # Only the first column labels the shared y axis.
            axes.set_ylabel("")
            axes.tick_params(labelleft=False)
        # The constants allow for the labels and ticks around the axes.
        _wrap_labels(axes, _POINTS * (width - 0.7) / num_columns - 10, _POINTS * height / num_rows - 40)
    extra_title_lines = max(axes.get_title().count("\n") for axes in drawn.axes)
    height += num_rows * extra_title_lines * 1.2 * _FONT_SIZE / _POINTS
    footer_height = _add_legend_and_source(drawn, listed, chart.note, source)
    drawn.set_size_inches(width, height + footer_height)
    footer_share = footer_height / (height + footer_height)
    drawn.set_layout_engine(
        "constrained", rect=(0, footer_share, 1, 1 - footer_share), wspace=_PANEL_GAP
    )
    _lay_out(drawn)
    _separate_ticks(drawn, drawn.axes)
    for axes, panel in zip(drawn.axes, chart.panels, strict=True):
        _annotate(axes, panel)
    return drawn


def _add_legend_and_source(
    drawn: matplotlib.figure.Figure, listed: Sequence[legends.Entry], note: str, source: str
) -> float:
    """Stacks the legend and the source below the panels, and returns their height in inches."""
    inches_transform = drawn.dpi_scale_trans
    pad = _PAD / _POINTS
    width_in_points = _POINTS * drawn.get_figwidth() - 2 * _PAD
    text = legends.wrapped(escaping.one_line(source), width_in_points, _SMALL_FONT_SIZE)
    source_text = drawn.text(
        pad, pad, text, transform=inches_transform, va="bottom", size=_SMALL_FONT_SIZE, color="0.3"
    )
    top = source_text.get_window_extent().y1 / drawn.dpi
    if listed:
        legend = drawn.legend(
            **legends.arguments(listed, [note], width_in_points, _FONT_SIZE - 0.5),
            loc="lower center",
            bbox_to_anchor=(drawn.get_figwidth() / 2, top + pad),
            bbox_transform=inches_transform,
            borderaxespad=0,
            frameon=False,
        )
        top = legend.get_window_extent().y1 / drawn.dpi
    return top


@matplotlib.rc_context({"text.parse_math": False})
def draw_on(ax: Any, figure: Figure) -> None:
    """Draws a chart on a user's axes, with one legend: inside them if it hides nothing, or else below.

    Raises:
      ValueError: there are not as many axes as the chart has panels.
    """
    chart = figure.chart
    assert isinstance(chart, Chart)
    all_axes: list[Axes] = list(np.ravel(ax))
    if len(all_axes) != len(chart.panels) or not all(isinstance(axes, Axes) for axes in all_axes):
        titles = [panel.title for panel in chart.panels]
        raise ValueError(f"ax must be one Axes, or one for each of the panels {titles}; got {ax!r}")
    root = cast(matplotlib.figure.Figure, all_axes[0].get_figure(root=True))
    for axes, panel in zip(all_axes, chart.panels, strict=True):
        _draw_panel(axes, chart, panel)
        width, height = _size_in_points(axes)
        _wrap_labels(axes, 0.9 * width, 0.9 * height)
    _lay_out(root, all_axes)
    _separate_ticks(root, all_axes)
    listed = legends.entries(chart.panels)
    # These are the paragraphs of the legend's title. The note is like "mean of 3 seeds; bars: ...".
    notes = [*chart.note.split("; "), *(f"{escaping.one_line(text)}." for text in figure.warnings)]
    if listed:
        for axes in all_axes:
            if _put_legend_inside(axes, listed, notes):
                break
        else:
            _put_legend_below(root, all_axes, listed, notes)
    for axes, panel in zip(all_axes, chart.panels, strict=True):
        _annotate(axes, panel)


def _put_legend_inside(axes: Axes, listed: Sequence[legends.Entry], notes: Sequence[str]) -> bool:
    """Adds a legend if the axes have a free place for it, and returns whether they have."""
    width, _ = _size_in_points(axes)
    arguments = legends.arguments(listed, notes, 0.8 * width, _legend_size(), most_columns=1)
    legend = axes.legend(**arguments, loc="best")
    legend.set_in_layout(False)
    box = legend.get_window_extent()
    padded_box = box.padded(_PAD * axes.figure.dpi / _POINTS)
    lines = [_in_pixels(line) for line in axes.lines]
    is_free = _contains(axes.bbox, box) and not _count_crossings(padded_box, lines)
    for band in axes.collections:
        for path in band.get_paths():
            if axes.transData.transform_path(path).intersects_bbox(padded_box, filled=len(path) > 2):
                is_free = False
    if not is_free:
        legend.remove()
    return is_free


def _put_legend_below(
    root: matplotlib.figure.Figure,
    all_axes: Sequence[Axes],
    listed: Sequence[legends.Entry],
    notes: Sequence[str],
) -> None:
    """Adds a legend below the lowest axes. If it takes over 30% of their height, the figure grows."""
    axes = min(all_axes, key=lambda axes: round(axes.bbox.y0))
    points_per_pixel = _POINTS / root.dpi
    frame = cast(Bbox, axes.get_tightbbox(bbox_extra_artists=[]))
    offset_points = (axes.bbox.y0 - frame.y0) * points_per_pixel + _PAD
    label_width = (axes.bbox.x0 - frame.x0) * points_per_pixel  # the width of the y axis's labels
    legend = axes.legend(
        **legends.arguments(
            listed, notes, axes.bbox.width * points_per_pixel + label_width - _PAD, _legend_size()
        ),
        loc="upper center",
        bbox_to_anchor=(0.5, 0),
        bbox_transform=offset_copy(
            axes.transAxes, root, -label_width / 2, -offset_points, units="points"
        ),
        borderaxespad=0,
        frameon=False,
    )
    needed_pixels = legend.get_window_extent().height + _PAD / points_per_pixel
    lacking_pixels = needed_pixels - 0.3 * axes.bbox.height
    if lacking_pixels > 0:
        root.set_figheight(root.get_figheight() * (1 + lacking_pixels / axes.bbox.height))
    # The lowest axes shrink from below to make room. This is done for a constrained layout too, since
    # it starts from these positions, and gives up if the legend is far outside the figure.
    if not isinstance(root.get_layout_engine(), TightLayoutEngine):
        for other in all_axes:
            if round(other.bbox.y0) == round(axes.bbox.y0):
                _move(other, Bbox([(other.bbox.x0, other.bbox.y0 + needed_pixels), other.bbox.p1]))
    _lay_out(root, all_axes)
    for other in all_axes:
        _wrap_labels(other, *_size_in_points(other))
    _lay_out(root, all_axes)


def _legend_size() -> float:
    """Returns the size of a legend's font on a user's axes, in points."""
    configured = FontProperties(size=matplotlib.rcParams["legend.fontsize"]).get_size_in_points()
    return min(configured, FontProperties(size="small").get_size_in_points())


def _size_in_points(axes: Axes) -> np.ndarray:
    return np.array(axes.bbox.size) * _POINTS / axes.figure.dpi


def _lay_out(root: matplotlib.figure.Figure, all_axes: Sequence[Axes] = ()) -> None:
    """Runs a figure's layout engine. If it has none, shrinks these axes until their labels fit."""
    engine = root.get_layout_engine()
    if isinstance(engine, ConstrainedLayoutEngine | TightLayoutEngine):
        engine.execute(root)
        return
    page = root.bbox.padded(-_PAD * root.dpi / _POINTS)
    for axes in all_axes:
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


def _separate_ticks(root: matplotlib.figure.Figure, all_axes: Sequence[Axes]) -> None:
    """If x tick labels overlap, breaks the labels of all axes at spaces, and rotates them if needed."""
    if not any(_has_crowded_ticks(axes) for axes in all_axes):
        return
    for axes in all_axes:
        texts = [label.get_text() for label in axes.get_xticklabels()]
        if any(" " in text for text in texts):
            lines = [text.replace(", " if ", " in text else " ", "\n") for text in texts]
            axes.set_xticks(axes.get_xticks(), lines)
    if any(_has_crowded_ticks(axes) for axes in all_axes):
        for axes in all_axes:
            axes.tick_params("x", labelrotation=90)
    _lay_out(root, all_axes)
    for axes in all_axes:
        _wrap_labels(axes, *_size_in_points(axes))
    _lay_out(root, all_axes)


def _has_crowded_ticks(axes: Axes) -> bool:
    low, high = axes.get_xlim()
    shown = [text for text in axes.get_xticklabels() if low <= text.get_position()[0] <= high]
    boxes = [text.get_window_extent().padded(axes.figure.dpi / _POINTS) for text in shown]
    return any(left.overlaps(right) for left, right in itertools.pairwise(boxes))


def _draw_panel(axes: Axes, chart: Chart, panel: Panel) -> None:
    """Draws a panel without its legend on axes, which may be a user's."""
    x = panel.x or chart.x
    # A logarithmic axis masks zeros. By default, it would draw a line off the chart towards each zero.
    if x.is_log:
        axes.set_xscale("log", nonpositive="mask")
    if chart.y.is_log:
        axes.set_yscale("log", nonpositive="mask")
    elif axes.get_yscale() == "log":
        axes.set_yscale("linear")
    axes.set(xlim=x.limits, ylim=chart.y.limits)
    if panel.title:
        axes.set_title(panel.title, parse_math=False)
    for drawn_axis, axis in ((axes.xaxis, x), (axes.yaxis, chart.y)):
        drawn_axis.set_label_text(axis.label, parse_math=False)
        drawn_axis.set_minor_locator(NullLocator())
        if axis.ticks:
            drawn_axis.set_ticks([place for place, _ in axis.ticks], [text for _, text in axis.ticks])
    axes.grid(alpha=0.3)
    for number, series in enumerate(panel.series):
        _draw_series(axes, series, number, len(panel.series))


def _draw_series(axes: Axes, series: Series, number: int, count: int) -> None:
    """Draws a series, which has index `number` among the `count` series of its panel."""
    stride = 1 if series.is_points else max(round(len(series.x) / MARKS_PER_CURVE), 1)
    axes.plot(
        series.x,
        series.y,
        label=series.label,  # for a user's own legend
        markevery=(number % stride, stride),  # Staggered markers do not hide each other.
        **legends.line_style(series, min(matplotlib.rcParams["font.size"], 10)),
    )
    if len(series.band[0]) and series.is_points:  # Without a band, both edges are empty.
        bars = np.abs(np.array(series.band) - series.y)
        axes.errorbar(series.x, series.y, bars, fmt="none", color=series.color, lw=1, capsize=2)
    elif len(series.band[0]):
        opacity = 0.15 if count <= 8 else 0.08
        axes.fill_between(series.x, *series.band, color=series.color, alpha=opacity, linewidth=0)


def _annotate(axes: Axes, panel: Panel) -> None:
    """Puts each note as near to its point as it can be without touching a line or another text."""
    notes = _notes_with_points(axes, panel)
    if not notes:
        return
    pixels_per_point = axes.figure.dpi / _POINTS
    lines = [_in_pixels(line) for line in axes.lines if line.get_linestyle() != "None"]
    for bars in axes.collections:
        if isinstance(bars, LineCollection):
            lines.extend(axes.transData.transform_path(path) for path in bars.get_paths())
    markers: list[Bbox] = []  # The caps of error bars are markers too.
    for line in axes.lines:
        for centre in axes.transData.transform(line.get_xydata()):
            if np.isfinite(centre).all():
                markers.append(Bbox([centre, centre]).padded(2 * pixels_per_point))
    legend = axes.get_legend()
    texts = [] if legend is None else [legend.get_window_extent()]

    def cost(place: _NotePlace) -> tuple[bool, int, int, int]:
        """Returns what is wrong with a place, beginning with the worst."""
        box = place.box.padded(pixels_per_point)
        crossed_texts = sum(place.leader.intersects_bbox(text, filled=False) for text in texts)
        crossings = crossed_texts + _count_crossings(box, lines) + box.count_overlaps(markers)
        return not _contains(axes.bbox, place.box), box.count_overlaps(texts), crossings, place.gap

    for note, points in notes:
        printed = axes.text(0, 0, note, size=_SMALL_FONT_SIZE, transform=axes.transAxes)
        half_size = np.array(printed.get_window_extent().size) / 2
        printed.remove()
        places: list[_NotePlace] = []
        for gap, point, direction in itertools.product(_NOTE_GAPS, points, _NOTE_DIRECTIONS):
            centre = point + direction * (half_size + gap * pixels_per_point)
            places.append(_NotePlace(point, gap, Bbox([centre - half_size, centre + half_size])))
        place = min(places, key=cost)
        style = {"arrowstyle": "-", "color": "0.4", "linewidth": 0.4, "shrinkA": 0, "shrinkB": 3}
        printed = axes.annotate(
            note,
            tuple(axes.transData.inverted().transform(place.point)),
            xytext=tuple((place.box.p0 + half_size - place.point) / pixels_per_point),
            textcoords="offset points",
            arrowprops=None if place.gap == _NOTE_GAPS[0] else style,
            ha="center",
            va="center",
            size=_SMALL_FONT_SIZE,
            color="0.15",
        )
        printed.set_in_layout(False)
        texts.append(place.box)
        lines.append(place.leader)


def _notes_with_points(axes: Axes, panel: Panel) -> list[tuple[str, list[np.ndarray]]]:
    """Returns each note to print, with the nearby points within the axes that have it, in pixels."""
    nearby_pixels = _NEARBY * axes.figure.dpi / _POINTS
    notes: list[tuple[str, list[np.ndarray]]] = []
    for series in panel.series:
        for note, x, y in zip(series.notes, series.x, series.y, strict=False):
            point = axes.transData.transform([x, y])
            if not note or not axes.bbox.contains(*point):
                continue
            for text, points in notes:
                if text == note and math.dist(point, points[0]) < nearby_pixels:
                    points.append(point)
                    break
            else:
                notes.append((note, [point]))
    return notes


def _in_pixels(line: Line2D) -> Outline:
    return line.get_transform().transform_path(line.get_path())


def _count_crossings(box: Bbox, lines: Sequence[Outline]) -> int:
    return sum(line.intersects_bbox(box, filled=False) for line in lines)


def _contains(frame: Bbox, box: Bbox) -> bool:
    return frame.count_contains(box.corners()) == len(box.corners())
