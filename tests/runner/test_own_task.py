"""A user's own task, from a file outside the checkout or from Python."""

import dataclasses
import json
import shutil
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Metric, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up

TASK_FILE = """
import jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Metric, Task

OPTIMUM = np.array([1.0, -2.0, 0.5], np.float32)

def line(start: float = 0.0, label: str = "distance"):
    x = np.random.default_rng(0).normal(size=(603, 3)).astype(np.float32)
    y = x @ OPTIMUM

    def loss(params, batch, frozen):
        return jnp.mean((batch["x"] @ (frozen["base"][0] + params["delta"]) - batch["y"]) ** 2)

    def score(params, batch, frozen):
        distance = jnp.linalg.norm(frozen["base"][0] + params["delta"] - OPTIMUM)
        return {"distance": distance, "loss": loss(params, batch, frozen)}

    return Task(
        data=Dataset({"x": x[:503], "y": y[:503]}, {"x": x[503:], "y": y[503:]}),
        frozen=lambda: {"base": np.random.default_rng(1).normal(size=(100_000, 3)).astype(np.float32)},
        init=lambda key: {"delta": jnp.full(3, start)},
        loss=loss,
        score=score,
        metrics=[Metric(name="distance", label=label, is_higher_better=False), Metric(name="loss")],
        defaults={"learning_rate": 0.05, "momentum": 0.5},
        eval_batch_size=32,
    )

def failing():
    return Task(
        data=Dataset(np.ones((400, 3)), np.ones((9, 3))),
        init=lambda key: jnp.ones(2),
        loss=lambda params, batch: (batch @ params).sum(),
    )

not_a_task = 3
"""
FLAGS = ("--batch-size", "40", "--p", "0.25", "--checkpoint-every", "1")

X = np.random.default_rng(0).normal(size=(250, 3)).astype(np.float32)
Y = X @ np.array([1.0, -2.0, 0.5], np.float32)
LINE = Task(
    data=Dataset((X[:200], Y[:200]), (X[200:], Y[200:])),
    init=lambda key: jnp.zeros(3),
    loss=lambda params, batch: jnp.mean((batch[0] @ params - batch[1]) ** 2),
    defaults={"learning_rate": 0.05, "momentum": 0.5},
    eval_batch_size=16,
)
SMALL = Config(workers=2, batch_size=8, p=0.5, epochs=1, backend="vmap", cache=False)


@pytest.fixture
def task_file(tmp_path) -> Path:
    (tmp_path / "my task.py").write_text(TASK_FILE)
    return tmp_path / "my task.py"


def trained_params(task, config):
    config = resolve(config.replace(task="task", task_object=task))
    setup = set_up(config)
    *_, (progress, _) = loop.epochs_of_one(setup, initial_progress(setup))
    return setup, progress


@pytest.mark.slow
def test_a_task_file_is_trained_saved_without_its_frozen_part_and_resumed_from_another_folder(
    task_file, train_cli, tmp_path, monkeypatch
):
    task = (
        "--task",
        "my task.py:line",
        "--task-args",
        "start=1",
        "label=3",
        "--backend",
        "pmap",
        *FLAGS,
    )
    assert train_cli(*task, "--epochs", "3", "--out", "whole")[0] == 0
    code, shown, _ = train_cli(*task, "--epochs", "2", "--out", "parts")
    assert code == 0
    assert "are the test 3" in shown  # a setting that is declared a string stays one
    checkpoint = sum(file.stat().st_size for file in (tmp_path / "parts/checkpoints/2").rglob("*"))
    assert checkpoint < 100_000  # the frozen part has 1.2 MB
    monkeypatch.chdir(tmp_path / "whole")
    assert train_cli("--resume", str(tmp_path / "parts"), "--epochs", "3")[0] == 0
    whole, parts = (
        json.loads((tmp_path / name / "result.json").read_text()) for name in ("whole", "parts")
    )
    assert whole["result"]["worker_distance"] == parts["result"]["worker_distance"]
    assert whole["result"]["aggregate_distance"] < 0.2

    moved = shutil.move(task_file, tmp_path / "whole")
    assert RunDirectory(tmp_path / "parts").read_config().task.metric.name == "distance"  # not imported
    assert Path(moved).exists()


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--task", "my task.py"], "FILE.py:NAME or MODULE:NAME"),
        (["--task", "absent.py:line"], "there is no file"),
        (["--task", "absent_module:line"], "No module named 'absent_module'"),
        (["--task", "my task.py:lin"], "defines no lin"),
        (["--task", "my task.py:not_a_task"], "must be a gossip_jax.runner.Task"),
        (["--task", "my task.py:line", "--task-args", "stat=1"], "takes start, label"),
        (["--task", "my task.py:line", "--task-args", "start=one"], "start must be a number"),
        (["--task", "my task.py:line", "--model", "mlp"], "--model must be left out"),
        (["--task", "my task.py:line", "--shards", "by_label"], "no labels function"),
        (["--task", "my task.py:line", "--data-dir", "."], "has no argument data_dir"),
        (["--task", "my task.py:failing"], "my task.py, line 33"),
        (["--task-args", "start=1"], "without --task"),
    ],
)
def test_a_wrong_task_gives_one_line_and_writes_nothing(flags, message, task_file, train_cli):
    code, _, error = train_cli(*flags, *FLAGS, "--out", "run")
    assert (code, error.count("\n")) == (2, 1)
    assert message in error
    assert not Path("run").exists()


