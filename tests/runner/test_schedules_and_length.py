"""The schedules of the learning rate equal optax's, and a length in examples gives the steps."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax import runner
from gossip_jax.runner import Config
from gossip_jax.runner.config import resolve
from tests.support.regression import TASK

slow = pytest.mark.slow
SLOPE = dataclasses.replace(
    TASK, init=lambda key: jnp.zeros(()), loss=lambda w, batch: -w, score=None, defaults={}
)
PLAIN = {"workers": 1, "protocol": "no_communication", "momentum": 0, "learning_rate": 0.5}


def joined(warmup, start, decay):
    return optax.join_schedules([optax.linear_schedule(0.5 / warmup, 0.5, warmup - 1), decay], [start])


@slow
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"schedule": "linear"}, optax.linear_schedule(0.5, 0, 24)),
        ({"warmup": "25%"}, optax.linear_schedule(0.5 / 6, 0.5, 5)),
        ({"schedule": "linear", "warmup": 4}, joined(4, 4, optax.linear_schedule(0.5, 0, 20))),
        (
            {"schedule": "linear", "warmup": "12.5%", "decay_for": "25%", "final_rate": 0.2},
            joined(3, 18, optax.linear_schedule(0.5, 0.1, 6)),
        ),
        ({"schedule": "cosine", "warmup": 4}, joined(4, 4, optax.cosine_decay_schedule(0.5, 20, 0.1))),
        (
            {"schedule": "cosine", "warmup": 2, "decay_for": 8, "final_rate": 0, "epochs": 2},
            joined(2, 16, optax.cosine_decay_schedule(0.5, 8)),
        ),
    ],
)
def test_a_run_follows_the_schedule_of_optax_at_every_step(settings, expected, tmp_path):
    length = {} if "epochs" in settings else {"steps": 24, "eval_every": 1}
    config = Config(
        out=tmp_path, batch_size=8, backend="vmap", checkpoint_every=0, **PLAIN | length | settings
    )
    with jax.numpy_dtype_promotion("standard"):  # schedules mix float and int32
        metrics = runner.train(SLOPE, config, quiet=True).record.metrics
        moved = np.cumsum([expected(count) for count in range(24)])
    found = [-one.scores["validation_loss_mean"] for one in metrics]
    np.testing.assert_allclose(found, [moved[one.updates - 1] for one in metrics], rtol=1e-5)
    assert metrics[-1].updates == 24


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"warmup": "5"}, "or a percentage of the run"),
        ({"warmup": "101%"}, "or a percentage of the run"),
        ({"warmup": 0.05}, "such as 5%; got 0.05"),
        ({"decay_for": 0}, "1 or more whole steps"),
        ({"final_rate": 1.5}, r"in \[0, 1\]"),
        ({"total_examples": 100}, "at least one batch, 128"),
        ({"total_examples": 1280, "steps": 9}, "must be left out with --total-examples"),
        ({"schedule": "linear", "halve_after": (1,)}, "and it is linear"),
    ],
)
def test_bad_values_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        resolve(Config(**settings))


@slow
def test_a_run_is_extended_by_its_examples_unless_its_rate_depends_on_them(tmp_path):
    def train(**settings):
        return runner.train(SLOPE, Config(backend="vmap", **settings), quiet=True)

    first = train(out=tmp_path / "a", total_examples=43, batch_size=8, eval_every=5, **PLAIN)
    assert (first.record.result.updates, first.record.metrics[-1].examples) == (5, 40)
    assert train(resume=first.path, total_examples=80).scores["aggregate_loss"] == -5
    assert train(resume=first.path, steps=15).record.settings["total_examples"] is None
    second = train(out=tmp_path / "b", total_examples=40, batch_size=8, warmup="40%", **PLAIN)
    with pytest.raises(ValueError, match="with warmup='40%' it cannot be changed"):
        train(resume=second.path, total_examples=80)
