"""Divides tokenised text into a training stream, a validation set and a test set."""

import functools
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.pretrained.stream import TokenStream
from gossip_jax.runner.tasks.pretrained.token_cache import Tokens


class Text(NamedTuple):
    """A tokenised text, and its path for messages."""

    path: Path
    tokens: Tokens


def split(text: Text, held_out: Text | None, context: int, eval_sequences: int) -> Dataset:
    """Returns the dataset, whose examples are int32 [context + 1].

    Args:
      text: the training text.
      held_out: a text for validation and test. Default: the end of `text`, at most a tenth of it.
      context: the tokens that are predicted in a sequence.
      eval_sequences: the largest size of the validation set, and of the test set.

    Raises:
      ValueError: a text is too short.
    """
    about = {"file": text.path.name, "tokens": len(text.tokens), "sha256": text.tokens.sha256}
    if held_out is None:
        total = _count(text, context, 3, "one batch and two held-out sequences")
        size = min(eval_sequences, max(total // 20, 1))
        num_train = total - 2 * size
        examples = text.tokens.sequences(np.arange(num_train, total), context)
    else:
        num_train = _count(text, context, 1, "one batch")
        total = _count(held_out, context, 2, "two held-out sequences")
        size = min(eval_sequences, total // 2)
        examples = held_out.tokens.sequences(np.arange(2 * size) * total // (2 * size), context)
        about["sha256"] = f"{text.tokens.sha256} {held_out.tokens.sha256}"
    train = TokenStream(functools.partial(text.tokens.sequences, context=context), num_train)
    return Dataset(train, test=examples[1::2], validation=examples[::2], about=about)


def _count(text: Text, context: int, least: int, needed: str) -> int:
    """The number of sequences; raises ValueError if there are fewer than `least`."""
    count = text.tokens.num_sequences(context)
    if count < least:
        raise ValueError(
            f"{text.path} is shorter than {needed}: it has {len(text.tokens):,} tokens, and a sequence "
            f"takes {context + 1:,}; use more text or a smaller --context"
        )
    return count
