"""The report says what the records say, and nothing where there is none."""

import csv
import dataclasses
import io
import itertools
import json
import math
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.text import Text
from rich.console import Console

import gossip_jax as gj
from gossip_jax.cli import report
from gossip_jax.runner.report import comparison, figures, sections, single_runs
from gossip_jax.runner.report.against_bytes import loss_against_bytes
from gossip_jax.runner.report.gallery import Gallery
from gossip_jax.runner.report.index import contents, introduction
from gossip_jax.runner.report.summary import Length, Results, RowRuns
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep import rows
from gossip_jax.runner.util import grids
from tests.support.fabricated import report_in, write_run

MNIST = rows.load("mnist_protocols")
ALPHA = rows.load("mnist_alpha")
PERIOD = rows.load("mnist_period")
FULL = ("AR-4", "NC-4", "EG-4-0.125", "EG-4-0.031", "GS-4-0.031", "EG-8-0.031")


@pytest.fixture(scope="module")
def runs(tmp_path_factory) -> Path:
    """Some rows at full length, one of them with two seeds, and some at five epochs."""
    results = tmp_path_factory.mktemp("runs")
    for number, row in enumerate(MNIST.rows):
        if row.label in FULL:
            write_run(results, MNIST, row, 0.97 + 0.001 * number)
        if row.label != "SW-1":
            write_run(results, MNIST, row, 0.95 + 0.001 * number, epochs=5)
    write_run(results, MNIST, MNIST.select(["EG-4-0.031"])[0], 0.98, seed=1)
    for row in MNIST.select(["EG-4-0.031", "AR-4"]):
        write_run(results, MNIST, row, 0.9, epochs=5, train_examples=2560)
    for row in (*ALPHA.rows, *PERIOD.rows):
        write_run(results, ALPHA, row, 0.94, epochs=5)
    return results


@pytest.fixture
def results(runs, tmp_path) -> Path:
    """A copy, to be changed."""
    return shutil.copytree(runs, tmp_path, dirs_exist_ok=True)


@pytest.fixture(scope="module")
def found(runs) -> Results:
    """The same, read once for all tests that change nothing."""
    return read(runs)


@pytest.fixture(scope="module")
def written(runs, tmp_path_factory) -> tuple[Results, Path]:
    """A report of them, with what it exports for other programs into `paper`."""
    results = shutil.copytree(runs, tmp_path_factory.mktemp("report") / "results")
    found = read(results)
    report.write(found, results, exported=results / "paper")
    return found, results


def read(path: Path) -> Results:
    return Results(path, rows.load_all())


def line_of(grid: grids.Grid, label: str) -> dict[str, str]:
    """A line by its headings; where these repeat, those of rank-0 come first."""
    (line,) = [line for line in grid.lines if line[0] == label]
    named: dict[str, str] = {}
    for heading, cell in zip(grid.header, line, strict=True):
        named.setdefault(heading, cell)
    return named


def test_ours_stands_beside_the_published_figure(found):
    line = line_of(comparison.beside_published(found, MNIST), "AR-4")
    # The published accuracy is 0.9861; the fabricated one of the first row is 0.97.
    assert (line["rank-0: thesis"], line["ours"], line["difference"]) == ("98.61", "97.00", "−1.61")
    assert (line["epochs"], line["n"], line["bytes"]) == ("100", "1", "100%")


def test_seeds_give_a_mean_and_a_deviation(found):
    line = line_of(comparison.beside_published(found, MNIST), "EG-4-0.031")
    accuracies = 100 * np.array([0.975, 0.98])
    assert line["n"] == "2"
    assert line["ours"] == f"{accuracies.mean():.2f} ± {accuracies.std(ddof=1):.2f}"
    assert line["difference"] == f"{accuracies.mean() - 98.61:+.2f}".replace("-", "−")


@pytest.mark.parametrize(
    ("seeds", "said"), [((0.98, 0.99), "all lie"), ((0.98, 0.9802), "all but 1 lie")]
)
def test_a_published_figure_that_chance_does_not_explain_is_named(seeds, said, tmp_path):
    (row,) = MNIST.select(["AR-4"])
    for seed, accuracy in enumerate(seeds):
        write_run(tmp_path, MNIST, row, accuracy, seed)
    text = introduction(Results(tmp_path, [MNIST]), [MNIST])
    assert f"whose rows have several seeds here (1), {said}" in text
    assert ("More than chance: −0.60 points (AR-4, rank-0)" in text) == (said != "all lie")


