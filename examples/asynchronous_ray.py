"""Asynchronous gossip on a Ray cluster: python examples/asynchronous_ray.py

Run it on any node, at any time and as often as you like: each process is one worker of the same group.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossip_jax import asynchronous

optimizer = optax.adam(0.02)


def loss(params, x):
    """Mean squared error of a small network that fits a sine."""
    return jnp.mean((jnp.tanh(x @ params[0] + params[1]) @ params[2].T - jnp.sin(x)) ** 2)


@jax.jit
def step(params, opt_state, x):
    """An ordinary training step, which knows nothing of other workers."""
    updates, opt_state = optimizer.update(jax.grad(loss)(params, x), opt_state)
    return optax.apply_updates(params, updates), opt_state


params = list(np.random.default_rng(0).normal(0, 0.3, (3, 1, 32)).astype(np.float32))
peer = asynchronous.RayGroup("sine").join(params, p=1 / 8, alpha=0.5)
params = peer.fetch(default=params)  # a worker that joins late copies a live replica
opt_state = optimizer.init(params)
for x in np.random.default_rng().uniform(-3, 3, (10_000, 64, 1)):
    params, opt_state = step(params, opt_state, x)
    params = peer.exchange(params)  # never waits for another worker
params = peer.leave(params)
print(peer.stats)
print(f"loss of this replica: {loss(params, np.linspace(-3, 3, 100)[:, None]):.4f}")
