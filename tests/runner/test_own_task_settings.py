"""Tasks whose code uses JAX, and settings and task functions that Python does not check by itself."""

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Metric
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.trainer import evaluation
from gossip_jax.runner.trainer.setup import initial_progress
from tests.runner.test_own_task import LINE, SMALL, Y
from tests.support.commands import PATIENCE
from tests.support.trainer import set_up as set_up_run

USES_JAX = """
import jax, jax.numpy as jnp
from gossip_jax.runner import Dataset, Task

x = jax.random.normal(jax.random.key(0), (300, 3))
line = Task(
    data=Dataset(x[:200], x[200:]),
    init=lambda key: jnp.zeros(3),
    loss=lambda params, batch: jnp.mean((batch @ params - batch.sum(axis=1)) ** 2),
    defaults={"learning_rate": 0.05, "momentum": 0.5},
)
"""
LAUNCH = ["launch", "--processes", "2", "--"]


def command_with_task(folder, text, *command):
    (folder / "task.py").write_text(text)
    flags = ["--task", "task.py:line", "--workers", "2", "--batch-size", "8", "--epochs", "1"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    environment.pop("JAX_NUM_CPU_DEVICES", None)
    return subprocess.run(
        [sys.executable, "-m", "gossip_jax", *command, *flags, "--out", "run"],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


def set_up(task):
    config = resolve(SMALL.replace(task="task", task_object=task))
    return set_up_run(config)


@pytest.mark.slow
@pytest.mark.parametrize("command", [["train", "--backend", "pmap"], LAUNCH], ids=["pmap", "launch"])
def test_a_task_may_compute_with_jax_while_it_is_imported(command, tmp_path):
    done = command_with_task(tmp_path, USES_JAX, *command)
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads((tmp_path / "run/result.json").read_text())["result"]["aggregate_loss"] < 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [("1 / 0", "task.py, line 1"), ("import os; os._exit(0)", "exited with code 0")],
)
def test_one_of_several_processes_reports_a_task_that_cannot_be_imported(text, message, tmp_path):
    processes = ["--coordinator", "localhost:1", "--num-processes", "2", "--process-id", "0"]
    done = command_with_task(tmp_path, text, "train", *processes)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert message in done.stderr


@pytest.mark.parametrize("name", ["schedule", "shards", "peers", "routes", "on_nan", "compressor"])
def test_a_misspelt_choice_is_refused(name):
    with pytest.raises(ValueError, match=f"--{name.replace('_', '-')} must be one of .*; got typo"):
        resolve(Config(**{name: "typo"}))


def test_a_task_object_takes_no_arguments():
    with pytest.raises(ValueError, match="`task_args` must be left out"):
        runner.train(LINE, SMALL.replace(task_args=["noise=1"]))


def test_quasi_global_momentum_replaces_the_default_momentum_of_a_task():
    config = Config(task="task", task_object=LINE)
    assert resolve(config)["momentum"] == 0.5
    assert resolve(config.replace(protocol="quasi_global_momentum"))["momentum"] == 0


@pytest.mark.slow
def test_a_run_is_extended_to_the_default_length_but_only_from_python(train_cli):
    first = runner.train(LINE, SMALL.replace(epochs=np.int64(19), out="run"), quiet=True)
    code, _, error = train_cli("--resume", "run", "--epochs", "20")
    assert code == 2
    assert "passed from Python" in error
    longer = runner.train(
        LINE, Config(epochs=Config()["epochs"]).replace(resume=first.path), quiet=True
    )
    assert longer.record.metrics[-1].epoch == 20


def test_a_score_is_a_mean_whatever_its_metric_declares():
    setup = set_up(dataclasses.replace(LINE, metrics=[Metric(name="loss", is_mean=True)]))
    found = evaluation._score(setup, initial_progress(setup).state, None, setup.test).by_metric["loss"]
    np.testing.assert_allclose(found, np.mean(Y[200:] ** 2), rtol=1e-5)


@pytest.mark.parametrize(
    ("labels", "got"),
    [
        (lambda examples: np.where(examples[1] > 0, 1, -1), "-1 to 1"),
        (lambda examples: np.sign(examples[1]), r"float32\[180\]"),
        (lambda examples: np.zeros(3, np.int32), r"int32\[3\]"),
    ],
)
def test_labels_that_are_no_classes_are_refused(labels, got):
    with pytest.raises(ValueError, match=f"labels function .* for each example; got {got}"):
        set_up(dataclasses.replace(LINE, labels=labels))


@pytest.mark.slow
def test_divergence_is_found_although_the_state_holds_a_random_key(tmp_path):
    task = dataclasses.replace(
        LINE,
        init=lambda key: (jnp.zeros(3), key),
        loss=lambda params, batch, state: (LINE.loss(params, batch), jax.random.fold_in(state, 1)),
    )
    with pytest.raises(Diverged, match=r"NaN or infinite at step .*on_nan='isolate'\)\)"):
        runner.train(task, SMALL.replace(learning_rate=1e9, out=tmp_path / "run"), quiet=True)