def test_of_several_published_figures_one_may_lie_further_off_by_chance(tmp_path):
    """AR-4 lies outside its interval of 95%, but within one of 98%."""
    off, another = MNIST.select(["AR-4", "EG-4-0.031"])
    said = []
    for row, seeds in ((off, (0.98, 0.98042)), (another, (0.97, 0.99))):
        for seed, accuracy in enumerate(seeds):
            write_run(tmp_path, MNIST, row, accuracy, seed)
        text = introduction(Results(tmp_path, [MNIST]), [MNIST])
        said.append("More than chance" in text)
    assert said == [True, False]


@pytest.mark.parametrize("gone", [{"lost": {"1": 50}}, {"isolated": {"1": 50}}, {}])
def test_a_worker_that_is_gone_does_not_hide_how_the_others_did_but_one_that_diverged_does(
    gone, tmp_path
):
    (row,) = MNIST.select(["EG-4-0.031"])
    path = write_run(tmp_path, MNIST, row, 0.9, provenance=gone, worker_step=0.01)
    record = records.read(path)
    scores = record.result.scores | {"worker_accuracy": [0.9, math.nan, 0.92, 0.94]}
    result, begun = record.result._replace(scores=scores), dict(record.provenance[0])
    for way in gone:
        del begun[way]  # with all workers
    provenance = [begun, *record.provenance]
    records.write(path, dataclasses.replace(record, result=result, provenance=provenance))
    (runs,) = Results(tmp_path, [MNIST]).runs(MNIST, row)
    line = line_of(comparison.of_length([runs]), row.label)
    found = (line["mean worker"], line["worst worker"], line["workers"])
    assert found == (("92.00", "90.00", "90.00 – 94.00") if gone else ("nan", "nan", "nan – 94.00"))


def test_a_row_that_may_have_diverged_is_marked(tmp_path):
    (row, other) = MNIST.select(["EG-4-0.031", "AR-4"])
    for seed in (0, 2):
        write_run(tmp_path, MNIST, row, 0.9, seed)
    path = write_run(tmp_path, MNIST, other, 0.9)
    record = records.read(path)
    result = record.result._replace(consensus_distance=math.nan)
    records.write(path, dataclasses.replace(record, result=result))
    grid = comparison.beside_published(read(tmp_path), MNIST)
    assert [line_of(grid, one.label)["n"] for one in (row, other)] == ["2§", "1§"]
    assert "§ a worker was NaN or infinite" in grid.note


def test_runs_are_found_where_a_link_leads_to_them(tmp_path):
    (row,) = MNIST.select(["EG-4-0.031"])
    write_run(tmp_path / "here", MNIST, row, 0.9)
    (tmp_path / "here" / "runs" / "mnist").rename(tmp_path / "on another disk")
    (tmp_path / "here" / "runs" / "mnist").symlink_to(tmp_path / "on another disk")
    assert len(read(tmp_path / "here").records) == 1


def test_rows_are_compared_with_their_baseline_seed_by_seed(tmp_path):
    """Seed 1 of one row diverged."""
    table = dataclasses.replace(MNIST, baseline="AR-4")
    baseline, row = table.select(["AR-4", "EG-4-0.031"])
    for seed, accuracy in enumerate((0.90, 0.95, 0.92)):
        write_run(tmp_path, table, baseline, accuracy, seed, worker_step=0)
    for seed, accuracy in ((0, 0.91), (2, 0.94)):
        write_run(tmp_path, table, row, accuracy, seed, worker_step=0.01)
    grid = comparison.against_baseline(Results(tmp_path, [table]).of(table))
    assert grid is not None
    # Of differences of 1 and 2 points, Student's t with one degree of freedom: 12.71 · 0.5 around 1.5.
    differences = ("+3.00", "−3.35 to +9.35", "+1.50", "−4.85 to +7.85")
    assert grid.lines == (("EG-4-0.031", "2", *differences),)


def test_a_row_that_was_not_run_is_empty_and_a_shorter_one_marked(found):
    grid = comparison.beside_published(found, MNIST)
    assert line_of(grid, "SW-1")["ours"] == line_of(grid, "SW-1")["n"] == ""
    line = line_of(grid, "EG-4-0.008")
    assert (line["epochs"], line["rank-0: thesis"]) == ("5†", "98.38")
    assert line["ours"]
    assert line["difference"] == "", "of a length, not of ours and theirs"
    assert "†" in grid.note


