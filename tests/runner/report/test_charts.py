"""matplotlib and plotly show the same values of a chart."""

import json
import math

import numpy as np
import plotly.graph_objects as go
import pytest
from matplotlib.path import Path
from matplotlib.text import Text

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


@pytest.mark.parametrize(
    ("x", "y", "remark"),
    [
        ([1, 2, 3], [9, 2, 1], "partly off the scale"),
        ([1, 2, 3], [2, 9, 1], "partly off the scale"),
        ([0, 2, 3], [3, 2, 1], "starts off the scale"),
    ],
)
def test_the_legend_says_if_an_axis_hides_any_part_of_a_curve(x, y, remark):
    panels = [Panel("", [Series("a", x, y, "red")])]
    (panel,) = chart(Axis("x", is_log=True), Axis("y", limits=(0, 4)), panels).panels
    assert panel.series[0].remarks == (remark,)


def test_no_line_runs_through_a_note():
    """Two lines are close together and a third is beside them, as in the scaling study."""
    widths = ("width = 8", "width = 16", "width = 32")
    points = [
        ([1.28, 6.23, 34.6], [2.474, 2.220, 1.798]),
        ([0.255, 1.25, 6.91], [2.574, 2.327, 1.915]),
        ([0.255, 1.25, 6.91], [2.489, 2.259, 1.849]),
    ]
    series = []
    for number, (x, y) in enumerate(points):
        band = np.array(y) - 0.04, np.array(y) + 0.04
        series.append(
            Series(f"M{number}", x, y, "red", marker="o", band=band, is_points=True, notes=widths)
        )
    figure = Figure(chart(Axis("MB", is_log=True), Axis("loss"), [Panel("", series)]), "")
    (axes,) = static_charts.draw(figure).axes
    assert sorted(text.get_text() for text in axes.texts) == sorted(widths * 2)
    for text in axes.texts:
        text.update_positions(None)
        box = Text.get_window_extent(text)  # without its line to the point
        assert axes.bbox.count_contains(box.corners()) == 4
        for x, y in points:
            path = Path(axes.transData.transform(np.transpose([x, y])))
            assert not path.intersects_bbox(box, filled=False), text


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


@pytest.mark.parametrize(("workers", "width"), [((4,), 3.3), ((4, 4, 192), 6.8)])
def test_shards_fit_a_paper_and_share_a_colour_scale_only_among_as_many_workers(workers, width):
    largest = (150, 100, 4)
    counts = {f"panel {n}": [[largest[n], 0]] * size for n, size in enumerate(workers)}
    expected = [150, 150, 4][: len(workers)]
    drawn = static_charts.draw(Figure(Heatmaps(counts), "caption"))
    assert drawn.get_figwidth() == width
    assert [image.get_clim()[1] for axes in drawn.axes for image in axes.images] == expected
    assert [
        panel["data"][0]["zmax"] for panel in html_page.plotly_figures(Heatmaps(counts))
    ] == expected
