"""Plots show the records' values, under names and in styles that a reader can tell apart."""

import dataclasses
import math
import re

import matplotlib.figure
import numpy as np
import pytest

from experiments import tables
from gossip_jax.runner.report import build, labels, static_charts
from gossip_jax.runner.report.document import Series
from gossip_jax.runner.report.plots import Link, plot
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.report.table_results import TableResults
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.table import Length
from tests.runner.report.conftest import ALPHA, FULL, MNIST, PERIOD
from tests.support.fabricated import rows_of, write_choices, write_run
from tests.support.table_text import parse_table

AGAINST_BYTES = {"x": "bytes", "y": "test_accuracy"}


def series_of(rows, *arguments, panel=0, **options) -> dict[str, Series]:
    return {one.label: one for one in plot(rows, *arguments, **options).chart.panels[panel].series}


def again(folder, rows):
    return Results(folder, [rows[0].table]).of(rows[0].table)


@pytest.fixture
def seeded(tmp_path):
    """Two values of p and All-reduce. Worker 0 scores 2 points less with the second seed."""
    rows = rows_of(tmp_path, "A.p = 0.5", "B.p = 0.25", "C.protocol = 'all_reduce'", worker_step=0.01)
    for runs in rows:
        write_run(tmp_path, runs.table, runs.row, runs.scores("rank0")[0] - 0.02, 1, worker_step=0.01)
    return again(tmp_path, rows)


@pytest.mark.parametrize(
    ("of", "score"), [(None, 90.5), ("rank0", 89), ("worst", 89), ("aggregate", 89.1)]
)
def test_points_show_the_score_of_the_table_unless_another_is_asked_for(of, score, seeded):
    assert series_of(seeded, "p", of=of)["Elastic Gossip"].y == (score + 1, score)


@pytest.mark.parametrize(
    ("band", "half", "words"),
    [("seeds", 2**0.5, "1 s.d."), ("interval", 12.7062, "95%"), ("workers", 1.5, "worst to best")],
)
def test_bars_and_the_bands_of_reference_lines_mean_what_the_legend_says(band, half, words, seeded):
    chart = plot(seeded, "p", band=band).chart
    line, level = chart.panels[0].series
    assert words in chart.note
    assert level.x == chart.x.limits
    for series in (line, level):
        assert series.band[1][-1] - series.y[-1] == pytest.approx(half, 1e-4)


def test_curves_have_the_same_band_over_steps_and_over_bytes(seeded):
    places = {"steps": 400, "epochs": 1, "examples": 400 * 128, "seconds": 8, "bytes": 2000}
    for x, place in places.items():
        found = series_of(seeded, x)["A"]
        assert (*found.x, *found.y, *found.band[0]) == pytest.approx((place, 79, 79 - 2**0.5), 1e-5)
    assert series_of(seeded, band="workers")["A"].band == ((78,), (80,))


def test_the_seconds_behind_a_link_add_the_transfers_that_overlap_does_not_hide(tmp_path):
    """Each row takes 400 steps in 8 seconds, and its records say what it has sent."""
    diloco = "protocol = 'diloco', period = 10"
    rows = rows_of(tmp_path, "A.p = 0.5", f"B = {{ {diloco} }}", f"C = {{ {diloco}, overlap = 5 }}")
    sent = [runs.records[0].metrics[0] for runs in rows]
    transfers = [8 * one.bytes_sent_per_worker / 1e9 for one in sent]
    latencies = [0.002 * one.exchanges * each for one, each in zip(sent, (2 / 4, 3, 3), strict=True)]
    hidden = 0, 0, min(5 * sent[2].exchanges, 400) / 400
    for step_seconds, computing in ((None, 8), (0.001, 0.4)):
        found = series_of(rows, link=Link(1000, 2, step_seconds))
        expected = computing * (1 - np.array(hidden)) + transfers + latencies
        assert [found[name].x[0] for name in "ABC"] == pytest.approx(expected, 1e-5)
    assert series_of(rows, link=Link(1e9))["C"].x == (8,)
    (figure,) = TableResults(Results(tmp_path, [rows[0].table])).plot(link_mbit=1000, latency_ms=2)
    label = figure.axes[0].get_xlabel().replace("\n", " ")
    assert label == "estimated seconds behind 1,000 Mbit/s, 2 ms"


def test_examples_that_an_earlier_release_did_not_count_are_not_guessed(tmp_path):
    rows = rows_of(tmp_path, "A.p = 0.5", "B = { p = 0.5, drop_rate = 0.5 }")
    assert "their examples are unknown: B" in plot(rows, "examples").caption