def test_shorter_runs_are_never_averaged_with_longer_ones(found):
    (row,) = MNIST.select(["AR-4"])
    lengths = [Length(100, None), Length(5, None), Length(5, 2560)]
    assert [runs.length for runs in found.runs(MNIST, row)] == lengths
    assert [len(runs.records) for runs in found.runs(MNIST, row)] == [1, 1, 1]
    assert found.lengths(MNIST) == lengths


def test_tables_of_a_group_share_their_runs(found):
    (row,) = ALPHA.select(["EG-4-0.0312-0.50"])
    (of_main,) = MNIST.select(["EG-4-0.031"])
    assert found.runs(ALPHA, row)[0].records == found.runs(MNIST, of_main)[0].records


def test_the_report_holds_every_table_and_figure_that_it_names(written):
    found, results = written
    index = (results / "REPORT.md").read_text(encoding="utf-8")
    for table in (MNIST, ALPHA, PERIOD):
        assert f"| [{table.title}]({table.name}.md) |" in index
        text = (results / f"{table.name}.md").read_text(encoding="utf-8")
        assert text.startswith(f"# {table.title}")
        for row in table.rows:
            assert f"| {row.label} |" in text
    assert "CIFAR-10: protocols" not in index  # nothing of it was run
    linked = {"REPORT.md", *re.findall(r"\]\((\w+\.md)\)", index)}
    assert {path.name for path in results.glob("*.md")} == linked
    named = set(re.findall(r"\]\((figures/[^)]+)\)", report_in(results)))
    assert {path.name for path in (results / "figures").iterdir()} == {Path(n).name for n in named}
    assert all((results / name).read_bytes().startswith(b"\x89PNG") for name in named)
    # Bytes against loss, for all tables with protocols to compare, at their longest runs.
    text = (results / "bytes.md").read_text(encoding="utf-8")
    assert re.findall(r"figures/(.*)-against-bytes.png", text) == ["mnist_protocols-100-epochs"]
    text = (results / "provenance.md").read_text(encoding="utf-8")
    assert text == sections.of_provenance(found, results) + "\n"


def test_figures_and_numbers_are_exported_for_other_programs(written):
    found, results = written
    exported = results / "paper"
    drawn = {path.stem for path in (results / "figures").glob("*.png")}
    assert drawn == {path.stem for path in exported.glob("*.pdf")}
    assert all(path.read_text(encoding="utf-8").isascii() for path in results.rglob("*.tex"))
    tables: dict[str, list[dict[str, str]]] = {}
    for name in ("runs", "curves"):
        with (exported / f"{name}.csv").open(encoding="utf-8", newline="") as file:
            tables[name] = list(csv.DictReader(file))
    used = [record for runs in found.of(*found.tables) for record in runs.records]
    assert len(tables["runs"]) == len(used)
    assert {line["run"] for line in tables["runs"]} == {
        path.relative_to(results / "runs").as_posix() for path in found.records
    }
    assert len(tables["curves"]) == sum(len(record.metrics) for record in used)
    first = used[0]
    assert float(tables["runs"][0]["alpha"]) == first.settings["alpha"]
    mean = np.mean(first.result.flat()["worker_accuracy"])
    assert float(tables["runs"][0]["mean_worker_accuracy"]) == pytest.approx(mean)
    assert float(tables["curves"][0]["training_loss"]) == first.metrics[0].training_loss


def test_every_point_against_bytes_is_named_and_no_name_covers_another(found):
    figure = loss_against_bytes(found.of_length(MNIST, Length(100, None)))
    assert figure is not None
    (axes,) = figure.axes
    assert {text.get_text() for text in axes.texts} == {
        "All-reduce SGD, W = 4",
        "no communication, W = 4, sends nothing",
        "Elastic Gossip, W = 4",
        "Elastic Gossip, W = 8",
        "Gossiping SGD, W = 4",
    }
    boxes = [Text.get_window_extent(text) for text in axes.texts]
    assert not any(a.overlaps(b) for a, b in itertools.combinations(boxes, 2))
    # What a fabricated row lacks: AR-4, the first one, has 97.00% and some.
    lines = {line.get_label(): line for line in axes.get_lines()}
    containers = {container.get_label(): container[0] for container in axes.containers}
    assert "no communication, W = 4, sends nothing" in lines
    (loss,) = containers["All-reduce SGD, W = 4"].get_ydata()
    assert loss == pytest.approx(100 - 97.015)


