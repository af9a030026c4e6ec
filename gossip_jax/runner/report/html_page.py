"""A report as one HTML file that needs no network and no other file."""

import html
import math
import shlex
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from markdown_it import MarkdownIt
from matplotlib.colors import to_rgb
from plotly.offline import get_plotlyjs

from gossip_jax.runner.report import document as plain
from gossip_jax.runner.report.document import Axis, Chart, Document, Heatmaps, Series
from gossip_jax.runner.storage.pictures import colour_scale_ends
from gossip_jax.runner.util import escaping, strict_json

_LEGEND_WIDTH = 70  # characters
_DASHES: dict[plain.Dash, str] = {"-": "solid", "--": "dash", ":": "dot", "-.": "dashdot"}
_MARKERS = {
    "o": "circle",
    "s": "square",
    "D": "diamond",
    "P": "cross",
    "X": "x",
    "*": "star",
    "^": "triangle-up",
    "v": "triangle-down",
    "<": "triangle-left",
    ">": "triangle-right",
}
# The page's Content-Security-Policy, which keeps it from loading anything over the network.
_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data: blob:"
)


def render(document: Document) -> str:
    """Returns all pages one after the other, with interactive figures in place of the images."""
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    renderer: Any = markdown.renderer
    figures = {plain.figure_path(name): figure for name, figure in document.figures.items()}

    def image(tokens: Sequence[Any], index: int, *_: Any) -> str:
        """Renders a Markdown image as the JSON of its panels, which `page.js` draws."""
        figure = figures[tokens[index].attrs["src"].removeprefix("../")]
        plots = ""
        for panel in plotly_figures(figure.chart):
            text = strict_json.dumps(panel).replace("<", r"\u003c")  # A < could start an end tag.
            plots += f'<script type="application/json">{text}</script><span class="plot"></span>'
        label = html.escape(escaping.one_line(figure.caption))
        return f'<span role="figure" aria-label="{label}">{plots}</span>'

    def link(tokens: Sequence[Any], index: int, options: Any, env: Any) -> str:
        """Renders a link, and turns a link to another page into one to that page's section."""
        name = tokens[index].attrs["href"].removesuffix(".md")
        if name in document.pages:
            tokens[index].attrs["href"] = f"#page-{name}"
        return renderer.renderToken(tokens, index, options, env)

    def code(tokens: Sequence[Any], index: int, *_: Any) -> str:
        text = tokens[index].content
        # The page may be passed on to others, so its commands must not show absolute paths.
        if text.startswith("gossip-jax table "):
            words = shlex.split(text)
            text = shlex.join(Path(word).name if word.startswith("/") else word for word in words)
        return f"<code>{html.escape(text)}</code>"

    renderer.rules.update(image=image, link_open=link, code_inline=code)
    # An id becomes a global variable of JavaScript, so it has a prefix that no variable can have.
    sections = "\n".join(
        f'<section id="page-{name}">\n{markdown.render(page.text)}</section>'
        for name, page in document.pages.items()
    )
    title = next(iter(document.pages.values())).title
    style = Path(__file__).with_name("page.css").read_text(encoding="utf-8")
    script = Path(__file__).with_name("page.js").read_text(encoding="utf-8")
    return f"""<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<title>{html.escape(escaping.one_line(title))}</title>
<style>
{style}</style>
<main>
{sections}
</main>
<script>{get_plotlyjs() if figures else ""}</script>
<script>
{script}</script>
</html>
"""


def plotly_figures(chart: Chart | Heatmaps) -> list[dict[str, Any]]:
    """Returns a figure for each panel, as the JSON that plotly.js takes."""
    if isinstance(chart, Heatmaps):
        scale_ends = colour_scale_ends(chart.arrays)
        return [_heatmap(title, counts, scale_ends[title]) for title, counts in chart.counts.items()]
    figures = []
    for panel in chart.panels:
        traces: list[dict[str, Any]] = []
        # A series without a name joins the one before it, so a click on the legend hides both.
        legend_group = 0
        for series in panel.series:
            if series.name:
                legend_group += 1
            traces.extend(trace | {"legendgroup": str(legend_group)} for trace in _traces(series))
        layout = _layout(panel.title, panel.x or chart.x, chart.y, chart.note)
        figures.append({"data": traces, "layout": layout})
    return figures


