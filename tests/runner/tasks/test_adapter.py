"""A user's task: its own optimizer, the modules beside it, changed data, and the usual mistakes."""

import dataclasses
import statistics
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.tasks.user.loading import TaskReference
from tests.runner.test_own_task import LINE, SMALL, X, Y, trained_params
from tests.support.trainer import set_up as set_up_run

# The gradient is always 1, so the weight is minus the sum of the learning rates.
SLOPE = Task(
    data=Dataset(np.ones(40, np.float32), np.ones(4, np.float32)),
    init=lambda key: jnp.zeros(()),
    loss=lambda weight, batch: jnp.mean(weight * batch),
)
STEPS = SMALL.replace(protocol="no_communication", steps=3, eval_every=3)


def by_step(step):
    return step.astype(jnp.float32) + 1


def with_task(task, **settings):
    return STEPS.replace(task="task", task_object=task, **settings)


@pytest.mark.parametrize(
    ("parts", "settings", "moved"),
    [
        ({"optimizer": optax.chain(optax.clip(0.5), optax.sgd(1.0))}, {}, 1.5),
        ({"optimizer": lambda rate: optax.scale(-rate)}, {"learning_rate": 2.0, "clip": 0.5}, 3),
        ({"optimizer": optax.sgd, "schedule": by_step}, {}, 1 + 2 + 3),
        ({"schedule": by_step}, {"momentum": 0.0}, 1 + 2 + 3),
    ],
)
@pytest.mark.slow
def test_a_task_brings_its_own_optimizer_and_schedule(parts, settings, moved):
    _, progress = trained_params(dataclasses.replace(SLOPE, **parts), STEPS.replace(**settings))
    np.testing.assert_allclose(progress.state.params, -moved)


def test_flags_that_a_tasks_own_optimizer_replaces_are_reported_also_without_the_task():
    given = with_task(dataclasses.replace(SLOPE, optimizer=optax.sgd(1.0)), learning_rate=0.1, p=None)
    stored = resolve(from_stored(to_stored(resolve(given))))
    assert "learning_rate" in stored.without_effect(given)
    with pytest.raises(ValueError, match="--optimizer must be left out"):
        resolve(given.replace(optimizer="adamw"))
    with pytest.raises(ValueError, match="none of its own"):
        resolve(with_task(SLOPE, schedule="task"))


@pytest.mark.slow
def test_a_run_with_its_own_optimizer_resumes_exactly_and_only_on_the_same_arrays(tmp_path):
    optimizer = optax.sgd(lambda step: 0.1 / by_step(step) ** 0.25, momentum=0.5)
    task = dataclasses.replace(LINE, optimizer=optimizer)
    whole = runner.train(task, SMALL.replace(epochs=2, out=tmp_path / "whole"), quiet=True)
    first = runner.train(task, SMALL.replace(out=tmp_path / "parts"), quiet=True)
    changed = dataclasses.replace(task, data=Dataset((X[:200], -Y[:200]), task.data.test))
    with pytest.raises(ValueError, match="data has changed"):
        runner.train(changed, Config(resume=first.path, epochs=2), quiet=True)
    assert runner.train(task, Config(resume=first.path, epochs=2), quiet=True).scores == whole.scores


def test_the_checksum_follows_the_values_of_every_split_but_not_their_memory_layout():
    def checksum(*splits, **more):
        task = dataclasses.replace(SLOPE, data=Dataset(*splits, **more))
        return resolve(with_task(task)).load().about["sha256"]

    assert checksum(X, X) == checksum(np.asfortranarray(X), jnp.asarray(X))
    others = checksum(X[::-1], X), checksum(X, X[1:]), checksum(X, X, validation=X)
    assert len({checksum(X, X), *others}) == 4
    assert checksum(X, X, about={"version": 1}) != checksum(X, X, about={"version": 2})
    assert checksum(X, X, about={"sha256": "mine"}) == "mine"


def test_frozen_parameters_may_be_arrays_of_another_library():
    class Tensor:
        def __array__(self, dtype=None, copy=None):
            return X

    config = resolve(with_task(dataclasses.replace(SLOPE, frozen=lambda: {"base": Tensor()})))
    np.testing.assert_array_equal(set_up_run(config).engine.program.frozen["base"], X)


def with_state(change):
    return {
        "init": lambda key: (jnp.zeros(()), {"mean": jnp.zeros(2)}),
        "loss": lambda weight, batch, state: (weight, change(state)),
    }


def looping(weight, batch):
    return jax.lax.while_loop(lambda value: value < 1, lambda value: value + 1, weight)