def test_any_recorded_quantity_is_drawn_over_training_or_a_setting(found):
    rows = found.of_length(MNIST, Length(100))
    assert series_of(rows[:1], y="training_loss")["All-reduce SGD"].y[-2:] == (0.0104167, 0.01)
    assert series_of(rows, "p", "exchanges")["Elastic Gossip"].y == (1250, 5000)
    chart = plot(rows, "protocol", "updates_per_second").chart
    assert "all_reduce" in dict(chart.x.ticks).values()


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"x": "stepz"}, "x must be one of steps, .*workers"),
        ({"x": "gamma"}, "x must be"),
        ({"y": "f1"}, "y must be one of accuracy, .*training_loss"),
        ({"of": "rank0"}, "validation scores of mean"),
        ({"y": "training_loss", "of": "mean"}, "no score"),
        ({"y": "training_loss", "band": "workers"}, "band must be"),
        ({"rows": ["A", "Z"]}, r"no runs of the rows \['Z'\]"),
        ({"y": ["accuracy"]}, "y must be one name"),
        ({"ax": [1, 2]}, r"one for each of the panels \['W = 4'\]"),
        ({"yscale": "symlog"}, "yscale must be linear, log or None"),
        ({"link_mbit": 0}, "link_mbit must be a positive number"),
        ({"link_mbit": 10, "x": "bytes"}, "x='seconds'"),
        ({"step_seconds": 1.0}, "needs link_mbit"),
        ({"table": "other"}, "there are mine"),
    ],
)
def test_what_the_runs_lack_is_refused(options, cause, seeded, tmp_path):
    with pytest.raises(ValueError, match=cause):
        TableResults(Results(tmp_path, [seeded[0].table])).plot(**options)


def test_chosen_rows_are_drawn_on_a_users_axes(found):
    results, axes = TableResults(found), matplotlib.figure.Figure().subplots()
    with pytest.raises(ValueError, match="choose a table"):
        results.plot(ax=axes)
    assert results.plot(**AGAINST_BYTES, rows=["EG-4-0.031", "EG-8-0.031"], ax=axes) is axes
    legend = [text.get_text() for text in axes.get_legend().get_texts()]
    assert legend[::2] == [f"Elastic Gossip, p = 1/32, W = {workers}" for workers in (4, 8)]
    first, second = (line.get_marker() for line in axes.get_legend().get_lines()[::2])
    assert first != second, "they would share a style in panels of their own"
    assert "s.d." in axes.get_legend().get_title().get_text()
    assert {text.get_text() for text in axes.texts} == {"p = 1/32"}


def test_an_array_of_axes_gets_the_panels(found):
    axes, rows = matplotlib.figure.Figure().subplots(1, 2), np.array(["EG-4-0.031", "EG-8-0.031"])
    assert TableResults(found).plot(rows=rows, ax=axes) is axes
    assert [one.get_title() for one in axes] == ["W = 4", "W = 8"]


def test_a_legend_on_a_users_axes_covers_no_line(found):
    axes = matplotlib.figure.Figure(figsize=(4, 4)).subplots()
    TableResults(found).plot(x="p", table=MNIST.name, rows=FULL[:4], ax=axes)
    box = axes.get_legend().get_window_extent()
    paths = [line.get_path().transformed(axes.transData) for line in axes.lines]
    assert not any(path.intersects_bbox(box, filled=False) for path in paths)


def test_rows_that_did_not_record_a_quantity_are_not_in_the_legend(seeded):
    (record,) = seeded[0].records[:1]
    metrics = (record.metrics[0]._replace(measurements={"protocol_p": 0.5}),)
    measured = dataclasses.replace(seeded[0], records=(dataclasses.replace(record, metrics=metrics),))
    assert [*series_of([measured, *seeded[1:]], y="protocol_p")] == ["A"]


def test_a_tuned_setting_shows_validation_scores_at_the_best_values_of_the_others(tmp_path):
    text = "epochs = 1\noptimizer = 'adamw'\nlearning_rate = [0.1, 0.2]\noptimizer_args.b2 = [0.5, 0.9]"
    table = parse_table("t", f"[settings]\n{text}\n[rows]\nA = {{}}")
    write_choices(tmp_path, table, *table.rows)
    rows = Results(tmp_path, [table]).of(table)
    write_run(tmp_path, table, rows[0].row, 0.1, seed=1)  # only the best choice has more seeds
    found = [series_of(again(tmp_path, rows), x)["A"] for x in ("learning_rate", "b2")]
    assert [one.x for one in found] == [(0.1, 0.2), (0.5, 0.9)]
    assert sorted(one.y for one in found) == [(41, 43), (42, 43)]


