"""Byte-level language modelling: a small transformer predicts the next byte in windows of a text.

A *window* is one example, of `context` bytes and the byte that follows them. A *block* is a series of
consecutive windows, which all go into the same split.
"""

import dataclasses
import hashlib
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax.runner.tasks.data import Dataset, checksum, take
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.spec import Learner, Reader, TaskSpec
from gossip_jax.runner.tasks.text import corpus
from gossip_jax.runner.tasks.text.corpus import Corpus
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.flag_names import flag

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
_SAMPLE_BYTES = 300  # the length of a generated text
_TEMPERATURE = 0.8  # divides the logits when that text is sampled

NUM_PARTS = 10
"""A text has this many parts of equal length, which serve as classes for non-IID shards."""

_BLOCK = 32  # windows per block
# If a number of bytes is given, the training windows are cut to a multiple of this, so that 1 to 6, 8,
# 10, 12, 15 or 16 workers get equal shards.
_MULTIPLE = 240
_MAX_SCORED = 256  # windows held out of the text for validation, and for the test


def language(
    dataset: Dataset, context: int, layers: int, features: int, dtype: str = "float32"
) -> Learner:
    """Returns the initialisation, loss, metrics and sampler of a transformer.

    Args:
      dataset: unused, since the vocabulary is always the 256 bytes.
      context: the context length, in bytes.
      layers: the number of transformer layers.
      features: the embedding size.
      dtype: the dtype of the matrix products in training.
    """
    from gossip_jax.runner.tasks.text.transformer import Transformer  # Flax is slow to import

    model = Transformer(layers, features, context)

    def init(key: Array) -> tuple[Any, Any]:
        return model.init(key, jnp.zeros((1, context), jnp.uint8))["params"], {}

    def losses(model: Transformer, params: Any, batch: Windows) -> Array:
        """The mean loss of each window, float32 [B]."""
        logits: Any = model.apply({"params": params}, batch.text[:, :-1])
        targets = batch.text[:, 1:].astype(jnp.int32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=1)

    def loss(params: Any, model_state: Any, batch: Windows, key: Array) -> tuple[Array, Any]:
        return losses(model.clone(dtype=dtype), params, batch).mean(), (model_state, {})

    def score(params: Any, model_state: Any, examples: Windows) -> dict[str, Array]:
        total = losses(model, params, examples).sum()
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
        max_bytes = most_bytes(context) if text_bytes is None else None
        text = corpus.from_path(text_file, text_encoding, text_field, reader, max_bytes)
    return to_dataset(text, text_bytes, context)


def _load_shakespeare(data_dir: Path | None, text_bytes: int, context: int) -> Dataset:
    return to_dataset(corpus.tiny_shakespeare(data_dir), text_bytes, context)


_SHAKESPEARE = TaskSpec(
    name="tiny_shakespeare",
    metrics=(LOSS, BITS),
    models=("transformer",),
    load=_load_shakespeare,
    make=language,
    options=("context", "layers", "features", "dtype"),
    reads=("text_bytes", "context"),
    labels=lambda examples: examples.part,
    defaults={
        "optimizer": "adamw",
        "learning_rate": 0.003,
        "schedule": "cosine",
        "warmup": 20,
        "clip": 1.0,
    },
)
_TEXT_READS = ("text_file", "text_encoding", "text_field", "reader", *_SHAKESPEARE.reads)

TASKS = (
    dataclasses.replace(
        _SHAKESPEARE, name="text", load=_load_text, reads=_TEXT_READS, uses_data_dir=False
    ),
    _SHAKESPEARE,
)
"""A user's text (by default, the source of Python's standard library), and Shakespeare."""


class Windows(NamedTuple):
    """Pieces of a text, and the part of the text that each comes from."""

    text: Any  # uint8 [n, context + 1]: inputs are [:, :-1], targets are [:, 1:]
    part: Any  # int32 [n]


def most_bytes(context: int) -> int:
    """Returns how many bytes of a text fit in memory."""
    # A window takes its bytes and a few indices, and splitting and sharding make copies.
    num_blocks = int(memory.host_limit() / 4) // (_BLOCK * (context + 16))
    return num_blocks * _BLOCK * context


