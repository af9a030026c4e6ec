# ---
# jupyter:
#   kernelspec: {display_name: Python 3, language: python, name: python3}
# ---

# %% [markdown]
# # Your own model with gossip in ten lines
#
# Four workers train a small classifier of handwritten digits, each on its own part of every batch.
# We begin with what you have anyway: data, a model and a loss.

# %%
import jax, jax.numpy as jnp, optax
from sklearn.datasets import load_digits

images, labels = load_digits(return_X_y=True)
images = jnp.asarray(images, jnp.float32) / 16
labels = jnp.asarray(labels)
train, test = slice(0, 1400), slice(1400, None)


def logits(params, image):
    hidden = jax.nn.relu(image @ params["in"] + params["b"])
    return hidden @ params["out"]


def loss(params, batch):
    image, label = batch
    return optax.softmax_cross_entropy_with_integer_labels(logits(params, image), label).mean()


keys = jax.random.split(jax.random.key(0))
params = {
    "in": 0.1 * jax.random.normal(keys[0], (64, 64)),
    "b": jnp.zeros(64),
    "out": 0.1 * jax.random.normal(keys[1], (64, 10)),
}

# %% [markdown]
# Now the ten lines. The optimizer gets a protocol. The training step is written for one worker, and
# runs on all four.

# %%
import gossip_jax as gj

draw = gj.uniform_peers(num_workers=4, p=1 / 16)
optimizer = gj.decentralise(optax.adam(2e-3), gj.elastic_gossip(alpha=0.5), draw=draw)


def step(params, opt_state, batch):
    updates, opt_state = optimizer.update(jax.grad(loss)(params, batch), opt_state, params)
    return optax.apply_updates(params, updates), opt_state


workers = gj.place(num_workers=4)
all_workers = workers.map(step)
params, opt_state = workers.replicate((params, optimizer.init(params)))

# %% [markdown]
# The loop divides each batch of 128 images among the workers.

# %%
distances = []
for t in range(400):
    chosen = jax.random.randint(jax.random.key(t), (128,), 0, 1400)
    batch = workers.split((images[chosen], labels[chosen]))
    params, opt_state = all_workers(params, opt_state, batch)
    distances.append(float(gj.metrics.consensus_distance(params)))


def accuracy(params):
    return (logits(params, images[test]).argmax(axis=1) == labels[test]).mean()


for worker, score in enumerate(jax.vmap(accuracy)(params)):
    print(f"worker {worker}: {score:.3f}")
print(f"mean replica: {accuracy(gj.metrics.mean_replica(params)):.3f}")

# %% [markdown]
# `mean_replica` is the model to export. And this is how much a worker sent, compared with All-reduce:

# %%
one = jax.tree.map(lambda leaf: leaf[0], params)
gossip = gj.traffic.expected_point_to_point(draw, one, num_updates=400).busiest
all_reduce = gj.traffic.expected_all_reduce(4, one, num_updates=400).busiest
print(f"{gossip / 1e6:.1f} MB instead of {all_reduce / 1e6:.1f} MB: {gossip / all_reduce:.1%}")

# %% [markdown]
# The replicas start out equal, drift apart as they learn, and are pulled together at each exchange:

# %%
import matplotlib.pyplot as plt

figure, axes = plt.subplots(figsize=(7, 3))
axes.plot(distances)
axes.set_xlabel("step")
axes.set_ylabel("consensus distance")
figure.tight_layout()