@pytest.mark.slow
def test_a_task_is_trained_and_resumed_from_python(tmp_path):
    first = runner.train(LINE, SMALL.replace(out=tmp_path / "run"), quiet=True)
    longer = runner.train(LINE, Config(resume=first.path, epochs=2), quiet=True)
    assert [epoch.epoch for epoch in longer.record.metrics] == [1, 2]
    assert longer.scores["aggregate_loss"] < first.scores["aggregate_loss"] < 0.1
    with pytest.raises(ValueError, match="`workers` is 8, but 2"):
        runner.train(LINE, Config(resume=first.path, epochs=3, workers=8))


@pytest.mark.slow
def test_scores_are_means_over_all_examples_whatever_the_evaluation_batch():
    setup, progress = trained_params(LINE, SMALL)
    errors = X[200:] @ np.asarray(progress.state.params).T - Y[200:, None]
    found = evaluation._score(setup, progress.state, None, setup.test).by_metric["loss"]
    np.testing.assert_allclose(found, np.mean(errors**2, axis=0), rtol=1e-3)


@pytest.mark.slow
def test_a_model_state_is_kept_by_each_worker():
    counting = dataclasses.replace(
        LINE,
        init=lambda key: (jnp.zeros(3), {"steps": jnp.int32(0)}),
        loss=lambda params, batch, state: (LINE.loss(params, batch), {"steps": state["steps"] + 1}),
    )
    setup, progress = trained_params(counting, SMALL)
    assert progress.state.model_state["steps"].tolist() == [setup.engine.updates_per_epoch] * 2


@pytest.mark.parametrize("backend", ["vmap", "pmap"])
@pytest.mark.slow
def test_gradient_accumulation_gives_the_result_of_the_whole_batch(backend):
    config = SMALL.replace(backend=backend)
    whole, parts = (trained_params(LINE, config.replace(accumulate=n))[1].state.params for n in (1, 4))
    np.testing.assert_allclose(parts, whole, atol=1e-5)


class Counted:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        rows = (np.arange(num_steps * batch_size) + first_step * batch_size + 97 * worker) % 200
        return jax.tree.map(lambda leaf: leaf[rows.reshape(num_steps, batch_size)], (X, Y))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:without an effect")
def test_a_streamed_run_counts_steps_and_resumes_bit_exactly(tmp_path, capsys):
    task = dataclasses.replace(LINE, data=Dataset(Counted(), (X[200:], Y[200:])))
    with pytest.raises(ValueError, match="needs `steps`"):
        runner.train(task, SMALL.replace(out=tmp_path / "none"), quiet=True)
    config = SMALL.replace(eval_every=4)
    whole = runner.train(task, config.replace(steps=10, out=tmp_path / "whole"), quiet=True)
    runner.train(task, config.replace(steps=4, out=tmp_path / "parts"), quiet=True)
    parts = runner.train(task, Config(resume=tmp_path / "parts", steps=10))
    assert "resumed at step 4 of 10" in capsys.readouterr().out
    assert [epoch.updates for epoch in parts.record.metrics] == [4, 8, 10]
    assert parts.scores == whole.scores
    assert whole.scores["aggregate_initial_loss"] == pytest.approx(np.mean(Y[200:] ** 2))
    longer = runner.train(task, Config(resume=tmp_path / "parts", steps=12))
    assert [epoch.updates for epoch in longer.record.metrics] == [4, 8, 12]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"data": lambda: (X, Y)}, "must be a gossip_jax.runner.Dataset"),
        ({"data": Dataset((X, Y[:9]), (X, Y))}, "same number of examples"),
        ({"data": Dataset(np.array(["a"] * 99), X)}, "arrays of numbers"),
        ({"init": lambda key: jnp.zeros(3, int)}, "floating-point parameters"),
        ({"loss": lambda params, batch: batch[0] @ params}, "must return a scalar"),
        ({"loss": lambda params, batch, state: 0.0}, r"must return \(params, state\)"),
        (
            {"metrics": [Metric(name="accuracy", is_higher_better=True)]},
            "for each of its metrics: accuracy",
        ),
    ],
)
def test_mistakes_in_a_task_are_named(changes, message):
    with pytest.raises(ValueError, match=message):
        trained_params(dataclasses.replace(LINE, **changes), SMALL)


@pytest.mark.slow
def test_a_random_key_in_the_model_state_survives_an_asynchronous_run(tmp_path):
    def loss(params, batch, state):
        return LINE.loss(params, batch), jax.random.split(state)[0]

    task = dataclasses.replace(LINE, init=lambda key: (jnp.zeros(3), key), loss=loss)
    finished = runner.train(task, SMALL.replace(asynchronous=True, out=tmp_path / "run"), quiet=True)
    assert finished.scores["aggregate_loss"] < np.mean(Y**2)
