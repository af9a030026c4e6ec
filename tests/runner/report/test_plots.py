"""Plots show the records' values, under names that a reader understands."""

import dataclasses
import re

import pytest

from experiments import tables
from gossip_jax.runner.report import colors, labels, plots, single_runs
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.charts import Chart, Series
from gossip_jax.runner.report.curve_plots import score_over_bytes, score_over_steps
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.report.score_plots import (
    score_against_alpha,
    score_against_bytes,
    score_against_p,
)
from gossip_jax.runner.sweep.table import Length, Table
from tests.runner.report.conftest import ALPHA, MNIST, PERIOD, read
from tests.support.fabricated import rows_of, write_run


def series_of(chart: Chart, panel: int = 0) -> dict[str, Series]:
    return {series.name: series for series in chart.panels[panel].series}


@pytest.mark.parametrize("plot", plots.PLOTS, ids=lambda plot: plot.name)
def test_a_plot_has_labelled_axes_and_names_instead_of_codes(plot, found):
    chart = plot.make(found.of_length(ALPHA if plot.name == "against-alpha" else MNIST, Length(5)))
    assert chart.x.label
    assert {"consensus": "log scale"}.get(plot.name, "(%)") in chart.y.label
    for _, series in chart.panels:
        names = [one.name for one in series]
        assert len({*names}) == len(names) > 0
        assert not [name for name in names if re.search(r"[A-Z]{2}-\d", name)]


@pytest.mark.slow
def test_no_legend_of_the_projects_tables_needs_a_code():
    for table in filter(labels.abbreviations, tables.load_all()):
        names = labels.legend_names([RowRuns(table, row, Length(1), ()) for row in table.rows])
        assert not [name for name, row in zip(names, table.rows, strict=True) if row.label in name]


def test_curves_show_percent_over_steps(found):
    runs = found.of_length(MNIST, Length(100))[0]
    (series,) = score_over_steps([runs]).panels[0].series
    metrics = runs.records[0].metrics
    assert series.x == tuple(epoch.updates for epoch in metrics)
    for drawn, of in zip((series.y, *series.band), ("mean", "min", "max"), strict=True):
        expected = [100 * epoch.scores[f"validation_accuracy_{of}"] for epoch in metrics]
        assert drawn == pytest.approx(expected, rel=1e-5)


def test_the_band_spans_the_workers_of_a_run_and_not_the_seeds(tmp_path):
    (runs,) = rows_of(tmp_path, "A = { p = 0.5 }")
    write_run(tmp_path, runs.table, runs.row, 0.7, seed=1)
    (series,) = score_over_steps(Results(tmp_path, [runs.table]).of(runs.table)).panels[0].series
    assert (series.y, *series.band) == ((70,), (69,), (71,))


def test_a_row_has_one_color_in_all_plots_whichever_rows_they_show(tmp_path):
    rows = rows_of(
        tmp_path,
        "A = { p = 0.5 }",
        "B = { p = 0.25, momentum = 0.5 }",
        "C = { protocol = 'gossiping_sgd', p = 0.5 }",
        "D = { protocol = 'all_reduce' }",
        "E = { protocol = 'dpsgd' }",
        "F = { protocol = 'dpsgd', graph = 'torus' }",
    )
    charts = [plot.make(some) for plot in plots.PLOTS for some in (rows, rows[1:], rows[3:], rows[5:])]
    drawn = {(one.name[0], one.color) for chart in charts if chart for one in chart.panels[0].series}
    assert len(drawn) == len({color for _, color in drawn}) == len(rows)


def test_own_methods_have_colors_of_their_own(tmp_path):
    (tmp_path / "mine.py").write_text(
        "import gossip_jax as gj\n"
        "def first(): return gj.elastic_gossip(0.5)\n"
        "def second(): return gj.elastic_gossip(0.25)\n"
    )
    lines = (f"{name}.protocol = '{tmp_path}/mine.py:{name}'" for name in ("first", "second"))
    rows = rows_of(tmp_path, *lines, "alone.protocol = 'no_communication'")
    for plot in (score_over_steps, score_against_bytes):
        assert len({one.color for one in plot(rows).panels[0].series}) == 3


