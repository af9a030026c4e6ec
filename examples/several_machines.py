"""A worker on each machine: JAX_NUM_CPU_DEVICES=2 python examples/several_machines.py

Without arguments it runs on one machine. For several, start it on each with three arguments: the first
machine's HOST:PORT, the number of machines, and this machine's rank, from 0. (On CPUs, use one device
per
process: with more, jax 0.10 can hang.) Each machine reads its own data, and is data-parallel over its
devices. Between machines there is only gossip.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import gossip_jax as gj

if len(sys.argv) > 1:  # before any other use of JAX
    jax.distributed.initialize(
        sys.argv[1],
        int(sys.argv[2]),
        int(sys.argv[3]),
        cluster_detection_method="deactivate",  # or SLURM and Open MPI give each process one GPU
    )

MACHINES = jax.process_count()
mesh = Mesh(np.array(jax.devices()).reshape(MACHINES, -1), ("workers", "data"))
workers = gj.place(mesh=mesh)
batch_sharding = NamedSharding(mesh, PartitionSpec("workers", "data"))
optimizer = gj.decentralise(
    optax.adam(0.01), gj.elastic_gossip(alpha=0.5), gj.uniform_peers(MACHINES, p=1 / 8)
)


def loss(params, x):
    """Mean squared error."""
    hidden = jnp.tanh(x * params["in"] + params["bias"])
    return jnp.mean((hidden @ params["out"] - jnp.sin(x[:, 0])) ** 2)


def step(params, opt_state, x):
    """One step of one worker."""
    value, grads = jax.value_and_grad(loss)(params, x)
    updates, opt_state = optimizer.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, value


def init(key):
    """The initial parameters, equal on all machines."""
    keys = jax.random.split(key)
    first, last = jax.random.normal(keys[0], (32,)), jax.random.normal(keys[1], (32,)) / 6
    return {"in": first, "bias": jnp.zeros(32), "out": last}


# Sharded over a machine's devices, so each sends its shard. If replicated, each would send everything.
sharding = NamedSharding(mesh, PartitionSpec("data"))
params = jax.jit(init, out_shardings=sharding)(jax.random.key(0))
params, opt_state = workers.replicate((params, optimizer.init(params)))
train_step = workers.map(step, donate_argnums=(0, 1))
data = np.random.default_rng(jax.process_index())
for _ in range(300):
    x = data.uniform(-3, 3, (64, 1)).astype(np.float32)  # this machine's local batch
    x = jax.make_array_from_process_local_data(batch_sharding, x[None])
    params, opt_state, _ = train_step(params, opt_state, x)
    jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them
mean = jax.device_get(gj.metrics.mean_replica(params))
print(f"loss of the mean replica: {loss(mean, jnp.linspace(-3, 3, 100)[:, None]):.4f}")