def to_dataset(corpus: Corpus, num_bytes: int | None, context: int) -> Dataset:
    """Cuts windows from blocks that are spread evenly over a text.

    Unless the text comes with held-out texts, one of every twenty blocks is for validation and one for
    testing. A long text that is used whole holds out a smaller share. The training windows come in a
    fixed random order.

    Args:
      corpus: the text.
      num_bytes: how many bytes to use, or None for all; a shorter text is used whole.
      context: the context length, in bytes.

    Raises:
      ValueError: a text is too short, or the used part does not fit in memory.
    """
    block_bytes = context * _BLOCK
    num_blocks = (corpus.size - 1) // block_bytes
    num_used_blocks = num_blocks if num_bytes is None else min(num_blocks, num_bytes // block_bytes)
    if num_used_blocks < 20:
        limit = ""
        if num_used_blocks < num_blocks:
            limit = f", of which {flag('text_bytes')} {num_bytes or 0:,} may be used"
        raise ValueError(
            f"{corpus.name} has {corpus.size:,} bytes{limit}: with {flag('context', context)}, at "
            f"least {20 * block_bytes + 1:,} are needed"
        )
    max_bytes = most_bytes(context)
    if num_used_blocks * block_bytes > max_bytes:
        raise ValueError(
            f"{flag('text_bytes')} must be at most {max_bytes:,} to fit in memory; got "
            f"{num_bytes or corpus.size:,}"
        )
    blocks = np.linspace(0, num_blocks - 1, num_used_blocks).astype(int)
    content = corpus.pieces(blocks * block_bytes, block_bytes + 1)
    # uint8 [used blocks, _BLOCK, context + 1]. A window's last byte is the first of the next window.
    windows = np.lib.stride_tricks.sliding_window_view(content, context + 1, axis=1)[:, ::context]
    indices = np.arange(num_used_blocks * _BLOCK).reshape(num_used_blocks, _BLOCK)
    # Of every `period` blocks, one is for validation and one for testing. A whole text may be
    # large, so it holds out a smaller share if that still fills both sets.
    period = max(num_used_blocks // _MAX_SCORED, 20) if num_bytes is None else 20
    phase = np.arange(num_used_blocks) % period  # the position of each block within its period
    validation_phase = period // 4
    test_phase = 3 * period // 4
    train = indices if corpus.held_out else indices[~np.isin(phase, (validation_phase, test_phase))]
    train = np.random.default_rng(0).permutation(train.ravel())
    if num_bytes is not None:
        train = train[: len(train) // _MULTIPLE * _MULTIPLE]

    def cut(chosen: np.ndarray) -> Windows:
        """Returns the windows with these indices [n], which count through the used blocks."""
        block, window_in_block = np.divmod(chosen, _BLOCK)
        part = (blocks[block] * _BLOCK + window_in_block) * NUM_PARTS // (num_blocks * _BLOCK)
        return Windows(windows[block, window_in_block], part.astype(np.int32))

    digest = corpus.sha256 or hashlib.sha256(content.data).hexdigest()
    if corpus.held_out:
        validation, test = _held_out(corpus.held_out, context)
        digest += " " + checksum((validation.text, test.text))
    else:
        validation = cut(_thinned(indices[phase == validation_phase].ravel()))
        test = cut(_thinned(indices[phase == test_phase].ravel()))
    about = {"text": corpus.name, "bytes": corpus.size, "sha256": digest}
    return Dataset(cut(train), test, len(validation.text), validation=validation, about=about)


def _held_out(texts: Sequence[Corpus], context: int) -> list[Windows]:
    """Returns all windows of a validation and a test text.

    If there is one text, or both are equal, its windows alternate between validation and test.
    """
    windows = []
    for text in texts:
        num_windows = (text.size - 1) // context
        if num_windows < 2:
            raise ValueError(
                f"{text.name} has {text.size:,} bytes: with {flag('context', context)}, at least "
                f"{2 * context + 1:,} are needed"
            )
        numbers = np.arange(num_windows)
        part = (numbers * NUM_PARTS // num_windows).astype(np.int32)
        windows.append(Windows(text.pieces(numbers * context, context + 1), part))
    if np.array_equal(windows[0].text, windows[-1].text):
        return [take(windows[0], slice(start, None, 2)) for start in (0, 1)]
    return windows


def _thinned(indices: np.ndarray) -> np.ndarray:
    """Returns at most `_MAX_SCORED` of the indices, evenly spaced."""
    return indices[np.linspace(0, len(indices) - 1, min(len(indices), _MAX_SCORED)).astype(int)]
