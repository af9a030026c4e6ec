"""Byte-level language modelling: predict the next byte of a text."""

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
from gossip_jax.runner.tasks.spec import Learner, Reader, TaskSpec
from gossip_jax.runner.tasks.text import corpus, windows
from gossip_jax.runner.tasks.text.transformer import Transformer
from gossip_jax.runner.tasks.text.windows import Windows

LOSS = Metric(
    name="loss",
    label="loss (nats a byte)",
    is_higher_better=False,
    is_mean=True,
    format=".4f",
    report_format=".4f",
)
BITS = dataclasses.replace(LOSS, name="bits_per_byte", label="bits per byte")

_EVAL_BATCH_SIZE = 32
_SAMPLE_BYTES = 300
_TEMPERATURE = 0.8


def language(dataset: Dataset, context: int, layers: int, features: int) -> Learner:
    """Returns the initialisation, loss, metrics and sampler of a transformer.

    Args:
      dataset: unused, since the vocabulary is always the 256 bytes.
      context: the context length, in bytes.
      layers: the number of blocks.
      features: the embedding size.
    """
    model = Transformer(layers, features, context)

    def init(key: Array) -> tuple[Any, Any]:
        return model.init(key, jnp.zeros((1, context), jnp.uint8))["params"], {}

    def losses(params: Any, batch: Windows) -> Array:
        """The mean loss of each window, float32 [B]."""
        logits: Any = model.apply({"params": params}, batch.text[:, :-1])
        targets = batch.text[:, 1:].astype(jnp.int32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=1)

    def loss(params: Any, model_state: Any, batch: Windows, key: Array) -> tuple[Array, Any]:
        return losses(params, batch).mean(), model_state

    def score(params: Any, model_state: Any, examples: Windows) -> dict[str, Array]:
        total = losses(params, examples).sum()
        return {LOSS.name: total, BITS.name: total / math.log(2)}

    def sample(params: Any, model_state: Any, key: Array) -> Array:
        def step(window: Array, key: Array) -> tuple[Array, Array]:
            logits: Any = model.apply({"params": params}, window[None])
            byte = jax.random.categorical(key, logits[0, -1] / _TEMPERATURE).astype(jnp.uint8)
            return jnp.append(window[1:], byte), byte

        prompt = jnp.full(context, ord("\n"), jnp.uint8)
        return jax.lax.scan(step, prompt, jax.random.split(key, _SAMPLE_BYTES))[1]

    return Learner(init, loss, score, jax.jit(sample), eval_batch_size=_EVAL_BATCH_SIZE)


def _load_text(
    data_dir: Path | None,
    text_file: Path | None,
    text_encoding: str | None,
    text_field: str | None,
    text_bytes: int | None,
    context: int,
    reader: int = Reader.WHOLE,
) -> Dataset:
    if text_file is None:
        text = corpus.standard_library()
    else:
        most = windows.most_bytes(context) if text_bytes is None else None
        text = corpus.from_path(text_file, text_encoding, text_field, reader, most)
    return windows.to_dataset(text, text_bytes, context)


def _load_shakespeare(data_dir: Path | None, text_bytes: int, context: int) -> Dataset:
    return windows.to_dataset(corpus.tiny_shakespeare(data_dir), text_bytes, context)


def _task(
    name: str, load: Callable[..., Dataset], reads: tuple[str, ...], uses_data_dir: bool
) -> TaskSpec:
    return TaskSpec(
        name=name,
        metrics=(LOSS, BITS),
        models=("transformer",),
        load=load,
        make=language,
        options=("context", "layers", "features"),
        reads=(*reads, "text_bytes", "context"),
        uses_data_dir=uses_data_dir,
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
    _task(
        "text",
        _load_text,
        ("text_file", "text_encoding", "text_field", "reader"),
        uses_data_dir=False,
    ),
    _task("tiny_shakespeare", _load_shakespeare, (), uses_data_dir=True),
)
"""A user's text (by default, the source of Python's standard library), and Shakespeare."""
