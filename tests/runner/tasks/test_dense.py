"""A dense layer on CPU: JAX's gradients, with a large kernel on the side where it is faster."""

import re

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner.tasks.images.dense import multiply
from gossip_jax.runner.tasks.images.models import MLP


def test_the_gradients_of_multiply_are_those_that_jax_derives(rng):
    """With small integers, whose sums are exact in any order."""
    shapes = (2, 5, 784), (2, 784, 1024), (2, 5, 1024)
    arguments = [rng.integers(-8, 8, shape).astype(np.float32) for shape in shapes]

    def with_gradients(product):
        def of_worker(x, kernel, gradient):
            out, pull_back = jax.vjp(product, x, kernel)
            return out, *pull_back(gradient)

        return jax.jit(jax.vmap(of_worker))(*arguments)

    for found, wanted in zip(with_gradients(multiply), with_gradients(jnp.matmul), strict=True):
        np.testing.assert_array_equal(found, wanted)


def test_the_hidden_kernels_of_the_mlp_stay_on_the_left_in_the_compiled_gradient():
    model, images = MLP(num_classes=10), jnp.zeros((32, 784))
    variables = jax.eval_shape(lambda: model.init(jax.random.key(0), images, train=False))

    def loss(variables, images):
        return jnp.asarray(model.apply(variables, images, train=False)).sum()

    program = jax.jit(jax.grad(loss)).lower(variables, images).compile().as_text()
    assert program is not None
    assert len(re.findall(r"f32\[1024,32\]\S* dot\(", program)) == 2
