"""The report's tables hold the scores of the records."""

import dataclasses
import io
import math
import re

import numpy as np
import pytest
from rich.console import Console

from gossip_jax.runner.report import comparison, lines
from gossip_jax.runner.report.build import build
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.report.table_results import TableResults
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.planned_run import model_path
from gossip_jax.runner.sweep.table import Length
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util.text_tables import Grid
from tests.runner.report.conftest import FULL, MNIST, read
from tests.support.fabricated import write_choices, write_run
from tests.support.table_text import parse_table


def line_of(grid: Grid, label: str) -> dict[str, str]:
    """Returns a line by its headings. Of equal headings, the first counts: that of worker 0."""
    (line,) = [line for line in grid.lines if line[0] == label]
    return dict(reversed([*zip(grid.header, line, strict=True)]))


def test_our_score_stands_beside_the_published_one(found):
    line = line_of(comparison.summaries(found, MNIST)[None], "AR-4")
    assert (line["worker 0: thesis"], line["ours"], line["difference"]) == ("98.61", "97.00", "−1.61")
    assert (line["epochs"], line["n"], line["bytes"]) == ("100", "1", "100%")


def test_seeds_give_a_mean_and_a_standard_deviation(found):
    line = line_of(comparison.summaries(found, MNIST)[None], "EG-4-0.031")
    accuracies = 100 * np.array([0.975, 0.98])
    assert line["n"] == "2"
    assert line["ours"] == f"{accuracies.mean():.2f} ± {accuracies.std(ddof=1):.2f}"
    assert line["difference"] == f"{accuracies.mean() - 98.61:+.2f}".replace("-", "−")


def test_short_runs_have_a_summary_of_their_own_without_published_scores(found):
    summaries = comparison.summaries(found, MNIST)
    assert [*summaries] == [None, Length(5), Length(5, 2560)]
    assert [line[0] for line in summaries[None].lines] == [*FULL]
    for label in ("SW-1", "EG-4-0.008"):  # never run, and run for five epochs
        line = line_of(comparison.not_run(found, MNIST), label)
        assert line["worker 0: published"].startswith("98.")
    short = line_of(summaries[Length(5)], "EG-4-0.008")
    assert (short["epochs"], short["worker 0"]) == ("5", "95.70")
    assert "difference" not in short


@pytest.mark.parametrize("gone", [{"lost": {"1": 50}}, {"isolated": {"1": 50}}, {}])
def test_a_lost_or_isolated_worker_is_left_out_but_a_diverged_one_counts(gone, tmp_path):
    (row,) = MNIST.select(["EG-4-0.031"])
    path = write_run(tmp_path, MNIST, row, 0.9, provenance=gone, worker_step=0.01)
    record = records.read(path)
    scores = record.result.scores | {"worker_accuracy": [0.9, math.nan, 0.92, 0.94]}
    first_start = {name: value for name, value in record.provenance[0].items() if name not in gone}
    changed = {"result": record.result._replace(scores=scores)}
    records.write(
        path, dataclasses.replace(record, **changed, provenance=[first_start, *record.provenance])
    )
    line = line_of(comparison.details(read(tmp_path).runs(MNIST, row)), row.label)
    found = (line["mean worker"], line["worst worker"], line["range"])
    assert found == (("92.00", "90.00", "90.00 – 94.00") if gone else ("nan", "nan", "nan – 94.00"))


def test_a_missing_and_a_diverged_seed_are_marked(tmp_path):
    with_gap, diverged = MNIST.select(["EG-4-0.031", "AR-4"])
    for seed in (0, 2):
        write_run(tmp_path, MNIST, with_gap, 0.9 + seed / 100, seed)
    write_run(tmp_path, MNIST, diverged, 0.9, diverged=True)
    grid = comparison.summaries(read(tmp_path), MNIST)[None]
    assert [line_of(grid, row.label)["n"] for row in (with_gap, diverged)] == ["2#", "0 of 1§"]
    assert "§" in grid.note
    assert "#" in grid.note


def test_rows_are_compared_with_their_baseline_seed_by_seed(tmp_path):
    table = dataclasses.replace(MNIST, baseline="AR-4", is_from_thesis=False)
    baseline, row = table.select(["AR-4", "EG-4-0.031"])
    for seed, accuracy in enumerate((0.90, 0.95, 0.92)):
        write_run(tmp_path, table, baseline, accuracy, seed, worker_step=0)
    for seed, accuracy in ((0, 0.91), (2, 0.94)):
        write_run(tmp_path, table, row, accuracy, seed, worker_step=0.01)
    grid = comparison.against_baseline(Results(tmp_path, [table]).of(table))
    # Differences of 1 and 2 points, and Student's t with one degree of freedom: 1.5 ± 12.71 · 0.5.
    differences = ("+3.00", "−3.35 to +9.35", "+1.50", "−4.85 to +7.85")
    assert grid.lines == (("EG-4-0.031", "2", *differences),)
    line = lines.differences(Results(tmp_path, [table]))[1]
    assert [line[key] for key in ("row", "baseline", "of", "n")] == [row.label, "AR-4", "mean", 2]
    assert (line["difference"], line["low"]) == pytest.approx((0.03, -0.03353), abs=1e-5)
    assert grid in build(Results(tmp_path, [table])).latex.values()


