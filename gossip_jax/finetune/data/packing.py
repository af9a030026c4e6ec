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
"""The type of a stored token, whose three highest bits are flags."""

_COUNTS = np.uint32(1 << 31)  # the token counts in the loss
_STARTS = np.uint32(1 << 30)  # it is the first of an example
_PADS = np.uint32(1 << 29)  # it is padding

_WINDOW = 256  # examples are gathered until they fill this many sequences, and are then packed
_ONE_IN = 10  # at most one in this many examples is held out


class Packed(NamedTuple):
    """Sequences of whole examples, followed by padding. Each array is [..., context + 1]."""

    tokens: Any  # int32
    segments: Any  # int32: the number of a token's example within the sequence, from 1; 0 for padding
    counts: Any  # bool: whether the prediction of this token counts in the loss


def pack(examples: Iterable[Example], length: int) -> Iterator[np.ndarray]:
    """Packs examples into sequences, and yields each as `DTYPE` [length].

    It reads a window of examples at a time, and packs them by the best-fit decreasing heuristic.
    """
    window: list[Example] = []
    window_tokens = 0
    for example in examples:
        window.append(example)
        window_tokens += len(example.tokens)
        if window_tokens >= _WINDOW * length:
            yield from _best_fit(window, length)
            window = []
            window_tokens = 0
    yield from _best_fit(window, length)


def unpack(stored: np.ndarray) -> Packed:
    """Decodes the sequences of `pack`, [..., length]."""
    stored = stored.astype(np.uint32)
    example_numbers = np.cumsum((stored & _STARTS) > 0, axis=-1)
    segments = np.where((stored & _PADS) > 0, 0, example_numbers)
    tokens = stored & (_PADS - np.uint32(1))  # the bits below the three flags
    return Packed(tokens.astype(np.int32), segments.astype(np.int32), (stored & _COUNTS) > 0)


def first_example(sequence: Packed) -> Example:
    """The first example of one sequence."""
    is_first = sequence.segments == 1
    return Example(sequence.tokens[is_first], sequence.counts[is_first])


def _best_fit(examples: list[Example], length: int) -> Iterator[np.ndarray]:
    """Puts each example, longest first, into the fullest sequence that has room for it."""
    sequences: list[list[Example]] = []
    spaces: list[tuple[int, int]] = []  # (free tokens, index of the sequence), ascending
    for example in sorted(examples, key=lambda example: -len(example.tokens)):
        num_tokens = len(example.tokens)
        place = bisect.bisect_left(spaces, (num_tokens, 0))  # the first with enough free tokens
        if place == len(spaces):  # none has room, so a new sequence begins
            spaces.append((length, len(sequences)))
            sequences.append([])
        free_tokens, index = spaces.pop(place)
        sequences[index].append(example)
        bisect.insort(spaces, (free_tokens - num_tokens, index))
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
      examples: the examples to pack. At most one in ten is held out, unless `least` asks for more.
      length: the number of tokens in a sequence.
      most: the largest number of sequences in each held-out set.
      least: the number of records to hold out of a small dataset, if that leaves one to train on.
      sizes: an output. The numbers of validation and test sequences are appended to it.
    """
    # A heap of (pseudorandom rank, number of the batch, example).
    held_out: list[tuple[int, int, Example]] = []

    def for_training() -> Iterator[Example]:
        """Moves one example of each batch to `held_out`, and yields the others.

        A batch is ten consecutive examples. A shorter last batch gives none, unless the data is short.
        Once `held_out` has more tokens than both sets take, the examples of lowest rank leave it again.
        """
        batches = (list(batch) for batch in itertools.batched(examples, _ONE_IN, strict=False))
        first_batches = list(itertools.islice(batches, least))
        first_examples = list(itertools.chain.from_iterable(first_batches))
        is_short = least < len(first_examples) < least * _ONE_IN
        if is_short:  # smaller batches still give `least` examples
            first_batches = [first_examples[start::least] for start in range(least)]
        held_out_tokens = 0
        for number, batch in enumerate(itertools.chain(first_batches, batches)):
            if len(batch) == _ONE_IN or is_short:
                rank = zlib.crc32(str(number).encode())
                chosen = batch.pop(rank % len(batch))
                heapq.heappush(held_out, (rank, number, chosen))
                held_out_tokens += len(chosen.tokens)
            while held_out_tokens > 2 * most * length:  # the excess returns to training
                _, _, returned = heapq.heappop(held_out)
                batch.append(returned)
                held_out_tokens -= len(returned.tokens)
            yield from batch

    yield from pack(for_training(), length)
    shuffled = [example for _, _, example in sorted(held_out)]
    validation = list(pack(shuffled[0::2], length))
    test = list(pack(shuffled[1::2], length))
    sizes.append(min(len(validation), most))
    sizes.append(min(len(test), most))
    yield from validation[most:]  # what exceeds the limit is trained on
    yield from test[most:]
    yield from validation[:most]
    yield from test[:most]
