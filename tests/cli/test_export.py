"""`gossip-jax export` and `runner.load_model` return the model that the run itself scored."""

import dataclasses
import json
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest
import safetensors
from safetensors.numpy import load_file

from gossip_jax import runner
from gossip_jax._training.training import WorkerState
from gossip_jax.cli import export
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import run_directory
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.user.loading import TaskReference
from tests.support.stored import save

TASKS = """
from typing import NamedTuple
import dataclasses
import jax, jax.numpy as jnp, numpy as np, safetensors.numpy
from gossip_jax.runner import Dataset, Task

class Head(NamedTuple):
    weight: jax.Array
    bias: jax.Array

rng = np.random.default_rng(0)
x = rng.normal(size=(160, 3)).astype(np.float32)
y = x @ np.float32([1, -2, 3])
body = rng.normal(size=(5, 3)).T  # float64, and not contiguous

def error(params, batch, frozen, state):
    hidden = batch[0] @ frozen["body"] - state["mean"][None]
    head = params["heads"][0]
    return jnp.mean((hidden @ head.weight + head.bias - batch[1]) ** 2)

def loss(params, batch, frozen, state):
    mean = 0.9 * state["mean"] + 0.1 * (batch[0] @ frozen["body"]).mean(0)
    return error(params, batch, frozen, state), {"mean": mean}

task = Task(
    data=Dataset(train=(x[:128], y[:128]), test=(x[128:], y[128:])),
    frozen=lambda: {"body": body},
    init=lambda key: ({"heads": (Head(jnp.zeros(5), jnp.zeros(())),)}, {"mean": jnp.zeros(5)}),
    loss=loss,
    score=lambda params, batch, frozen, state: {"loss": error(params, batch, frozen, state)},
)

def write(params, folder, merge=False):
    np.save(folder / ("merged.npy" if merge else "head.npy"), params["heads"][0].weight)
    safetensors.numpy.save_file({"x": x}, folder / "x.safetensors")

def fail(params, folder):
    (folder / "half").touch()
    raise RuntimeError("broken")

with_export = dataclasses.replace(task, export=write)
with_failing_export = dataclasses.replace(task, export=fail)
with_other_body = dataclasses.replace(task, frozen=lambda: {"body": body + 0.01})
"""
SETTINGS = {"epochs": 3, "batch_size": 16, "learning_rate": 0.01, "momentum": 0.5, "p": 0.1}
SETTINGS |= {"backend": "vmap", "checkpoint_every": 1, "cache": False}
WEIGHT = "params.heads.0.weight"


@pytest.fixture(scope="module")
def tasks(tmp_path_factory):
    path = tmp_path_factory.mktemp("tasks") / "mine.py"
    path.write_text(TASKS)
    return path


@pytest.fixture(scope="module")
def finished(tasks):
    config = runner.Config(**SETTINGS, out=tasks.parent / "run")
    return runner.train(f"{tasks}:task", config, quiet=True)


