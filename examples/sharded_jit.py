"""Elastic Gossip in one jit with shardings: JAX_NUM_CPU_DEVICES=4 python examples/sharded_jit.py

Four workers fit a line. The replicas are stacked in arrays [W, ...], and XLA partitions the step. Only
the optimizer runs under shard_map, so that only communicating workers send anything.
"""

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import gossip_jax as gj

devices = (jax.devices() if jax.device_count() >= 4 else jax.devices("cpu"))[:4]  # GPUs, if enough
mesh = jax.make_mesh((4,), ("workers",), axis_types=(AxisType.Auto,), devices=devices)
by_worker = NamedSharding(mesh, PartitionSpec("workers"))
local = optax.sgd(0.05, momentum=0.5)
per_worker = gj.decentralise(local, gj.elastic_gossip(alpha=0.5), gj.uniform_peers(4, p=1 / 8))
optimizer = gj.stacked(per_worker, mesh=mesh)


def loss(params, x):
    """Mean squared error of one worker."""
    return jnp.mean((x @ params - x.sum(axis=1)) ** 2)


@jax.jit(donate_argnums=(0, 1))
def step(params, opt_state, x):
    """One step of all workers."""
    grads = jax.vmap(jax.grad(loss))(params, x)
    updates, opt_state = optimizer.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


params = jax.device_put(jnp.zeros((4, 3)), by_worker)
opt_state = jax.jit(optimizer.init, out_shardings=by_worker)(params)  # never all on one device
for t in range(50):
    x = jax.device_put(jax.random.normal(jax.random.key(t), (4, 8, 3)), by_worker)
    params, opt_state = step(params, opt_state, x)
    jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them
x = jax.random.normal(jax.random.key(0), (100, 3))
print(f"loss of the mean replica: {loss(gj.metrics.mean_replica(params), x):.4f}")