def test_a_tuned_setting_shows_the_score_by_which_it_was_chosen(tmp_path):
    text = "chosen_by = 'aggregate'\n[settings]\nepochs = 1\nlearning_rate = [0.1, 0.2]\n[rows]\nA = {}"
    table = parse_table("t", text)
    write_choices(tmp_path, table, *table.rows)
    assert series_of(Results(tmp_path, [table]).of(table), "learning_rate")["A"].y == (-50, -51)


def test_the_y_axis_includes_the_start_of_each_curve(found):
    chart = plot(found.of_length(MNIST, Length(100))).chart
    assert chart.y.limits[0] < min(series.y[0] for panel in chart.panels for series in panel.series)


def test_the_label_of_a_share_of_bytes_fits_a_column_and_the_caption_gives_its_scale(seeded):
    figure = plot(seeded, "share")
    assert "\n" not in static_charts.draw(figure).axes[0].get_xlabel()
    assert "All-reduce's (log scale)" in figure.caption


def test_a_caption_names_a_row_that_a_logarithmic_axis_cannot_show(seeded):
    record = seeded[0].records[0]
    metrics = (record.metrics[0]._replace(consensus_distance=0.0),)
    equal = dataclasses.replace(seeded[0], records=(dataclasses.replace(record, metrics=metrics),))
    figure = plot([equal, seeded[1]], y="consensus_distance")
    assert figure.caption.endswith("they are 0 at every point and the scale is logarithmic: A")


def test_expanded_rows_are_one_line_under_their_own_name(tmp_path):
    text = "expand.workers = [1, 4]\n[settings]\nepochs = 1\n[rows]\nA = {}\nB.protocol = 'all_reduce'"
    table = parse_table("t", text)
    for row in table.rows:
        write_run(tmp_path, table, row, 0.9)
    found = series_of(Results(tmp_path, [table]).of(table), "workers")
    assert {name: one.x for name, one in found.items()} == {"A": (1, 4), "B": (1, 4)}


def test_the_reports_plots_have_names_instead_of_codes_and_the_thesis_has_worker_0(document):
    assert document.figures["mnist_protocols-5-epochs-against-bytes"].chart.y.label.endswith("worker 0")
    for figure in document.figures.values():
        for panel in figure.chart.panels:
            names = [one.name for one in panel.series]
            assert len({*names}) == len(names) > 0
            assert not [name for name in names if re.search(r"[A-Z]{2}-\d", name)]


def test_a_row_has_one_style_in_all_plots_whichever_rows_they_show(tmp_path):
    lines = ("A.p = 0.5", "B = { p = 0.25, momentum = 0.5 }", "C.protocol = 'all_reduce'")
    rows = rows_of(
        tmp_path, *lines, "D.protocol = 'dpsgd'", "E = { protocol = 'dpsgd', graph = 'torus' }"
    )
    drawn = {
        (one.name, one.color, one.marker)
        for options in ({}, AGAINST_BYTES)
        for some in (rows, rows[1:], rows[4:])
        for one in series_of(some, **options).values()
    }
    assert (
        [len({*column}) for column in zip(*drawn, strict=True)] == [len(drawn)] * 3 == [len(rows)] * 3
    )


def test_a_line_has_one_style_in_all_panels(found):
    four, eight = (series_of(found.of_length(ALPHA, Length(5)), "alpha", panel=n) for n in (0, 1))
    ((name, line),) = eight.items()
    assert [other for other, one in four.items() if one.color == line.color] == [name]


def test_twenty_rows_can_be_told_apart_without_colour(tmp_path):
    lines = (f"R{number}.p = {0.5 / (1 + number // 2)}" for number in range(20))  # each occurs twice
    rows = parse_table("t", "[rows]\n" + "\n".join(lines))
    assert len({(one.marker, one.is_hollow) for one in labels.styles(rows).values()}) == 20


@pytest.mark.slow
def test_no_two_rows_of_a_panel_of_the_projects_tables_look_alike_in_grey():
    for table in tables.load_all():
        styles = labels.styles(table)
        drawn = {
            (row.config["workers"], labels.partition(row.config), styles[row.label][2:])
            for row in table.rows
        }
        assert len(drawn) == len(table.rows), table.name


