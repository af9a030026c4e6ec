"""Cuts a text into the windows that a language model is trained, validated and tested on."""

import hashlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.runner.tasks.data import Dataset, checksum, take
from gossip_jax.runner.tasks.text.corpus import Corpus
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.spelling import flag

NUM_PARTS = 10
"""A text has this many parts of equal length, which serve as classes for non-IID shards."""

_BLOCK = 32  # consecutive windows that go into the same split
_MULTIPLE = 240  # of training windows, so that 1 to 6, 8, 10, 12, 15 or 16 workers get equal shards
_MAX_SCORED = 256  # windows held out of the text for validation, and for the test


class Windows(NamedTuple):
    """Pieces of a text, and the part of the text that each comes from."""

    text: Any  # uint8 [n, context + 1]: inputs are [:, :-1], targets are [:, 1:]
    part: Any  # int32 [n]


def most_bytes(context: int) -> int:
    """Returns how much of a text fits in memory."""
    # A window takes its bytes and a few indices, and splitting and sharding make copies.
    return int(memory.host_limit() / 4) // (_BLOCK * (context + 16)) * _BLOCK * context


def to_dataset(corpus: Corpus, num_bytes: int | None, context: int) -> Dataset:
    """Cuts windows from blocks that are spread evenly over a text.

    Unless the text has its own held-out texts, one of every twenty blocks is for validation and one for
    testing; of a long text that is used whole, fewer. The training windows come in a fixed random
    order.

    Args:
      corpus: the text.
      num_bytes: how many bytes to use, or None for all; a shorter text is used whole.
      context: the context length, in bytes.

    Raises:
      ValueError: a text is too short, or the used part does not fit in memory.
    """
    block_bytes = context * _BLOCK
    num_blocks = (corpus.size - 1) // block_bytes
    num_used = num_blocks if num_bytes is None else min(num_blocks, num_bytes // block_bytes)
    if num_used < 20:
        limited = (
            (f", of which {flag('text_bytes')} {num_bytes:,} may be used")
            if num_used < num_blocks
            else ""
        )
        raise ValueError(
            f"{corpus.name} has {corpus.size:,} bytes{limited}: with {flag('context', context)}, at "
            f"least {20 * block_bytes + 1:,} are needed"
        )
    if num_used * block_bytes > (most := most_bytes(context)):
        raise ValueError(
            f"{flag('text_bytes')} must be at most {most:,} to fit in memory; got "
            f"{num_bytes or corpus.size:,}"
        )
    blocks = np.linspace(0, num_blocks - 1, num_used).astype(int)
    content = corpus.pieces(blocks * block_bytes, block_bytes + 1)
    windows = np.lib.stride_tricks.sliding_window_view(content, context + 1, axis=1)[:, ::context]
    indices = np.arange(num_used * _BLOCK).reshape(num_used, _BLOCK)
    period = max(num_used // _MAX_SCORED, 20) if num_bytes is None else 20
    turn, held_turns = np.arange(num_used) % period, (period // 4, 3 * period // 4)
    train = indices if corpus.held_out else indices[~np.isin(turn, held_turns)]
    train = np.random.default_rng(0).permutation(train.ravel())
    if num_bytes is not None:
        train = train[: len(train) // _MULTIPLE * _MULTIPLE]

    def cut(chosen: np.ndarray) -> Windows:
        block, within = np.divmod(chosen, _BLOCK)
        part = (blocks[block] * _BLOCK + within) * NUM_PARTS // (num_blocks * _BLOCK)
        return Windows(windows[block, within], part.astype(np.int32))

    digest = corpus.sha256 or hashlib.sha256(content.data).hexdigest()
    if corpus.held_out:
        validation, test = _held_out(corpus.held_out, context)
        digest += " " + checksum((validation.text, test.text))
    else:
        validation, test = (cut(_thinned(indices[turn == own].ravel())) for own in held_turns)
    about = {"text": corpus.name, "bytes": corpus.size, "sha256": digest}
    return Dataset(cut(train), test, len(validation.text), validation=validation, about=about)


def _held_out(texts: Sequence[Corpus], context: int) -> list[Windows]:
    """All windows of a validation and a test text. Those of a single one go to both in turn."""
    found = []
    for text in texts:
        if (count := (text.size - 1) // context) < 2:
            raise ValueError(
                f"{text.name} has {text.size:,} bytes: with {flag('context', context)}, at least "
                f"{2 * context + 1:,} are needed"
            )
        numbers = np.arange(count)
        part = (numbers * NUM_PARTS // count).astype(np.int32)
        found.append(Windows(text.pieces(numbers * context, context + 1), part))
    if np.array_equal(found[0].text, found[-1].text):
        return [take(found[0], slice(start, None, 2)) for start in (0, 1)]
    return found


def _thinned(indices: np.ndarray) -> np.ndarray:
    return indices[np.linspace(0, len(indices) - 1, min(len(indices), _MAX_SCORED)).astype(int)]
