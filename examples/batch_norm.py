"""Batch norm and dropout in flax linen: JAX_NUM_CPU_DEVICES=4 python examples/batch_norm.py

Four workers fit a curve. Each has its own batch statistics and its own dropout masks.
"""

from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
from flax.training import train_state

import gossip_jax as gj


class MLP(nn.Module):
    """One hidden layer, with batch norm and dropout."""

    @nn.compact
    def __call__(self, x, training=False):
        """Returns a number for each row of x."""
        x = nn.BatchNorm(use_running_average=not training, momentum=0.9)(nn.Dense(64)(x))
        x = nn.Dropout(0.05, deterministic=not training)(nn.tanh(x))
        return nn.Dense(1)(x)[:, 0]


class TrainState(train_state.TrainState):
    """Adds the running statistics, which workers do not exchange."""

    batch_stats: Any


def loss(params, state, x, key):
    """Mean squared error, and the new statistics."""
    variables = {"params": params, "batch_stats": state.batch_stats}
    y, new = state.apply_fn(variables, x, True, rngs={"dropout": key}, mutable=["batch_stats"])
    return jnp.mean((y - jnp.sin(x[:, 0])) ** 2), new["batch_stats"]


def step(state, x, key):
    """One step of one worker."""
    key = jax.random.fold_in(jax.random.fold_in(key, state.step), gj.worker_index())
    grads, batch_stats = jax.grad(loss, has_aux=True)(state.params, state, x, key)
    return state.apply_gradients(grads=grads, batch_stats=batch_stats)


workers = gj.place(num_workers=4)
local = optax.adam(0.01)
optimizer = gj.decentralise(local, gj.elastic_gossip(alpha=0.5), gj.uniform_peers(4, p=1 / 8))
model = MLP()
variables = model.init(jax.random.key(0), jnp.zeros((1, 1)))
state = workers.replicate(TrainState.create(apply_fn=model.apply, tx=optimizer, **variables))
train_step = workers.map(step, in_axes=(0, 0, None), donate_argnums=0)
for t in range(300):
    x = jax.random.uniform(jax.random.key(t), (256, 1), minval=-3, maxval=3)
    state = train_step(state, workers.split(x), jax.random.key(1))
    jax.block_until_ready(state)  # CPU devices can hang if the loop runs far ahead of them
params, batch_stats = jax.device_get(gj.metrics.mean_replica((state.params, state.batch_stats)))
x = jnp.linspace(-3, 3, 100)[:, None]
y = model.apply({"params": params, "batch_stats": batch_stats}, x)
print(f"loss of the mean replica: {jnp.mean((y - jnp.sin(x[:, 0])) ** 2):.4f}")