def test_named_seeds_are_not_taken_for_diverged_ones(tmp_path):
    table = dataclasses.replace(MNIST, seeds=(7, 20_270_105))
    for seed, accuracy in zip(table.seeds, (0.9, 0.91), strict=True):
        write_run(tmp_path, table, table.rows[0], accuracy, seed)
    assert line_of(comparison.summaries(Results(tmp_path, [table]), table)[None], "AR-4")["n"] == "2"


def test_a_run_that_a_callback_has_ended_is_marked(tmp_path):
    record = records.read(path := write_run(tmp_path, MNIST, MNIST.rows[0], 0.9))
    records.write(path, dataclasses.replace(record, metrics=record.metrics[:2]))
    assert line_of(comparison.summaries(read(tmp_path), MNIST)[None], "AR-4")["epochs"] == "100†"


def test_trials_have_every_run_with_its_validation_score_and_no_empty_column(tmp_path):
    table = parse_table("t", "[settings]\nepochs = 1\n[rows]\nA.learning_rate = [0.1, 0.2]")
    write_choices(tmp_path, table, *table.rows)
    write_run(tmp_path, table, table.rows[0].at((0.2,)), 0.7, seed=1)
    results = TableResults(Results(tmp_path, [table]))
    shown = results.trials[["learning_rate", "seed", "chosen", "validation_accuracy_mean"]]
    assert shown.round(2).values.tolist() == [
        [0.1, 0, False, 0.4],
        [0.2, 0, True, 0.41],
        [0.2, 1, True, 0.6],
    ]
    assert not [
        name for frame in (results.trials, results.runs) for name in frame if frame[name].isna().all()
    ]
    with pytest.raises(ValueError, match="keep_models=True"):
        results.model("A")
    (kept := model_path(tmp_path / "runs" / results.runs["run"][1])).mkdir(parents=True)
    assert results.model("A", seed=1) == kept


def test_runs_on_different_data_get_a_warning(tmp_path):
    for row, digest in zip(MNIST.select(["AR-4", "EG-4-0.031"]), ("a", "b"), strict=True):
        write_run(tmp_path, MNIST, row, 0.97, provenance={"data": {"sha256": digest}})
    note = comparison.details(read(tmp_path).of(MNIST)).note
    assert "Warning: runs on mnist cannot be compared" in note


def test_every_cell_of_markdown_and_latex_is_in_its_column(found):
    grid = comparison.summaries(found, MNIST)[None]
    columns = len(grid.header)
    for line in grid.markdown().splitlines()[: len(grid.lines) + 2]:
        assert line.count("|") == columns + 1
    body = grid.latex("key").split(r"\midrule")[1].split(r"\bottomrule")[0].strip().splitlines()
    assert len(body) == len(grid.lines)
    for line in body:
        assert len(re.findall(r"(?<!\\)&", line)) == columns - 1
        assert not re.search(r"(?<!\\)[%#_]", line)
    assert grid.latex("key").isascii()


@pytest.mark.parametrize("width", [50, 60, 63, 72, 80, 200])
@pytest.mark.slow_but_one
def test_a_table_fits_a_terminal_without_cutting_a_cell(width, found):
    grid = comparison.summaries(found, MNIST)[None]
    console = Console(file=io.StringIO(), width=width)
    with console.capture() as shown:
        console.print(grid.rich(width))
    assert max(map(len, shown.get().splitlines())) <= width
    assert {word for line in grid.lines for word in " ".join(line).split()} <= {*shown.get().split()}


@pytest.mark.parametrize(
    ("options", "mean", "deviation", "shown"),
    [
        ({"is_share": True}, 0.783, 0.01053, "78.30 ± 1.05"),
        ({}, 78.3, 1.053, "78.30 ± 1.05"),
        ({}, 0.25, 0.001234, "0.2500 ± 0.0012"),
        ({}, 1234.4, 56.7, "1234 ± 57"),
        ({}, 2.5e-7, 1.234e-8, "2.500e-07 ± 1.2e-08"),
        ({"report_format": ".1f"}, 78.3, 1.053, "78.3 ± 1.1"),
    ],
)
def test_a_mean_and_its_deviation_have_the_same_decimals(options, mean, deviation, shown):
    scores = np.array([mean - deviation, mean, mean + deviation])
    assert comparison.spread(Metric(name="score", **options), scores) == shown
