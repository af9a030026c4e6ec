"""A result is a method at a size: in names, tables, verdicts and figures."""

import dataclasses
import io
import re
import tomllib

import matplotlib.figure
import pytest
from rich.console import Console

from gossip_jax.runner.report import comparison, html_page
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.document import FIRST_PAGE
from gossip_jax.runner.report.plots import plot
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import table_file
from gossip_jax.runner.util.text_tables import Grid
from tests.support.fabricated import PROVENANCE, write_run
from tests.support.studies import results_of, study, write_descent, write_stop
from tests.support.table_text import parse_table

METHODS = {"Ring": "protocol = 'dpsgd', graph = 'ring'", "Complete": "protocol = 'all_reduce'"}
SIZES = ["name = 'small', workers = 4, epochs = 3", "name = 'large', workers = 8, epochs = 6"]
ENDS = {"Ring, small": 1e-3, "Ring, large": 1e-14, "Complete, small": 1e-5, "Complete, large": 1e-9}


@pytest.fixture(scope="module")
def tuned(tmp_path_factory) -> Results:
    """Each size has another best method, and another best rate."""
    folder = tmp_path_factory.mktemp("sizes")
    table = study(METHODS, SIZES, "learning_rate = [0.1, 0.2, 0.4]")
    for row in table.rows:
        best = 0.2 if row.config["workers"] == 4 else 0.4
        for choice in row.choices:
            write_descent(folder, table, row.at(choice), 0.5)
        for seed, factor in enumerate((0.9, 1.0, 1.1)):
            write_descent(folder, table, row.at((best,)), factor * ENDS[row.short_label], seed)
    return Results(folder, [table])


@pytest.fixture(scope="module")
def report(tuned):
    return build(tuned)


def new_axes():
    return matplotlib.figure.Figure().subplots()


def test_an_entry_has_its_name_or_that_of_its_first_settings_and_keeps_its_runs():
    named = study(METHODS, SIZES)
    unnamed = study(METHODS, ["workers = 4, epochs = 3", "workers = 8, epochs = 6"])
    assert (named.sizes, unnamed.sizes) == (["small", "large"], ["workers = 4", "workers = 8"])
    for row, other in zip(named.rows, unnamed.rows, strict=True):
        assert (row.label, row.name(row.config)) == (other.label, other.name(other.config))
    assert named.select(["Ring, large"]) == named.select(["Ring, workers = 8, epochs = 6"])
    tied = study(
        METHODS, ["workers = 4, epochs = 3, batch_size = 8", "workers = 4, epochs = 6, batch_size = 8"]
    )
    assert tied.sizes == ["workers = 4, epochs = 3", "workers = 4, epochs = 6"]


@pytest.mark.parametrize(
    ("sizes", "cause"),
    [
        (["name = 'a', workers = 4", "name = 'a', workers = 8"], "different names"),
        (["name = 4, workers = 4"], "must be a text"),
        (["name = 'a'"], "at least one"),
    ],
)
def test_bad_names_are_refused(sizes, cause):
    with pytest.raises(ValueError, match=cause):
        study(METHODS, sizes)


def test_a_table_from_python_is_stored_with_its_expand_in_order():
    entry = {"task_args": {"a long name": "x" * 100}, "name": 'a "b"', "steps": 2}
    content = {"title": "t", "expand": {"size": [entry], "workers": [2]}, "rows": {"A": {}}}
    stored = tomllib.loads(table_file.dumps(content))
    assert stored == content
    assert repr(stored["expand"]) == repr(content["expand"])


def test_a_rows_own_expand_makes_methods_and_an_unused_setting_shares_runs(tmp_path):
    rows = "AR.protocol = 'all_reduce'\nEG.expand.alpha = [0.25, 0.5]"
    table = parse_table("t", f"expand.p = [0.1, 0.2]\n[settings]\nepochs = 1\n[rows]\n{rows}")
    for row in table.rows:
        write_run(tmp_path, table, row, 0.9, worker_step=0)
    results = Results(tmp_path, [table])
    (grid,) = comparison.by_size(results, table, None).values()
    assert grid.header == ("method", "p = 0.1", "p = 0.2")
    assert [line[0] for line in grid.lines] == ["AR", "EG, alpha = 0.25", "EG, alpha = 0.5"]
    assert grid.lines[0][1:] == ("90.00‖", "90.00‖")
    assert [len(panel.series) for panel in plot(results.of(table)).chart.panels] == [3, 3]
    (panel,) = plot(results.of(table), "p").chart.panels
    assert [series.name for series in panel.series] == [line[0] for line in grid.lines]