def _escaped(text: str) -> str:
    """Escapes a text, in which plotly would interpret some HTML tags and entities."""
    return html.escape(text, quote=False)


def _layout(title: str, x: Axis, y: Axis, note: str = "") -> dict[str, Any]:
    return {
        "title": {"text": _escaped(title), "font": {"size": 14}},
        "xaxis": _axis(x),
        "yaxis": _axis(y),
        "showlegend": True,
        "legend": {"tracegroupgap": 0, "title": {"text": _escaped(note)}},
        "hoverlabel": {"namelength": -1},
        "margin": {"l": 60, "r": 10, "t": 36 if title else 26, "b": 45},
        "font": {"family": "system-ui, sans-serif"},
    }


def _axis(axis: Axis) -> dict[str, Any]:
    layout: dict[str, Any] = {
        "title": {"text": _escaped(axis.label)},
        "zeroline": False,
        "automargin": True,
    }
    limits = [limit for limit in axis.limits if limit is not None]
    if limits:
        layout["type"] = "log" if axis.is_log else "linear"
        layout["range"] = [math.log10(limit) if axis.is_log else limit for limit in limits]
    if axis.ticks:
        layout["tickvals"] = [place for place, _ in axis.ticks]
        layout["ticktext"] = [_escaped(text) for _, text in axis.ticks]
    return layout


def _traces(series: Series) -> list[dict[str, Any]]:
    """Returns plotly's traces for a series: one for its band if it has one, and one for its values."""
    modes = {"lines": series.dash, "markers": series.marker, "text": any(series.notes)}
    trace = {
        "type": "scatter",
        "name": "<br>".join(_escaped(line) for line in textwrap.wrap(series.label, _LEGEND_WIDTH)),
        "showlegend": bool(series.name),
        "x": series.x,
        "y": series.y,
        "mode": "+".join(mode for mode, is_on in modes.items() if is_on),
        "text": [_escaped(note) for note in series.notes],
        "textposition": "top right",
        "line": {"color": series.color, "dash": _DASHES[series.dash or "-"], "width": 1.6},
        "marker": {
            "symbol": _MARKERS[series.marker or "o"],
            "size": 8,
            "maxdisplayed": 0 if series.is_points else plain.MARKS_PER_CURVE,
            "color": "white" if series.is_hollow else series.color,
            "line": {"color": series.color, "width": 1.2},
        },
    }
    # The band's points are (x, lower edge, upper edge), where none of the three is NaN.
    points = [
        point for point in zip(series.x, *series.band, strict=False) if not math.isnan(sum(point))
    ]
    if not points:
        return [trace]
    if series.is_points:
        below, above = np.abs(np.array(series.band) - series.y).tolist()
        bars = {"array": above, "arrayminus": below, "color": series.color, "thickness": 1, "width": 3}
        return [trace | {"error_y": bars}]
    x, low, high = zip(*points, strict=True)
    red, green, blue = (round(255 * part) for part in to_rgb(series.color))
    band = {
        "type": "scatter",
        # The outline runs forwards along the lower edge, and back along the upper edge.
        "x": x + x[::-1],
        "y": low + high[::-1],
        "mode": "none",
        "fill": "toself",
        "fillcolor": f"rgba({red},{green},{blue},0.13)",
        "hoverinfo": "skip",
        "showlegend": False,
    }
    return [band, trace]


def _heatmap(title: str, counts: list[list[int]], max_count: int) -> dict[str, Any]:
    """Returns the figure of `counts`, [W][classes], with a colour scale that ends at `max_count`."""
    trace = {
        "type": "heatmap",
        "z": counts,
        "transpose": True,
        "zmin": 0,
        "zmax": max_count,
        "colorscale": [[0, "#f7fbff"], [1, "#08306b"]],
        "colorbar": {"title": {"text": "examples"}},
        "hovertemplate": "worker %{x}, class %{y}: %{z} examples<extra></extra>",
    }
    layout = _layout(title, Axis("worker"), Axis("class")) | {"showlegend": False}
    return {"data": [trace], "layout": layout}
