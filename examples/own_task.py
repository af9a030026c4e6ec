"""Your own data, model and loss: gossip-jax train --task examples/own_task.py:regression"""

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner import Dataset, Task


def regression(hidden: int = 32) -> Task:  # set it with --task-args hidden=64
    """Fits an MLP to a sine."""
    x = np.random.default_rng(0).uniform(-3, 3, (5000, 1)).astype(np.float32)
    data = Dataset(train=(x[:4000], np.sin(x[:4000])), test=(x[4000:], np.sin(x[4000:])))

    def init(key):
        return {"hidden": jax.random.normal(key, (1, hidden)), "out": jnp.zeros((hidden, 1))}

    def loss(params, batch):
        inputs, targets = batch
        return jnp.mean((jnp.tanh(inputs @ params["hidden"]) @ params["out"] - targets) ** 2)

    return Task(data=data, init=init, loss=loss, defaults={"optimizer": "adam", "learning_rate": 0.03})
