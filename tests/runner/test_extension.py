"""An extended run equals one that had its length from the start, or it is refused."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.storage.checkpoints import Checkpoints
from tests.support.regression import TASK, assert_close

pytestmark = pytest.mark.slow


def train(task=TASK, **settings):
    return runner.train(task, Config(batch_size=8, backend="vmap", **settings), quiet=True)


@pytest.mark.parametrize(
    ("steps", "settings"),
    [
        (20, {"if_exists": "resume"}),
        (25, {"checkpoint_every": 100}),
        (25, {"if_exists": "resume", "protocol": "diloco", "period": 4, "overlap": 2}),
    ],
)
@pytest.mark.filterwarnings("ignore:checkpoints that this run does not continue")
def test_the_default_interval_stays_and_never_blocks_an_extension(steps, settings, tmp_path):
    out, every = tmp_path / "run", -(-steps // 10)
    train(steps=steps, out=out, **settings)
    assert steps // every in Checkpoints(out / "checkpoints").epochs()
    if "if_exists" in settings:
        found = train(steps=50, out=out, **settings)
    else:
        found = runner.train(TASK, Config(resume=out, steps=50), quiet=True)
    intervals = {"eval_every": every, "validate_every": -(-20 // every)}
    expected = train(steps=50, out=tmp_path / "whole", **intervals, **settings)
    assert found.scores == expected.scores
    assert found.curves["training_loss"].iloc[-2:].equals(expected.curves["training_loss"].iloc[-2:])
    assert_close(*(runner.load_model(run, task=TASK) for run in (found, expected)), tolerance=0)


def test_a_run_with_a_budget_of_bytes_is_not_extended(tmp_path):
    train(epochs=1, target_distance=1.0, byte_budget=1e6, out=tmp_path)
    with pytest.raises(ValueError, match=r"is spread over the whole run.*init_from"):
        runner.train(TASK, Config(resume=tmp_path, epochs=2), quiet=True)


def test_a_run_is_extended_only_while_its_schedule_has_a_rate_left(tmp_path):
    schedule = optax.linear_schedule(0.01, 0.0, 20)
    task = dataclasses.replace(TASK, schedule=schedule, defaults={"momentum": 0.0})
    train(task, epochs=1, out=tmp_path)
    runner.train(task, Config(resume=tmp_path, epochs=2), quiet=True)
    with pytest.raises(ValueError, match=r"learning rate of 0 after step 24.*init_from"):
        runner.train(task, Config(resume=tmp_path, epochs=3), quiet=True)


@pytest.mark.parametrize(
    ("settings", "change"),
    [
        ({"schedule": "cosine"}, {"epochs": 2}),
        ({"schedule": "cosine"}, {}),
        ({"p": "1,0@50%"}, {"epochs": 2}),
        ({}, {"steps": 24}),
        ({}, {"epochs": 2, "learning_rate": 0.5}),
    ],
)
@jax.numpy_dtype_promotion("standard")  # optax's schedules mix int32 and float
def test_a_refusal_to_continue_names_init_from(settings, change, tmp_path):
    train(epochs=1, out=tmp_path, **settings)
    with pytest.raises(ValueError, match=f"start a new run from it with init_from='{tmp_path}'"):
        runner.train(TASK, Config(resume=tmp_path, **change), quiet=True)


def test_a_controlled_run_is_extended_only_if_the_longer_run_would_have_decided_alike(tmp_path):
    def first_half(now):
        return {"p": 1.0 if now.step < now.num_steps / 2 else 0.0}

    settings = {"controller": first_half, "control_every": 10, "eval_every": 20, "if_exists": "resume"}
    train(steps=20, out=tmp_path, **settings)
    with pytest.raises(ValueError, match=r"init_from.*reads the run's length"):
        train(steps=40, out=tmp_path, **settings)
    settings["control_every"] = 20  # its only decision so far is that before the first step
    train(steps=20, out=tmp_path / "a", **settings)
    found, expected = (train(steps=60, out=tmp_path / name, **settings) for name in "ab")
    assert found.scores == expected.scores


@pytest.mark.filterwarnings("ignore:.*changed; the run continues")
def test_scores_from_before_a_change_of_the_data_do_not_compete_for_the_best(tmp_path):
    def phase(target, noise):
        y = (target + noise * np.random.default_rng(0).normal(size=96)).astype(np.float32)
        data = Dataset(train=y[:64], validation=y[64:80], test=y[80:])
        return Task(data=data, init=lambda key: jnp.zeros(()), loss=lambda w, y: jnp.mean((w - y) ** 2))

    first, second = phase(1.0, 0.1), phase(5.0, 0.5)
    train(first, protocol="all_reduce", learning_rate=0.2, momentum=0.0, epochs=2, out=tmp_path)
    runner.train(second, Config(resume=tmp_path, epochs=4, accept_changes=True), quiet=True)
    assert runner.load_model(tmp_path, task=second, best=True)["params"] == pytest.approx(5, abs=0.5)
