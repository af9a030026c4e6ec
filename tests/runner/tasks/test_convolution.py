"""The CPU convolution has JAX's gradients, and stays fast inside a loop."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossip_jax.runner.tasks.images.convolution import convolve
from gossip_jax.runner.tasks.images.models import PreActBlock
from tests.support.hlo import AS_IN_USE


@pytest.mark.slow_but_one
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
    np.testing.assert_allclose(our_out, out, rtol=0, atol=1e-6 if size == 1 else 0)
    gradient = rng.normal(size=out.shape).astype(np.float32)
    for found, wanted in zip(our_pull_back(gradient), pull_back(gradient), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=0, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "features", "stride"),
    [((7, 27, 30, 64), 96, 1), ((9, 4, 4, 512), 512, 1), ((5, 31, 28, 64), 128, 2)],
)
def test_large_layers_multiply_less_and_agree_with_float64(shape, features, stride, rng):
    x, kernel = rng.normal(size=shape), rng.normal(size=(3, 3, shape[-1], features))
    cotangent = rng.normal(size=(*x[:, ::stride, ::stride].shape[:3], features))

    def results(x, kernel, cotangent):
        out, pull_back = jax.vjp(lambda *a: convolve(*a, (stride,) * 2, [(1, 1)] * 2), x, kernel)
        return out, *pull_back(cotangent)

    padded = np.pad(x, [(0, 0), (1, 1), (1, 1), (0, 0)])
    out, of_padded, of_kernel = np.zeros_like(cotangent), np.zeros_like(padded), np.zeros_like(kernel)
    for i, j in np.ndindex(3, 3):
        window = np.s_[:, i : i + shape[1] : stride, j : j + shape[2] : stride]
        out += np.tensordot(padded[window], kernel[i, j], 1)
        of_padded[window] += np.tensordot(cotangent, kernel[i, j].T, 1)
        of_kernel[i, j] = np.tensordot(padded[window], cotangent, [[0, 1, 2]] * 2)
    arguments = [one.astype(np.float32) for one in (x, kernel, cotangent)]
    lowered = jax.jit(results).lower(*arguments)
    assert "convolution" not in lowered.as_text()
    expected = out, of_padded[:, 1:-1, 1:-1], of_kernel
    for found, wanted in zip(lowered.compile(AS_IN_USE)(*arguments), expected, strict=True):
        assert np.linalg.norm(found - wanted) < 1e-5 * np.linalg.norm(wanted)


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
    assert len(orders) >= 6  # three for each 3 x 3 layer; the shortcut is a matrix product
    assert set(orders) == {"b01f_01io->b01f"}
