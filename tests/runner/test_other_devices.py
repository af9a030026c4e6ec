"""An unedited task is unchanged on any device, and on the same device an edit is seen."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.storage import changes, provenance
from gossip_jax.runner.storage.migrations.runs import has_frozen
from gossip_jax.runner.tasks.user.loading import TaskReference
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.data.batches import Batches

X = np.random.default_rng(0).normal(size=(64, 8)).astype(np.float32)
ON_GPU = X * np.random.default_rng(1).normal(1, 4e-4, X.shape).astype(np.float32)
SETTINGS = {"workers": 2, "batch_size": 4, "steps": 4, "protocol": "no_communication"}


def task_of(train=X, factor=1.0, **parts):
    usual = {
        "init": lambda key: jnp.zeros(()),
        "loss": lambda w, x: jnp.mean((w - x.mean() * factor) ** 2),
    }
    return Task(data=Dataset(train, X, validation=X), **usual | parts)


def in_inner_function(values):
    return task_of(loss=lambda w, x: jax.jit(lambda w: jnp.sum(w * jnp.asarray(values)))(w))


TASKS = {
    "training data": task_of,
    "frozen parameters": lambda values: task_of(frozen=lambda: values),
    "loss": lambda values: task_of(factor=values),
    "initial model": lambda values: task_of(
        init=lambda key: jnp.sum(values[:4] * jax.random.normal(key))
    ),
}


def config_of(task):
    return resolve(Config(task="task", task_object=task, **SETTINGS))


def identity_of(task):
    config = config_of(task)
    return Identity(config, config.load(), config.task.frozen)


def start_of(task, device=None):
    """Returns the provenance entry of a run of the task, on another device if one is named."""
    identity = identity_of(task)
    stored = changes.described(identity) | ({"device": device} if device else {})
    return {
        "identity": [stored],
        "versions": provenance.versions(),
        "devices": ["cpu:0"],
        "data": identity.about,
    }


def since(start, task):
    return changes.since([start], identity_of(task), range(2))


@pytest.mark.parametrize("part", TASKS)
def test_the_rounding_of_products_is_a_change_only_on_the_same_device(part):
    make = TASKS[part]
    assert not since(start_of(make(ON_GPU), "gpu A100"), make(X))
    assert since(start_of(make(ON_GPU)), make(X)).changed == (part,)
    assert since(start_of(make(ON_GPU), "gpu A100"), make(X * np.float32(1.01))).changed == (part,)


@pytest.mark.parametrize("make", [TASKS["loss"], in_inner_function], ids=["closure", "inner function"])
@pytest.mark.parametrize("values", [X, X[0], X[0, 0]], ids=["matrix", "vector", "scalar"])
def test_the_last_bit_of_a_constant_is_no_change_but_a_thousandth_is(make, values):
    start = start_of(make(values))
    assert not since(start, make(np.nextafter(values, np.float32(9))))
    assert since(start, make(values * np.float32(1.001))).changed == ("loss",)


@pytest.mark.parametrize(("before", "after"), [(0.5, 0.50001), (0.5 ** (1 / 3e4), 0.5 ** (1 / 7e4))])
def test_the_least_edit_of_a_written_number_or_a_decay_rate_is_seen_on_any_device(before, after):
    assert since(start_of(task_of(factor=before), "tpu v5"), task_of(factor=after)).changed == ("loss",)


def test_an_edit_of_the_code_is_seen_beside_rounded_constants():
    start = start_of(task_of(loss=lambda w, x: jnp.sum(w * ON_GPU)), "gpu A100")
    assert since(start, task_of(loss=lambda w, x: jnp.max(w * X))).changed == ("loss",)


def test_export_takes_the_frozen_parameters_that_a_gpu_has_rounded():
    start = start_of(TASKS["frozen parameters"](ON_GPU), "gpu A100")
    assert has_frozen(start, X)
    assert not has_frozen(start, X + 1)


def test_a_report_compares_the_runs_of_two_devices():
    starts = [start_of(task_of(ON_GPU, ON_GPU), "gpu A100"), start_of(task_of(X, X))]
    assert not provenance.different_data("task", starts)
    assert not changes.are_mixed(starts)
    starts.append(start_of(task_of(X + 1, X + 1)))
    assert provenance.different_data("task", starts)
    assert changes.are_mixed(starts)


def test_floats_that_an_earlier_release_stored_on_a_gpu_cannot_be_compared():
    start = start_of(task_of(ON_GPU)) | {"devices": ["gpu:0 A100"]}
    del start["identity"][0]["device"], start["identity"][0]["outlines"]
    found = since(start, task_of(X))
    assert not found.changed
    assert "the training data cannot be compared, since its floats differ" in str(found)


class Stream:
    def __init__(self, values):
        self.values = values
        self.precisions = set()

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        self.precisions.add(jax.config.jax_default_matmul_precision)
        return self.values[first_step : first_step + num_steps, None].repeat(batch_size, 1)


@pytest.mark.slow
def test_a_stream_with_other_floats_on_another_device_is_refused_and_not_trained_again(
    tmp_path, monkeypatch
):
    def table(values):
        spec = {"settings": SETTINGS, "rows": {"A": {}}}
        runner.table(spec, task_of(Stream(values)), out=tmp_path, backend="vmap", quiet=True)

    with monkeypatch.context() as patch:
        patch.setattr(provenance, "device", lambda: "gpu A100")
        table(ON_GPU)
    table(ON_GPU)
    with pytest.raises(
        ValueError, match=r"training data cannot be compared.*another device \(gpu A100\)"
    ):
        table(X)


def test_a_tasks_file_and_function_run_with_precise_products(tmp_path):
    (tmp_path / "made.py").write_text(
        "import jax\n"
        "from gossip_jax.runner import Task\n"
        "at_import = jax.config.jax_default_matmul_precision\n"
        "def task():\n"
        "    name = f'{at_import} {jax.config.jax_default_matmul_precision}'\n"
        "    return Task(data=print, init=print, loss=print, name=name)\n"
    )
    assert TaskReference("made.py:task", directory=tmp_path).load().name == "highest highest"
    assert jax.config.jax_default_matmul_precision is None


def test_data_is_made_with_precise_products_and_frozen_parameters_on_the_cpu():
    stream = Stream(X)

    def data():
        stream.precisions.add(jax.config.jax_default_matmul_precision)
        return Dataset(stream, X)

    def frozen():
        return np.int32(jax.config.jax_default_device.platform == "cpu")

    task = task_of()
    config = config_of(Task(data=data, init=task.init, loss=task.loss, frozen=frozen))
    Batches(config, config.load())
    assert stream.precisions == {"highest"}
    assert config.task.frozen() == 1