@pytest.fixture
def run(finished, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(finished.path, Path("run"))


@pytest.fixture
def exported(called):
    """Runs the command, and returns the tensors, the metadata and the output."""

    def call(*arguments):
        code, shown, message = called(export.main, *arguments, "--out", "model.safetensors")
        assert code == 0, message
        with safetensors.safe_open("model.safetensors", "numpy") as file:
            return load_file("model.safetensors"), file.metadata(), shown

    return call


def loss_on_test_set(tensors, tasks):
    """Uses nothing but the tensors and NumPy."""
    x, y = TaskReference(f"{tasks}:task").load().data.test
    hidden = x @ tensors["frozen.body"] - tensors["state.mean"]
    return np.mean((hidden @ tensors[WEIGHT] + tensors["params.heads.0.bias"] - y) ** 2)


def replicas(run, epoch=3):
    return RunDirectory(run).checkpoints.open(epoch).arrays(".params")[".params['heads'][0].weight"]


def edit_config(run, **changes):
    path = run / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def edit_last_checkpoint(run, edit):
    """Saves the last checkpoint again, after `edit` has changed its notes."""
    checkpoints = RunDirectory(run).checkpoints
    checkpoint = checkpoints.open(3)
    edit(checkpoint.notes)
    mean = checkpoint.arrays(".model_state")[".model_state['mean']"]
    state = WorkerState({"weight": replicas(run)}, (), {"mean": mean})
    save(checkpoints, 3, state, checkpoint.notes)
    return state


def test_the_file_alone_gives_the_runs_test_scores(run, finished, tasks, exported):
    tensors, metadata, shown = exported(run)
    assert set(tensors) == {WEIGHT, "params.heads.0.bias", "state.mean", "frozen.body"}
    assert tensors["frozen.body"].dtype == np.float32
    score = finished.scores["aggregate_loss"]
    assert loss_on_test_set(tensors, tasks) == pytest.approx(score, rel=1e-5)
    assert (metadata["replica"], metadata["epoch"], float(metadata["test_loss"])) == (
        "mean",
        "3",
        score,
    )
    assert json.loads(metadata["settings"])["protocol"] == "elastic_gossip"
    assert "warning" not in shown
    tensors, metadata, _ = exported(run, "--worker", 2)  # replaces the earlier export
    own = finished.scores["worker_loss"][2]
    assert own != pytest.approx(score, rel=1e-4)
    assert loss_on_test_set(tensors, tasks) == pytest.approx(own, rel=1e-5)
    assert float(metadata["test_loss"]) == own


def test_load_model_restores_the_tasks_own_types(finished, tasks):
    task, model = TaskReference(f"{tasks}:task").load(), runner.load_model(finished)
    params, _ = task.init(jax.random.key(0))
    assert jax.tree.structure(model["params"]) == jax.tree.structure(params)
    score = task.score(model["params"], task.data.test, model["frozen"], model["state"])
    assert score["loss"] == pytest.approx(finished.scores["aggregate_loss"], rel=1e-5)
    assert set(runner.load_model(finished, frozen=False)) == {"params", "state"}


def test_without_frozen_parameters_the_task_is_not_needed(run, tasks, exported, called):
    edit_config(run, task="mine.py:task", task_dir="/moved")
    edit_config(run, signature=run_directory.sign(RunDirectory(run).read_config()))
    code, _, message = called(export.main, run, "--out", "model.safetensors")
    assert code == 2
    assert "--task-dir" in message
    tensors, metadata, _ = exported(run, "--no-frozen")
    assert ("frozen.body" in tensors, metadata["frozen"]) == (False, "omitted")
    assert "frozen.body" in exported(run, "--task-dir", tasks.parent)[0]


def test_a_task_from_python_is_passed_again_for_its_frozen_parameters(run, tasks):
    edit_config(run, task="task")
    with pytest.raises(ValueError, match="passed from Python"):
        runner.load_model(run)
    with pytest.warns(UserWarning, match="dicts and lists"):
        assert runner.load_model(run, frozen=False)["params"]["heads"][0]["weight"].shape == (5,)
    task = TaskReference(f"{tasks}:task").load()
    assert runner.load_model(run, task=task)["frozen"]["body"].shape == (3, 5)
    other = dataclasses.replace(task, init=lambda key: ({"w": np.zeros(2)}, {}))
    with pytest.raises(ValueError, match="has changed"):
        runner.load_model(run, task=other)


def test_reading_a_config_never_imports_its_task(run):
    Path("other.py").write_text("open('imported', 'w').close()")
    edit_config(run, task="other.py:task", task_dir=str(Path.cwd()), task_info=None)
    with pytest.raises(ValueError, match="task_info"):
        RunDirectory(run).read_config()
    assert not Path("imported").exists()


@pytest.mark.slow
def test_changed_frozen_parameters_are_refused_unless_they_are_accepted(run, tasks, exported, called):
    other = ("--task", f"{tasks}:with_other_body")
    code, _, message = called(export.main, run, *other)
    assert (code, "the frozen parameters have changed" in message) == (2, True)
    assert "the frozen parameters have changed" in exported(run, *other, "--accept-changes")[2]


@pytest.mark.parametrize("statistics", ["rank0", "mean"])
def test_lost_and_isolated_workers_are_not_averaged(statistics, run, exported, called):
    edit_config(run, aggregate_statistics=statistics)
    state = edit_last_checkpoint(run, lambda notes: notes.update(lost={"0": 5}, isolated={"2": 9}))
    weights, means = state.params["weight"], state.model_state["mean"]
    tensors, metadata, shown = exported(run)
    np.testing.assert_allclose(tensors["params.weight"], weights[[1, 3]].mean(0), rtol=1e-6)
    rows = [1] if statistics == "rank0" else [1, 3]
    np.testing.assert_allclose(tensors["state.mean"], means[rows].mean(0), rtol=1e-6)
    assert metadata["workers"] == "[1, 3]"
    assert "worker 0 is not in the mean replica" in shown
    np.testing.assert_array_equal(exported(run, "--worker", 2)[0]["params.weight"], weights[2])
    code, _, message = called(export.main, run, "--worker", 0)
    assert code == 2
    assert "worker 0 was lost at step 5" in message


def test_best_takes_the_best_checkpoint_and_names_a_better_epoch_without_one(run, exported):
    def rescore(notes):
        for metrics, loss in zip(notes["metrics"], (0.1, 0.2, 0.3), strict=True):
            metrics["validation_loss_aggregate"] = loss

    edit_last_checkpoint(run, rescore)
    tensors, metadata, shown = exported(run, "--best")
    np.testing.assert_allclose(tensors[WEIGHT], replicas(run, 2).mean(0), rtol=1e-6)
    assert metadata["epoch"] == "2"
    assert "test_loss" not in metadata
    assert "better at epoch 1 of 3" in shown


def test_a_checkpoint_before_the_end_is_reported(run, exported):
    (run / "checkpoints/3/arrays.bin").write_text("torn")
    _, metadata, shown = exported(run)
    assert "is damaged" in shown
    assert "not the final model: the last checkpoint is at epoch 2 of 3" in shown
    assert "test_loss" not in metadata
    with pytest.warns(UserWarning, match="damaged|not the final model"):
        runner.load_model(run)


def test_exported_weights_have_the_mode_of_any_new_file(run, tasks, called):
    for out in ("folder", "file.safetensors"):
        assert called(export.main, run, "--task", f"{tasks}:with_export", "--out", out)[0] == 0
    Path("new").touch()
    for file in ("folder/x.safetensors", "file.safetensors"):
        assert Path(file).stat().st_mode == Path("new").stat().st_mode


def test_an_export_function_writes_a_folder_whole_or_not_at_all(run, tasks, called):
    def export_with(name, *arguments):
        return called(export.main, run, "--task", f"{tasks}:{name}", *arguments)

    assert export_with("with_export")[0] == 0
    np.testing.assert_allclose(np.load(run / "model/head.npy"), replicas(run).mean(0), rtol=1e-6)
    assert "exists" in export_with("with_export")[2]
    Path("empty").mkdir()
    assert export_with("with_export", "--out", "empty", "--merge")[0] == 0
    assert Path("empty/merged.npy").exists()
    assert "--merge" in export_with("with_failing_export", "--out", "new", "--merge")[2]
    code, _, message = export_with("with_failing_export", "--out", "new")
    assert code == 2
    assert "RuntimeError: broken" in message
    assert {path.name for path in Path().iterdir()} == {"run", "empty"}


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["nowhere"], "holds no run"),
        (["run", "--worker", "4"], "from 0 to 3"),
        (["run", "--worker", "-1"], "from 0 to 3"),
        (["run", "--merge"], "--merge"),
        (["run", "--out", "run/config.json"], "is not an exported model"),
        (["run", "--out", "run"], "is not an exported model"),
        (["run", "--out", "run/config.json/model"], "cannot be made"),
        (["run", "--out", "gs://bucket/model.safetensors"], "is a URL"),
    ],
)
def test_bad_input_is_refused_and_writes_nothing(arguments, cause, run, called):
    before = {path: path.stat().st_mtime_ns for path in Path().rglob("*")}
    code, _, message = called(export.main, *arguments)
    assert code == 2
    assert cause in message
    assert {path: path.stat().st_mtime_ns for path in Path().rglob("*")} == before


