"""Clipping sees the whole gradient in float32, and a run says if its parameters lose small updates."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossip_jax.runner import Dataset, Task
from gossip_jax.runner.config import optimizers
from gossip_jax.runner.run import advice
from tests.support.regression import set_up


def moved(optimizer, grads):
    """Returns the sum of the updates for a sequence of gradients."""

    def step(state, one):
        return optimizer.update(one, state, one)[::-1]

    with jax.numpy_dtype_promotion("standard"):
        return np.asarray(jax.lax.scan(step, optimizer.init(grads[0]), grads)[1], float).sum(axis=0)


@pytest.mark.parametrize("skips", [None, optax.skip_not_finite])
def test_clipping_limits_the_accumulated_gradient(skips):
    summing = optax.MultiSteps(optax.sgd(0.5), 2, should_skip_update_fn=skips).gradient_transformation()
    assert moved(optimizers.clipped(summing, 1.0), jnp.array([10.0, -4.0])) == -0.5


@pytest.mark.parametrize(
    "optimizer",
    [
        optax.apply_if_finite(optax.MultiSteps(optax.sgd(0.5), 2).gradient_transformation(), 1),
        optax.chain(optax.apply_every(2), optax.sgd(0.5)),
    ],
)
def test_clipping_is_refused_if_it_cannot_reach_the_accumulated_gradient(optimizer):
    with pytest.raises(ValueError, match=r"--clip .*optax\.MultiSteps outermost"):
        optimizers.clipped(optimizer, 1.0).init(jnp.zeros(()))


def test_the_norm_of_a_narrow_gradient_does_not_overflow():
    grads = jnp.full((1, 4), 256, jnp.float16)
    assert moved(optimizers.clipped(optax.sgd(1.0), 1.0), grads).tolist() == [-0.5] * 4


def master_weights(inner):
    """Enough of such a wrapper to be traced."""

    def widened(tree):
        return optax.tree.cast(tree, jnp.float32)

    return optax.GradientTransformation(
        lambda params: inner.init(widened(params)),
        lambda grads, state, params: inner.update(widened(grads), state, widened(params)),
    )


@pytest.mark.parametrize(
    ("dtype", "wrapper", "count"),
    [("bfloat16", None, 1), ("float32", None, 0), ("bfloat16", master_weights, 0)],
)
def test_a_run_says_that_narrow_parameters_lose_small_updates(dtype, wrapper, count):
    x = np.ones(32, np.float32)
    task = Task(
        data=Dataset(x, x, validation=x),
        init=lambda key: jnp.ones((), dtype),
        loss=lambda weight, batch: weight.astype(float) * batch.mean(),
        wrapper=wrapper,
    )
    with jax.numpy_dtype_promotion("standard"):
        said = advice.warnings(set_up(task, protocol="all_reduce"))
    assert sum(dtype in one and "cast them in the loss" in one for one in said) == count
