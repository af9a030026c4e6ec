"""Asynchronous gossip on threads: JAX_NUM_CPU_DEVICES=4 python examples/asynchronous_threads.py"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossip_jax import asynchronous

optimizer, group = optax.adam(0.02), asynchronous.LocalGroup()


def loss(params, x):
    """Mean squared error of a small network that fits a sine."""
    return jnp.mean((jnp.tanh(x @ params[0] + params[1]) @ params[2].T - jnp.sin(x)) ** 2)


@jax.jit
def step(params, opt_state, x):
    """An ordinary training step, which knows nothing of other workers."""
    updates, opt_state = optimizer.update(jax.grad(loss)(params, x), opt_state)
    return optax.apply_updates(params, updates), opt_state


def train(worker):
    """One worker's loop. It runs in its own thread, on its own device."""
    params = list(np.random.default_rng(0).normal(0, 0.3, (3, 1, 32)).astype(np.float32))
    opt_state, peer = optimizer.init(params), group.join(params, p=1 / 8, alpha=0.5)
    for x in np.random.default_rng(worker).uniform(-3, 3, (2000, 64, 1)):
        params, opt_state = step(params, opt_state, x)
        params = peer.exchange(params)  # never waits for another worker
    mean = peer.leave(params, mean=True)  # waits for the others' final replicas
    print(f"worker {worker}: {peer.stats.exchanges} exchanges\n", end="")
    return mean


mean, *_ = group.run(train)
print(f"loss of the mean replica: {loss(mean, np.linspace(-3, 3, 100)[:, None]):.4f}")
