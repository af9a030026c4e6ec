"""A report as plain data. matplotlib draws its charts for files, and plotly for the HTML page."""

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

import numpy as np
from matplotlib.colors import to_hex
from matplotlib.ticker import MaxNLocator

from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.text_tables import Grid

FIRST_PAGE = "REPORT"
"""The stem of the first page's file name."""
GENERAL_TITLE = "Results"
"""The title of the first page, unless a project writes that page itself."""

COLORS = ("#000", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#825", "#888")
"""Okabe and Ito's palette for colour-blind readers, with wine and grey in place of its yellow."""
DASHES = ("-", "--", "-.", ":")
MARKERS = ("*", "o", "s", "^", "D", "v", "P", "X", "<", ">")
MARKS_PER_CURVE = 6
"""About how many markers a line gets, however many points it has."""
PARTLY_SHOWN = "partly off the scale"

# Significant digits: more than a screen shows, and few enough to be the same on every machine.
_DIGITS = 6
_MAX_NOTE = 40  # the characters of a note beside a point
_MARGIN = 0.05  # around the data, as a share of their range
_MAX_LOG_TICKS = 7
_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

Numbers = Sequence[float] | np.ndarray
Dash = str | tuple[int, tuple[float, ...]]
"""A line style: one of `DASHES` or, on a user's axes, matplotlib's (offset, lengths) pattern."""


@dataclasses.dataclass(frozen=True)
class Series:
    """A line or a set of points. Values that are not finite are not drawn."""

    name: str  # A series without a name belongs to the previous one, and is not in the legend.
    x: Numbers  # If x is empty, the series is a horizontal line at y[0].
    y: Numbers
    color: str
    dash: Dash = "-"  # empty for no line
    marker: str = ""  # one of MARKERS; empty for none
    is_hollow: bool = False
    band: tuple[Numbers, Numbers] = ((), ())  # the lower and the upper edge
    is_points: bool = False  # whether each point has a marker, and an error bar in place of the band
    notes: Sequence[str] = ()  # a text beside each point
    remarks: tuple[str, ...] = ()  # texts that follow the name, such as "1 of 3 diverged"
    # A table of runs may compare its methods at several sizes, such as "W = 8". If one panel shows
    # several sizes, this is the size of the series, and the dash distinguishes it from the others.
    size: str = ""

    @property
    def label(self) -> str:
        """The name, size and remarks of the series."""
        name = ", ".join(part for part in (self.name, self.size) if part)
        if self.name and self.remarks:
            return f"{name} ({', '.join(self.remarks)})"
        return name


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
    x: Axis | None = None  # the panel's own x axis, or None to use the chart's


class Chart(NamedTuple):
    """Panels with the same axes and one legend. Make it with `chart`."""

    x: Axis
    y: Axis
    panels: Sequence[Panel]
    note: str  # the legend's title, which says what bands and bars mean


class Heatmaps(NamedTuple):
    """The number of examples of each class on each worker, [W][classes], by the title of a panel."""

    counts: dict[str, list[list[int]]]

    @property
    def arrays(self) -> dict[str, np.ndarray]:
        """The counts as arrays."""
        return {title: np.array(counts) for title, counts in self.counts.items()}


class Figure(NamedTuple):
    """A chart in a report."""

    chart: Chart | Heatmaps
    caption: str
    # A line below the chart in image files, which may be shown without the caption. It names the table
    # of runs, and repeats the caption's remarks.
    source: str = ""
    warnings: tuple[str, ...] = ()  # the remarks that are shown even on a user's matplotlib axes


class Page(NamedTuple):
    """A page of a report."""

    title: str  # plain text
    parts: Sequence[str]  # paragraphs of Markdown

    @property
    def text(self) -> str:
        """The page in Markdown."""
        paragraphs = [part for part in self.parts if part]
        return "\n\n".join([f"# {escaping.markdown(self.title)}", *paragraphs]) + "\n"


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
    taken_in_lower_case = {other.lower() for other in taken}
    candidate = name
    number = 1
    while candidate.lower() in taken_in_lower_case:
        number += 1
        candidate = f"{name}-{number}"
    return candidate


def chart(x: Axis, y: Axis, panels: Iterable[Panel], note: str = "", shares_x: bool = True) -> Chart:
    """Returns a chart with rounded values, and with the limits and logarithmic ticks filled in.

    Without `shares_x`, each panel's x axis is fitted to the data of that panel.
    """
    cleaned_panels: list[Panel] = []
    for panel in panels:
        cleaned_series = [_cleaned(series) for series in panel.series]
        cleaned_panels.append(Panel(escaping.one_line(panel.title), cleaned_series))
    all_series = [series for panel in cleaned_panels for series in panel.series]
    shared_x = _fitted(x, [series.x for series in all_series])
    shared_y = _fitted(y, [values for series in all_series for values in (series.y, *series.band)])
    placed_panels: list[Panel] = []
    for panel in cleaned_panels:
        x_values = [series.x for series in panel.series if len(series.x)]
        panel_x = None if shares_x or not x_values else _fitted(x, x_values)
        placed_series = [
            _placed_on_axes(series, panel_x or shared_x, shared_y) for series in panel.series
        ]
        placed_panels.append(Panel(panel.title, placed_series, panel_x))
    return Chart(shared_x, shared_y, placed_panels, note)


def _placed_on_axes(series: Series, x: Axis, y: Axis) -> Series:
    """Adds a remark if an axis hides a part of a series, and gives a horizontal line its ends."""
    low, high = cast(tuple[float, float], y.limits)
    values = [value for value in series.y if math.isfinite(value)]
    outside = [value for value in values if not low <= value <= high]
    are_zeros = all(value == 0 for value in outside)  # A logarithmic axis cannot show zeros.
    remarks = series.remarks
    if outside and len(outside) == len(values):
        remarks += ("always 0" if are_zeros else "off the scale",)
    elif outside and PARTLY_SHOWN not in remarks:
        remarks += ("reaches 0" if are_zeros else PARTLY_SHOWN,)
    if x.is_log and 0 in series.x:  # as for the bytes before the first exchange
        remarks += ("starts off the scale",)
    lower_edge, upper_edge = series.band
    if y.is_log:  # An edge of 0 or less cannot be drawn, so the band extends to the axis's bottom.
        lower_edge = tuple(
            min(low, mean) if edge <= 0 else edge
            for edge, mean in zip(lower_edge, series.y, strict=False)
        )
    if series.x:
        return dataclasses.replace(series, remarks=remarks, band=(lower_edge, upper_edge))
    # A horizontal line has its one value at both ends of the x axis.
    band = (tuple(lower_edge) * 2, tuple(upper_edge) * 2)
    return dataclasses.replace(series, remarks=remarks, x=x.limits, y=tuple(series.y) * 2, band=band)


def _cleaned(series: Series) -> Series:
    """Returns a series with rounded values, and with texts that fit on one line."""
    return dataclasses.replace(
        series,
        name=escaping.one_line(series.name),
        size=escaping.one_line(series.size),
        x=_rounded(series.x),
        y=_rounded(series.y),
        color=to_hex(series.color),
        band=(_rounded(series.band[0]), _rounded(series.band[1])),
        notes=tuple(_shortened(note) for note in series.notes),
    )


def _shortened(text: str) -> str:
    """Cuts a long note in the middle: names and paths tend to differ at their ends."""
    text = escaping.one_line(text)
    half = _MAX_NOTE // 2
    return text if len(text) <= _MAX_NOTE else f"{text[: half - 1]}…{text[-half:]}"


def _rounded(values: Iterable[float]) -> tuple[float, ...]:
    """Rounds values to `_DIGITS` significant digits, and replaces infinities by NaN."""
    return tuple(
        float(f"{value:.{_DIGITS}g}") if math.isfinite(value) else math.nan for value in values
    )


def _fitted(axis: Axis, data: Sequence[Numbers]) -> Axis:
    """Fits an axis's limits that are None to the data, and adds ticks if it is logarithmic."""
    values = np.concatenate([[], *data])
    values = np.log10(values[values > 0]) if axis.is_log else values[np.isfinite(values)]
    minimum, maximum = (values.min(), values.max()) if len(values) else (0.0, 1.0)
    span = maximum - minimum
    if span == 0:
        span = abs(maximum) or 1
    margin = _MARGIN * span
    fitted_limits = np.array([minimum - margin, maximum + margin])
    if axis.is_log:
        # The clipping keeps the powers within float64.
        fitted_limits = 10 ** np.clip(fitted_limits, -300, 300)
    elif not axis.ticks and minimum >= 0 and fitted_limits[0] < 0:
        fitted_limits[0] = minimum / 2  # The margin must not suggest negative values, as of a time.

    fixed_low, fixed_high = axis.limits
    low = fitted_limits[0] if fixed_low is None else fixed_low
    high = fitted_limits[1] if fixed_high is None else fixed_high
    low, high = _rounded((low, high) if low < high else fitted_limits)
    if low == high:  # The data differ only beyond the digits that are kept.
        low = low - abs(low) / 100
        high = high + abs(high) / 100
    ticks = axis.ticks
    if axis.is_log and not ticks:
        ticks = _log_ticks(low, high)
    return dataclasses.replace(
        axis, label=escaping.one_line(axis.label), limits=(low, high), ticks=ticks
    )


def _log_ticks(low: float, high: float) -> tuple[tuple[float, str], ...]:
    """Returns the positions and labels of the ticks on a logarithmic axis.

    A narrow range gets evenly spaced values, a wider one 1, 2, 5, 10, ..., and the widest only powers
    of ten. The labels are written as powers if any would otherwise be long.
    """
    if high < 5 * low:
        positions = list(MaxNLocator(5).tick_values(low, high))
    else:
        powers = range(math.floor(math.log10(low)), math.floor(math.log10(high)) + 1)
        factors = (1, 2, 5) if high < 200 * low else (1,)
        stride = math.ceil(len(powers) / _MAX_LOG_TICKS)
        positions = [
            factor * 10.0**power for power in powers if power % stride == 0 for factor in factors
        ]
    shown = [position for position in _rounded(positions) if low <= position <= high]
    is_plain = all(1e-4 <= position <= 1e5 for position in shown)
    return tuple(
        (position, f"{position:,.10g}" if is_plain else _as_power(position)) for position in shown
    )


def _as_power(value: float) -> str:
    """Formats a number as 10⁻⁷ or 2·10⁻⁷."""
    digits, _, exponent = f"{value:e}".partition("e")
    power = "10" + str(int(exponent)).translate(_SUPERSCRIPTS)
    return power if float(digits) == 1 else f"{float(digits):g}·{power}"
