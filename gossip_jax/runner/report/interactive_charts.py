"""Converts charts to plotly figures, as the JSON that plotly.js takes."""

import html
import math
from typing import Any

from matplotlib.colors import to_rgb

from gossip_jax.runner.report.charts import Axis, Chart, Heatmaps, Series

_DASHES = {"-": "solid", "--": "dash", ":": "dot", "-.": "dashdot"}
_MARKERS = {"o": "circle", "s": "square", "^": "triangle-up", "D": "diamond", "v": "triangle-down"}


def figures(chart: Chart | Heatmaps) -> list[dict[str, Any]]:
    """Returns a plotly figure for each panel."""
    if isinstance(chart, Heatmaps):
        most = max(max(map(max, counts)) for counts in chart.counts.values())
        return [_heatmap(title, counts, most) for title, counts in chart.counts.items()]
    found = []
    for panel in chart.panels:
        traces, group = list[dict[str, Any]](), 0
        for series in panel.series:
            group += bool(series.name)  # a click on the legend hides the whole group
            traces += [trace | {"legendgroup": str(group)} for trace in _traces(series)]
        found.append({"data": traces, "layout": _layout(panel.title, chart.x, chart.y)})
    return found


def _text(text: str) -> str:
    """Escapes a text, in which plotly would interpret some HTML tags and entities."""
    return html.escape(text, quote=False)


def _layout(title: str, x: Axis, y: Axis) -> dict[str, Any]:
    return {
        "title": {"text": _text(title), "font": {"size": 14}},
        "xaxis": _axis(x),
        "yaxis": _axis(y),
        "showlegend": True,
        "legend": {"tracegroupgap": 0},
        "hoverlabel": {"namelength": -1},
        "margin": {"l": 60, "r": 10, "t": 36 if title else 26, "b": 45},
        "font": {"family": "system-ui, sans-serif"},
    }


def _axis(axis: Axis) -> dict[str, Any]:
    found: dict[str, Any] = {
        "title": {"text": _text(axis.label)},
        "zeroline": False,
        "automargin": True,
    }
    if limits := [limit for limit in axis.limits if limit is not None]:
        found["type"] = "log" if axis.is_log else "linear"
        found["range"] = [math.log10(limit) if axis.is_log else limit for limit in limits]
    if axis.ticks:
        found["tickvals"] = [place for place, _ in axis.ticks]
        found["ticktext"] = [_text(text) for _, text in axis.ticks]
    return found


def _traces(series: Series) -> list[dict[str, Any]]:
    modes = ["lines"] * bool(series.dash) + ["markers"] * bool(series.marker)
    trace = {
        "type": "scatter",
        "name": _text(series.name),
        "showlegend": bool(series.name),
        "x": series.x,
        "y": series.y,
        "mode": "+".join(modes),
        "line": {"color": series.color, "dash": _DASHES[series.dash or "-"], "width": 1.6},
        "marker": {
            "symbol": _MARKERS[series.marker or "o"],
            "size": 8,
            "color": "white" if series.is_hollow else series.color,
            "line": {"color": series.color, "width": 1.2},
        },
    }
    if len(series.error):
        trace["error_y"] = {"array": series.error, "color": series.color, "thickness": 1, "width": 3}
    points = [one for one in zip(series.x, *series.band, strict=False) if not math.isnan(sum(one))]
    if not points:
        return [trace]
    x, low, high = zip(*points, strict=True)
    red, green, blue = (round(255 * part) for part in to_rgb(series.color))
    band = {
        "type": "scatter",
        "x": x + x[::-1],
        "y": low + high[::-1],
        "mode": "none",
        "fill": "toself",
        "fillcolor": f"rgba({red},{green},{blue},0.13)",
        "hoverinfo": "skip",
        "showlegend": False,
    }
    return [band, trace]


def _heatmap(title: str, counts: list[list[int]], most: int) -> dict[str, Any]:
    trace = {
        "type": "heatmap",
        "z": counts,
        "transpose": True,
        "zmin": 0,
        "zmax": most,
        "colorscale": [[0, "#f7fbff"], [1, "#08306b"]],
        "colorbar": {"title": {"text": "examples"}},
        "hovertemplate": "worker %{x}, class %{y}: %{z} examples<extra></extra>",
    }
    layout = _layout(title, Axis("worker"), Axis("class")) | {"showlegend": False}
    return {"data": [trace], "layout": layout}
