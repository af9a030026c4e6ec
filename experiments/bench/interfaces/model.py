"""The model, the data and the settings that the trainer and the plain script share."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

LAYERS_AND_WIDTH = {"small": (2, 32), "large": (6, 64)}
WORKERS, BATCH, EPOCHS, LEARNING_RATE, P = 4, 128, 4, 1e-3, 0.125

Examples = tuple[np.ndarray, np.ndarray]


def splits(size: str) -> tuple[Examples, Examples, Examples]:
    """Examples of a regression: ten batches for training, and two each for validation and test."""
    inputs = np.random.default_rng(0).standard_normal(
        (14 * BATCH, LAYERS_AND_WIDTH[size][1]), np.float32
    )
    train, validation, test = (
        (x, np.sin(x).mean(axis=1)) for x in np.split(inputs, [10 * BATCH, 12 * BATCH])
    )
    return train, validation, test


def init(size: str, key: Array) -> PyTree:
    """The parameters of a residual MLP."""
    layers, width = LAYERS_AND_WIDTH[size]
    kernels = jax.random.normal(key, (layers, width, width)) / width
    return [{"kernel": one, "bias": jnp.zeros(width), "scale": jnp.ones(width)} for one in kernels]


def loss(params: PyTree, batch: PyTree) -> Array:
    """The mean squared error."""
    x, target = batch
    for layer in params:
        x += jax.nn.gelu(jax.nn.standardize(x) * layer["scale"] @ layer["kernel"] + layer["bias"])
    return jnp.mean(jnp.square(x.mean(axis=1) - target))
