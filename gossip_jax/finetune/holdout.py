"""Holds out whole records, from all over data that is read only once."""

import heapq
import itertools
import zlib
from collections.abc import Iterable, Iterator

import numpy as np

from gossip_jax.finetune import packing
from gossip_jax.finetune.examples import Example

_ONE_IN = 10


def pack(
    examples: Iterable[Example], length: int, most: int, least: int, sizes: list[int]
) -> Iterator[np.ndarray]:
    """Yields the packed sequences for training, then those for validation, then those for the test.

    Args:
      examples: at most one in ten is held out, or `least`.
      length: of a sequence.
      most: the largest number of sequences in each held-out set.
      least: the records to hold out of a few, if that leaves one to train on.
      sizes: gets the number of sequences in both.
    """
    held: list[tuple[int, int, Example]] = []  # a heap, in random order

    def for_training(rest: Iterator[Example]) -> Iterator[Example]:
        tokens = 0
        groups = iter(lambda: [*itertools.islice(rest, _ONE_IN)], [])
        first = [*itertools.islice(groups, least)]
        if is_short := least < len(few := [*itertools.chain(*first)]) < least * _ONE_IN:
            first = [few[start::least] for start in range(least)]
        for number, group in enumerate(itertools.chain(first, groups)):
            if len(group) == _ONE_IN or is_short:
                rank = zlib.crc32(str(number).encode())
                heapq.heappush(held, (rank, number, chosen := group.pop(rank % len(group))))
                tokens += len(chosen.tokens)
            while tokens > 2 * most * length:
                group.append(heapq.heappop(held)[2])
                tokens -= len(group[-1].tokens)
            yield from group

    yield from packing.pack(for_training(iter(examples)), length)
    sets = [[*packing.pack((one[2] for one in sorted(held)[half::2]), length)] for half in (0, 1)]
    sizes += [min(len(sequences), most) for sequences in sets]
    yield from itertools.chain(*(one[most:] for one in sets), *(one[:most] for one in sets))
