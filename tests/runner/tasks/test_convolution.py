"""The CPU convolution has JAX's gradients, and stays fast inside a loop."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.tasks.images.convolution import convolve
from gossip_jax.runner.tasks.images.models import PreActBlock


@pytest.mark.parametrize(
    ("size", "stride", "height"),
    [(3, 1, 8), (3, 2, 8), (3, 2, 7), (1, 2, 8), (1, 2, 5), (3, 1, 2), (3, 2, 2), (3, 2, 1)],
)
def test_the_gradients_of_convolve_are_those_that_jax_derives(size, stride, height, rng):
    """For the ResNet's kernels, strides and paddings, and for odd sizes."""
    x = rng.normal(size=(5, height, height + 2, 3)).astype(np.float32)
    kernel = rng.normal(size=(size, size, 3, 4)).astype(np.float32)
    if height < size:  # JAX then sums in another order, which is exact for integers
        x, kernel = (4 * x).round(), (2 * kernel).round()
    padding = [(size // 2, size // 2)] * 2

    def plain(x, kernel):
        layout = ("NHWC", "HWIO", "NHWC")
        return jax.lax.conv_general_dilated(
            x, kernel, (stride, stride), padding, dimension_numbers=layout
        )

    def ours(x, kernel):
        return convolve(x, kernel, (stride, stride), padding)

    out, pull_back = jax.vjp(plain, x, kernel)
    our_out, our_pull_back = jax.vjp(ours, x, kernel)
    np.testing.assert_array_equal(our_out, out)
    gradient = rng.normal(size=out.shape).astype(np.float32)
    for found, wanted in zip(our_pull_back(gradient), pull_back(gradient), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=0, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("side", [8, 4, 2])
def test_no_convolution_in_a_loop_uses_a_layout_that_is_slow_on_cpu(side):
    """In a loop, XLA runs all layouts but b01f_01io->b01f with generic code that is 40 times slower."""
    block = PreActBlock(features=4, stride=2)
    x = jnp.zeros((2, side, side, 3))
    variables = block.init(jax.random.key(0), x, train=True)

    def loss(params):
        out, _ = block.apply({**variables, "params": params}, x, train=True, mutable=["batch_stats"])
        return jnp.sum(jnp.square(out))

    @jax.jit
    def train(params):
        return jax.lax.fori_loop(
            0, 3, lambda _, p: jax.tree.map(jnp.subtract, p, jax.grad(loss)(p)), params
        )

    program = train.lower(variables["params"]).compile().as_text()
    assert program is not None
    orders = re.findall(r"dim_labels=(\w+->\w+)", program)
    assert len(orders) >= 8
    assert set(orders) == {"b01f_01io->b01f"}
