"""An NNX convolutional network: gossip-jax train --task examples/nnx_mnist.py:task --epochs 1"""
# ruff: noqa: D101, D102

import optax
from flax import nnx

from gossip_jax.runner import Metric, Task, load_dataset


class CNN(nnx.Module):
    def __init__(self, rngs):
        self.first = nnx.Conv(1, 16, (3, 3), strides=2, rngs=rngs)
        self.second = nnx.Conv(16, 32, (3, 3), strides=2, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(32, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(0.25, rngs=rngs)
        self.out = nnx.Linear(7 * 7 * 32, 10, rngs=rngs)

    def __call__(self, images):
        x = nnx.relu(self.norm(self.second(nnx.relu(self.first(images)))))
        return self.out(self.dropout(x.reshape(len(x), -1)))


task = Task.from_nnx(
    CNN,
    lambda model, xy: optax.softmax_cross_entropy_with_integer_labels(model(xy[0]), xy[1]).mean(),
    data=lambda data_dir=None: load_dataset("mnist", data_dir, download=data_dir is None),
    score=lambda model, xy: {"accuracy": (model(xy[0]).argmax(-1) == xy[1]).mean()},
    metrics=[Metric(name="accuracy", is_higher_better=True)],
    optimizer=optax.adamw(2e-3),
)
