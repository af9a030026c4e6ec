"""`runner.table` and `runner.load_results`."""

import dataclasses
import functools
import gc
import inspect
import io
import runpy
import signal
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pandas as pd
import pytest
from matplotlib import pyplot

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.cli import export, report, table
from gossip_jax.runner.sweep import sweep, table_file
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.trainer.steps.compiled import Compiled
from tests.support import fabricated
from tests.support.commands import ROOT
from tests.support.regression import TASK, X, configured, error

slow = pytest.mark.slow
SETTINGS = {"epochs": 2, "batch_size": 8, "workers": 2}
ALONE = SETTINGS | {"protocol": "no_communication"}  # which compiles fastest
ONE_ROW = {"settings": ALONE, "rows": {"A": {}}}
run_table = functools.partial(runner.table, backend="vmap", quiet=True)


def losses(results):
    return results.runs["aggregate_loss"].tolist()


@pytest.fixture
def trained_runs(monkeypatch):
    """Gets an entry for each run that a table trains or resumes."""
    found, train = [], sweep.Sweep._train
    monkeypatch.setattr(sweep.Sweep, "_train", lambda *given: found.append(1) or train(*given))
    return found


@slow
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_rows_that_branch_from_two_models_of_a_group_each_get_their_own(
    is_of_earlier_release, monkeypatch, tmp_path
):
    if is_of_earlier_release:  # it named these runs by the second in which they began
        monkeypatch.setattr("gossip_jax.runner.storage.parts.RUN_ID", "began")
        monkeypatch.setattr("secrets.token_hex", lambda _: "2027-01-01T00:00:00+00:00")
    rows = {"slow": {"learning_rate": 0.001}, "fast": {"learning_rate": 0.02}}
    first = run_table({"settings": ALONE, "rows": rows}, TASK, out=tmp_path / "first", keep_models=True)
    monkeypatch.undo()
    branches = {row: {"init_from": str(first.model(row)), "learning_rate": 1e-9} for row in rows}
    second = run_table({"settings": ALONE, "rows": branches}, TASK, out=tmp_path / "second")
    np.testing.assert_allclose(losses(second), losses(first), rtol=1e-5)


def test_it_takes_every_flag_of_the_command_with_its_default():
    declared = inspect.signature(runner.table).parameters
    for field in dataclasses.fields(table.Options):
        if field.name not in ("table", "out"):
            assert declared[field.name.removeprefix("num_")].default == field.default


@pytest.mark.slow
def test_a_table_with_an_object_gives_the_commands_results_as_data_frames(tmp_path, called):
    rows = {f"p {p}": {"p": p} for p in np.array([0.25, 0.5])}
    results = run_table({"settings": SETTINGS, "rows": rows}, TASK, seeds=2, out=tmp_path / "python")
    (tmp_path / "same.toml").write_text(
        "[settings]\nepochs = 2\nbatch_size = 8\nworkers = 2\ntask = 'tests.support.regression:TASK'\n"
        "[rows]\nB = { p = 0.5 }"
    )
    flags = "--backend", "vmap", "--out", tmp_path / "command"
    assert called(table.main, tmp_path / "same.toml", *flags)[0] == 0
    assert losses(runner.load_results(tmp_path / "command")) == losses(results)[2:3]

    assert called(report.main, "--results", results.path, "--export", tmp_path / "csv")[0] == 0
    for name, frame in (("runs", results.runs), ("curves", runner.load_results(results).curves)):
        stored = pd.read_csv(tmp_path / "csv" / f"{name}.csv")
        assert ([*frame], [*frame["run"]]) == ([*stored], [*stored["run"]])
    assert "±" in repr(results)
    (copy,) = table_file.copies(results.path)
    assert "objects from Python" in called(table.main, copy, *flags)[2]


