"""GPT-2 small as a user's task: float32 weights, products in bfloat16, and cuDNN's attention."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jaxtyping import PyTree

from experiments.bench.one_gpu.workloads import CONTEXT, HEAD, LAYERS, VOCABULARY, WIDTH, WORKLOADS
from gossip_jax import runner

OPTIMIZER = optax.adamw(3e-4)


def init(key: Array) -> PyTree:
    """Returns the weights. The output embedding is that of the input."""
    block = {
        "attention_in": np.empty((WIDTH, 3 * WIDTH), np.float32),
        "attention_out": np.empty((WIDTH, WIDTH), np.float32),
        "up": np.empty((WIDTH, 4 * WIDTH), np.float32),
        "down": np.empty((4 * WIDTH, WIDTH), np.float32),
    }
    tokens, positions = (np.empty((rows, WIDTH), np.float32) for rows in (VOCABULARY, CONTEXT))
    shapes = {"tokens": tokens, "positions": positions, "blocks": [block] * LAYERS}
    return optax.tree.scale(0.02, optax.tree.random_like(key, shapes))


def loss(params: PyTree, tokens: Array) -> Array:
    """Returns the mean cross-entropy of sequences [B, CONTEXT + 1]."""
    params = optax.tree.cast(params, jnp.bfloat16)
    x = params["tokens"][tokens[:, :-1]] + params["positions"]
    for block in params["blocks"]:
        heads = (_normed(x) @ block["attention_in"]).reshape(*x.shape[:2], -1, HEAD)
        query, key, value = jnp.split(heads, 3, axis=2)
        attended = jax.nn.dot_product_attention(
            query, key, value, is_causal=True, implementation="cudnn"
        )
        x += attended.reshape(x.shape) @ block["attention_out"]
        x += jax.nn.gelu(_normed(x) @ block["up"]) @ block["down"]
    logits = (_normed(x) @ params["tokens"].T).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def _normed(x: Array) -> Array:
    return jax.nn.standardize(x.astype(jnp.float32)).astype(x.dtype)


def task() -> runner.Task:
    """Returns the model with random tokens."""
    tokens = np.random.default_rng(0).integers(0, VOCABULARY, (4096, CONTEXT + 1), np.int32)
    size = WORKLOADS["gpt"].validation
    data = runner.Dataset(tokens[2 * size :], tokens[:size], validation=tokens[size : 2 * size])
    return runner.Task(data=data, init=init, loss=loss, optimizer=OPTIMIZER)
