"""The thesis's MNIST experiment, in plain JAX: python examples/thesis_mnist.py --data-dir DIR

Each worker has its own replica of the MLP and its own shard of the data. Random pairs of
workers exchange their parameters by Elastic Gossip. DIR holds MNIST's four IDX files, or the folder
mnist that tensorflow-datasets has prepared in the format array_record. Nothing is downloaded.
"""

import argparse
import gzip
import time
from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax

from gossip_jax.functional import draw_pairing, elastic_exchange

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--data-dir", type=Path, required=True, metavar="DIR")
parser.add_argument("--workers", type=int, default=4, help="a divisor of 128 (default: 4)")
parser.add_argument("--p", type=float, default=1 / 32, help="communication probability (default: 1/32)")
parser.add_argument("--alpha", type=float, default=0.5, help="moving rate (default: 0.5)")
parser.add_argument("--epochs", type=int, default=100, help="(default: 100)")
parser.add_argument("--seed", type=int, default=0, help="(default: 0)")
args = parser.parse_args()
W, BATCH_SIZE = args.workers, 128  # the batch of all workers together
if W < 1 or BATCH_SIZE % W or args.epochs < 1 or not (0 <= args.p <= 1 and 0 <= args.alpha <= 1):
    parser.error("--workers must divide 128, --epochs be positive, and --p and --alpha from 0 to 1")
jax.config.update("jax_num_cpu_devices", W)  # stand-ins, if there are no accelerators


def over_workers(function, in_axes=0):
    """Gives each worker a device. With fewer GPUs than workers, all share the first."""
    if jax.local_device_count() >= W:
        return jax.pmap(function, "workers", in_axes=in_axes)
    return jax.jit(jax.vmap(function, in_axes, axis_name="workers"))


def read_idx(name, header):
    """Returns the bytes after the header of an IDX file, which may be gzipped."""
    folders = args.data_dir, args.data_dir / "MNIST" / "raw"  # the second is torchvision's
    for file in (file for one in folders for file in sorted(one.glob(f"{name}*")) if file.is_file()):
        data = file.read_bytes()
        return np.frombuffer(gzip.decompress(data) if data[:2] == b"\x1f\x8b" else data, "u1")[header:]
    raise FileNotFoundError(f"it has neither mnist/*/dataset_info.json nor the IDX file {name}")


def read_mnist(split, fewest):
    """Returns uint8 images [N, 784] and labels [N], where N must be at least `fewest`."""
    if prepared := sorted(args.data_dir.glob("mnist/*/dataset_info.json")):
        import tensorflow_datasets as tfds

        source = tfds.builder_from_directory(prepared[-1].parent).as_data_source(split)
        examples = source.__getitems__(range(len(source)))
        images, labels = (np.array([one[name] for one in examples]) for name in ("image", "label"))
    else:
        prefix = "train" if split == "train" else "t10k"
        images, labels = read_idx(f"{prefix}-images", 16), read_idx(f"{prefix}-labels", 8)
    if len(labels) < fewest:
        raise ValueError(f"the {split} set has {len(labels)} images, and needs at least {fewest}")
    if wrong := set(labels.tolist()) - set(range(10)):
        raise ValueError(f"labels must be the digits 0 to 9, and the {split} set has {max(wrong)}")
    return images.reshape(len(labels), 784), labels.astype(np.int32)


def dense(x, features):
    """A layer with the thesis's initial values: He-normal weights, and biases within ±1/√fan_in."""
    bound, he = x.shape[-1] ** -0.5, nn.initializers.variance_scaling(2, "fan_in", "normal")
    uniform = jax.tree_util.Partial(jax.random.uniform, minval=-bound, maxval=bound)
    return nn.Dense(features, kernel_init=he, bias_init=uniform)(x)


class MLP(nn.Module):
    """Three hidden layers of 1,024 units, with dropout."""

    @nn.compact
    def __call__(self, images, train=False):
        """Maps images to logits."""
        x = nn.Dropout(0.2, deterministic=not train)((images.astype(float) / 255 - 0.1307) / 0.3081)
        for _ in range(3):
            x = nn.Dropout(0.5, deterministic=not train)(nn.relu(dense(x, 1024)))
        return dense(x, 10)


model, optimizer = MLP(), optax.sgd(0.001, momentum=0.99, nesterov=True)
init_key, dropout_key, rounds_key = jax.random.split(jax.random.key(args.seed), 3)


def gradient(params, images, labels, step):
    """The gradient of the cross-entropy on one worker's batch. Each worker has its own dropout."""
    key = jax.random.fold_in(jax.random.fold_in(dropout_key, step), jax.lax.axis_index("workers"))

    def loss(params):
        logits = model.apply(params, images, train=True, rngs={"dropout": key})
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return jax.grad(loss)(params)


def train_step(params, opt_state, images, labels, step):
    """One step of one worker. All workers draw the pairs from the same key."""
    grads = gradient(params, images, labels, step)
    updates, opt_state = optimizer.update(grads, opt_state, params)
    partner, active = draw_pairing(jax.random.fold_in(rounds_key, step), W, args.p)
    params = elastic_exchange(params, partner, active, args.alpha)
    return optax.apply_updates(params, updates), opt_state


def train_epoch(state, images, labels, batches, steps):
    """One worker's epoch as one compiled loop. `batches` holds indices into its shard, [T, 128 / W]."""
    batches = images[batches], labels[batches], steps
    return jax.lax.scan(lambda state, batch: (train_step(*state, *batch), None), state, batches)[0]


def accuracy(params, images, labels):
    """The accuracy of one replica."""
    return (model.apply(params, images).argmax(axis=1) == labels).mean()


try:
    (images, labels), test = read_mnist("train", BATCH_SIZE), jax.device_put(read_mnist("test", 1))
except Exception as error:  # gzip, NumPy and tensorflow-datasets raise many kinds
    parser.exit(1, f"cannot read MNIST from {args.data_dir}: {error}\n")
all_workers = over_workers(train_epoch, in_axes=(0, 0, 0, 0, None))
rng, T = np.random.default_rng(args.seed), min(51_200, len(labels)) // BATCH_SIZE  # steps an epoch
used = rng.permutation(len(labels))[: T * BATCH_SIZE].reshape(W, -1)  # the thesis holds out 8,800
shards = over_workers(lambda *shard: shard)(images[used], labels[used])  # they stay on the devices
params = over_workers(lambda images: model.init(init_key, images[:1]))(shards[0])  # all start equal
state = params, over_workers(optimizer.init)(params)
for epoch in range(args.epochs):
    order, start = rng.permuted(np.indices(used.shape)[1], axis=1), time.perf_counter()
    state = all_workers(state, *shards, order.reshape(W, T, -1), epoch * T + np.arange(1, T + 1))
    replicas, milliseconds = jax.device_get(state[0]), (time.perf_counter() - start) / T * 1e3
    first, mean = (jax.tree.map(pick, replicas) for pick in (lambda x: x[0], lambda x: x.mean(axis=0)))
    scores = f"worker 0 {accuracy(first, *test):.4f}, mean replica {accuracy(mean, *test):.4f}"
    print(f"epoch {epoch + 1}, {milliseconds:.0f} ms a step, test accuracy: {scores}", flush=True)
