"""A tiny task for tests of the training loop. With four workers, an epoch has 12 steps."""

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.setup import initial_progress
from tests.support.trainer import set_up as set_up_run

X = np.random.default_rng(0).normal(size=(96, 6)).astype(np.float32)


def error(params, batch):
    return jnp.mean((batch @ params["w"] + params["b"] - batch[:, 0] ** 2) ** 2)


TASK = Task(
    data=Dataset(X, X[:10], validation=X[10:18]),
    init=lambda key: {"w": jnp.ones(6), "b": jnp.zeros(())},
    loss=lambda params, batch, key: error(params, batch) * (1 + jax.random.uniform(key) / 2),
    score=lambda params, batch: {"loss": error(params, batch)},
    defaults={"learning_rate": 0.01, "momentum": 0.5, "warmup": 3},
    eval_batch_size=4,
)


def configured(**settings):
    return Config(**{"epochs": 1, "batch_size": 8, "backend": "vmap"} | settings)


def set_up(task=TASK, **settings):
    config = configured(task="task", task_object=task, **settings)
    return set_up_run(config)


def trained(setup):
    *_, last = loop.epochs_of_one(setup, initial_progress(setup))
    return last


def assert_close(found, expected, tolerance=1e-5):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, tolerance, tolerance), found, expected)