@pytest.mark.parametrize(
    ("is_higher_better", "is_share", "best"),
    [(True, True, 3), (False, True, 97), (True, False, 0.97), (False, False, 0.97)],
)
def test_the_best_is_at_the_bottom_against_bytes(is_higher_better, is_share, best, found, monkeypatch):
    metric = dataclasses.replace(MNIST.metric, is_higher_better=is_higher_better, is_share=is_share)
    monkeypatch.setattr(rows.Table, "metric", property(lambda _: metric))
    figure = loss_against_bytes(found.of_length(MNIST, Length(100, None)))
    assert figure is not None
    (axes,) = figure.axes
    points = [y for container in axes.containers for y in container[0].get_ydata()]
    assert points[0] == pytest.approx(best, rel=0.02)
    bottom, top = axes.get_ylim()
    assert (bottom < top) != (is_higher_better and not is_share)


def test_runs_on_different_data_are_not_compared_without_a_word(tmp_path):
    for row, text in zip(MNIST.select(["AR-4", "EG-4-0.031"]), ("a", "b"), strict=True):
        write_run(tmp_path, MNIST, row, 0.97, provenance={"data": {"sha256": text}})
    report.write(Results(tmp_path, [MNIST]), tmp_path)
    said = "Warning: runs on mnist cannot be compared, since their data differ: "
    assert said + '{"sha256": "a"} and {"sha256": "b"}' in report_in(tmp_path)


def test_a_run_from_before_its_task_had_the_metric_is_named(tmp_path, monkeypatch):
    path = write_run(tmp_path, MNIST, MNIST.rows[0], 0.97)
    metric = dataclasses.replace(MNIST.metric, name="f1")
    monkeypatch.setattr(rows.Table, "metric", property(lambda _: metric))
    with pytest.raises(ValueError, match=rf"{path} has no score of the metric f1"):
        Results(tmp_path, [MNIST])


def test_a_table_cannot_have_the_name_of_a_page_of_the_report(tmp_path):
    table = dataclasses.replace(OWN, name="provenance")
    write_run(tmp_path, table, table.rows[0], 0.9)
    with pytest.raises(ValueError, match=r"called provenance: give the table's file another name"):
        report.write(Results(tmp_path, [table]), tmp_path)


def test_a_figure_that_would_have_a_single_curve_is_left_out(tmp_path):
    (row,) = MNIST.select(["EG-4-0.031"])
    write_run(tmp_path, MNIST, row, 0.97)
    report.write(Results(tmp_path, [MNIST]), tmp_path)
    assert not list((tmp_path / "figures").iterdir())


@pytest.mark.slow
def test_the_same_records_give_the_same_report_to_the_byte(results):
    def contents():
        report.write(read(results), results)
        files = sorted(path for path in results.rglob("*") if path.suffix in (".md", ".tex", ".png"))
        return {path.relative_to(results): path.read_bytes() for path in files}

    assert contents() == contents()


def test_every_cell_of_markdown_and_latex_is_in_its_column(found):
    grid = comparison.beside_published(found, MNIST)
    columns = len(grid.header)
    for line in grid.markdown().splitlines()[: len(grid.lines) + 2]:
        assert line.count("|") == columns + 1
    body = grid.latex().split(r"\midrule")[1].split(r"\bottomrule")[0].strip().splitlines()
    assert len(body) == len(grid.lines)
    for line in body:
        assert len(re.findall(r"(?<!\\)&", line)) == columns - 1
        assert not re.search(r"(?<!\\)[%#_]", line)
        assert line.isascii()


def test_a_record_of_no_row_is_named_and_not_used(results):
    known = next((results / "runs" / "mnist").iterdir())
    stranger = known.with_name("of-another-table")
    stranger.mkdir()
    (stranger / "seed-0.json").write_bytes((known / "seed-0.json").read_bytes())
    found = read(results)
    assert [path.parent.name for path in found.strangers] == ["of-another-table"]
    text = sections.of_provenance(found, results)
    assert "Not used, as no row of a table has these settings: `runs/mnist/of-another-table" in text


