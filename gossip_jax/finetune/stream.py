"""Training batches as a pure function of the step, so that a checkpoint needs no data position."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gossip_jax.finetune import passes
from gossip_jax.runner.util.spelling import flag

_FEISTEL_ROUNDS = 6


@dataclasses.dataclass(frozen=True)
class TokenStream:
    """Shuffled sequences of a tokenised text.

    Every worker cycles through all sequences, in an order that is shared and changes with each pass.
    The workers that have the same text start at equal distances in that order. They therefore
    see disjoint sequences until they have covered it together, and a worker with its own text sees
    all of it.

    Attributes:
      read: maps sequence numbers int [...] to a pytree of arrays [..., context + 1].
      num_sequences: how many there are.
      may_repeat: whether a batch may hold a sequence twice. Packing leaves few of a small file.
      texts: that of each worker. Default: all have this one.
    """

    read: Callable[[np.ndarray], Any]
    num_sequences: int
    may_repeat: bool = False
    texts: Sequence[passes.Text] = ()

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Any:
        """One worker's batches for consecutive steps, as arrays [num_steps, batch_size, context + 1].

        Steps are counted from 1.
        """
        self.require_batch(batch_size)
        size = self.num_sequences
        drawn = (first_step - 1) * batch_size + np.arange(num_steps * batch_size, dtype=np.int64)
        start = worker * size // num_workers
        if len(self.texts) == num_workers:
            start = passes.start(self.texts, worker, size)
        places = (drawn + start) % size
        return self.read(shuffle(places, size, seed, drawn // size).reshape(num_steps, batch_size))

    def num_examples(self, worker: int, num_workers: int) -> float:
        """The worker's part of the sequences, which it divides with the others that have this text."""
        has_own = len(self.texts) == num_workers
        return self.num_sequences / (self.texts.count(self.texts[worker]) if has_own else num_workers)

    def require_batch(self, batch_size: int) -> None:
        """Raises ValueError if there are fewer sequences than one worker's batch takes."""
        if self.num_sequences < batch_size and not self.may_repeat:
            raise ValueError(
                f"the text is shorter than one batch: it has {self.num_sequences} training sequences, "
                f"and a worker needs {batch_size}; use more text, or a smaller {flag('batch_size')} or "
                f"{flag('context')}"
            )


def shuffle(indices: np.ndarray, size: int, seed: int, passes: np.ndarray) -> np.ndarray:
    """Applies a pseudorandom permutation of range(size) without storing it.

    A Feistel network permutes the next power of four; results outside the range are permuted again
    (cycle walking). Unlike numpy's generators, this gives the same order in every version.

    Args:
      indices: int [n], in range(size).
      size: the number of items.
      seed: selects the permutations.
      passes: int [n]; each value has its own permutation.
    """
    half = ((size - 1).bit_length() + 1) // 2
    mask = 2**half - 1
    keys = _mix(_mix(np.full(len(indices), seed % 2**64, np.uint64)) + passes.astype(np.uint64))
    values = indices.astype(np.uint64)
    pending = np.arange(len(values))
    while pending.size:
        left, right = values[pending] >> half, values[pending] & mask
        for number in range(_FEISTEL_ROUNDS):
            left, right = right, left ^ (_mix(_mix(keys[pending] + number) + right) & mask)
        values[pending] = left << half | right
        pending = pending[values[pending] >= size]
    return values.astype(np.int64)


def _mix(x: np.ndarray) -> np.ndarray:
    """The SplitMix64 hash of uint64 values."""
    x = x + 0x9E3779B97F4A7C15
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9
    x = (x ^ x >> 27) * 0x94D049BB133111EB
    return x ^ x >> 31
