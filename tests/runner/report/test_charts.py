"""matplotlib and plotly show the same values of a chart."""

import json
import math

import numpy as np
import plotly.graph_objects as go
import pytest

from gossip_jax.runner.report import html_page, static_charts
from gossip_jax.runner.report.document import Axis, Figure, Heatmaps, Panel, Series, chart
from gossip_jax.runner.util import strict_json

SERIES = [
    Series("curve", [1, 10, 100], [2, math.inf, 4], "C1", "--", band=([1, math.nan, 3], [3, 4, 5])),
    Series(
        "points",
        [1, 10],
        [3, 4],
        "red",
        "",
        "s",
        is_hollow=True,
        band=([2.5, math.nan], [4, math.nan]),
        is_points=True,
    ),
    Series("", [1], [3], "red", "", "o"),
    Series("_level", (), [2.5], "black", ":"),
]
CHART = chart(Axis("MB", is_log=True), Axis("loss"), [Panel("W = 4", SERIES)] * 2, "the note")


def test_limits_fit_all_data_and_logarithmic_ticks_are_plain_numbers():
    assert CHART.y.limits == (0.8, 5.2)
    assert CHART.x.limits == pytest.approx((10**-0.1, 10**2.1), 1e-5)
    assert [text for _, text in CHART.x.ticks] == ["1", "2", "5", "10", "20", "50", "100"]


@pytest.mark.parametrize("is_log", [False, True])
@pytest.mark.parametrize("y", [[math.nan], [0], [1], [-3], [1, 1 + 1e-12], [1e-30, 3e38]], ids=str)
def test_degenerate_data_get_a_finite_range(y, is_log):
    series = Series("a", range(len(y)), y, "red")
    low, high = chart(Axis("x"), Axis("y", is_log), [Panel("", [series])]).y.limits
    assert (0 if is_log else -math.inf) < low < high < math.inf


def test_matplotlib_draws_each_series_and_names_it():
    drawn = static_charts.draw(Figure(CHART, ""))
    axes, _ = drawn.axes
    (legend,) = drawn.legends
    np.testing.assert_equal(axes.lines[0].get_xydata(), [[1, 2], [10, np.nan], [100, 4]])
    assert [text.get_text() for text in legend.get_texts()] == ["curve", "points", "_level"]
    assert (axes.get_xscale(), axes.get_xlim(), axes.get_ylim()) == ("log", CHART.x.limits, (0.8, 5.2))


def test_a_plain_savefig_cuts_nothing_off():
    drawn = static_charts.draw(Figure(CHART, "", "the source"))
    assert drawn.bbox_inches.count_contains(drawn.get_tightbbox().corners()) == 4


def test_plotly_gets_valid_figures_with_the_same_values():
    first, _ = json.loads(strict_json.dumps(html_page.plotly_figures(CHART)))
    figure = go.Figure(first)
    band, curve, points, unnamed, level = figure.data
    assert (curve.name, curve.y, curve.line.dash) == ("curve", (2, None, 4), "dash")
    assert (band.x, band.y) == ((1, 100, 100, 1), (1, 3, 5, 3))
    assert (points.mode, points.error_y.array, points.marker.color) == ("markers", (1, None), "white")
    assert (points.error_y.arrayminus, figure.layout.legend.title.text) == ((0.5, None), "the note")
    assert band.legendgroup == curve.legendgroup != points.legendgroup == unnamed.legendgroup
    assert (level.x, level.y) == (CHART.x.limits, (2.5, 2.5))
    assert figure.layout.xaxis.range == pytest.approx((-0.1, 2.1), 1e-4)
    (heatmap,) = html_page.plotly_figures(Heatmaps({"W = 2": [[1, 2, 3], [4, 5, 6]]}))
    assert go.Figure(heatmap).data[0].zmax == 6
