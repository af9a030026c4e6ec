"""The one legend of a chart, and the wrapping of texts to a width."""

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

_HANDLE = 3.0  # the length of an entry's line, in font sizes as the next two
_PAD = 0.6  # between the line and the text
_GAP = 1.2  # between columns
_EQUALS = "\u00a0=\u00a0"  # with non-breaking spaces
_HINTING = 1.08  # text that is fitted to pixels may be so much wider than its outline


class Entry(NamedTuple):
    """A line of a legend."""

    text: str
    series: Series  # gives its look


def entries(panels: Sequence[Panel]) -> list[Entry]:
    """Returns an entry for each name and look in the panels, and then one for each size's dash."""
    placed = [
        (series.size or panel.title, series)
        for panel in panels
        for series in panel.series
        if series.name
    ]
    alike = grouped(placed, lambda pair: (pair[1].name, _look(pair[1])))
    places_of_look = grouped(placed, lambda pair: _look(pair[1]))
    places_of_name = grouped(placed, lambda pair: pair[1].name)
    listed = []
    for (name, look), members in alike.items():
        places = dict.fromkeys(place for place, _ in members)
        related = (*places_of_look[look], *places_of_name[name])
        is_ambiguous = any(place not in places for place, _ in related)
        text = f"{name} [{'; '.join(places)}]" if is_ambiguous and any(places) else name
        remarks = _remarks(members)
        series = max((series for _, series in members), key=lambda series: bool(series.dash))
        if series.size and series.dash:
            series = dataclasses.replace(series, dash="-")
        listed.append(Entry(f"{text} ({remarks})" if remarks else text, series))
    dashes = {series.size: series.dash for _, series in placed if series.size and series.dash}
    return listed + [Entry(size, Series(size, (), (), "0.45", dash)) for size, dash in dashes.items()]


def _look(series: Series) -> tuple[object, ...]:
    """Returns what tells a series from others. Dashes count only if they are all that it has."""
    dash = "" if series.marker or series.size else series.dash
    return series.color, series.marker, series.is_hollow, dash


def _remarks(members: Sequence[tuple[str, Series]]) -> str:
    """Joins the remarks of an entry's series, with their panels or sizes unless all have the same."""
    by_remarks = grouped(members, lambda pair: ", ".join(pair[1].remarks))
    if len(by_remarks) == 1:
        return next(iter(by_remarks))
    return "; ".join(
        f"{' and '.join(place for place, _ in own)}: {remarks}"
        for remarks, own in by_remarks.items()
        if remarks
    )


def line_style(series: Series, font_size: float) -> dict[str, Any]:
    """Returns the arguments of `Line2D` for a series, in a chart with text of so many points."""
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
      listed: its entries.
      notes: the paragraphs of its title.
      width: in points.
      size: of its font, in points.
      most_columns: a limit on their number.
    """
    width -= size  # its border
    beside_text = (_HANDLE + _PAD + _GAP) * size
    widest = max(text_width(entry.text, size) for entry in listed)
    column = beside_text + min(widest, 22 * size)
    columns = max(min(int((width + _GAP * size) // column), len(listed), most_columns), 1)
    room = (width + _GAP * size) / columns - beside_text
    return {
        "handles": [Line2D([], [], **line_style(entry.series, size)) for entry in listed],
        "labels": [wrapped(entry.text, room, size) for entry in listed],
        "title": "\n".join(wrapped(note, width, size) for note in notes if note),
        "ncols": columns,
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
    characters = len(text)
    while characters > 1:
        widest = max(text_width(line, size) for line in lines)
        if widest <= width:
            break
        characters = max(min(characters - 1, int(max(map(len, lines)) * width / widest) + 2), 1)
        parts = textwrap.wrap(text.replace(" = ", _EQUALS), characters, break_on_hyphens=False)
        lines = [part.replace(_EQUALS, " = ") for part in parts] or [""]
    return "\n".join(lines)