@pytest.mark.slow
def test_no_two_rows_of_a_panel_of_the_projects_tables_share_a_color():
    for table in tables.load_all():
        rows = [RowRuns(table, row, Length(1), ()) for row in table.rows]
        drawn = {
            (runs.config["workers"], labels.partition(runs.config), colors.of(runs).row)
            for runs in rows
        }
        assert len(drawn) == len(rows), table.name


@pytest.mark.slow
@pytest.mark.parametrize(("is_share", "word"), [(True, "Test error"), (False, "Test accuracy")])
def test_the_caption_against_bytes_names_what_is_plotted_and_stands_once(
    is_share, word, found, monkeypatch
):
    metric = dataclasses.replace(MNIST.metric, is_share=is_share)
    monkeypatch.setattr(Table, "metric", property(lambda _: metric))
    document = build(found)
    assert document.figures["mnist_protocols-100-epochs-against-bytes"].caption.startswith(word)
    assert document.pages["bytes"].text.count("bottom left") == 1


def test_against_bytes_has_a_line_for_each_protocol_and_size(found):
    chart = score_against_bytes(found.of_length(MNIST, Length(100)))
    series = series_of(chart)
    assert {name: len(one.x) for name, one in series.items()} == {
        "All-reduce SGD": 1,
        "no communication, W = 4 (sends nothing)": 2,
        "Elastic Gossip, W = 4": 2,
        "Gossiping SGD, p = 1/32, W = 4": 1,
        "Elastic Gossip, p = 1/32, W = 8": 1,
    }
    assert series["All-reduce SGD"].y == pytest.approx([100 - 97.015])
    assert series["no communication, W = 4 (sends nothing)"].x == chart.x.limits


@pytest.mark.parametrize(
    ("is_higher_better", "is_share", "first"),
    [(True, True, 3), (False, True, 97), (True, False, 0.97), (False, False, 0.97)],
)
def test_against_bytes_has_the_best_at_the_bottom(
    is_higher_better, is_share, first, found, monkeypatch
):
    metric = dataclasses.replace(MNIST.metric, is_higher_better=is_higher_better, is_share=is_share)
    monkeypatch.setattr(Table, "metric", property(lambda _: metric))
    chart = score_against_bytes(found.of_length(MNIST, Length(100)))
    assert chart.panels[0].series[0].y == pytest.approx([first], rel=0.02)
    bottom, top = chart.y.limits
    assert (bottom < top) != (is_higher_better and not is_share)


@pytest.mark.slow_but_one
@pytest.mark.parametrize("plot", [score_over_steps, score_against_p, score_against_bytes])
@pytest.mark.parametrize(("accuracy", "is_far"), [(0.11, True), (0.95, False)])
def test_a_collapsed_run_does_not_stretch_the_axis(plot, accuracy, is_far, results):
    before = plot(read(results).of_length(MNIST, Length(100)))
    write_run(results, MNIST, MNIST.select(["NC-8"])[0], accuracy)
    after = plot(read(results).of_length(MNIST, Length(100)))
    assert (after.y.limits == before.y.limits) == is_far
    names = [one.name for panel in after.panels for one in panel.series]
    outside = [name for name in names if name.endswith(", off the scale")]
    assert [name.startswith("no communication") for name in outside] == [True] * is_far


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("plot", "setting"),
    [
        *[(plot, "p") for plot in (score_over_steps, score_over_bytes, score_against_bytes)],
        (score_against_p, "p"),
        (score_against_alpha, "alpha"),
    ],
)
@pytest.mark.parametrize(("accuracy", "is_far"), [(0.11, True), (0.7, False)])
def test_among_few_rows_only_a_collapsed_point_of_a_line_is_off_the_axis(
    plot, setting, accuracy, is_far, tmp_path
):
    lines = [f"A{n} = {{ {setting} = {value} }}" for n, value in enumerate((0.5, 0.25, 0.125))]
    *_, last, all_reduce = rows_of(tmp_path, *lines, "B.protocol = 'all_reduce'")
    write_run(tmp_path, last.table, all_reduce.row, 0.905)
    write_run(tmp_path, last.table, last.row, accuracy)
    chart = plot(Results(tmp_path, [last.table]).of(last.table))
    shown = [100 - limit if plot is score_against_bytes else limit for limit in chart.y.limits]
    assert (min(shown) > 75) == is_far