def test_the_main_table_has_methods_down_and_sizes_across_with_the_best_in_bold(report):
    scores = report.latex["study"]
    assert scores.header == ("method", "small", "large")
    assert scores.lines[0] == ("Ring", "1.00e-03 ± 1.00e-04", "1.00e-14 ± 1.00e-15‡")
    assert scores.bold == {(1, 1), (0, 2)}
    assert "separate" not in scores.note
    assert "3 epochs or 6 epochs" in scores.note
    assert "**1.00e-14 ± 1.00e-15‡**" in report.pages["REPORT"].text
    assert "<b>1.00e-14 ± 1.00e-15‡</b>" in scores.html()
    assert "<strong>1.00e-14 ± 1.00e-15‡</strong>" in html_page.render(report)
    assert r"{\bfseries\boldmath $1.00{\cdot}10^{-14}$ $\pm$" in scores.latex("study")
    assert r"\label{tab:study}" in scores.latex("study")
    assert report.latex["study-tuned"].lines == (("Ring", "0.2", "0.4‡"), ("Complete", "0.2", "0.4‡"))


@pytest.mark.parametrize("ends", [(2.5, 0.9, 0.05, 0.31), (0.27, 3e-4, 2e-7, 1e-3)])
def test_all_scores_of_a_table_have_one_format(ends, tmp_path):
    table = dataclasses.replace(study(METHODS, SIZES), baseline="Ring")
    for row, end in zip(table.rows, ends, strict=True):
        for seed, factor in enumerate((0.9, 1.0, 1.2)):
            write_descent(tmp_path, table, row, factor * end, seed)
    results = Results(tmp_path, [table])
    for grid in (*comparison.overview(results), comparison.against_baseline(results.of(table))):
        cells = [cell for line in grid.lines for cell in line if "±" in cell or " to " in cell]
        numbers = re.findall(r"\.(\d+)(e?)", " ".join(cells))
        assert len({(len(decimals), exponent) for decimals, exponent in numbers}) == 1, cells


def test_each_size_has_its_verdict(report):
    _, small, large, *_ = report.pages["REPORT"].parts
    assert small.startswith("small: Complete has")
    assert large.startswith("large: Ring has")
    assert "Among the 2 ranked rows of this size, it is the best" in large


def test_a_lead_that_the_table_cannot_show_makes_no_row_the_best(tmp_path):
    table = study(METHODS, SIZES)
    for row in table.rows:
        for seed, gap in enumerate((1.0e-7, 1.1e-7, 1.2e-7)):
            write_descent(tmp_path, table, row, 0.5 + 0.01 * seed + gap * (row.method == "Ring"), seed)
    _, small, *_ = build(Results(tmp_path, [table])).pages["REPORT"].parts
    assert "do not separate it from Ring" in small


@pytest.mark.parametrize(("small_gap", "named"), [(0.2, "at large."), (0.001, "at any size.")])
def test_the_main_table_names_the_sizes_at_which_a_lead_is_not_significant(small_gap, named, tmp_path):
    table = study(METHODS, SIZES)
    gaps = {"Ring, small": small_gap, "Ring, large": 0.001}
    for row in table.rows:
        sign = 1 if row.method == "Ring" else -1
        for seed, noise in enumerate((-0.01, 0.0, 0.01)):
            write_descent(tmp_path, table, row, 0.5 + sign * noise + gaps.get(row.short_label, 0), seed)
    (grid,) = comparison.by_size(Results(tmp_path, [table]), table, None).values()
    assert grid.bold == {(1, 1), (1, 2)}
    assert named in grid.note


def test_an_unfinished_table_names_its_missing_rows_and_claims_no_spread(tmp_path):
    table = study(METHODS | {"Star": "protocol = 'dpsgd', graph = 'star'"}, SIZES)
    for row, last in zip(table.rows[:3], (0.1, 0.2, 0.3), strict=True):
        write_descent(tmp_path, table, row, last)
    (grid,) = comparison.by_size(Results(tmp_path, [table]), table, None).values()
    assert grid.note.endswith(": Complete, large; Star.")
    assert "±" not in grid.note
    assert "interval" not in grid.note


