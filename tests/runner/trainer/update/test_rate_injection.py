"""An optimizer's function that computes with the rate follows the schedule, or is refused."""

import jax
import jax.numpy as jnp
import optax
import pytest

from gossip_jax.runner import Dataset, Task
from tests.support.regression import X, assert_close, set_up, trained

SCHEDULE, STEPS = optax.linear_schedule(0.0, 0.5, 8), 12


def init(key):
    return {"body": jnp.ones(2), "head": jnp.zeros(2)}


def loss(params, batch):
    return jnp.sum((params["body"] + 2 * params["head"] - 3) ** 2) / 8


def injected(rate):
    return optax.inject_hyperparams(optax.adam)(learning_rate=rate / 10, b1=0.5)


def in_parts(body):
    def optimizer(rate):
        parts = {"body": body(rate), "head": optax.sgd(rate)}
        return optax.chain(optax.clip(5.0), optax.partition(parts, {name: name for name in parts}))

    return optimizer


def task(optimizer):
    data = Dataset(X, X[:10], validation=X[10:18])
    return Task(data=data, init=init, loss=loss, optimizer=optimizer, schedule=SCHEDULE)


def plain_adam():
    return optax.adam(lambda step: SCHEDULE(step) / 10, b1=0.5)


@pytest.fixture(autouse=True)
def standard_promotion():
    with jax.numpy_dtype_promotion("standard"):  # optax mixes float and int32
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "plain", "settings"),
    [
        (lambda rate: optax.adam(rate / 10, b1=0.5), plain_adam(), {}),
        (injected, plain_adam(), {"protocol": "all_reduce"}),
        (injected, optax.chain(optax.clip_by_global_norm(0.1), plain_adam()), {"clip": 0.1}),
        (in_parts(injected), in_parts(lambda _: plain_adam())(SCHEDULE), {"protocol": "local_sgd"}),
    ],
    ids=["computed", "injected", "clipped", "in one part"],
)
def test_a_computed_rate_follows_the_schedule_as_in_a_plain_loop(optimizer, plain, settings):
    def step(carry, _):
        params, state = carry
        updates, state = plain.update(jax.grad(loss)(params, None), state, params)
        return (optax.apply_updates(params, updates), state), None

    (expected, _), _ = jax.lax.scan(step, (init(None), plain.init(init(None))), length=STEPS)
    found = trained(set_up(task(optimizer), **settings)).progress.state.params
    assert_close(jax.tree.map(lambda leaf: leaf[0], found), expected)


def test_a_part_that_reads_the_rate_only_at_the_start_is_refused():
    with pytest.raises(ValueError, match="reads its learning rate only at the start"):
        set_up(task(in_parts(optax.rprop)))
