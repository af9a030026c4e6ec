"""The one legend of a chart, and the wrapping of texts to a width.

The look of a series is its colour, marker and dash. `Series.size` names a size in a table, such as W =
8, and is unrelated to the size of a font.
"""

import dataclasses
import functools
import textwrap
from collections.abc import Sequence
from typing import Any, NamedTuple

from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.textpath import text_to_path

from gossip_jax.runner.report.document import Panel, Series
from gossip_jax.runner.report.results import grouped

# These three lengths are in font sizes.
_HANDLE = 3.0  # the length of an entry's line
_PAD = 0.6  # between the line and the text
_GAP = 1.2  # between columns
_EQUALS = "\u00a0=\u00a0"  # with non-breaking spaces
_HINTING = 1.08  # Text that is fitted to pixels may be wider than its outline by this factor.


class Entry(NamedTuple):
    """A line of a legend."""

    text: str
    series: Series  # the series whose look the entry shows


class _Member(NamedTuple):
    """A series that belongs to an entry of the legend."""

    place: str  # its size, or else the title of its panel
    series: Series


def entries(panels: Sequence[Panel]) -> list[Entry]:
    """Returns an entry for each name and look in the panels, and then one for each size's dash."""
    all_members: list[_Member] = []
    for panel in panels:
        for series in panel.series:
            if series.name:
                all_members.append(_Member(series.size or panel.title, series))
    by_name_and_look = grouped(all_members, lambda member: (member.series.name, _look(member.series)))
    by_look = grouped(all_members, lambda member: _look(member.series))
    by_name = grouped(all_members, lambda member: member.series.name)

    legend_entries: list[Entry] = []
    for (name, look), members in by_name_and_look.items():
        places = list(dict.fromkeys(member.place for member in members))
        # An entry names its places if its look or its name means something else in another place.
        is_ambiguous = any(other.place not in places for other in (*by_look[look], *by_name[name]))
        text = f"{name} [{'; '.join(places)}]" if is_ambiguous and any(places) else name
        remarks = _remarks(members)
        if remarks:
            text += f" ({remarks})"
        lined_series = [member.series for member in members if member.series.dash]
        sample = lined_series[0] if lined_series else members[0].series
        if sample.size and sample.dash:  # Its dash stands for its size, which has a separate entry.
            sample = dataclasses.replace(sample, dash="-")
        legend_entries.append(Entry(text, sample))

    dashes = {series.size: series.dash for _, series in all_members if series.size and series.dash}
    for size, dash in dashes.items():
        legend_entries.append(Entry(size, Series(size, x=(), y=(), color="0.45", dash=dash)))
    return legend_entries


def _look(series: Series) -> tuple[object, ...]:
    """Returns what tells a series from others. Its dash counts only if it has no marker and no size."""
    dash = "" if series.marker or series.size else series.dash
    return series.color, series.marker, series.is_hollow, dash


def _remarks(members: Sequence[_Member]) -> str:
    """Joins the remarks of an entry's series, with their places unless all have the same remarks."""
    by_remarks = grouped(members, lambda member: ", ".join(member.series.remarks))
    if len(by_remarks) == 1:
        return ", ".join(members[0].series.remarks)
    parts: list[str] = []
    for remarks, remarked in by_remarks.items():
        if remarks:
            places = " and ".join(member.place for member in remarked)
            parts.append(f"{places}: {remarks}")
    return "; ".join(parts)


def line_style(series: Series, font_size: float) -> dict[str, Any]:
    """Returns the arguments of `Line2D` for a series, in a chart whose font has this size in points."""
    return {
        "color": series.color,
        "linestyle": series.dash or "none",
        "linewidth": 1.1,
        "marker": series.marker,
        "markersize": font_size * (0.8 if series.marker == "*" else 0.55),
        "markerfacecolor": "white" if series.is_hollow else series.color,
    }


def arguments(
    listed: Sequence[Entry], notes: Sequence[str], width: float, size: float, most_columns: int = 5
) -> dict[str, Any]:
    """Returns the arguments of a legend that is at most `width` wide, with as many columns as fit.

    Args:
      listed: the legend's entries.
      notes: the paragraphs of its title.
      width: the legend's greatest width, in points.
      size: the size of its font, in points.
      most_columns: a limit on the number of columns.
    """
    width -= size  # This leaves room for the legend's border.
    entry_overhead = (_HANDLE + _PAD + _GAP) * size
    widest = max(text_width(entry.text, size) for entry in listed)
    column_width = entry_overhead + min(widest, 22 * size)  # Longer texts are wrapped.
    available_width = width + _GAP * size  # The last column has no gap after it.
    num_columns = max(min(int(available_width // column_width), len(listed), most_columns), 1)
    text_room = available_width / num_columns - entry_overhead
    return {
        "handles": [Line2D([], [], **line_style(entry.series, size)) for entry in listed],
        "labels": [wrapped(entry.text, text_room, size) for entry in listed],
        "title": "\n".join(wrapped(note, width, size) for note in notes if note),
        "ncols": num_columns,
        "fontsize": size,
        "title_fontsize": size,
        "alignment": "left",
        "handlelength": _HANDLE,
        "handletextpad": _PAD,
        "columnspacing": _GAP,
        "labelspacing": 0.35,
    }


@functools.lru_cache(maxsize=1024)
def text_width(text: str, size: float) -> float:
    """Returns the width of a line of text in points, as an upper bound."""
    font = FontProperties(size=size)
    return _HINTING * text_to_path.get_text_width_height_descent(text, font, ismath=False)[0]


def wrapped(text: str, width: float, size: float) -> str:
    """Breaks a text into lines of at most `width` points, at spaces where it can."""
    lines = [text]
    max_characters = len(text)
    while max_characters > 1:
        widest = max(text_width(line, size) for line in lines)
        if widest <= width:
            break
        # Estimate how many characters fit, and try at least one fewer than before.
        estimated_characters = int(max(len(line) for line in lines) * width / widest) + 2
        max_characters = max(min(max_characters - 1, estimated_characters), 1)
        parts = textwrap.wrap(text.replace(" = ", _EQUALS), max_characters, break_on_hyphens=False)
        lines = [part.replace(_EQUALS, " = ") for part in parts] or [""]
    return "\n".join(lines)
