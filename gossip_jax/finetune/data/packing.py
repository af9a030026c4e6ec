"""Packs whole examples into sequences of equal length."""

import bisect
import heapq
import itertools
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.finetune.data.examples import Example

DTYPE = np.dtype("<u4")
"""Of a stored token, whose highest bits are flags."""

_COUNTS, _STARTS, _PADS = (np.uint32(1 << bit) for bit in (31, 30, 29))
_WINDOW = 256  # sequences that are filled together

_ONE_IN = 10


class Packed(NamedTuple):
    """Sequences of whole examples, followed by padding. Each array is [..., context + 1]."""

    tokens: Any  # int32
    segments: Any  # int32: the number of a token's example within the sequence, from 1; 0 for padding
    counts: Any  # bool: whether the prediction of this token counts in the loss


def pack(examples: Iterable[Example], length: int) -> Iterator[np.ndarray]:
    """Yields sequences `DTYPE` [length], filled by best-fit decreasing within windows of examples."""
    window = list[Example]()
    size = 0
    for example in examples:
        window.append(example)
        size = size + len(example.tokens)
        if size >= _WINDOW * length:
            yield from _best_fit(window, length)
            window = []
            size = 0
    yield from _best_fit(window, length)


def unpack(stored: np.ndarray) -> Packed:
    """Decodes the sequences of `pack`, [..., length]."""
    stored = stored.astype(np.uint32)
    segments = np.cumsum((stored & _STARTS) > 0, axis=-1) * ((stored & _PADS) == 0)
    tokens = stored & (_PADS - np.uint32(1))
    return Packed(tokens.astype(np.int32), segments.astype(np.int32), (stored & _COUNTS) > 0)


def first_example(sequence: Packed) -> Example:
    """The first example of one sequence."""
    is_first = sequence.segments == 1
    return Example(sequence.tokens[is_first], sequence.counts[is_first])


def _best_fit(examples: list[Example], length: int) -> Iterator[np.ndarray]:
    sequences: list[list[Example]] = []
    spaces: list[tuple[int, int]] = []  # (free tokens, index of the sequence), ascending
    for example in sorted(examples, key=lambda example: -len(example.tokens)):
        size = len(example.tokens)
        place = bisect.bisect_left(spaces, (size, 0))
        if place == len(spaces):
            spaces.append((length, len(sequences)))
            sequences.append([])
        free, index = spaces.pop(place)
        sequences[index].append(example)
        bisect.insort(spaces, (free - size, index))
    for sequence in sequences:
        stored = np.full(length, _PADS, DTYPE)
        start = 0
        for tokens, counts in sequence:
            stored[start : start + len(tokens)] = tokens + counts * _COUNTS
            stored[start] |= _STARTS
            start += len(tokens)
        yield stored


def pack_with_held_out(
    examples: Iterable[Example], length: int, most: int, least: int, sizes: list[int]
) -> Iterator[np.ndarray]:
    """Yields the packed sequences for training, then those for validation, then those for the test.

    It holds out whole records, from all over data that is read only once.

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
        groups = iter(lambda: list(itertools.islice(rest, _ONE_IN)), [])
        first = list(itertools.islice(groups, least))
        is_short = least < len(few := list(itertools.chain(*first))) < least * _ONE_IN
        if is_short:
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

    yield from pack(for_training(iter(examples)), length)
    sets = [list(pack((one[2] for one in sorted(held)[half::2]), length)) for half in (0, 1)]
    sizes += [min(len(sequences), most) for sequences in sets]
    yield from itertools.chain(*(one[most:] for one in sets), *(one[:most] for one in sets))
