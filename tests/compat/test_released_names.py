"""Stored data that holds the names of our modules and functions still opens after they have moved."""

import io
import json
import runpy

import jax
import pytest

import gossip_jax as gj
from gossip_jax import runner
from gossip_jax.cli import train
from gossip_jax.finetune.settings import TASK, from_task_args
from gossip_jax.runner.storage.migrations.settings import upgrade


@pytest.mark.slow
def test_a_fine_tuning_run_is_read_and_resumed(stored, called, monkeypatch):
    monkeypatch.chdir(stored("names", "finetune"))
    assert runner.load_model("run", task_dir=".").keys() == {"params", "frozen"}
    with jax.numpy_dtype_promotion("standard"):
        code, _, message = called(train.main, "--resume", "run", "--task-dir", ".", "--steps", 6)
    assert code == 0, message
    with open("run/expected.json") as expected, open("run/metrics.jsonl") as metrics:
        before, now = json.load(expected), json.loads(metrics.readlines()[-1])
    for name in ("training_loss", "validation_loss_mean"):
        assert now[name] == pytest.approx(before[name], rel=1e-5)


@pytest.mark.slow
def test_a_finished_table_of_objects_is_not_trained_again(stored, monkeypatch):
    monkeypatch.chdir(folder := stored("names", "objects"))
    method, options = runpy.run_path("method.py"), {"seeds": 1, "out": "results", "backend": "vmap"}
    records = {*folder.glob("results/runs/*/*/seed-*.json")}
    for arguments in ([method["PROTOCOLS"]], [method["TASK"], method["line"]()]):
        with pytest.raises(ValueError, match=r"cannot be compared, since a release before 0\.9\.0"):
            runner.table(*arguments, **options)
        runner.table(*arguments, **options, accept_changes=True)
        runner.table(*arguments, **options)
    assert {*folder.glob("results/runs/*/*/seed-*.json")} == records


@pytest.mark.parametrize("version", ["0.1.0", "0.8.0"])
def test_pickled_rounds_schedules_and_states_load(version, stored):
    with (stored("names", "pickles") / f"{version}.pickle").open("rb") as file:
        found = gj.migration.Unpickler(file).load()
    assert type(found["worker"]) is gj.training.WorkerState
    assert jax.tree.structure(found["round"]) == jax.tree.structure(gj.Round([1, -1, 0, -1], 3))
    assert (found["round"].peer.tolist(), found["round"].step) == ([1, -1, 0, -1], 3)
    for name, new in {"peers": gj.uniform_peers(4, 0.5), "pairing": gj.pairing(4, 0.5)}.items():
        assert (type(found[name]), vars(found[name])) == (type(new), vars(new))


@pytest.mark.parametrize(
    "name",
    [
        "_core._protocol:Protocol",
        "axis:Axis",
        "decentralise:DecentralisedState",
        "delayed:InFlight",
        "health:Tracked",
        "keys:Purpose",
        "metrics:mean_replica",
        "optimizer:Optimizer",
        "protocols._protocol:Protocol",
        "traffic:Traffic",
        "workers:Placement",
        "graphs._graph:Graph",
        "protocols.streaming_diloco:StreamingState",
    ],
)
def test_the_released_path_of_a_class_is_found(name):
    module, attribute = f"gossip_jax.{name}".split(":")
    found = gj.migration.Unpickler(io.BytesIO()).find_class(module, attribute)
    assert found.__name__ == attribute


@pytest.mark.parametrize(
    ("arguments", "reader", "is_uninspected"),
    [
        ("lora_rank=2 lora_alpha=4 context=8 dtype=auto remat=True sample_tokens=0", 1, True),
        ("legacy_reader=False", 2, True),
        ("legacy_reader=False literal_reader=False", 3, True),
        ("legacy_reader=False literal_reader=False padded_reader=False", 4, True),
        ("legacy_reader=False literal_reader=False padded_reader=False legacy_weights=False", 4, False),
        ("model=a/b", 4, False),
    ],
)
def test_a_fine_tuning_run_keeps_the_reader_of_its_release(arguments, reader, is_uninspected):
    stored = runner.Config().settings()
    stored |= {
        "task": "gossip_jax.runner.tasks.pretrained.task:finetune",
        "task_args": arguments.split(),
    }
    found = upgrade(upgrade(stored))
    _, config = from_task_args(found["task_args"])
    assert (found["task"], config.reader, config.uninspected_weights) == (TASK, reader, is_uninspected)
    del stored["overlap"]  # as before 0.5.0
    assert from_task_args(upgrade(stored)["task_args"])[1].reader == min(reader, 2)