def test_against_bytes_has_a_line_for_each_method_whose_points_say_their_p(found):
    series = series_of(found.of_length(MNIST, Length(100)), **AGAINST_BYTES, of="mean")
    assert {name: one.notes for name, one in series.items()} == {
        "All-reduce SGD": ("",),
        "no communication (sends nothing)": (),
        "Elastic Gossip": ("p = 1/32", "p = 1/8"),
        "Gossiping SGD, p = 1/32": ("p = 1/32",),
    }
    assert series["All-reduce SGD"].y == (97.015,)


def test_a_caption_explains_horizontal_lines_if_there_are_any(seeded):
    assert "horizontal line" in plot(seeded, "p").caption  # All-reduce has no p.
    assert "horizontal line" not in plot(seeded).caption


def test_a_scheduled_or_controlled_p_is_a_point_of_its_own_and_has_no_place_among_numbers(tmp_path):
    varying = ("C.p = '1/4,1/64@30%'", "D = { p = 0.125, target_distance = 1.0 }")
    rows = rows_of(tmp_path, "A.p = 0.5", "B.p = 0.25", *varying)
    notes = {name: one.notes for name, one in series_of(rows, **AGAINST_BYTES).items()}
    assert (notes["C"], notes["D"], len(notes)) == (("p = 1/4,1/64@30%",), ("p = controlled",), 3)
    assert [bool(one.marker) for one in series_of(rows, "p").values()] == [True, False, False]
    assert "| D | controlled |" in build.build(Results(tmp_path, [rows[0].table])).pages["mine"].text


def test_unknown_bytes_are_named_and_not_drawn(tmp_path):
    rows = rows_of(tmp_path, "A.p = 0.5", "B.p = 0.25")
    record = records.read(path := write_run(tmp_path, rows[0].table, rows[0].row, 0.9))
    unknown = {"bytes_sent_per_worker": math.nan, "exchanges": math.nan}
    metrics = (record.metrics[0]._replace(**unknown),)
    records.write(
        path, dataclasses.replace(record, result=record.result._replace(**unknown), metrics=metrics)
    )
    figure = plot(again(tmp_path, rows), **AGAINST_BYTES)
    assert [one.name for one in figure.chart.panels[0].series] == ["B"]
    assert "unknown: A" in figure.source
    assert "| unknown | unknown |" in build.build(Results(tmp_path, [rows[0].table])).pages["mine"].text


@pytest.mark.parametrize("x", ["steps", "p"])
@pytest.mark.parametrize(("accuracy", "is_far"), [(0.11, True), (0.7, False)])
def test_only_a_collapsed_run_is_off_the_axis(x, accuracy, is_far, tmp_path):
    rows = rows_of(
        tmp_path, "A.p = 0.5", "B.p = 0.25", "C.p = 0.125", "D.protocol = 'no_communication'"
    )
    write_run(tmp_path, rows[2].table, rows[2].row, 0.905)
    write_run(tmp_path, rows[3].table, rows[3].row, accuracy)
    assert ("D (off the scale)" in series_of(again(tmp_path, rows), x)) == is_far
    assert plot(again(tmp_path, rows), x).caption.endswith("they are off the scale: D") == is_far


def test_rows_that_differ_in_more_than_x_are_not_connected(tmp_path):
    narrow = (f"A{n} = {{ p = {p}, width = 8 }}" for n, p in enumerate((0.5, 0.25)))
    rows = rows_of(tmp_path, *narrow, "B = { p = 0.125, width = 16 }")
    for options in ({"x": "p"}, AGAINST_BYTES):
        points = {name: len(one.x) for name, one in series_of(rows, **options).items()}
        assert points == {"Elastic Gossip, width = 8": 2, "B": 1}


def test_a_fixed_period_is_plotted_at_the_equivalent_probability(found):
    series = series_of(found.of_length(PERIOD, Length(5)), "p").values()
    assert [one.x for one in series] == [pytest.approx((1 / 512, 1 / 128, 1 / 32, 1 / 8), 1e-5)] * 2


def test_nearly_equal_probabilities_share_a_tick(tmp_path):
    probabilities = 0.0, 1 / 512, 0.001954, 0.031, 1 / 32, 1 / 16  # 0 has no place on the axis
    lines = (f"A{n} = {{ p = {p} }}" for n, p in enumerate(probabilities))
    ticks = plot(rows_of(tmp_path, *lines), "p").chart.x.ticks
    assert [text for _, text in ticks] == ["1/512", "1/32", "1/16"]


@pytest.mark.parametrize(("epochs", "is_shown"), [(100, True), (5, False)])
def test_published_scores_are_plotted_beside_full_runs_only(epochs, is_shown, found):
    names = series_of(found.of_length(MNIST, Length(epochs)), "p")
    assert any("thesis" in name for name in names) == is_shown
