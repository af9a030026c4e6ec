"""The race's tasks, as a user of `gossip-jax train --task` would write them."""

import functools
from collections.abc import Callable, Mapping
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.typing import ArrayLike

from experiments.race.data import (
    ADAM_BETAS,
    BLOCKS,
    CONTEXT,
    FILE,
    HEADS,
    MLP_LAYERS,
    MOMENTUM,
    WEIGHT_DECAY,
    Data,
    Examples,
)
from gossip_jax.runner import Dataset, Metric, Task

Params = Mapping[str, Array]


def task(file: str = FILE) -> Task:
    """Returns the classification of the file's images, or the prediction of its text."""
    data = Data.load(Path(file))
    name = "loss" if data.is_text else "accuracy"
    adamw = functools.partial(
        optax.adamw, b1=ADAM_BETAS[0], b2=ADAM_BETAS[1], weight_decay=WEIGHT_DECAY
    )
    return Task(
        data=Dataset(train=data, validation=data.validation, test=data.test),
        init=lambda key: jax.tree.map(jnp.asarray, data.params),
        loss=lambda params, batch: _loss(data, params, batch),
        score=lambda params, batch: {name: _score(data, params, batch)},
        metrics=[Metric(name=name, is_higher_better=not data.is_text)],
        optimizer=(lambda learning_rate: adamw(learning_rate)) if data.is_text else None,
        eval_batch_size=32 if data.is_text else 256,
        defaults={} if data.is_text else {"momentum": MOMENTUM},
    )


def scorer(data: Data, examples: Examples) -> Callable[[Mapping[str, ArrayLike]], float]:
    """Returns the function that scores a model, whichever program has trained it."""
    score = jax.jit(functools.partial(_score, data))
    return lambda params: float(score(params, examples))


def _score(data: Data, params: Params, batch: Examples) -> Array:
    if data.is_text:
        return _loss(data, params, batch)
    return jnp.mean(_mlp(data, params, batch.inputs).argmax(axis=-1) == batch.labels)


def _loss(data: Data, params: Params, batch: Examples) -> Array:
    logits = _transformer(params, batch.inputs) if data.is_text else _mlp(data, params, batch.inputs)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch.labels).mean()


def _mlp(data: Data, params: Params, pixels: np.ndarray) -> Array:
    x = (jnp.asarray(pixels, jnp.float32) - data.mean) / data.std
    for layer in range(MLP_LAYERS):
        kernel, bias = params[f"kernel{layer}"], params[f"bias{layer}"]
        x = (jax.nn.relu(x) if layer else x) @ kernel + bias[None]
    return x


def _transformer(params: Params, text: np.ndarray) -> Array:
    """A pre-norm transformer without biases or gains. Between its layers, each row is a position."""
    x = params["embedding"][text.astype(jnp.int32)] + params["positions"][None]
    x, is_visible = x.reshape(text.size, -1), np.tri(CONTEXT, dtype=bool)[None, None]
    for block in range(BLOCKS):
        heads = (jax.nn.standardize(x) @ params[f"qkv{block}"]).reshape(*text.shape, 3, HEADS, -1)
        queries, keys, values = heads.transpose(2, 0, 3, 1, 4)
        logits = queries @ keys.mT / keys.shape[-1] ** 0.5
        mixed = jax.nn.softmax(jnp.where(is_visible, logits, -jnp.inf)) @ values
        x = x + mixed.swapaxes(1, 2).reshape(x.shape) @ params[f"out{block}"]
        x = x + jax.nn.relu(jax.nn.standardize(x) @ params[f"up{block}"]) @ params[f"down{block}"]
    return (jax.nn.standardize(x) @ params["head"]).reshape(*text.shape, -1)
