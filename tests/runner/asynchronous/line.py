"""A task that fits a line, small enough to compile at once: `--task line.py:task`."""

import jax.numpy as jnp
import numpy as np

from gossip_jax.runner import Dataset, Task


def task(frozen: bool = False) -> Task:
    x = np.random.default_rng(0).normal(size=(480, 2)).astype(np.float32)
    y = x @ np.float32([3, -1]) + 2

    def loss(params, batch, frozen=None):
        offset = 2 if frozen is None else frozen["offset"]
        return jnp.mean((batch[0] @ params["w"] + offset - batch[1]) ** 2)

    return Task(
        data=Dataset(train=(x[:400], y[:400]), test=(x[400:], y[400:])),
        init=lambda key: {"w": jnp.zeros(2)},
        loss=loss,
        frozen=(lambda: {"offset": np.float32(2)}) if frozen else None,
        defaults={"learning_rate": 0.01, "momentum": 0.5},
    )
