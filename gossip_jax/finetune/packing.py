"""Packs whole examples into sequences of equal length."""

import bisect
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.finetune.examples import Example

DTYPE = np.dtype("<u4")
"""Of a stored token, whose highest bits are flags."""

_COUNTS, _STARTS, _PADS = (np.uint32(1 << bit) for bit in (31, 30, 29))
_WINDOW = 256  # sequences that are filled together


class Packed(NamedTuple):
    """Sequences of whole examples, followed by padding. Each array is [..., context + 1]."""

    tokens: Any  # int32
    segments: Any  # int32: the number of a token's example within the sequence, from 1; 0 for padding
    counts: Any  # bool: whether the prediction of this token counts in the loss


def pack(examples: Iterable[Example], length: int) -> Iterator[np.ndarray]:
    """Yields sequences `DTYPE` [length], filled by best-fit decreasing within windows of examples."""
    window, size = list[Example](), 0
    for example in examples:
        window.append(example)
        if (size := size + len(example.tokens)) >= _WINDOW * length:
            yield from _best_fit(window, length)
            window, size = [], 0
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
        if (place := bisect.bisect_left(spaces, (size, 0))) == len(spaces):
            spaces.append((length, len(sequences)))
            sequences.append([])
        free, index = spaces.pop(place)
        sequences[index].append(example)
        bisect.insort(spaces, (free - size, index))
    for sequence in sequences:
        stored, start = np.full(length, _PADS, DTYPE), 0
        for tokens, counts in sequence:
            stored[start : start + len(tokens)] = tokens + counts * _COUNTS
            stored[start] |= _STARTS
            start += len(tokens)
        yield stored
