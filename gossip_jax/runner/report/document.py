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
from gossip_jax.runner.util.text_tables import Grid

FIRST_PAGE = "REPORT"
GENERAL_TITLE = "Results"
"""The title of the first page, unless a project writes that page itself."""

COLORS = ("#000", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#825", "#888")
"""Okabe and Ito's palette for colour-blind readers, with wine and grey in place of its yellow."""
DASHES = ("-", "--", "-.", ":")
MARKERS = ("*", "o", "s", "^", "D", "v", "P", "X", "<", ">")
MARKS_PER_CURVE = 6
PARTLY_SHOWN = "partly off the scale"

_DIGITS = 6  # more than a screen shows, and few enough to be the same on every machine
_MAX_NOTE = 40  # characters
_MARGIN = 0.05  # around the data, as a share of its range
_MAX_LOG_TICKS = 7
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

Numbers = Sequence[float] | np.ndarray
Dash = str | tuple[int, tuple[float, ...]]
"""One of `DASHES`, or on a user's axes a pattern of matplotlib."""


@dataclasses.dataclass(frozen=True)
class Series:
    """A line or a set of points. Values that are not finite are not drawn."""

    name: str  # empty: it belongs to the series before it, and is not in the legend
    x: Numbers  # empty: a horizontal line at y[0]
    y: Numbers
    color: str
    dash: Dash = "-"  # empty for no line
    marker: str = ""  # one of MARKERS; empty for none
    is_hollow: bool = False
    band: tuple[Numbers, Numbers] = ((), ())  # the lower and the upper edge
    is_points: bool = False  # each has its marker, and an error bar in place of the band
    notes: Sequence[str] = ()  # a text beside each point
    remarks: tuple[str, ...] = ()  # follow its name, such as "1 of 3 diverged"
    size: str = ""  # the size that its dash stands for, on axes that show several

    @property
    def label(self) -> str:
        """Its name, size and remarks."""
        name = ", ".join(filter(None, (self.name, self.size)))
        return f"{name} ({', '.join(self.remarks)})" if self.name and self.remarks else name


@dataclasses.dataclass(frozen=True)
class Axis:
    """An axis of a chart's panels."""

    label: str
    is_log: bool = False
    limits: tuple[float | None, float | None] = (None, None)  # None: to fit the data
    ticks: tuple[tuple[float, str], ...] = ()  # empty: automatic


class Panel(NamedTuple):
    """One pair of axes."""

    title: str
    series: Sequence[Series]
    x: Axis | None = None  # in place of the chart's, with limits of its own


class Chart(NamedTuple):
    """Panels with the same axes and one legend. Make it with `chart`."""

    x: Axis
    y: Axis
    panels: Sequence[Panel]
    note: str  # heads the legend, and says what bands and bars mean


class Heatmaps(NamedTuple):
    """The number of examples of each class on each worker, [W][classes], by the title of a panel."""

    counts: dict[str, list[list[int]]]


class Figure(NamedTuple):
    """A chart in a report."""

    chart: Chart | Heatmaps
    caption: str
    source: str = ""  # printed below it in files, which may be used without the report
    warnings: tuple[str, ...] = ()  # the sentences of the source that a user's axes show too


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
        name = free_name(name, self.figures)
        caption = escaping.markdown(figure.caption)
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


def chart(x: Axis, y: Axis, panels: Iterable[Panel], note: str = "", shares_x: bool = True) -> Chart:
    """Returns a chart with rounded values, and with the limits and logarithmic ticks filled in."""
    panels = [
        Panel(escaping.one_line(panel.title), list(map(_cleaned, panel.series))) for panel in panels
    ]
    every = [series for panel in panels for series in panel.series]
    shared_x = _fitted(x, [series.x for series in every])
    y = _fitted(y, [values for series in every for values in (series.y, *series.band)])
    placed = []
    for panel in panels:
        places = [series.x for series in panel.series if len(series.x)]
        own_x = None if shares_x or not places else _fitted(x, places)
        series = [_placed(series, own_x or shared_x, y) for series in panel.series]
        placed.append(Panel(panel.title, series, own_x))
    return Chart(shared_x, y, placed, note)


def _placed(series: Series, x: Axis, y: Axis) -> Series:
    """Says what the y axis does not show of a series, and gives a horizontal line its ends."""
    low, high = cast(tuple[float, float], y.limits)
    values = [value for value in series.y if math.isfinite(value)]
    outside = [value for value in values if not low <= value <= high]
    remarks = series.remarks
    if outside and len(outside) == len(values):
        remarks += ("off the scale" if any(outside) else "always 0",)
    elif outside and (series.is_points or values[-1] in outside) and PARTLY_SHOWN not in remarks:
        remarks += (PARTLY_SHOWN if any(outside) else "reaches 0",)
    below, above = series.band
    if y.is_log:  # it has no place for an edge of 0 or less
        below = tuple(
            min(low, mean) if edge <= 0 else edge for edge, mean in zip(below, series.y, strict=False)
        )
    if series.x:
        return dataclasses.replace(series, remarks=remarks, band=(below, above))
    level, below, above = (tuple(values) * 2 for values in (series.y, below, above))
    return dataclasses.replace(series, remarks=remarks, x=x.limits, y=level, band=(below, above))


def _cleaned(series: Series) -> Series:
    return dataclasses.replace(
        series,
        name=escaping.one_line(series.name),
        size=escaping.one_line(series.size),
        x=_rounded(series.x),
        y=_rounded(series.y),
        color=to_hex(series.color),
        band=(_rounded(series.band[0]), _rounded(series.band[1])),
        notes=tuple(map(_short, series.notes)),
    )


def _short(text: str) -> str:
    """Cuts a long note in the middle: names and paths tend to differ at their ends."""
    text = escaping.one_line(text)
    half = _MAX_NOTE // 2
    return text if len(text) <= _MAX_NOTE else f"{text[: half - 1]}…{text[-half:]}"


def _rounded(values: Iterable[float]) -> tuple[float, ...]:
    return tuple(float(f"{one:.{_DIGITS}g}") if math.isfinite(one) else math.nan for one in values)


def _fitted(axis: Axis, data: Sequence[Numbers]) -> Axis:
    values = np.concatenate([[], *data])
    values = values[values > 0 if axis.is_log else np.isfinite(values)]
    values = np.log10(values) if axis.is_log else values
    least, most = (values.min(), values.max()) if len(values) else (0.0, 1.0)
    margin = _MARGIN * ((most - least) or abs(most) or 1)
    around = np.array([least - margin, most + margin])
    if not (axis.is_log or axis.ticks) and least >= 0 > around[0]:
        around[0] = least / 2  # the values may be unable to become negative
    fitted = 10 ** np.clip(around, -300, 300) if axis.is_log else around
    low, high = (fit if own is None else own for own, fit in zip(axis.limits, fitted, strict=True))
    low, high = _rounded((low, high) if low < high else fitted)
    if low == high:  # the data differ only beyond the digits that are kept
        low = low - abs(low) / 100
        high = high + abs(high) / 100
    ticks = axis.ticks or (_log_ticks(low, high) if axis.is_log else ())
    return dataclasses.replace(
        axis, label=escaping.one_line(axis.label), limits=(low, high), ticks=ticks
    )


def _log_ticks(low: float, high: float) -> tuple[tuple[float, str], ...]:
    """Returns ticks that read 1, 2, 5, 10, or powers of ten if such numbers would be long."""
    if high < 5 * low:
        places = list(MaxNLocator(5).tick_values(low, high))
    else:
        powers = range(math.floor(math.log10(low)), math.floor(math.log10(high)) + 1)
        factors = (1, 2, 5) if high < 200 * low else (1,)
        every = -(-len(powers) // _MAX_LOG_TICKS)
        places = [factor * 10.0**power for power in powers if power % every == 0 for factor in factors]
    shown = [place for place in _rounded(places) if low <= place <= high]
    is_plain = all(1e-4 <= place <= 1e5 for place in shown)
    return tuple((place, f"{place:,.10g}" if is_plain else _as_power(place)) for place in shown)


def _as_power(value: float) -> str:
    """Formats a number as 10⁻⁷ or 2·10⁻⁷."""
    digits, _, exponent = f"{value:e}".partition("e")
    power = "10" + str(int(exponent)).translate(_SUPERSCRIPTS)
    return power if float(digits) == 1 else f"{float(digits):g}·{power}"
