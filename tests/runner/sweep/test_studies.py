"""A table compares its rows at equal data and with equal optimizers, also over sizes of the model."""

import dataclasses
import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from matplotlib.figure import Figure

from gossip_jax import cli, runner
from gossip_jax.runner.trainer.checks.identity import Identity
from tests.support.regression import TASK, error
from tests.support.table_text import parse_table

slow = pytest.mark.slow
PLAIN = dataclasses.replace(TASK, loss=error, score=None)
ALONE = {"protocol": "no_communication", "workers": 2, "batch_size": 8}


def trained(out, rows, task=PLAIN, keys=(), **options):
    table = {"title": "study", "rows": rows, **dict(keys)}
    return runner.table(table, task, out=out, backend="vmap", quiet=True, **options)


@slow
def test_a_tuned_batch_size_gets_equal_data_and_a_report_shows_unequal_data(tmp_path):
    tuned = ALONE | {"batch_size": [4, 16]}
    with pytest.raises(ValueError, match=r"batch_size cannot be tuned here.*total_examples"):
        trained(tmp_path, {"A": tuned | {"steps": 6}})
    with pytest.raises(ValueError, match="batch_size of 16 would leave out 8 of the 40"):
        trained(tmp_path, {"A": tuned | {"total_examples": 40}})
    rows = {"A": tuned | {"total_examples": 96}, "B": ALONE | {"steps": 3}}
    with pytest.raises(ValueError, match="batch_size cannot be tuned here"):
        trained(tmp_path, rows, steps=2)
    results = trained(tmp_path, rows, seeds=2)
    trials = results.trials.query("row == 'A' and seed == 0")
    assert (trials.updates.tolist(), trials.examples.tolist()) in (
        ([24, 6], [96] * 2),
        ([6, 24], [96] * 2),
    )
    assert results.runs.row.tolist() == ["A", "A", "B", "B"]
    cli.main(["report", "--results", str(tmp_path)])
    assert "| examples |" in (tmp_path / "REPORT.md").read_text(encoding="utf-8")


@slow
@pytest.mark.parametrize(
    ("length", "options"), [({"steps": 40}, {}), ({"epochs": 4}, {}), ({"steps": 400}, {"steps": 40})]
)
def test_rows_with_different_default_outer_optimizers_are_refused(length, options, tmp_path):
    rows = {"DiLoCo": ALONE | length | {"protocol": "diloco", "expand": {"period": [2, 8]}}}
    for _ in range(2):
        with pytest.raises(ValueError, match=r"outer_momentum is 0\.9 in .* = 2 and 0\.0 in .* = 8"):
            trained(tmp_path, rows, **options)


@slow
def test_progress_lines_name_the_method_and_size_and_a_callback_gets_the_label(tmp_path, capsys):
    size = {"name": "small", "steps": 2, "learning_rate": 0.1}
    table = {"title": "study", "expand": {"size": [size]}, "rows": {"A": ALONE}}
    labels = set()
    runner.table(table, PLAIN, out=tmp_path, backend="vmap", callback=lambda _, row: labels.add(row))
    shown = capsys.readouterr().out
    assert "A, small seed 0" in shown
    assert "steps = 2" not in shown
    assert labels == {"A, steps = 2, learning_rate = 0.1"}


@slow
def test_a_run_names_its_outer_optimizer(tmp_path, capsys):
    settings = ALONE | {"protocol": "diloco", "period": 4, "epochs": 1}
    runner.train(PLAIN, runner.Config(out=tmp_path, backend="vmap", **settings))
    line = "protocol: diloco, period 4, outer learning rate 1.0, outer momentum 0.0 (plain averages"
    assert line in capsys.readouterr().out