def test_a_record_under_another_row_s_name_is_refused(results):
    def record_of(label):
        (row,) = MNIST.select([label])
        return results / "runs" / "mnist" / row.name(row.config) / "seed-0.json"

    record_of("AR-4").write_bytes(record_of("NC-4").read_bytes())
    with pytest.raises(
        ValueError, match=r"all_reduce.*seed-0\.json belongs to a run with other settings"
    ):
        read(results)


@pytest.mark.parametrize("name", ["seed-1.json", "seed-0 (copy).json"])
def test_a_copied_record_is_not_taken_for_another_seed(name, results):
    known = next((results / "runs" / "mnist").iterdir())
    (known / name).write_bytes((known / "seed-0.json").read_bytes())
    with pytest.raises(ValueError, match="holds the run of seed 0"):
        read(results)


def test_a_folder_of_runs_that_was_copied_into_another_is_refused(results):
    """As `cp -r` does where there is one already: each run would count twice."""
    shutil.copytree(results / "runs", results / "copied")
    shutil.move(results / "copied", results / "runs" / "runs")
    with pytest.raises(ValueError, match=r"runs/runs/.* is not where records are, .*/runs/TABLE/RUN/"):
        read(results)


def test_runs_of_another_precision_are_read_as_they_are_trained(results):
    """With $JAX_DEFAULT_MATMUL_PRECISION, the records of a sweep hold it."""
    (path, *_) = (results / "runs").glob("*/*/seed-0.json")
    record = records.read(path)
    before = len(read(results).strangers)
    settings = record.settings | {"jax_default_matmul_precision": "highest"}
    records.write(path, dataclasses.replace(record, settings=settings))
    assert len(read(results).strangers) == before


def test_a_record_of_a_version_with_other_settings_is_refused(results):
    path = next((results / "runs").glob("*/*/seed-0.json"))
    record = records.read(path)
    del record.settings["train_examples"]
    records.write(path, record)
    with pytest.raises(ValueError, match=r"seed-0\.json is of another version"):
        read(results)


def test_records_of_an_older_version_are_counted(results):
    (row,) = MNIST.select(["AR-4"])
    this = {"versions": {"jax": "0.10.2", "gossip_jax": gj.__version__}, "processor": "Abacus"}
    path = write_run(results, MNIST, row, 0.98, seed=7, provenance=this)
    text = sections.of_provenance(read(results), results)
    number = len(list(results.glob("runs/*/*/seed-*.json")))
    assert f"gossip_jax {gj.__version__}; 1 of {number} records" in text.replace("\n", " ")
    (line,) = [line for line in text.splitlines() if str(path.relative_to(results / "runs")) in line]
    assert "Abacus" in line
    assert gj.__version__ in line


def test_an_edited_record_stops_the_command_and_changes_nothing(called, results):
    (results / "REPORT.md").write_text("as it was")
    path = next((results / "runs").glob("*/*/seed-1.json"))
    content = json.loads(path.read_text(encoding="utf-8"))
    content["result"]["rank0_accuracy"] = 0.999
    path.write_text(json.dumps(content), encoding="utf-8")
    code, _, message = called(report.main, "--results", results)
    assert code == 2
    assert str(path) in message
    assert "move it elsewhere" in message
    assert "Traceback" not in message
    assert (results / "REPORT.md").read_text() == "as it was"


@pytest.mark.parametrize("name", ["missing", "empty", "file"])
def test_a_directory_without_records_is_refused(called, tmp_path, name):
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("text")
    code, _, message = called(report.main, "--results", tmp_path / name)
    assert code == 2
    assert f"{tmp_path / name} holds no records" in message


@pytest.mark.parametrize("plot", figures.PLOTS, ids=lambda plot: plot.name)
@pytest.mark.slow_but_one
def test_a_figure_names_its_axes_and_shows_what_was_measured(plot, found):
    table = ALPHA if plot.name == "against-alpha" else MNIST
    figure = plot.draw(found.of_length(table, Length(5, None)))
    assert figure is not None
    for axes in figure.axes:
        assert axes.get_xlabel()
        assert axes.lines
    assert figure.axes[0].get_ylabel()
    units = {"consensus": "log scale"}.get(plot.name, "(%)")  # of the accuracy, or of what it lacks
    assert units in figure.axes[0].get_ylabel()
    assert figure.legends or all(axes.get_legend() or axes.texts for axes in figure.axes)


