"""Cuts a text into the windows that a language model is trained, validated and tested on."""

import hashlib
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.text.corpus import Corpus
from gossip_jax.runner.util import memory

NUM_PARTS = 10
"""A text has this many parts of equal length, which serve as classes for non-IID shards."""

_BLOCK = 32  # consecutive windows that go into the same split
_MULTIPLE = 240  # of training windows, so that 1 to 6, 8, 10, 12, 15 or 16 workers get equal shards
_MAX_SCORED = 256  # windows in the validation set, and in the test set


class Windows(NamedTuple):
    """Pieces of a text, and the part of the text that each comes from."""

    text: Any  # uint8 [n, context + 1]: inputs are [:, :-1], targets are [:, 1:]
    part: Any  # int32 [n]


def to_dataset(corpus: Corpus, num_bytes: int, context: int) -> Dataset:
    """Cuts windows from blocks that are spread evenly over a text.

    Of every twenty blocks, one is for validation and one for testing. The training windows come in a
    fixed random order.

    Args:
      corpus: the text.
      num_bytes: how many bytes to use; a shorter text is used whole.
      context: the context length, in bytes.

    Raises:
      ValueError: the text is too short, or the used part does not fit in memory.
    """
    block_bytes = context * _BLOCK
    num_blocks = (corpus.size - 1) // block_bytes
    num_used = min(num_blocks, num_bytes // block_bytes)
    if num_used < 20:
        raise ValueError(
            f"{corpus.name} has {corpus.size:,} bytes, of which --text-bytes {num_bytes:,} may be "
            f"used: with --context {context}, at least {20 * block_bytes + 1:,} are needed"
        )
    # A window takes its bytes and a few indices, and splitting and sharding make copies.
    if num_used > (most := int(memory.host_limit() / 4) // (_BLOCK * (context + 16))):
        raise ValueError(
            f"--text-bytes must be at most {most * block_bytes:,} to fit in memory; got {num_bytes:,}"
        )
    blocks = np.linspace(0, num_blocks - 1, num_used).astype(int)
    content = corpus.pieces(blocks * block_bytes, block_bytes + 1)
    windows = np.lib.stride_tricks.sliding_window_view(content, context + 1, axis=1)[:, ::context]
    indices = np.arange(num_used * _BLOCK).reshape(num_used, _BLOCK)
    turn = np.arange(num_used) % 20
    train = np.random.default_rng(0).permutation(indices[(turn != 5) & (turn != 15)].ravel())
    train = train[: len(train) // _MULTIPLE * _MULTIPLE]

    def cut(chosen: np.ndarray) -> Windows:
        block, within = np.divmod(chosen, _BLOCK)
        part = (blocks[block] * _BLOCK + within) * NUM_PARTS // (num_blocks * _BLOCK)
        return Windows(windows[block, within], part.astype(np.int32))

    validation, test = (_thinned(indices[turn == own].ravel()) for own in (5, 15))
    digest = corpus.sha256 or hashlib.sha256(content.data).hexdigest()
    about = {"text": corpus.name, "bytes": corpus.size, "sha256": digest}
    return Dataset(cut(train), cut(test), len(validation), validation=cut(validation), about=about)


def _thinned(indices: np.ndarray) -> np.ndarray:
    return indices[np.linspace(0, len(indices) - 1, min(len(indices), _MAX_SCORED)).astype(int)]
