"""Divergence is recorded once, whatever the metric says, and all that ranks or averages reads it."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner.report import build, comparison, lines, plots
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage import records
from gossip_jax.runner.sweep.options import TableOptions
from gossip_jax.runner.sweep.outlook import Failed
from tests.support.fabricated import write_run
from tests.support.scalar import SETTINGS, run_table, scalar_task
from tests.support.table_text import parse_table


def table_of(*rows, settings="epochs = 2"):
    return parse_table("t", f'baseline = "A"\n[settings]\n{settings}\n[rows]\n' + "\n".join(rows))


def stop(out, table, row, seed):
    config = row.run(seed)
    path = records.path_of(out, table.group, row.name(config), seed)
    path.parent.mkdir(parents=True, exist_ok=True)
    records.write_divergence(path, config.settings())


@pytest.fixture(params=["continued", "stopped"])
def results(request, tmp_path):
    """Row B is far better than A, but its last seed has diverged."""
    table = table_of("A = { p = 0.5 }", "B = { p = 0.25 }")
    for seed in range(3):
        write_run(tmp_path, table, table.rows[0], 0.5 + seed / 100, seed)
    for seed in range(2):
        write_run(tmp_path, table, table.rows[1], 0.8 + seed / 50, seed)
    if request.param == "stopped":
        stop(tmp_path, table, table.rows[1], 2)
    else:
        write_run(tmp_path, table, table.rows[1], 0.99, 2, diverged=True)
    return Results(tmp_path, [table])


def test_a_mean_over_survivors_says_so(results):
    rows = results.of(*results.tables)
    summary = comparison.summaries(results, *results.tables)[None]
    for grid in (summary, comparison.details(rows), comparison.against_baseline(rows)):
        assert "2 of 3§" in grid.lines[-1]
        assert "§ only so many seeds survived" in grid.markdown()
    assert "81.10 ± 1.41" in summary.lines[-1]
    (found,) = (line for line in lines.differences(results) if line["of"] == "rank0")
    assert (found["n"], found["diverged"], found["difference"]) == (2, 1, pytest.approx(0.305))


def test_a_row_with_a_diverged_seed_is_not_ranked(results):
    first_page = build.build(results).pages["REPORT"].text
    assert "A has a test accuracy" in first_page
    assert "Not ranked, since seeds diverged: B" in first_page
    assert "the best" not in first_page


@pytest.mark.parametrize(("x", "score"), [("steps", 76.0), ("bytes", 76.0), ("p", 81.015)])
def test_figures_leave_out_diverged_seeds_and_say_so(results, x, score):
    (panel,) = plots.plot(results.of(*results.tables), x).chart.panels
    (series,) = (one for one in panel.series if "diverged" in one.label)
    assert max(series.y) == pytest.approx(score)


def test_lines_mark_diverged_runs_and_give_them_no_score(results):
    own = [line for line in lines.runs(results) if line["row"] == "B"]
    assert all(line["diverged_seeds"] == [2] for line in own)
    assert all(np.isnan(line["aggregate_accuracy"]) == line["diverged"] for line in own)
    for line in (*lines.curves(results), *lines.trials(results)):
        assert np.isnan(line["validation_accuracy_mean"]) == line["diverged"]


def test_a_row_without_survivors_has_no_score(tmp_path):
    table = table_of("A = { p = 0.5 }", "B = { p = 0.25 }", "C = { p = 0.125 }")
    write_run(tmp_path, table, table.rows[0], 0.5)
    write_run(tmp_path, table, table.rows[1], 0.99, diverged=True)
    stop(tmp_path, table, table.rows[2], 0)
    results = Results(tmp_path, [table])
    for line in comparison.summaries(results, table)[None].lines[1:]:
        assert {"0 of 1§", "diverged"} <= {*line}
    assert "99" not in "".join(page.text for page in build.build(results).pages.values())


def test_a_note_of_divergence_holds_only_for_its_settings(tmp_path):
    before, now = (table_of("A = {}", settings=f"epochs = 2\nmomentum = {one}") for one in (0.99, 0.5))
    stop(tmp_path, before, before.rows[0], 1)
    write_run(tmp_path, now, now.rows[0], 0.5)
    assert Results(tmp_path, [now]).of(now)[0].diverged_seeds == []


def test_tuning_never_prefers_a_diverged_run(tmp_path):
    table = table_of("A = { learning_rate = [0.1, 1.0] }")
    (row,) = table.rows
    write_run(tmp_path, table, row.at((0.1,)), 0.99, diverged=True)
    write_run(tmp_path, table, row.at((1.0,)), float("nan"))
    assert TableOptions(out=tmp_path).runs(table, [row], [1])[-1].config["learning_rate"] == 1.0
    (line,) = comparison.choices(Results(tmp_path, [table]).of(table)).lines
    assert line[1] == "diverged"


@pytest.mark.parametrize("distance", [None, 1.0])
def test_an_earlier_record_diverged_if_its_consensus_distance_is_not_finite(distance, tmp_path):
    table = table_of("A = {}")
    content = json.loads((path := write_run(tmp_path, table, table.rows[0], 0.5)).read_text())
    for metrics in content["metrics"]:
        del metrics["diverged"]
    content["metrics"][-1]["consensus_distance"] = distance
    path.write_text(json.dumps(records.with_checksum(content)))
    assert [one.diverged for one in records.read(path).metrics] == [False, distance is None]


def flattering_task():
    """Its weight overflows after a few validations at a large rate, and NaN gets the best score."""
    return scalar_task(
        score=lambda weight, batch: {"accuracy": jnp.where(jnp.isfinite(weight), 0.5, 0.9)},
        metrics=[runner.Metric(name="accuracy", is_higher_better=True, is_share=True)],
    )


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_the_best_model_is_from_before_the_divergence(workers, tmp_path):
    settings = {"learning_rate": 1e3, "momentum": 0.0, "on_nan": "continue", "workers": workers}
    config = runner.Config(**SETTINGS | settings, out=tmp_path, backend="vmap")
    record = runner.train(flattering_task(), config, quiet=True).record
    assert [one.diverged for one in record.metrics] == [False, False, True, True]
    assert np.isfinite(runner.load_model(tmp_path, best=True)["params"])


@pytest.mark.slow
def test_a_stopped_last_seed_is_noted_until_it_has_a_record(tmp_path):
    task = scalar_task(  # the seeds 0, 1 and 2 start at -2.44, -0.24 and 2.63
        init=jax.random.normal,
        loss=lambda weight, batch: jnp.mean((weight - batch) ** 2) + jnp.sqrt(2 - weight),
    )
    rows = {"A": {"learning_rate": 0.01, "momentum": 0.0}}
    with pytest.raises(Failed):
        run_table(tmp_path, rows, task, seeds=3)
    assert "2 of 3§" in str(runner.load_results(tmp_path))
    results = run_table(tmp_path, rows, task, seeds=3, on_nan="continue")
    assert [*results.runs["diverged"]] == [False, False, True]
    assert not [*tmp_path.rglob("*.diverged")]


@pytest.mark.slow
def test_a_curve_goes_on_after_a_seed_has_ended(tmp_path):
    results = run_table(
        tmp_path,
        {"A": {"learning_rate": 0.02, "momentum": 0.0}},
        scalar_task(init=jax.random.normal),
        seeds=3,
        callback=lambda metrics, seed: seed == 1 and metrics.updates >= 10,
    )
    found = Results.of_folder(tmp_path)
    (series,) = plots.plot(found.of(*found.tables)).chart.panels[0].series
    means = results.curves.groupby("updates")["validation_loss_mean"].mean()
    assert (series.label, series.x) == ("A (1 of 3 ended early)", (5, 10, 15, 20))
    np.testing.assert_allclose(series.y, means, rtol=1e-5)