def test_curves_show_percent_over_updates(found):
    (runs,) = found.of_length(MNIST, Length(100, None))[:1]
    figure: Any = figures.score_over_updates([runs])
    (line,) = figure.axes[0].lines
    metrics = runs.records[0].metrics
    np.testing.assert_array_equal(line.get_xdata(), [epoch.updates for epoch in metrics])
    expected = [100 * epoch.scores["validation_accuracy_mean"] for epoch in metrics]
    np.testing.assert_allclose(line.get_ydata(), expected)


def runs_of(results: Path, *lines: str, first: float = 0.9, **of_run: Any) -> list[RowRuns]:
    """Fabricated runs of a table with these rows, one epoch long, each a point better than the last."""
    head = 'title = "T"\ngroup = "g"\n[settings]\nepochs = 1\n[rows]\n'
    table = rows.parse("mine", head + "\n".join(lines))
    for number, row in enumerate(table.rows):
        write_run(results, table, row, first + 0.01 * number, **of_run)
    return Results(results, [table]).of(table)


def test_rows_that_differ_only_in_their_graph_look_different_and_a_single_point_is_seen(tmp_path):
    graphs = ("graph = 'ring'", "graph = 'torus'", "graph = 'exponential'", "routes = 'in_turn'")
    lines = [f"{'ABCD'[n]} = {{ protocol = 'dpsgd', {graph} }}" for n, graph in enumerate(graphs)]
    figure = figures.score_over_updates(runs_of(tmp_path, *lines))
    assert figure is not None
    assert len({line.get_color() for line in figure.axes[0].lines}) == 4
    assert {str(line.get_marker()) for line in figure.axes[0].lines} == {"o"}


def test_no_two_rows_of_a_panel_look_alike(tmp_path):
    found = runs_of(
        tmp_path,
        "A = { protocol = 'no_communication' }",
        "B = { protocol = 'no_communication', momentum = 0.5 }",
        "C = { protocol = 'elastic_gossip', period = 32 }",
        "D = { protocol = 'elastic_gossip', period = 32, momentum = 0.5 }",
    )
    for number in range(1, len(found) + 1):
        figure = figures.score_over_updates(found[:number])
        assert figure is not None
        drawn = {(line.get_color(), line.get_linestyle()) for line in figure.axes[0].lines}
        assert len(drawn) == number


def test_a_panel_of_rows_that_send_nothing_has_their_level(tmp_path):
    found = runs_of(
        tmp_path,
        *("A = { p = 0.5 }", "B = { protocol = 'all_reduce' }"),
        "C = { protocol = 'no_communication', shards = 'dirichlet' }",
    )
    figure: Any = loss_against_bytes(found)
    assert [len(axes.texts) for axes in figure.axes] == [2, 1]


def test_a_row_that_gets_all_right_is_there_too(tmp_path):
    rows = ("A = { p = 0.5 }", "B = { protocol = 'all_reduce' }")
    figure: Any = loss_against_bytes(runs_of(tmp_path, *rows, first=0.99, worker_step=0.0))
    (axes,) = figure.axes
    assert len(axes.texts) == 2
    assert axes.get_ylim()[0] < 0  # at the bottom: the scale is not logarithmic, and has a place for 0


def test_one_moving_rate_is_no_sweep_beside_a_protocol_without(tmp_path):
    gossip = [f"A{n} = {{ p = {p}, alpha = 0.25 }}" for n, p in enumerate((0.5, 0.25))]
    found = runs_of(tmp_path, *gossip, "B = { protocol = 'gossiping_sgd', p = 0.5 }")
    assert figures.score_against_p(found) is not None


def test_settings_of_single_runs_are_compared_with_the_defaults_of_their_protocol(tmp_path):
    """At every update is the default of noloco's rounds, and 1/32 is that of other protocols."""
    for p, is_shown in ((1.0, False), (1 / 32, True)):
        found = runs_of(tmp_path, f"A = {{ protocol = 'noloco', p = {p} }}")
        assert ("| --p |" in single_runs.compose(found, Gallery(None))) == is_shown


