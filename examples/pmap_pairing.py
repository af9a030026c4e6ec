"""Elastic Gossip under plain jax.pmap: JAX_NUM_CPU_DEVICES=4 python examples/pmap_pairing.py

Four stacked replicas fit a line, one on each device. Every step, workers are paired at random and
each flips a Bernoulli coin. If either worker of a pair comes up heads, the two swap their parameters by
ppermute inside the compiled step and move towards each other. Other workers send nothing.
"""

import functools

import jax
import jax.numpy as jnp
import optax

import gossip_jax as gj

NUM_WORKERS, P = 4, 1 / 4
devices = (jax.devices() if jax.device_count() >= 4 else jax.devices("cpu"))[:4]  # GPUs, if enough
optimizer = gj.decentralise(optax.sgd(0.05, momentum=0.5), gj.elastic_gossip(alpha=0.5))


def draw_round(key):
    """A random pairing with Bernoulli masks. `gj.pairing(NUM_WORKERS, P)` is the built-in version."""
    order_key, coin_key = jax.random.split(key)
    pairs = jax.random.permutation(order_key, NUM_WORKERS).reshape(-1, 2)
    partner = jnp.zeros(NUM_WORKERS, int).at[pairs].set(pairs[:, ::-1])
    initiates = jax.random.bernoulli(coin_key, P, (NUM_WORKERS,))
    return gj.Round(peer=jnp.where(initiates, partner, -1))


def loss(params, x):
    """Mean squared error of one worker."""
    return jnp.mean((x @ params - x.sum(axis=1)) ** 2)


# All workers get the same key (in_axes None), so they agree on the pairs without any message.
@functools.partial(jax.pmap, axis_name="workers", in_axes=(0, 0, 0, None), devices=devices)
def step(params, opt_state, x, key):
    """One step of one worker."""
    grads = jax.grad(loss)(params, x)
    updates, opt_state = optimizer.update(grads, opt_state, params, round=draw_round(key))
    return optax.apply_updates(params, updates), opt_state


params = jax.random.normal(jax.random.key(0), (NUM_WORKERS, 3))  # every replica starts elsewhere
opt_state = jax.pmap(optimizer.init, devices=devices)(params)
print(f"consensus distance before: {gj.metrics.consensus_distance(params):.4f}")
for t in range(1, 51):
    data_key, round_key = jax.random.split(jax.random.key(t))
    x = jax.random.normal(data_key, (NUM_WORKERS, 8, 3))
    params, opt_state = step(params, opt_state, x, round_key)
    jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them
print(f"consensus distance after: {gj.metrics.consensus_distance(params):.4f}")
x = jax.random.normal(jax.random.key(0), (100, 3))
print(f"loss of the mean replica: {loss(gj.metrics.mean_replica(params), x):.4f}")
