"""What a matplotlib figure shows, as data that page.js draws: the figures are made in one place."""

from collections.abc import Iterable, Sequence
from typing import Any, TypedDict

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.colors import to_hex, to_rgba
from matplotlib.container import ErrorbarContainer
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

_DASHES = {"-": "", "--": "6 3", ":": "1.5 3", "-.": "8 3 2 3"}
_DIGITS = 6  # of a figure: more than a screen shows


class Scale(TypedDict):
    """An axis."""

    label: str
    log: bool
    limits: list[float]
    ticks: list[tuple[float, str]]


class Curve(TypedDict):
    """A line of figures, or of markers."""

    label: str  # empty: of another curve's, and not in the legend
    color: str
    dash: str
    marker: str  # matplotlib's letter; empty without
    hollow: bool
    x: list[float]
    y: list[float]
    low: list[float]  # of error bars, NaN where there is none; empty without them
    high: list[float]


class Band(TypedDict):
    """A polygon behind a curve."""

    curve: int | None  # which of the panel's
    color: str
    points: list[tuple[float, float]]


class Panel(TypedDict):
    """What one pair of axes shows."""

    title: str
    x: Scale
    y: Scale
    curves: list[Curve]
    bands: list[Band]


def panels(figure: Figure) -> list[Panel]:
    """All that a figure shows, from left to right."""
    figure.draw_without_rendering()  # fixes limits and ticks
    found = [_panel(axes) for axes in figure.axes]
    for panel in found:  # those to the right share the label of the first
        panel["y"]["label"] = panel["y"]["label"] or found[0]["y"]["label"]
    return found


def _panel(axes: Axes) -> Panel:
    bars = {
        container.lines[0]: container
        for container in axes.containers
        if isinstance(container, ErrorbarContainer)
    }
    caps = {cap for container in bars.values() for cap in container.lines[1]}
    lines = [line for line in axes.lines if line not in caps]
    curves = [_curve(axes, line, bars.get(line)) for line in lines]
    bands, last = list[Band](), None
    for drawn in axes.get_children():  # in this order: a band after its curve
        if isinstance(drawn, Line2D) and drawn in lines:
            last = lines.index(drawn)
        elif isinstance(drawn, PolyCollection) and drawn.get_paths():  # none of NaN alone
            bands.append(_band(drawn, curves, last))
    _tell_apart(curves, bands)
    return Panel(
        title=axes.get_title(),
        x=_scale(axes.xaxis, axes.get_xlim()),
        y=_scale(axes.yaxis, axes.get_ylim()),
        curves=curves,
        bands=bands,
    )


def _scale(axis: Axis, limits: tuple[float, float]) -> Scale:
    locations = axis.get_majorticklocs()
    shown = axis.get_major_formatter().format_ticks(list(locations))
    offset = axis.get_major_formatter().get_offset()
    return Scale(
        label=axis.get_label_text() + (f" ({offset})" if offset else ""),
        log=axis.get_scale() == "log",
        limits=_numbers(limits),
        ticks=[
            (_numbers([where])[0], text)
            for where, text in zip(locations, shown, strict=True)
            if min(limits) <= where <= max(limits)  # an axis may be upside down
        ],
    )


def _curve(axes: Axes, line: Line2D, bars: ErrorbarContainer | None) -> Curve:
    label = str(line.get_label() if bars is None else bars.get_label())
    x, y = (np.asarray(data, np.float64) for data in line.get_data())
    if line.get_transform() != axes.transData:  # of axhline: from one side to the other
        x = np.asarray(axes.get_xlim())
    style, (*face, alpha) = str(line.get_linestyle()), to_rgba(line.get_markerfacecolor())
    hollow = alpha == 0 or face == [1, 1, 1]
    low, high = ([], []) if bars is None else _ends(bars, len(x))
    color: Any = line.get_color()
    return Curve(
        label="" if label.startswith("_") else label,
        color=to_hex(color),
        dash="none" if style == "None" else _DASHES[style],
        marker="" if line.get_marker() in ("None", "", None) else str(line.get_marker()),
        hollow=hollow,
        x=_numbers(x),
        y=_numbers(y),
        low=_numbers(low),
        high=_numbers(high),
    )


def _ends(bars: ErrorbarContainer, count: int) -> tuple[Sequence[float], Sequence[float]]:
    """Where the error bars of each point end."""
    (collection,) = bars.lines[2]
    assert isinstance(collection, LineCollection)
    segments = [np.asarray(segment) for segment in collection.get_segments()]
    ends = [segment[:, 1] if len(segment) == 2 else (np.nan, np.nan) for segment in segments]
    assert len(ends) == count
    return [float(low) for low, _ in ends], [float(high) for _, high in ends]


def _band(band: PolyCollection, curves: Sequence[Curve], last: int | None) -> Band:
    """Is of the last curve before it, if that has its color."""
    color = to_hex(np.asarray(band.get_facecolor())[0])
    points = np.asarray(band.get_paths()[0].vertices)
    return Band(
        curve=last if last is not None and curves[last]["color"] == color else None,
        color=color,
        points=[(x, y) for x, y in zip(*map(_numbers, points.T), strict=True)],
    )


def _tell_apart(curves: Sequence[Curve], bands: Iterable[Band]) -> None:
    """Gives all curves other colors where two of the legend look the same, as runs of one p do."""
    named = [curve for curve in curves if curve["label"]]
    looks = {(curve["color"], curve["dash"], curve["marker"], curve["hollow"]) for curve in named}
    if len(looks) == len(named):
        return
    for color, curve in zip(distinct_colors(len(named)), named, strict=True):
        curve["color"] = color
    for band in bands:
        if band["curve"] is not None:
            band["color"] = curves[band["curve"]]["color"]


def distinct_colors(number: int) -> list[str]:
    """As many colors that can be told apart, as far as there are."""
    known = matplotlib.color_sequences["petroff10" if number <= 10 else "tab20"]
    return [to_hex(known[index % len(known)]) for index in range(number)]


def _numbers(values: Iterable[float]) -> list[float]:
    return [float(f"{value:.{_DIGITS}g}") for value in values]
