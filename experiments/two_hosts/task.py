"""A small language model: an MLP that predicts a byte from the 16 before it."""

from collections.abc import Sequence
from pydoc_data.topics import topics

import jax
import numpy as np
import optax
from jax import Array

from gossip_jax.runner import Dataset, Metric, Task
from gossip_jax.runner.tasks.text import corpus

_CONTEXT, _FEATURES, _BYTES, _HELD_OUT = 16, 24, 256, 4_000


def documentation() -> str:
    """Returns the paragraphs of Python's built-in help topics, each once."""
    parts = (part for _, topic in sorted(topics.items()) for part in topic.split("\n\n"))
    return "\n\n".join(dict.fromkeys(parts))


class _Windows:
    """Random pieces of a text for each worker. The held-out ones alternate between two workers."""

    def __init__(self, texts: Sequence[corpus.Corpus]):
        self._texts = texts
        ends = [np.linspace(0.9 * text.size, text.size - _CONTEXT - 1, _HELD_OUT) for text in texts]
        pieces = [
            text.pieces(at.astype(int), _CONTEXT + 1) for text, at in zip(texts, ends, strict=True)
        ]
        self.held_out = np.stack(pieces, axis=1).reshape(-1, _CONTEXT + 1)

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> np.ndarray:
        text, rng = self._texts[worker], np.random.default_rng([seed, worker, first_step])
        starts = rng.integers(int(0.9 * text.size) - _CONTEXT, size=(num_steps, batch_size))
        return text.pieces(starts, _CONTEXT + 1)


def task(width: int = 512, texts: int = 1) -> Task:
    """Returns the task on Python's source. With two texts, the second worker has its documentation."""
    source, prose = corpus.standard_library(), corpus.from_bytes("help", documentation().encode())
    windows = _Windows([source, source if texts == 1 else prose])

    def init(key: Array) -> list[Array]:
        shapes = (_BYTES, _FEATURES), (_CONTEXT * _FEATURES, width), (width, _BYTES)
        pairs = zip(jax.random.split(key, len(shapes)), shapes, strict=True)
        return [jax.random.normal(key, shape) / shape[0] ** 0.5 for key, shape in pairs]

    def loss(params: Sequence[Array], batch: Array) -> Array:
        (embedding, hidden, output), batch = params, batch.astype(np.int32)
        x = embedding[batch[:, :-1]].reshape(len(batch), -1)
        logits = jax.nn.relu(x @ hidden) @ output
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, -1]).mean()

    def score(params: Sequence[Array], batch: Array) -> dict[str, Array]:
        first, second = loss(params, batch[::2]), loss(params, batch[1::2])
        return {"loss": (first + second) / 2, "first": first, "second": second}

    return Task(
        data=Dataset(train=windows, validation=windows.held_out, test=windows.held_out),
        init=init,
        loss=loss,
        score=score,
        metrics=[Metric(name=name, is_higher_better=False) for name in ("loss", "first", "second")],
        defaults={"optimizer": "adamw", "learning_rate": 0.01, "schedule": "cosine", "warmup": 80},
    )