@slow
def test_rows_that_differ_in_p_or_seed_compile_nothing_more_and_programs_are_freed(
    tmp_path, monkeypatch, caplog
):
    seen, train = [], sweep.Sweep._train
    earlier = [one for one in gc.get_objects() if isinstance(one, Compiled)]  # kept, so none is freed

    def noted(*given):
        caplog.clear()
        with jax.log_compiles():
            is_finished = train(*given)
        steps = sum(isinstance(one, Compiled) for one in gc.get_objects()) - len(earlier)
        held = sum(one.nbytes for one in jax.live_arrays() if one.dtype == np.float32)
        seen.append(("Compiling" in caplog.text, steps, held))
        return is_finished

    monkeypatch.setattr(sweep.Sweep, "_train", noted)
    rows = {
        (one, p): {"protocol": one, "p": p} for one in ("elastic_gossip", "gosgd") for p in (0.3, 0.6)
    }
    gc.disable()
    try:
        run_table({"settings": SETTINGS, "rows": rows}, TASK, seeds=2, runs_at_once=1, out=tmp_path)
    finally:
        gc.enable()
    compiles, steps, held = zip(*seen, strict=True)
    assert compiles == (True, False, False, False) * 2
    assert len({*steps}) == 1
    assert held[0] == held[3], "a run's arrays are freed without a collection"


@slow
@pytest.mark.parametrize(
    "edit",
    [
        {"loss": lambda params, batch: 2 * error(params, batch)},
        {"data": dataclasses.replace(TASK.data, train=X[::-1])},
        {"defaults": {"learning_rate": 0.02}},
    ],
    ids=lambda edit: next(iter(edit)),
)
def test_an_edited_task_is_trained_anew_and_the_old_runs_are_kept(edit, tmp_path, trained_runs, capsys):
    before = losses(run_table(ONE_ROW, TASK, out=tmp_path))
    edited = run_table(ONE_ROW, dataclasses.replace(TASK, **edit), out=tmp_path, quiet=False)
    assert "changed. The runs from before are not used" in capsys.readouterr().out
    assert losses(runner.load_results(tmp_path)) == losses(edited) != before
    assert losses(run_table(ONE_ROW, dataclasses.replace(TASK), out=tmp_path, quiet=False)) == before
    assert len(trained_runs) == 2


@slow
@pytest.mark.filterwarnings("ignore:.*without an effect")
def test_objects_of_one_name_are_told_apart_and_only_edited_rows_train_again(tmp_path, trained_runs):
    def compared(*alphas):
        rows = {
            f"row {number}": {"protocol": lambda alpha=alpha: gj.elastic_gossip(alpha), "p": 0.5}
            for number, alpha in enumerate(alphas)
        }
        return losses(run_table({"settings": SETTINGS, "rows": rows}, TASK, out=tmp_path))

    first = compared(0.1, 0.2)
    with pytest.warns(UserWarning, match="row 1: the protocol has changed"):
        second = compared(0.1, 0.3)
    assert first[0] == second[0]
    assert len({*first, *second}) == len(trained_runs) == 3


@slow
def test_an_interrupted_table_resumes_to_the_same_results(tmp_path):
    clicks = [1, 2]  # the first saves the run, and a second does not wait for that

    def click(metrics):
        for _ in range(clicks.pop(0) if metrics.epoch == 1 else 0):
            signal.raise_signal(signal.SIGINT)

    whole = losses(run_table(ONE_ROW, TASK, seeds=2, out=tmp_path / "whole"))
    while clicks:
        with pytest.raises(KeyboardInterrupt, match="the same call"):
            run_table(ONE_ROW, TASK, seeds=2, out=tmp_path / "stopped", callback=click)
    assert losses(run_table(ONE_ROW, TASK, seeds=2, out=tmp_path / "stopped")) == whole


@slow
def test_named_seeds_are_logged_and_keep_their_models(tmp_path, called):
    run = functools.partial(run_table, ONE_ROW, TASK, out=tmp_path)
    results = run(seeds=[1, 3], runs_at_once=2, keep_models=True, log="tensorboard")
    assert [*results.runs["seed"]] == [1, 3]
    assert len([*tmp_path.glob("logs/*/*/seed-[13]/tensorboard/events*")]) == 2
    models = [results.model("A", seed) for seed in (1, 3)]
    for model, loss in zip(models, losses(results), strict=True):
        params = runner.load_model(model)["params"]
        assert error(params, TASK.data.test) == pytest.approx(loss, rel=1e-5)
    assert called(export.main, models[0], "--worker", "1")[0] == 0

    (record,) = tmp_path.glob("runs/*/*/seed-1.json")
    record.unlink()
    with pytest.warns(UserWarning, match="seed-1 is from an earlier run"):
        run(seeds=[1])
    assert [one.name for one in sorted(models[0].parent.iterdir())] == ["seed-1.set-aside", "seed-3"]
    with pytest.warns(UserWarning, match="1 of the runs finished without `keep_models`"):
        run(seeds=[1, 3], keep_models=True)


