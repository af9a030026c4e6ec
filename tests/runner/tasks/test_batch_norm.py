"""The CPU's batch norm equals Flax's."""

import flax.linen as nn
import jax
import numpy as np

from gossip_jax.runner.tasks.images.models import BatchNorm


def test_outputs_gradients_and_statistics_are_those_of_flax(rng):
    x, weights = rng.normal(2, 3, size=(2, 6, 5, 4, 3)).astype(np.float32)
    flax, key = nn.BatchNorm(use_running_average=False, momentum=0.9), jax.random.key(0)
    initial = flax.init(key, x)
    np.testing.assert_equal(*map(jax.device_get, (BatchNorm().init(key, x), initial)))
    variables = jax.tree.map(lambda leaf: leaf + rng.uniform(size=3).astype(np.float32), initial)

    def results(module):
        def loss(params, x):
            out, new = module.apply(variables | {"params": params}, x, mutable="batch_stats")
            return (out * weights).sum(), (out, new)

        return jax.tree.leaves(jax.jit(jax.grad(loss, (0, 1), has_aux=True))(variables["params"], x))

    for ours, theirs in zip(results(BatchNorm()), results(flax), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-5, atol=1e-5)
