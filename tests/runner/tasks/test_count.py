"""`Task(count=...)`: losses and scores are means over counted units, however a batch is divided."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax.runner import Config, Dataset, Task
from gossip_jax.runner.config import resolve
from gossip_jax.runner.config.stored import to_stored
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.trainer.programs import scoring
from gossip_jax.runner.trainer.programs.program import make_learner
from gossip_jax.runner.trainer.steps import workload
from gossip_jax.runner.trainer.update import accumulation
from tests.runner.test_own_task import SMALL, trained_params
from tests.support import regression
from tests.support.trainer import set_up

RNG = np.random.default_rng(0)
X = RNG.normal(size=(40, 5)).astype(np.float32)
MASK = (RNG.random((40, 5)) < RNG.random((40, 1))).astype(np.float32)
MASK[:4] = 0
TASK = Task(
    data=Dataset((X, MASK), (X[:14], MASK[:14])),
    init=lambda key: jnp.ones(5),
    loss=lambda params, batch: jnp.sum(batch[1] * (params[None] - batch[0]) ** 2) / batch[1].sum(),
    count=lambda batch: batch[1].sum(),
    defaults={"learning_rate": 0.05, "momentum": 0.5},
    eval_batch_size=4,
)
LEARNER = make_learner(resolve(Config(task="task", task_object=TASK)), None)
PARAMS = np.ones(5, np.float32)


def loss_and_gradient(batch, micro_batches):
    def of_part(batch, state, index):
        inputs = PARAMS, state, batch, jax.random.key(0), index
        return accumulation.of_micro_batch(LEARNER, micro_batches, *inputs, accumulation.OnceAStep())

    def of_batch(batch):
        return accumulation.of_batch(functools.partial(of_part, batch), micro_batches, PARAMS, {})

    return jax.jit(of_batch)(batch)[:2]


@pytest.mark.parametrize("micro_batches", [1, 4])
def test_micro_batches_give_the_mean_over_the_units_of_the_whole_batch(micro_batches):
    x, mask = X[:16], MASK[:16]  # the first of four parts has no unit
    value, gradient = loss_and_gradient((x, mask), micro_batches)
    assert value == pytest.approx(np.sum(mask * (1 - x) ** 2) / mask.sum(), rel=1e-5)
    np.testing.assert_allclose(gradient, 2 * np.sum(mask * (1 - x), axis=0) / mask.sum(), rtol=1e-5)


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_a_batch_without_units_has_loss_and_gradient_zero(micro_batches):
    value, gradient = loss_and_gradient((X[:4], MASK[:4]), micro_batches)
    assert [value, *gradient] == [0] * 6


def test_scores_are_means_over_the_units_of_all_evaluation_batches():
    x, mask = TASK.data.test
    batches = scoring.batches_of(LEARNER, (x, mask))
    assert [len(x) for x, _ in batches] == [4, 4, 4, 2]
    total, units = scoring.sums_of(
        TASK.metrics, (scoring.score_batch(LEARNER, (PARAMS, {}), one) for one in batches)
    )
    score = total / units
    assert score == pytest.approx(np.sum(mask * (1 - x) ** 2) / mask.sum(), rel=1e-5)
    assert LEARNER.count((x, mask)) == mask.sum()


@pytest.mark.slow
def test_a_sharded_run_with_micro_batches_equals_one_with_whole_batches():
    whole = trained_params(TASK, SMALL)[1].state.params
    divided = SMALL.replace(backend="auto", accumulate=2, devices_per_worker=2)
    assert np.isfinite(whole).all()
    np.testing.assert_allclose(trained_params(TASK, divided)[1].state.params, whole, atol=1e-5)


class Rows:
    """Every step sees the first 16 examples. The first of four workers gets no unit."""

    def batches(self, worker, num_workers, first_step, num_steps, batch_size, seed):
        rows = np.tile(
            np.arange(16).reshape(4, 4)[worker] if batch_size == 4 else np.arange(16), (num_steps, 1)
        )
        return X[rows], MASK[rows]


def one_step_epochs(present=None, **settings):
    """Returns the first worker's parameters and the training loss after three steps."""
    task = dataclasses.replace(TASK, data=Dataset(Rows(), TASK.data.test, validation=TASK.data.test))
    config = SMALL.replace(task="task", task_object=task, protocol="all_reduce", batch_size=16)
    config = config.replace(**{"steps": 3, "eval_every": 1, "workers": 4} | settings)
    setup = set_up(config, workers=present)
    progress, metrics = regression.trained(setup)
    return progress.state.params[0], metrics.training_loss


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"backend": "pmap", "accumulate": 2},
        {"present": (1, 2, 3)},
        {"protocol": "post_local_sgd", "start": 3, "period": 5},
    ],
    ids=str,
)
@pytest.mark.parametrize("is_light", [True, False])
def test_workers_that_average_gradients_equal_one_worker_on_their_batches(
    settings, is_light, monkeypatch
):
    right = one_step_epochs(workers=1)
    if not is_light:
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
    regression.assert_close(one_step_epochs(**settings), right)


@pytest.mark.slow
def test_a_run_of_an_earlier_release_keeps_equal_weights():
    stored = to_stored(resolve(SMALL.replace(task="task", task_object=TASK)))
    del stored["plain_task"]
    _, found = one_step_epochs(plain_task=from_stored(stored)["plain_task"], steps=1)
    parts = zip(X[4:16].reshape(3, -1), MASK[4:16].reshape(3, -1), strict=True)
    assert found == pytest.approx(
        sum(np.sum(mask * (1 - x) ** 2) / mask.sum() for x, mask in parts) / 4
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_light", [True, False])
def test_micro_batches_of_bfloat16_are_summed_in_float32(is_light, monkeypatch):
    if not is_light:
        monkeypatch.setattr(workload, "_LIGHT_OPERATIONS", 0)
    task = Task(
        data=Dataset(*[np.ones(800, np.float32)] * 2),
        init=lambda key: jnp.zeros((), jnp.bfloat16),
        loss=lambda weight, batch: weight.astype(jnp.float32) * batch.mean(),
        optimizer=optax.sgd(1.0),
    )
    config = SMALL.replace(batch_size=600, accumulate=300, steps=1)
    assert trained_params(task, config)[1].state.params.tolist() == [-1, -1]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"count": lambda batch: batch[1].sum(axis=1)}, "count function must return a scalar"),
        ({"data": Dataset((X, MASK), (X[:4], MASK[:4]))}, "test set of task has a count of 0"),
    ],
)
def test_a_count_that_cannot_be_used_is_refused(changes, message):
    with pytest.raises(ValueError, match=message):
        trained_params(dataclasses.replace(TASK, **changes), SMALL)
