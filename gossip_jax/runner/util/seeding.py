"""NumPy's random generators for many consecutive seeds, at a fraction of the cost.

Hundreds of workers with small shards shuffle thousands of times between two validations. Most of that
time would go into hashing each seed, so this module hashes a block of seeds at once. It follows
`numpy.random.SeedSequence`, whose results NumPy keeps stable.
"""

import functools
import itertools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.random.bit_generator import ISeedSequence

from gossip_jax._base import limits

_BLOCK = 128  # seeds that are hashed together


def generator(seed: int, worker: int, number: int) -> np.random.Generator:
    """Returns `np.random.default_rng([seed, worker, number])`. All three must be below 2^32."""
    block, offset = divmod(number, _BLOCK)
    state = _states(seed, worker, block)[offset]
    return np.random.Generator(np.random.PCG64(_Hashed(state)))  # pyright: ignore[reportArgumentType]


@ISeedSequence.register
class _Hashed(NamedTuple):
    """A seed sequence that returns a state which was computed beforehand."""

    state: np.ndarray  # uint64 [4]

    def generate_state(self, n_words: int, dtype: type) -> np.ndarray:
        return self.state


@functools.lru_cache(maxsize=limits.MAX_WORKERS)
def _states(seed: int, worker: int, block: int) -> np.ndarray:
    """Returns uint64 [_BLOCK, 4]: the state that `SeedSequence` gives for each number of a block."""
    entropy = np.zeros((4, _BLOCK), np.uint32)
    entropy[0] = seed
    entropy[1] = worker
    entropy[2] = block * _BLOCK + np.arange(_BLOCK)

    # The constants and the shifts are those of `SeedSequence`.
    hash_entropy = _hasher(0x43B0D7E5, 0x931E8875)
    pool = [hash_entropy(word) for word in entropy]
    for source, target in itertools.permutations(range(len(pool)), 2):
        mixed = 0xCA01F9DD * pool[target] - 0x4973F715 * hash_entropy(pool[source])
        pool[target] = mixed ^ (mixed >> 16)

    hash_pool = _hasher(0x8B51F9DD, 0x58F38DED)
    words = np.stack([hash_pool(word) for word in pool + pool], axis=1).astype(np.uint64)
    return words[:, 0::2] | (words[:, 1::2] << 32)  # two 32-bit words make one of 64 bits


def _hasher(constant: int, multiplier: int) -> Callable[[np.ndarray], np.ndarray]:
    """Returns a hash of uint32 arrays, whose constant advances with each call."""

    def hashed(words: np.ndarray) -> np.ndarray:
        nonlocal constant
        words = words ^ constant
        constant = constant * multiplier % 2**32
        words = words * constant
        return words ^ (words >> 16)

    return hashed