@slow
def test_schedules_are_tuned_beside_numbers_and_an_edited_one_is_trained_anew(tmp_path):
    def run(last):
        rising, falling = optax.linear_schedule(0.0, 1.0, 10), optax.linear_schedule(1.0, last, 10)
        rows = {"A": {"p": [0.5, "1/2,1/8@50%", rising, falling], "alpha": "0.5,0.25@50%"}}
        return run_table({"settings": SETTINGS, "rows": rows}, TASK, out=tmp_path).trials

    trials = run(0.0)
    assert len({*trials["validation_loss_mean"]}) == 4
    pd.testing.assert_frame_equal(trials, runner.load_results(tmp_path).trials)
    with pytest.warns(UserWarning, match="A: .* has changed"):
        assert len({*trials["validation_loss_mean"], *run(0.5)["validation_loss_mean"]}) == 5


@slow
def test_a_callback_sees_each_run_and_may_end_it(tmp_path):
    seen = []

    def callback(metrics, row, seed):
        seen.append((row, seed, metrics.epoch))
        return seed == 1

    results = run_table(ONE_ROW, TASK, seeds=2, out=tmp_path, callback=callback, keep_models=True)
    assert seen == [("A", 0, 1), ("A", 0, 2), ("A", 1, 1)]
    assert [*results.curves["epoch"]] == [1, 2, 1]
    params = runner.load_model(results.model("A", seed=1))["params"]
    assert error(params, TASK.data.test) == pytest.approx(losses(results)[1], rel=1e-5)