def test_rows_that_differ_in_more_than_what_they_send_are_not_joined(tmp_path):
    found = runs_of(
        tmp_path,
        *(f"A{n} = {{ p = {p}, width = 8 }}" for n, p in enumerate((0.5, 0.25))),
        "B = { p = 0.125, width = 16 }",
        "C = { protocol = 'all_reduce' }",
    )
    for plot in (figures.score_against_p, loss_against_bytes):
        figure: Any = plot(found)
        joined = {
            container.get_label(): len(container.lines[0].get_xdata())
            for container in figure.axes[0].containers
        }
        of_gossip = {label: n for label, n in joined.items() if label.startswith("Elastic Gossip")}
        assert sorted(of_gossip.values()) == [1, 2]
        assert any("A0" in label or "A1" in label for label in of_gossip)
        assert any("B" in label for label in of_gossip)


def test_a_fixed_period_is_drawn_at_the_probability_that_it_comes_to(found):
    figure: Any = figures.score_against_p(found.of_length(PERIOD, Length(5, None)))
    drawn = [tuple(bars[0].get_xdata()) for bars in figure.axes[0].containers]
    assert {*drawn} == {(1 / 512, 1 / 128, 1 / 32, 1 / 8)}


def test_probabilities_that_are_nearly_equal_share_a_tick(tmp_path):
    probabilities = 0.0, 1 / 512, 0.001954, 0.031, 1 / 32, 1 / 16  # 0 has no place on the axis
    close = (f"A{n} = {{ p = {p} }}" for n, p in enumerate(probabilities))
    figure: Any = figures.score_against_p(runs_of(tmp_path, *close))
    assert [*figure.axes[0].get_xticks()] == [1 / 512, 1 / 32, 1 / 16]


def test_the_total_time_counts_runs_beyond_the_thesis_and_shared_ones_once(tmp_path):
    pairing = rows.load("mnist_pairing")
    for row in pairing.select(["EG-4-0.031", "EG-4-0.031-pairing"]):
        write_run(tmp_path, pairing, row, 0.98)  # 800 seconds each
    found = read(tmp_path)
    assert "took 0:13:20" in introduction(found, [MNIST])
    assert "took 0:26:40" in contents(found, [MNIST, pairing], ())


def test_published_figures_are_drawn_for_full_runs_only(found):
    def published(epochs):
        figure = figures.score_against_p(found.of_length(MNIST, Length(epochs, None)))
        assert figure is not None
        labels = [text.get_text() for text in figure.legends[0].get_texts()]
        return [label for label in labels if "published" in label]

    assert published(100)
    assert not published(5)


OWN = rows.parse(
    "mine",
    'title = "My table"\ngroup = "mine"\n[settings]\nwidth = 8\n[rows]\nA = { p = 0.5 }\n',
)


def test_a_table_of_one_s_own_stands_by_itself_without_claims(tmp_path):
    write_run(tmp_path, OWN, OWN.rows[0], 0.9)
    report.write(Results(tmp_path, [MNIST, OWN]), tmp_path)
    text = report_in(tmp_path)
    assert "| [My table](mine.md) | 1 | 1 | 1 | 1 |" in text
    assert "# My table" in text
    assert "thesis's tables, re-run" not in text
    assert "claim" not in text.lower()


def test_a_table_of_one_s_own_comes_after_the_thesis_s(tmp_path):
    write_run(tmp_path, OWN, OWN.rows[0], 0.9)
    write_run(tmp_path, MNIST, MNIST.select(["AR-4"])[0], 0.98)
    text = report.write(Results(tmp_path, [OWN, MNIST]), tmp_path).read_text(encoding="utf-8")
    assert text.index("thesis's tables, re-run") < text.index("[MNIST: pro") < text.index("[My table]")
    assert "figures beside 1 runs" in text


def test_the_report_counts_the_runs_of_its_tables_once(results):
    write_run(results, OWN, OWN.rows[0], 0.9)
    full = [row for row in MNIST.rows if row.label in FULL]
    text = introduction(Results(results, [OWN, MNIST]), [MNIST])
    assert f"figures beside {len(full) + 1 + len(MNIST.rows) - 1 + 2} runs" in text


@pytest.mark.parametrize("width", [50, 60, 63, 72, 80, 200])
@pytest.mark.slow_but_one
def test_a_table_fits_a_terminal_without_a_figure_being_cut(width, found):
    grid = comparison.beside_published(found, MNIST)
    console = Console(file=io.StringIO(), width=width)
    with console.capture() as shown:
        console.print(grid.rich(width))
    lines = shown.get().splitlines()
    assert max(map(len, lines)) <= width
    words = set(shown.get().split())
    for line in grid.lines:
        assert set(" ".join(line).split()) <= words
