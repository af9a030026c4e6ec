"""Saving and restoring replicas with orbax: JAX_NUM_CPU_DEVICES=4 python examples/orbax_checkpoint.py

The optimizer state holds the step count, from which the next round is drawn. So a run that is saved
and restored half-way ends exactly like an uninterrupted one.
"""

import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import orbax.checkpoint as ocp

import gossip_jax as gj

workers = gj.place(num_workers=4)
local = optax.sgd(0.05, momentum=0.5)
optimizer = gj.decentralise(local, gj.elastic_gossip(alpha=0.5), gj.uniform_peers(4, p=1 / 4))


def step(state, x):
    """One step of one worker."""
    params, opt_state = state
    grads = jax.grad(lambda w: jnp.mean((x @ w - x.sum(axis=1)) ** 2))(params)
    return gj.apply_gradients(optimizer, grads, opt_state, params)


def train(state, first, last):
    """Runs the steps from `first` up to `last`."""
    for t in range(first, last):
        x = workers.split(jax.random.normal(jax.random.key(t), (32, 3)))
        state = jax.block_until_ready(train_step(state, x))
    return state


train_step = workers.map(step)
params = jnp.zeros(3)
start = workers.replicate((params, optimizer.init(params)))
half = train(start, 0, 10)
with tempfile.TemporaryDirectory() as folder, ocp.StandardCheckpointer() as checkpointer:
    checkpointer.save(Path(folder) / "half", half)
    checkpointer.wait_until_finished()
    like = jax.tree.map(ocp.utils.to_shape_dtype_struct, half)
    restored = checkpointer.restore(Path(folder) / "half", like)
ends = train(half, 10, 20)[0], train(restored, 10, 20)[0]
print(f"difference after restoring: {jnp.abs(ends[0] - ends[1]).max():.4f}")