@slow
def test_an_argument_of_a_task_is_tuned_unless_it_changes_the_defaults(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("scaled.py").write_text(
        "import dataclasses\nfrom tests.support.regression import TASK, error\n"
        "def task(scale=1, warmup=0):\n"
        "    loss = lambda params, batch: scale * error(params, batch)\n"
        "    return dataclasses.replace(TASK, defaults={'warmup': warmup}, loss=loss)"
    )
    run_table({"settings": ALONE, "rows": {"A": {"task_args": {"scale": [0, 1]}}}}, "scaled.py:task")
    assert [*runner.load_results("runs").trials.query("chosen")["scale"]] == [1]
    with pytest.raises(ValueError, match="with warmup=5, the task has other metrics or defaults"):
        run_table({"rows": {"A": {"task_args": {"warmup": [0, 5]}}}}, "scaled.py:task")


@slow
def test_the_example_tunes_nine_rows_draws_two_figures_and_scores_a_model(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    example = runpy.run_path(str(ROOT / "examples" / "compare_protocols.py"))
    label = "Elastic Gossip, workers = 4"
    with jax.numpy_dtype_promotion("standard"):  # which optax's Adam needs
        results = run_table(
            example["TABLE"], example["TASK"], rows=label, seeds=2, epochs=1, keep_models=True
        )
    (copy,) = map(table_file.read_copy, table_file.copies(results.path))
    assert [len(row.choices) for row in copy.rows] == [6] * 9
    example["show"](results)
    pyplot.close()
    assert {path.name for path in tmp_path.glob("*.pdf")} == {"sensitivity.pdf", "workers.pdf"}
    assert capsys.readouterr().out.endswith(f": {losses(results)[1]:.4f}\n")


@slow
def test_a_failed_run_raises_after_the_others_have_finished(tmp_path):
    rows = {"wild": {"learning_rate": 1e30}, "A": {}}
    with pytest.raises(Failed, match=r"wild seed 0: diverged.* the same call with on_nan='continue'"):
        run_table({"settings": ALONE, "rows": rows}, TASK, out=tmp_path)
    assert [*runner.load_results(tmp_path).runs["row"]] == ["A"]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("source", "arguments", "message"),
    [
        ("thesis:mnist", {}, "the installed ones are .*thesis:mnist_protocols"),
        ("mnist_alpha", {}, "thesis:mnist_alpha"),
        ([ONE_ROW], {}, "source must be a path"),
        (ONE_ROW, {"seeds": 0}, "`seeds` must be"),
        (ONE_ROW, {"seeds": [0, -1]}, "`seeds` must be .* a list of whole numbers"),
        (ONE_ROW, {"callback": print, "runs_at_once": 2}, "needs runs_at_once=1"),
        (ONE_ROW, {"log": "aim"}, "`log` must be one of"),
        (ONE_ROW | {"seeds": 3}, {}, "give `seeds` when"),
        (ONE_ROW, {"jobs": 2}, "jobs must be 1"),
        (ONE_ROW, {"on_nan": "ignore"}, "`on_nan` must be one of"),
        (ONE_ROW, {"rows": "B"}, "has no row 'B'"),
        ({"rows": {"A": {"optimizer": print}}}, {}, r"Task\(optimizer="),
        ({"rows": {"A": {"optimizer": optax.adam(0.1)}}}, {}, r"Transformation.*Task\(optimizer="),
        ({"rows": {"A": {"weight_decay": [0, 0.1]}}}, {}, "no 'weight_decay'; write optimizer_args"),
        ({"settings": {"clip": np.ones(2)}, "rows": {"A": {}}}, {"task": TASK}, "different values"),
        ({"rows": {"A": {"protocol": ["dpsgd", "choco"]}}}, {}, "for a row with each value"),
        ({"rows": {"A": {"p": 2}}}, {}, "row A: train: `p` must be"),
        ({"settings": {"p": 0.5}, "rows": {"A": {"p": None}}}, {}, "cannot unset p"),
    ],
)
def test_bad_input_is_refused_in_pythons_terms(source, arguments, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        run_table(source, out=tmp_path, **arguments)
    assert not [*tmp_path.iterdir()]


def test_each_table_of_the_thesis_is_installed_and_keeps_its_path():
    paths = (ROOT / "experiments" / "tables").glob("*.toml")
    of_thesis = {f"thesis:{path.stem}": path for path in paths if "thesis = true" in path.read_text()}
    assert sorted(of_thesis) == table_file.installed()
    for name, path in of_thesis.items():
        assert table_file.locate(Path(name)).read_text() == path.read_text()


@pytest.fixture
def stored(tmp_path):
    """A folder with a run of a row of the thesis."""
    mnist = table_file.read(Path("thesis:mnist_protocols"))
    table_file.save_copy(mnist, tmp_path)
    fabricated.write_choices(tmp_path, mnist, *mnist.select(["EG-4-0.031"]))
    return tmp_path


def test_results_show_the_rows_that_have_run_beside_the_published_scores(stored):
    results = runner.load_results(stored)
    for shown in (repr(results), results._repr_html_()):
        assert "98.61" in shown
        assert "AR-4" not in shown
    (figure,) = results.plot("accuracy")
    figure.savefig(io.BytesIO())
    with pytest.raises(ValueError, match=r"there are .*accuracy"):
        results.plot("loss")


@slow
def test_the_report_names_the_installed_table(stored):
    runner.load_results(stored).report()
    assert "gossip-jax table thesis:mnist_protocols" in (stored / "mnist_protocols.md").read_text()


def test_only_data_frames_need_pandas(stored, monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    results = runner.load_results(stored)
    assert "EG-4-0.031" in repr(results)
    with pytest.raises(ImportError, match="pip install pandas"):
        _ = results.runs


@slow
def test_a_single_run_has_the_same_data_frames(tmp_path):
    run = runner.train(TASK, configured(**ALONE, out=tmp_path), quiet=True)
    assert [*run.curves["epoch"]] == [1, 2]
    pd.testing.assert_frame_equal(run.curves, runner.load_results(run).curves)
    assert losses(run) == [run.scores["aggregate_loss"]]
    assert run.plot("loss")
