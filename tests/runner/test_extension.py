"""An extended run equals one that had its length from the start, or it is refused."""

import dataclasses

import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config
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
    with pytest.raises(ValueError, match="is spread over the whole run"):
        runner.train(TASK, Config(resume=tmp_path, epochs=2), quiet=True)


def test_a_run_is_extended_only_while_its_schedule_has_a_rate_left(tmp_path):
    schedule = optax.linear_schedule(0.01, 0.0, 20)
    task = dataclasses.replace(TASK, schedule=schedule, defaults={"momentum": 0.0})
    train(task, epochs=1, out=tmp_path)
    runner.train(task, Config(resume=tmp_path, epochs=2), quiet=True)
    with pytest.raises(ValueError, match="learning rate of 0 after step 24"):
        runner.train(task, Config(resume=tmp_path, epochs=3), quiet=True)
