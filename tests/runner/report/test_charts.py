"""What an HTML report draws is what its figures show."""

import numpy as np
import pytest
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, FuncFormatter

from gossip_jax.runner.report.charts import panels


def axes_of(figure: Figure):
    return figure.subplots()


def test_a_line_keeps_its_figures_color_dashes_and_name():
    figure = Figure()
    axes_of(figure).plot([1, 2, 3], [0.5, np.nan, 1 / 3], "--", color="C1", label="EG")
    (panel,) = panels(figure)
    (curve,) = panel["curves"]
    assert curve["x"] == [1, 2, 3]
    np.testing.assert_allclose(curve["y"], [0.5, np.nan, 1 / 3], rtol=1e-5)
    assert (curve["label"], curve["color"], curve["dash"]) == ("EG", "#ff7f0e", "6 3")
    assert (curve["marker"], curve["low"]) == ("", [])


def test_a_line_without_a_name_is_not_in_the_legend():
    figure = Figure()
    axes_of(figure).plot([1, 2], [3, 4], "o", markerfacecolor="none")
    (curve,) = panels(figure)[0]["curves"]
    assert (curve["label"], curve["dash"], curve["marker"], curve["hollow"]) == ("", "none", "o", True)


def test_a_band_is_of_the_curve_within_it():
    figure = Figure()
    axes = axes_of(figure)
    x = np.array([1.0, 2.0])
    for height, color in ((1, "red"), (5, "blue")):
        axes.plot(x, x + height, color=color, label=color)
        axes.fill_between(x, x + height - 0.5, x + height + 0.5, color=color, alpha=0.1)
    bands = panels(figure)[0]["bands"]
    assert [(band["curve"], band["color"]) for band in bands] == [(0, "#ff0000"), (1, "#0000ff")]
    heights = [y for _, y in bands[1]["points"]]
    assert (min(heights), max(heights)) == (5.5, 7.5)


def test_error_bars_are_of_their_points_and_a_single_run_has_none():
    figure = Figure()
    axes_of(figure).errorbar([1, 2], [3.0, 4.0], [0.5, np.nan], marker="o", capsize=2, label="EG")
    (curve,) = panels(figure)[0]["curves"]
    assert (curve["label"], curve["x"], curve["y"]) == ("EG", [1, 2], [3, 4])
    np.testing.assert_equal(curve["low"], [2.5, np.nan])
    np.testing.assert_equal(curve["high"], [3.5, np.nan])


def test_a_level_goes_from_one_side_to_the_other():
    figure = Figure()
    axes = axes_of(figure)
    axes.axhline(7, label="AR")
    axes.set_xlim(10, 20)
    (curve,) = panels(figure)[0]["curves"]
    assert (curve["x"], curve["y"]) == ([10, 20], [7, 7])


def test_axes_keep_their_labels_limits_and_ticks_as_they_are_written():
    figure = Figure()
    axes = axes_of(figure)
    axes.plot([0.125, 0.5], [1, 2])
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_locator(FixedLocator([0.01, 0.125, 0.5]))  # the first is out of sight
    axes.xaxis.set_major_formatter(FuncFormatter(lambda p, _: f"1/{1 / p:g}"))
    axes.set(xlabel="p", ylabel="accuracy", ylim=(0, 4), title="W = 4")
    (panel,) = panels(figure)
    assert panel["title"] == "W = 4"
    assert (panel["x"]["label"], panel["x"]["log"]) == ("p", True)
    assert panel["x"]["ticks"] == [(0.125, "1/8"), (0.5, "1/2")]
    assert (panel["y"]["log"], panel["y"]["limits"]) == (False, [0, 4])


def test_curves_that_look_the_same_get_colors_of_their_own_with_their_bands():
    figure = Figure()
    axes = axes_of(figure)
    for height in (1, 2):
        axes.plot([1, 2], [height, height], color="black", label=f"run {height}")
        axes.fill_between([1, 2], [height, height], [height + 1] * 2, color="black")
    (panel,) = panels(figure)
    first, second = (curve["color"] for curve in panel["curves"])
    assert first != second
    assert [band["color"] for band in panel["bands"]] == [first, second]


def test_a_band_that_ends_where_its_curve_turned_nan_is_of_that_curve():
    figure = Figure()
    axes = axes_of(figure)
    for y in ([1, 2, np.nan], [3, 4, 5]):
        axes.plot([1, 2, 3], y, color="red")
        axes.fill_between([1, 2, 3], y, np.add(y, 1), color="red")
    (panel,) = panels(figure)
    assert [band["curve"] for band in panel["bands"]] == [0, 1]


@pytest.mark.parametrize("count", [1, 2])
def test_every_pair_of_axes_is_a_panel(count):
    figure = Figure()
    axes = figure.subplots(1, count, squeeze=False)
    axes[0, 0].set_ylabel("accuracy")
    assert [panel["y"]["label"] for panel in panels(figure)] == ["accuracy"] * count
