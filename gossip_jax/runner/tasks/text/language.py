"""Language: to predict the next byte of a text."""

import dataclasses
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, TaskSpec
from gossip_jax.runner.tasks.text import corpus
from gossip_jax.runner.tasks.text.corpus import Windows
from gossip_jax.runner.tasks.text.transformer import Transformer

LOSS = Metric(
    name="loss",
    label="loss (nats a byte)",
    is_higher_better=False,
    is_mean=True,
    format=".4f",
    report_format=".4f",
)
BITS = dataclasses.replace(LOSS, name="bits_per_byte", label="bits per byte")

_SCORED_AT_ONCE = 32  # windows: bounds the memory
_WRITTEN = 300  # bytes of a sample
_TEMPERATURE = 0.8


def language(dataset: Dataset, context: int, layers: int, features: int) -> Learner:
    """The functions of a transformer that learns a text.

    Args:
      dataset: of `Windows`.
      context: bytes that a prediction may see.
      layers: of the transformer.
      features: of the transformer.
    """
    model = Transformer(layers, features, context)

    def init(key: Array) -> tuple[Any, Any]:
        return model.init(key, jnp.zeros((1, context), jnp.uint8))["params"], {}

    def losses(params: Any, windows: Windows) -> Array:
        """Of each window, the mean over its bytes: float32 [B]."""
        logits: Any = model.apply({"params": params}, windows.text[:, :-1])
        following = windows.text[:, 1:].astype(jnp.int32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, following).mean(axis=1)

    def loss(params: Any, model_state: Any, batch: Windows, key: Array) -> tuple[Array, Any]:
        return losses(params, batch).mean(), model_state

    def score(params: Any, model_state: Any, examples: Windows) -> dict[str, Array]:
        def of_one(window: Windows) -> Array:
            return losses(params, jax.tree.map(lambda leaf: leaf[None], window))[0]

        # A batch is divided among the workers, but each scores all windows: so many at once.
        total = jax.lax.map(of_one, examples, batch_size=_SCORED_AT_ONCE).sum()
        return {LOSS.name: total, BITS.name: total / math.log(2)}

    def write(params: Any, model_state: Any, key: Array) -> Array:
        def step(seen: Array, key: Array) -> tuple[Array, Array]:
            logits: Any = model.apply({"params": params}, seen[None])
            byte = jax.random.categorical(key, logits[0, -1] / _TEMPERATURE).astype(jnp.uint8)
            return jnp.append(seen[1:], byte), byte

        before = jnp.full(context, ord("\n"), jnp.uint8)
        return jax.lax.scan(step, before, jax.random.split(key, _WRITTEN))[1]

    return Learner(init, loss, score, jax.jit(write))


def _load(data_dir: Path | None, text_file: Path | None, text_bytes: int, context: int) -> Dataset:
    text = corpus.standard_library() if text_file is None else corpus.of_file(text_file)
    return corpus.windows_of(text, text_bytes, context)


def _load_shakespeare(data_dir: Path | None, text_bytes: int, context: int) -> Dataset:
    return corpus.windows_of(corpus.tiny_shakespeare(data_dir), text_bytes, context)


def _task(name: str, load: Callable[..., Dataset], reads: tuple[str, ...]) -> TaskSpec:
    return TaskSpec(
        name=name,
        metrics=(LOSS, BITS),
        models=("transformer",),
        load=load,
        make=language,
        options=("context", "layers", "features"),
        reads=reads,
        labels=lambda examples: examples.part,
        defaults={
            "optimizer": "adamw",
            "learning_rate": 0.003,
            "schedule": "cosine",
            "warmup": 20,
            "clip": 1.0,
        },
    )


TASKS = (
    _task("text", _load, ("text_file", "text_bytes", "context")),
    _task("tiny_shakespeare", _load_shakespeare, ("text_bytes", "context")),
)
"""The standard library's source or a file; and Shakespeare."""