def test_rows_that_differ_only_in_their_graph_have_different_colors(tmp_path):
    graphs = ("graph = 'ring'", "graph = 'torus'", "graph = 'exponential'", "routes = 'in_turn'")
    lines = [f"{'ABCD'[n]} = {{ protocol = 'dpsgd', {graph} }}" for n, graph in enumerate(graphs)]
    series = series_of(score_over_steps(rows_of(tmp_path, *lines))).values()
    assert len({one.color for one in series}) == 4
    assert {one.marker for one in series} == {"o"}, "a single point needs a marker"


def test_no_two_rows_of_a_panel_look_alike(tmp_path):
    rows = rows_of(
        tmp_path,
        "A = { protocol = 'no_communication' }",
        "B = { protocol = 'no_communication', momentum = 0.5 }",
        "C = { protocol = 'elastic_gossip', period = 32 }",
        "D = { protocol = 'elastic_gossip', period = 32, momentum = 0.5 }",
    )
    for number in range(1, len(rows) + 1):
        series = series_of(score_over_steps(rows[:number])).values()
        assert len({(one.color, one.dash) for one in series}) == number


def test_a_panel_whose_rows_send_nothing_shows_their_level(tmp_path):
    silent = "C = { protocol = 'no_communication', shards = 'dirichlet' }"
    rows = rows_of(tmp_path, "A = { p = 0.5 }", "B = { protocol = 'all_reduce' }", silent)
    assert [len(panel.series) for panel in score_against_bytes(rows).panels] == [2, 1]


def test_a_row_without_errors_is_shown_on_a_linear_axis(tmp_path):
    lines = ("A = { p = 0.5 }", "B = { protocol = 'all_reduce' }")
    chart = score_against_bytes(rows_of(tmp_path, *lines, first=0.99, worker_step=0.0))
    assert series_of(chart)["B"].y == (0,)
    assert not chart.y.is_log
    assert chart.y.limits[0] < 0


def test_a_protocol_without_a_moving_rate_does_not_make_it_vary(tmp_path):
    gossip = [f"A{n} = {{ p = {p}, alpha = 0.25 }}" for n, p in enumerate((0.5, 0.25))]
    rows = rows_of(tmp_path, *gossip, "B = { protocol = 'gossiping_sgd', p = 0.5 }")
    assert score_against_p(rows) is not None


def test_rows_that_differ_in_more_than_their_traffic_are_not_connected(tmp_path):
    narrow = (f"A{n} = {{ p = {p}, width = 8 }}" for n, p in enumerate((0.5, 0.25)))
    rows = rows_of(tmp_path, *narrow, "B = { p = 0.125, width = 16 }", "C.protocol = 'all_reduce'")
    for plot in (score_against_p, score_against_bytes):
        points = {name: len(one.x) for name, one in series_of(plot(rows)).items()}
        assert [n for name, n in points.items() if "A0" in name and "A1" in name] == [2]
        assert [n for name, n in points.items() if name.endswith("B")] == [1]


def test_a_fixed_period_is_plotted_at_the_equivalent_probability(found):
    series = series_of(score_against_p(found.of_length(PERIOD, Length(5)))).values()
    assert [one.x for one in series] == [pytest.approx((1 / 512, 1 / 128, 1 / 32, 1 / 8), 1e-5)] * 2


def test_nearly_equal_probabilities_share_a_tick(tmp_path):
    probabilities = 0.0, 1 / 512, 0.001954, 0.031, 1 / 32, 1 / 16  # 0 has no place on the axis
    lines = (f"A{n} = {{ p = {p} }}" for n, p in enumerate(probabilities))
    ticks = score_against_p(rows_of(tmp_path, *lines)).x.ticks
    assert [text for _, text in ticks] == ["1/512", "1/32", "1/16"]


@pytest.mark.parametrize(("epochs", "is_shown"), [(100, True), (5, False)])
def test_published_scores_are_plotted_beside_full_runs_only(epochs, is_shown, found):
    names = series_of(score_against_p(found.of_length(MNIST, Length(epochs))))
    assert any("thesis" in name for name in names) == is_shown


@pytest.mark.parametrize(("p", "is_shown"), [(1.0, False), (1 / 32, True)])
def test_single_runs_list_the_settings_that_differ_from_the_protocol_defaults(p, is_shown, tmp_path):
    rows = rows_of(tmp_path, f"A = {{ protocol = 'noloco', p = {p} }}")
    assert ("| --p |" in single_runs.build(rows).pages["runs"].text) == is_shown