def test_expand_couples_settings_and_a_row_may_name_its_baseline():
    text = """
    baseline = "A"
    expand = { size = [{ width = 8, steps = 10 }, { width = 16, steps = 20 }], workers = [2] }
    [rows]
    A = { protocol = "all_reduce" }
    B = { protocol = "all_reduce", wire_dtype = "bfloat16" }
    C = { protocol = "no_communication", baseline = "B" }
    """
    table = parse_table("coupled", text)
    assert [(row.config["width"], row.config["steps"]) for row in table.rows] == [(8, 10), (16, 20)] * 3
    labels = [row.label for row in table.rows]
    assert labels[1] == "A, width = 16, steps = 20, workers = 2"
    assert [*map(table.baseline_of, table.rows)] == labels[:2] * 2 + labels[2:4]
    (row, *_) = parse_table("unread", text.replace("width", "layers")).rows
    assert row.warnings == ("without an effect in any row: layers",)
    for old, new, message in (
        ("16, steps = 20", "16", "must have the same settings"),
        ("workers = [2]", "steps = [2]", "steps in two lists"),
        ("steps", "stepz", "did you mean 'steps'"),
        ('baseline = "B"', 'baseline = "D"', "baseline must be"),
    ):
        with pytest.raises(ValueError, match=message):
            parse_table("coupled", text.replace(old, new))


@slow
def test_all_reduce_in_bfloat16_averages_rounded_gradients_and_sends_half(tmp_path):
    def loss(params, batch):
        return -params["w"].sum() * 1.001

    task = dataclasses.replace(PLAIN, loss=loss, init=lambda key: {"w": jnp.zeros(6)}, defaults={})
    row = ALONE | {"protocol": "all_reduce", "steps": 2, "learning_rate": 1, "momentum": 0}
    runs = trained(tmp_path, {"wide": row, "narrow": row | {"wire_dtype": "bfloat16"}}, task).runs
    np.testing.assert_allclose(runs.aggregate_loss / -1.001, [12.012, 12], rtol=1e-6)
    assert runs.bytes_sent_per_worker.tolist() == [48, 24]
    assert runs.parameters.tolist() == [6, 6]


@slow
def test_only_a_change_of_results_trains_a_row_again(tmp_path, monkeypatch):
    def trains(out, **edits):
        seen, rows = [], {"A": ALONE | {"steps": 2, "learning_rate": 0.01}}
        trained(tmp_path / out, rows, dataclasses.replace(PLAIN, **edits), callback=seen.append)
        return bool(seen)

    assert trains("new")
    assert not trains("new", loss=jax.jit(error), eval_batch_size=3)
    assert not trains("new", metrics=[runner.Metric(name="loss", label="error", report_format=".1f")])
    assert not trains("new", defaults=PLAIN.defaults | {"learning_rate": 1.0})
    with pytest.warns(UserWarning, match="metrics or defaults"):
        assert trains("new", defaults=PLAIN.defaults | {"momentum": 0.25})

    in_batch = {"metrics": [runner.Metric(name="loss", is_in_batch=True)]}
    assert trains("in_batch", **in_batch)
    with pytest.warns(UserWarning, match="score has changed"):
        assert trains("in_batch", eval_batch_size=2, **in_batch)

    with monkeypatch.context() as patched:  # as release 0.10.0 digested it
        patched.setattr(Identity, "_plain_model", Identity._model)
        assert trains("old", loss=jax.jit(error))
    assert not trains("old", loss=jax.jit(error))


@slow
def test_the_example_draws_a_line_over_the_sizes_and_counts_tokens(tmp_path):
    file = Path(__file__).parents[3] / "examples" / "scaling_study.py"
    study = runpy.run_path(str(file))["STUDY"]
    sizes = [one | {"total_examples": one["total_examples"] // 100} for one in study["expand"]["size"]]
    keys = {"expand": {"size": sizes[:2]}, "settings": study["settings"] | {"learning_rate": 0.01}}
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):  # JAX's defaults
        results = trained(tmp_path, {"A": study["rows"]["All-reduce"]}, f"{file}:gpt", keys)
    assert results.curves.groupby("row", sort=False).units.max().tolist() == [32 * 16, 64 * 16]
    for x, places in (("width", [8, 16]), ("parameters", results.runs.parameters.tolist())):
        ax = results.plot(x=x, ax=Figure().subplots())
        assert [text.get_text() for text in ax.get_legend().get_texts()] == ["A"]
        assert places in [[*line.get_xdata()] for line in ax.lines]
    ax = results.plot(x="bytes", y="test_loss", ax=Figure().subplots())
    assert [text.get_text() for text in ax.get_legend().get_texts()] == ["A"]
    assert results.plot(x="units", ax=Figure().subplots()).lines[0].get_xdata()[-1] == 32 * 16
