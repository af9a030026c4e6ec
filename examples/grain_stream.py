"""Elastic Gossip fed by a grain pipeline: JAX_NUM_CPU_DEVICES=4 python examples/grain_stream.py

Examples are generated, shuffled and batched on demand, and each batch is split among four workers. The
iterator's state is a small dictionary, which can be saved with a checkpoint.
"""

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax

import gossip_jax as gj

WORKERS, BATCH, STEPS = 4, 32, 400  # BATCH is the global batch size


def example(index, rng: np.random.Generator):
    """A random input, and the target curve's value there."""
    del index
    x = rng.uniform(-1, 1, 1).astype(np.float32)
    return {"x": x, "y": np.sin(3 * x)}


pipeline = (
    grain.MapDataset.range(10_000)
    .seed(0)
    .shuffle()
    .random_map(example)
    .repeat()
    .batch(BATCH, drop_remainder=True)
    .to_iter_dataset()
)

schedule = gj.uniform_peers(WORKERS, p=1 / 8)
optimizer = gj.decentralise(optax.adam(0.01), gj.elastic_gossip(alpha=0.5), schedule)
workers = gj.place(WORKERS)


def predict(params, x):
    """An MLP with one hidden layer."""
    return jnp.tanh(x @ params["in"] + params["bias"]) @ params["out"]


def loss(params, batch):
    """The mean squared error."""
    return jnp.mean((predict(params, batch["x"]) - batch["y"]) ** 2)


def step(params, state, batch):
    """One step of one worker, on its part of the batch."""
    gradient = jax.grad(loss)(params, batch)
    return gj.apply_gradients(optimizer, gradient, state, params)


train = workers.map(step, donate_argnums=(0, 1))
first, second = jax.random.split(jax.random.key(0))
params = {
    "in": jax.random.normal(first, (1, 32)),
    "bias": jnp.zeros((1, 32)),
    "out": jax.random.normal(second, (32, 1)) / 32**0.5,
}
params, state = workers.replicate((params, optimizer.init(params)))
batches = iter(pipeline)
for _ in range(STEPS // 2):
    params, state = train(params, state, workers.split(next(batches)))
    jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them
iterator_state = batches.get_state()  # to be saved beside params and state

batches = iter(pipeline)
batches.set_state(iterator_state)  # as after a restart
for _ in range(STEPS // 2):
    params, state = train(params, state, workers.split(next(batches)))
    jax.block_until_ready(params)  # CPU devices can hang if the loop runs far ahead of them

x = np.linspace(-1, 1, 200, dtype=np.float32)[:, None]
model = gj.metrics.mean_replica(params)
error = loss(jax.device_get(model), {"x": x, "y": np.sin(3 * x)})
print(f"mean squared error: {error:.4f}")