@pytest.mark.slow_but_one
@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"init": lambda key: {"act": jax.nn.relu}}, r"only arrays; got \w+ at \['act'\]"),
        ({"init": lambda key: None}, "must return parameters"),
        ({"init": jnp.zeros(())}, "init must be a function"),
        ({"frozen": lambda: {"name": "bert"}}, "frozen function of task must return only arrays"),
        (with_state(lambda state: {"batch_stats": state}), "a state like .*batch_stats"),
        (with_state(lambda state: {"mean": jnp.zeros(3)}), r"at \['mean'\]; got float32\[3\]"),
        (with_state(lambda state: {"mean": jnp.zeros(2, int)}), r"got int32\[2\]"),
        ({"loss": lambda weight, batch: jnp.sum(weight > 0)}, "floating-point scalar; got int32"),
        ({"loss": looping}, "while_loop"),
        ({"score": lambda weight, batch: {"loss": "low"}}, "a scalar for each of its metrics"),
        ({"defaults": {"learning_rate": optax.constant_schedule(1)}}, r"Task\(schedule="),
        ({"defaults": {"optimizer": optax.sgd(1.0)}}, r"Task\(optimizer="),
        ({"defaults": {"steps": 1e3}}, "steps must be an int"),
        ({"optimizer": "adam"}, "must be an optax transformation"),
        ({"optimizer": lambda rate, decay: optax.sgd(rate)}, "optimizer raised TypeError"),
        ({"wrapper": lambda inner: None}, "wrapper must return an optax transformation"),
        ({"wrapper": lambda inner: optax.sgd(1.0)}, "must use the optimizer that it gets"),
        (
            {"optimizer": optax.sgd(1.0), "wrapper": optax.contrib.schedule_free},
            "its own learning rate",
        ),
        ({"eval_params": lambda params, state: [params]}, "a tree like that of the parameters"),
        ({"loss": lambda weight, batch: (weight, {"logits": batch})}, "something else for 'logits'"),
        ({"finish": dict}, "finish needs a score"),
        ({"score": lambda weight, batch: batch, "finish": dict, "eval_batch_size": 3}, "sums over a"),
        (
            {"score": lambda weight, batch: weight, "finish": float},
            "finish function must return a dict",
        ),
        ({"optimizer": optax.sgd(1.0), "schedule": by_step}, "schedule would have no effect"),
        ({"schedule": lambda step: 1 if step < 5 else 0.1}, r"schedule raised .*test_adapter.py"),
        ({"data": Dataset(X, X, about={"mean": X[0]})}, "JSON values"),
    ],
)
def test_a_mistake_is_named_in_one_line_before_training(parts, message):
    def set_up():
        config = resolve(with_task(dataclasses.replace(SLOPE, **parts)))
        set_up_run(config)

    with pytest.raises(ValueError, match=message) as raised:
        set_up()
    assert "\n" not in str(raised.value)


NAMED_AFTER = """
import {0}
from gossip_jax.runner import Task
task = Task(data=print, init=print, loss=print, name={0}.ORIGIN)
"""


@pytest.mark.parametrize("module", ["installed_elsewhere", "statistics"])
def test_each_task_gets_the_module_beside_it(module, tmp_path, monkeypatch):
    for folder in ("installed", "first", "second"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"{module}.py").write_text(f"ORIGIN = {folder!r}")
        (tmp_path / folder / f"uses_{module}.py").write_text(NAMED_AFTER.format(module))
    monkeypatch.syspath_prepend(tmp_path / "installed")
    assert TaskReference(f"first/uses_{module}.py:task", directory=tmp_path).load().name == "first"
    assert TaskReference(f"uses_{module}:task", directory=tmp_path / "second").load().name == "second"
    assert sys.modules["statistics"] is statistics


def test_a_task_file_that_exits_is_a_mistake(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "script.py").write_text("raise SystemExit(1)")
    with pytest.raises(ValueError, match=r"called sys.exit\(1\)"):
        TaskReference("script.py:task", directory=tmp_path).load()


@pytest.mark.parametrize(
    "column",
    [np.arange(40).astype("m8[s]"), np.array(["a", None] * 20, np.dtypes.StringDType(na_object=None))],
    ids=["durations", "missing strings"],
)
def test_a_column_that_holds_no_numbers_is_refused(column):
    task = dataclasses.replace(SLOPE, data=Dataset(column, column))
    with pytest.raises(ValueError, match="must be arrays of numbers"):
        resolve(Config(task="task", task_object=task)).load()