def test_a_significant_difference_from_the_baseline_is_bold(tmp_path):
    table = dataclasses.replace(study(METHODS, SIZES), baseline="Complete")
    for row in table.rows:
        sign = 1 if row.method == "Ring" else -1
        gap = 0.2 if row.short_label == "Ring, large" else 0
        for seed, noise in enumerate((-0.01, 0.0, 0.01)):
            write_descent(tmp_path, table, row, 0.5 + sign * noise + gap, seed)
    grid = comparison.against_baseline(Results(tmp_path, [table]).of(table))
    bold = {(grid.lines[line][0], grid.header[column]) for line, column in grid.bold}
    assert bold == {("Ring, large", "mean worker"), ("Ring, large", "mean replica")}


def test_a_figure_of_tuning_names_the_rates_that_diverged_and_spreads_the_best_scores(tmp_path):
    table = study({"Ring": METHODS["Ring"]}, SIZES[:1], "learning_rate = [0.1, 0.2, 0.4, 0.8]")
    (row,) = table.rows
    for choice, last in zip(row.choices, (0.5, 0.02, 1, 1), strict=True):
        write_descent(tmp_path, table, row.at(choice), last, diverged=last == 1)
    chart = plot(Results(tmp_path, [table]).of(table), "learning_rate").chart
    assert chart.panels[0].series[0].label == "Ring (diverged at 0.4 and 0.8)"
    assert chart.y.is_log


@pytest.mark.parametrize("lowest", [0.02, 0.11])
def test_the_lowest_point_has_room_for_its_marker(lowest, tmp_path):
    table = study(METHODS, SIZES[:1])
    for row, last in zip(table.rows, (1.0, lowest), strict=True):
        write_descent(tmp_path, table, row, last)
    axes = results_of(tmp_path, table).plot(x="bytes", y="test_distance", ax=new_axes())
    _, height = (axes.transScale + axes.transLimits).transform((1, lowest))
    assert height > 0.04  # as a share of the axis


def test_a_method_with_a_diverged_seed_is_not_bold(tmp_path):
    table = study(METHODS, SIZES)
    ring_small, ring_large, *complete = table.rows
    write_descent(tmp_path, table, ring_small, 1e-3)
    write_stop(tmp_path, table, ring_small, seed=1)
    write_stop(tmp_path, table, ring_large)
    for row in complete:
        write_descent(tmp_path, table, row, 0.1)
    (grid,) = comparison.by_size(Results(tmp_path, [table]), table, None).values()
    assert grid.lines[0] == ("Ring", "0.00100 (1 of 2§)", "diverged")
    assert grid.bold == {(1, 1), (1, 2)}


def test_identical_seeds_are_named_and_get_no_spread_or_interval(tmp_path):
    table = study(METHODS, SIZES[:1])
    for row, last in zip(table.rows, (0.5, 0.25), strict=True):
        for seed in range(3):
            write_descent(tmp_path, table, row, last * (1 + 1e-7 * seed), seed)
    results = Results(tmp_path, [table])
    first_page = build(results).pages["REPORT"].text
    assert "| 0.5000≈ |" in first_page
    assert "The seeds gave identical runs in Ring; Complete" in first_page
    assert comparison.paired(*results.of(table), "mean")["low"] == -float("inf")
    chart = plot(results.of(table)).chart
    assert "s.d." not in chart.note
    assert chart.panels[0].series[0].label == "Ring (identical seeds)"


def test_a_method_has_one_look_in_all_figures_and_sizes_are_panels(report):
    looks = set()
    for figure in report.figures.values():
        assert [panel.title for panel in figure.chart.panels] == ["small", "large"]
        looks |= {(s.name, s.color, s.marker) for panel in figure.chart.panels for s in panel.series}
    assert len(looks) == len({color for _, color, _ in looks}) == len(METHODS)


