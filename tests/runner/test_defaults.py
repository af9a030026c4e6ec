"""What a run gives, and gives away, with the default settings."""

import dataclasses
import json
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest
import safetensors

from gossip_jax import runner
from gossip_jax.cli import export, report
from gossip_jax.runner import Config, Dataset, Metric, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.storage.saver import Saver
from tests.support.table_text import parse_table

X = np.random.default_rng(0).normal(size=64).astype(np.float32)
CENTRE = Task(
    data=Dataset(X, X[:8], validation=X[8:16]),
    init=lambda key: jnp.ones(1),
    loss=lambda centre, batch: jnp.mean((centre - batch) ** 2) / 2,
    labels=lambda examples: (examples > 0).astype(int),
    defaults={"learning_rate": 0.5, "momentum": 0.0},
)
SMALL = Config(protocol="all_reduce", workers=2, batch_size=16, backend="vmap", cache=False)


class Counting:
    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        steps = np.arange(first_step, first_step + num_steps, dtype=np.float32)
        return np.repeat(steps[:, None], batch_size, axis=1)


STREAMED = dataclasses.replace(CENTRE, data=Dataset(Counting(), X[:8]))


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def train(task, /, out="run", callback=None, **settings):
    return runner.train(task, SMALL.replace(out=out, **settings), quiet=True, callback=callback)


def centre_of(run, **options):
    return runner.load_model(run, **options)["params"][0]


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("task", "settings"),
    [(CENTRE, {}), (CENTRE, {"shards": "two_pieces"}), (STREAMED, {})],
    ids=["equal shards", "unequal shards", "stream"],
)
def test_how_often_a_run_is_evaluated_does_not_change_its_model(task, settings):
    often, rarely = (train(task, f"{n}", steps=12, eval_every=n, **settings) for n in (5, 12))
    assert centre_of(often) == centre_of(rarely)


@pytest.mark.slow
def test_a_full_batch_is_the_whole_shard_and_a_streams_batches_are_taken_as_they_are():
    assert centre_of(train(CENTRE, steps=40, batch_size=64)) == pytest.approx(X.mean(), abs=1e-6)
    assert centre_of(train(STREAMED, "last", steps=9, eval_every=9, learning_rate=1.0)) == 9


@pytest.mark.slow
def test_the_mean_replica_has_the_mean_of_the_model_states():
    def loss(centre, batch, state):
        return jnp.mean((centre - batch) ** 2), batch.mean()

    task = dataclasses.replace(
        CENTRE,
        init=lambda key: (jnp.ones(1), jnp.zeros(())),
        loss=loss,
        score=lambda centre, batch, state: {"loss": state},
    )
    run = train(task, epochs=1, batch_size=64, shards="by_label")
    assert abs(run.scores["worker_loss"][0]) > 0.5
    assert run.scores["aggregate_loss"] == pytest.approx(X.mean(), abs=1e-6)
    assert runner.load_model(run)["state"] == pytest.approx(X.mean(), abs=1e-6)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("settings", "stop"),
    [({}, None), ({"checkpoint_every": 5}, None), ({}, 6), ({"is_large": 0}, None)],
)
def test_the_best_model_is_that_of_the_best_validation(settings, stop, monkeypatch):
    monkeypatch.setattr(Saver, "_is_time", lambda self: False)
    if settings.pop("is_large", None) is not None:  # it is then not held in memory
        monkeypatch.setattr("gossip_jax.runner.trainer.engine._LARGE_STATE", 0)
    held_out = np.full(8, 0.5, np.float32)  # the centre passes it on its way from 1 to 0
    task = dataclasses.replace(CENTRE, data=Dataset(0 * X, held_out, validation=held_out))
    run = train(task, epochs=12, learning_rate=0.05, callback=lambda one: one.epoch == stop, **settings)
    losses = [one.scores["validation_loss_aggregate"] for one in run.record.metrics]
    assert np.argmin(losses) == 2
    for worker in (None, 1):
        assert (centre_of(run, best=True, worker=worker) - 0.5) ** 2 / 2 == pytest.approx(min(losses))
    notes = RunDirectory(run.path).checkpoints.open(3).notes
    assert [one["epoch"] for one in notes["metrics"]] == [1, 2, 3]


@pytest.mark.slow
def test_a_test_set_selects_neither_the_best_model_nor_a_tuned_value():
    with pytest.raises(ValueError, match="must not choose the best"):
        runner.load_model(train(STREAMED, steps=2), best=True)
    table = {"rows": {"A": {"steps": 2, "workers": 2, "learning_rate": [0.1, 0.2]}}}
    with pytest.raises(ValueError, match="must not choose among tuned"):
        runner.table(table, STREAMED, backend="vmap", quiet=True)
    assert not [*Path().glob("runs/**/seed-*")]


