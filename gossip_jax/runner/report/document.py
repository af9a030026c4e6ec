"""A report as plain data. matplotlib draws its charts for files, and plotly for the HTML page."""

import dataclasses
import itertools
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

import numpy as np
from matplotlib.colors import to_hex
from matplotlib.ticker import MaxNLocator

from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.grids import Grid

FIRST_PAGE = "REPORT"
GENERAL_TITLE = "Results"
"""The title of the first page, unless a project writes that page itself."""

COLORS = ("#000", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#825", "#888")
"""Okabe and Ito's palette for colour-blind readers, with wine and grey in place of its yellow."""
DASHES = ("-", "--", "-.", ":")
MARKERS = ("*", "o", "s", "^", "D", "v", "P", "X", "<", ">")
MARKS_PER_CURVE = 6

_DIGITS = 6  # more than a screen shows, and few enough to be the same on every machine
_MAX_NAME = 70
_MARGIN = 0.05  # around the data, as a share of its range
_MAX_LOG_TICKS = 10

Numbers = Sequence[float] | np.ndarray


@dataclasses.dataclass(frozen=True)
class Series:
    """A line or a set of points. Values that are not finite are not drawn."""

    name: str  # empty: it belongs to the series before it, and is not in the legend
    x: Numbers  # empty: a horizontal line at y[0]
    y: Numbers
    color: str
    dash: str = "-"  # one of DASHES; empty for no line
    marker: str = ""  # one of MARKERS; empty for none
    is_hollow: bool = False
    band: tuple[Numbers, Numbers] = ((), ())  # the lower and the upper edge
    is_points: bool = False  # each has its marker, and an error bar in place of the band
    notes: Sequence[str] = ()  # a text beside each point


@dataclasses.dataclass(frozen=True)
class Axis:
    """An axis that all panels of a chart share."""

    label: str
    is_log: bool = False
    limits: tuple[float | None, float | None] = (None, None)  # None: to fit the data
    ticks: tuple[tuple[float, str], ...] = ()  # empty: automatic


class Panel(NamedTuple):
    """One pair of axes, with its own legend."""

    title: str
    series: Sequence[Series]


class Chart(NamedTuple):
    """Panels with the same axes. Make it with `chart`."""

    x: Axis
    y: Axis
    panels: Sequence[Panel]
    note: str  # heads each legend, and says what bands and bars mean


class Heatmaps(NamedTuple):
    """The number of examples of each class on each worker, [W][classes], by the title of a panel."""

    counts: dict[str, list[list[int]]]


class Figure(NamedTuple):
    """A chart in a report."""

    chart: Chart | Heatmaps
    caption: str
    source: str = ""  # printed below it in files, which may be used without the report


class Page(NamedTuple):
    """A page of a report."""

    title: str  # plain text
    parts: Sequence[str]  # paragraphs of Markdown

    @property
    def text(self) -> str:
        """The page in Markdown."""
        return "\n\n".join([f"# {escaping.markdown(self.title)}", *filter(None, self.parts)]) + "\n"


@dataclasses.dataclass
class Document:
    """Pages, figures and LaTeX tables, each by the stem of its file name."""

    pages: dict[str, Page] = dataclasses.field(default_factory=dict)
    figures: dict[str, Figure] = dataclasses.field(default_factory=dict)
    latex: dict[str, Grid] = dataclasses.field(default_factory=dict)

    def add_figure(self, name: str, figure: Figure) -> str:
        """Adds a figure, and returns the Markdown that shows it with its caption."""
        name, caption = free_name(name, self.figures), escaping.markdown(figure.caption)
        self.figures[name] = figure
        return f"![{caption}]({figure_path(name)})\n\n*{caption}.*"

    def add_latex(self, name: str, grid: Grid) -> str:
        """Adds a table that is also written as LaTeX, and returns its Markdown."""
        self.latex[free_name(name, self.latex)] = grid
        return grid.markdown()


def figure_path(name: str) -> str:
    """Returns the path of a figure's PNG file, relative to the pages."""
    return f"figures/{name}.png"


def free_name(name: str, taken: Iterable[str]) -> str:
    """Returns `name`, numbered if it is taken. Some file systems ignore case."""
    lower = {one.lower() for one in taken}
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(one for one in names if one.lower() not in lower)


def chart(x: Axis, y: Axis, panels: Iterable[Panel], note: str = "") -> Chart:
    """Returns a chart with rounded values, and with the limits and logarithmic ticks filled in."""
    panels = [Panel(_short(title), [*map(_cleaned, series)]) for title, series in panels]
    every = [series for panel in panels for series in panel.series]
    x = _fitted(x, [series.x for series in every])
    y = _fitted(y, [values for series in every for values in (series.y, *series.band)])

    def placed(series: Series) -> Series:
        drawn, (low, high) = [*filter(math.isfinite, series.y)], cast(tuple[float, float], y.limits)
        if series.name and drawn and (max(drawn) < low or min(drawn) > high):
            series = dataclasses.replace(series, name=f"{series.name}, off the scale")
        if series.x:
            return series
        level, below, above = ((*one, *one) for one in (series.y, *series.band))
        return dataclasses.replace(series, x=x.limits, y=level, band=(below, above))

    return Chart(x, y, [Panel(title, [*map(placed, series)]) for title, series in panels], note)


def _cleaned(series: Series) -> Series:
    return dataclasses.replace(
        series,
        name=_short(series.name),
        x=_rounded(series.x),
        y=_rounded(series.y),
        color=to_hex(series.color),
        band=(_rounded(series.band[0]), _rounded(series.band[1])),
        notes=(*map(_short, series.notes),),
    )


def _short(text: str) -> str:
    """Cuts a long text in the middle: names and paths tend to differ at their ends."""
    text, half = escaping.one_line(text), _MAX_NAME // 2
    return text if len(text) <= _MAX_NAME else f"{text[: half - 1]}…{text[-half:]}"


def _rounded(values: Iterable[float]) -> tuple[float, ...]:
    return tuple(float(f"{one:.{_DIGITS}g}") if math.isfinite(one) else math.nan for one in values)


def _fitted(axis: Axis, data: Sequence[Numbers]) -> Axis:
    values = np.concatenate([[], *data])
    values = values[values > 0 if axis.is_log else np.isfinite(values)]
    values = np.log10(values) if axis.is_log else values
    least, most = (values.min(), values.max()) if len(values) else (0.0, 1.0)
    margin = _MARGIN * ((most - least) or abs(most) or 1)
    around = np.array([least - margin, most + margin])
    fitted = 10**around if axis.is_log else around
    low, high = (fit if own is None else own for own, fit in zip(axis.limits, fitted, strict=True))
    low, high = _rounded((low, high) if low < high else fitted)
    if low == high:  # the data differ only beyond the digits that are kept
        low, high = low - abs(low) / 100, high + abs(high) / 100
    ticks = axis.ticks or (_log_ticks(low, high) if axis.is_log else ())
    return dataclasses.replace(axis, label=_short(axis.label), limits=(low, high), ticks=ticks)


def _log_ticks(low: float, high: float) -> tuple[tuple[float, str], ...]:
    """Returns ticks that read 1, 2, 5, 10 instead of powers of ten."""
    if high < 5 * low:
        places = [*MaxNLocator(7).tick_values(low, high)]
    else:
        powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)) + 1)
        factors = (1, 2, 5) if high < 200 * low else (1,)
        every = -(-len(powers) // _MAX_LOG_TICKS)
        places = [factor * 10.0**power for power in powers[::every] for factor in factors]
    return tuple((place, f"{place:,.10g}") for place in _rounded(places) if low <= place <= high)