def test_a_run_without_checkpoints_is_refused(run, called):
    shutil.rmtree(run / "checkpoints")
    edit_config(run, checkpoint_every=0)
    code, _, message = called(export.main, run)
    assert code == 2
    assert "--checkpoint-every 0" in message


def test_a_built_in_model_needs_no_dataset_and_has_flax_collections(run, exported):
    config = json.loads((run / "config.json").read_text())
    built_in = resolve(runner.Config(dataset="cifar10", model="resnet18", data_dir="/missing"))
    edit_config(run, **built_in.settings() | {"epochs": config["epochs"]}, data_dir="/missing")
    (run / "result.json").unlink()
    checkpoints, values = RunDirectory(run).checkpoints, np.arange(8.0, dtype=np.float32).reshape(4, 2)
    state = WorkerState(
        {"Conv_0": {"kernel": values.astype(jax.numpy.bfloat16)}},
        (),
        {"batch_stats": {"BatchNorm_0": {"var": values}}},
    )
    save(checkpoints, 3, state, {"metrics": [], "provenance": [{"preprocessing": {"white": 255}}]})
    tensors, metadata, _ = exported(run)
    assert {name: (tensor.dtype.name, tensor.tolist()) for name, tensor in tensors.items()} == {
        "params.Conv_0.kernel": ("bfloat16", [3, 4]),
        "batch_stats.BatchNorm_0.var": ("float32", [3, 4]),
    }
    assert json.loads(metadata["preprocessing"]) == {"white": 255}
    assert runner.load_model(run)["batch_stats"]["BatchNorm_0"]["var"].tolist() == [3, 4]