def test_the_first_metric_must_say_which_way_is_better():
    def checked(*metrics):
        task = dataclasses.replace(CENTRE, metrics=metrics)
        return resolve(Config(task="task", task_object=task)).task.metrics

    with pytest.raises(ValueError, match=r"Metric\(name='r2', is_higher_better=True\)"):
        checked(Metric(name="r2"))
    first, second = checked(Metric(name="loss"), Metric(name="r2"))
    assert first.is_higher_better is second.is_higher_better is False


def test_a_shared_momentum_spares_a_protocol_that_has_its_own():
    rows = """
        [settings]
        momentum = 0.9
        [rows]
        plain = { protocol = "dpsgd" }
        spared = { protocol = "quasi_global_momentum" }
        asked = { protocol = "quasi_global_momentum", momentum = 0.5 }
    """
    assert [row.config["momentum"] for row in parse_table("rows", rows).rows] == [0.9, 0, 0.5]


@pytest.mark.slow
def test_a_quiet_call_still_names_a_setting_without_an_effect():
    task = dataclasses.replace(CENTRE, schedule=lambda step: 0.1)
    with pytest.warns(UserWarning, match="without an effect.*learning_rate"):
        train(task, epochs=1, learning_rate=0.3)
    table = {"settings": {"learning_rate": 0.3}, "rows": {"A": {"epochs": 1, "batch_size": 16}}}
    with pytest.warns(UserWarning, match="without an effect.*learning_rate"):
        runner.table(table, task, backend="vmap", quiet=True)


TASK_FILE = """
import pathlib, jax.numpy as jnp, numpy as np
from gossip_jax.runner import Dataset, Task

def task(database: str):
    pathlib.Path("imported").touch()
    x = np.zeros(32, np.float32)
    return Task(
        data=Dataset(x, x, validation=x),
        frozen=lambda: {"scale": np.float32(2)},
        init=lambda key: {"w": jnp.zeros(1)},
        loss=lambda p, x, frozen: jnp.mean((frozen["scale"] * p["w"] - x) ** 2),
    )
"""
PRIVATE = ("client-acme", "hunter2")


@pytest.fixture
def private_task(tmp_path):
    (path := tmp_path / "client-acme/model.py").parent.mkdir()
    path.write_text(TASK_FILE)
    return f"{path}:task"


@pytest.mark.slow
def test_exports_and_reports_hold_no_folders_and_no_values_of_task_args(private_task, called):
    settings = {"task": private_task, "task_args": ["database=db://me:hunter2@host"], "epochs": 1}
    run = train(None, "client-acme/run", export="model.safetensors", **settings)
    runner.table({"rows": {"A": settings | {"batch_size": 16}}}, backend="vmap", quiet=True)
    assert called(report.main, "--runs", run.path.absolute(), "--html", "run.html")[0] == 0
    assert called(report.main, "--results", "runs", "--html", "table.html")[0] == 0
    for name in ("model.safetensors", "run.html", "table.html"):
        assert not [text for text in PRIVATE if text.encode() in Path(name).read_bytes()], name
    with safetensors.safe_open("model.safetensors", "numpy") as file:
        stored = json.loads(file.metadata()["settings"])
    assert (stored["task"], stored["task_args"]) == ("model.py:task", ["database"])


@pytest.mark.slow
def test_the_task_of_another_users_run_is_imported_only_if_it_is_named(
    private_task, called, monkeypatch, tmp_path
):
    run = train(private_task, epochs=1, task_args=["database=here"])
    assert runner.load_model(run).keys() == {"params", "frozen"}

    Path("imported").unlink()
    Path(private_task.rpartition(":")[0]).write_text(TASK_FILE + "edited = True")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another user"))
    monkeypatch.setattr("gossip_jax.runner.tasks.user.loading._load", None)  # calling it would fail
    with pytest.warns(UserWarning, match="its frozen parameters are left out"):
        assert runner.load_model(run).keys() == {"params"}
    assert called(export.main, run.path, "--task-dir", "elsewhere")[0] == 0
    assert not Path("imported").exists()

    monkeypatch.undo()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another user"))
    assert runner.load_model(tmp_path / "run", task=private_task).keys() == {"params", "frozen"}
    config = tmp_path / "run/config.json"
    monkeypatch.undo()
    config.write_text(config.read_text().replace("database=here", "database=there"))
    assert not RunDirectory(config.parent).is_signed_by_user()