def test_sizes_are_line_styles_on_a_users_axes(tuned):
    axes = results_of(tuned.directory, *tuned.tables).plot(ax=new_axes())
    lines = {line.get_label(): line for line in axes.lines}
    assert lines["Ring, small"].get_color() == lines["Ring, large"].get_color()
    assert lines["Ring, small"].get_linestyle() == lines["Complete, small"].get_linestyle() == "-"
    assert lines["Ring, large"].get_linestyle() == "--"
    assert [text.get_text() for text in axes.get_legend().get_texts()] == [*METHODS, "small", "large"]


@pytest.mark.parametrize(("yscale", "scale"), [(None, "log"), ("linear", "linear")])
def test_scores_over_many_decades_get_a_logarithmic_axis_or_can_get_one_later(yscale, scale, tuned):
    axes = results_of(tuned.directory, *tuned.tables).plot(yscale=yscale, ax=new_axes())
    assert axes.get_yscale() == scale
    axes.set_yscale("log")
    low, high = axes.get_ylim()
    assert 0 < low < min(ENDS.values()) < max(ENDS.values()) < high


def test_a_band_stays_positive_and_a_run_that_blew_up_does_not_stretch_the_axis(tmp_path):
    table = study(METHODS, SIZES[:1])
    for seed, last in enumerate((0.01, 0.02, 0.9)):
        write_descent(tmp_path, table, table.rows[0], last, seed)
    write_descent(tmp_path, table, table.rows[1], 1e20)
    chart = plot(Results(tmp_path, [table]).of(table)).chart
    ring, complete = chart.panels[0].series
    assert (ring.band[0][-1], complete.label) == (0.01, "Complete (off the scale)")
    assert "cut at the lowest seed" in chart.note
    assert 0 < chart.y.limits[0] < chart.y.limits[1] < 2


def test_a_users_axes_name_the_rows_whose_seconds_are_shared(tmp_path):
    table = study(METHODS, SIZES[:1])
    write_descent(tmp_path, table, table.rows[0], 0.5, provenance=[PROVENANCE | {"runs_at_once": 2}])
    write_descent(tmp_path, table, table.rows[1], 0.25)
    results = results_of(tmp_path, table)
    title = results.plot(link_mbit=100, ax=new_axes()).get_legend().get_title().get_text()
    assert "since they trained in groups: Ring" in title.replace("\n", " ")
    assert len(results.plot(link_mbit=100, step_seconds=0.1, ax=new_axes()).lines) == 2


@pytest.mark.parametrize("width", [40, 80])
def test_a_terminal_wraps_long_labels_and_cuts_nothing(width):
    label = "One-peer exponential, workers = 16, batch_size = 16, total_examples = 1280, and so on"
    grid = Grid("", ("row", "workers", "mean worker"), ((label, "16", "1.905e-07 ± 2.3e-07"),))
    console = Console(file=io.StringIO(), width=width)
    console.print(grid.rich(width))
    shown = console.file.getvalue()
    assert "1.905e-07 ± 2.3e-07" in shown
    assert "…" not in shown
    assert shown.count("row") <= 2
    assert max(map(len, shown.splitlines())) <= width


@pytest.mark.parametrize(
    ("is_terminal", "columns", "is_whole"),
    [(False, None, True), (False, "40", False), (True, None, False)],
)
def test_a_pipe_gets_whole_lines_unless_columns_limits_them(
    is_terminal, columns, is_whole, tuned, monkeypatch
):
    monkeypatch.delenv("COLUMNS", raising=False)
    if columns:
        monkeypatch.setenv("COLUMNS", columns)
    console = Console(file=io.StringIO(), width=40, force_terminal=is_terminal, color_system=None)
    comparison.show(console, tuned)
    shown = [line.split() for line in console.file.getvalue().splitlines()]
    lines = [" ".join(line).split() for grid in comparison.overview(tuned) for line in grid.lines]
    assert all(line in shown for line in lines) == is_whole


def test_the_first_page_plots_the_full_runs_if_a_size_was_shortened_to_the_length_of_another(tmp_path):
    table = study({"Ring": METHODS["Ring"]}, SIZES)
    small, large = table.rows
    for row, epochs in ((small, None), (large, None), (large, 3)):
        write_run(tmp_path, table, row, 0.5, epochs=epochs)
    document = build(Results(tmp_path, [table]))
    (figure,) = [part for part in document.pages[FIRST_PAGE].parts if part.startswith("![")]
    assert "study-against-bytes.png" in figure
