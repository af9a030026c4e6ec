"""Digests what a worker has read from a source or a stream, so that it can be read again and compared.

A **piece** is one worker's batches for some consecutive steps; `Batches` numbers the pieces from 0. A
**sketch** is a fingerprint of arrays that tolerates rounding. The sum of several sketches is a sketch
of all their arrays.

Reading everything again could take long. So beyond a budget of bytes, the digest covers only a
**sample**: every second piece, then every fourth, and so on. To thin the sample as the run continues,
the digest holds a sum of sketches for each **level**: level k has the pieces whose number is an odd
multiple of 2**k. Dropping the levels below k leaves every 2**k-th piece.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import LazyExamples
from gossip_jax.runner.tasks.fingerprints import sketches
from gossip_jax.runner.tasks.fingerprints.sketches import Sketch
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.devices.capacity import num_bytes

BUDGET = 2**26
"""The bytes of a stream or a source that are read to compare it, for all workers together."""

_FEWEST_PIECES = 4  # in each worker's sample, whatever the budget
_LEVEL_OF_FIRST = 63  # above all other levels, so that piece 0 is in every sample


class Reading(NamedTuple):
    """The digest of one worker's batches."""

    pieces: tuple[tuple[int, int], ...] = ()
    """The ranges (start, stop) of the pieces read. A worker that skips steps or is lost leaves gaps."""
    level: int = 0
    """The lowest level in the sample."""
    sums: tuple[tuple[int, str], ...] = ()
    """Each level, and the sum of the sketches of its pieces, encoded by `sketches.to_text`."""

    def with_piece(self, batches: Batches, piece: int, sketch: Sketch | None) -> Reading:
        """Returns the digest with one more piece.

        `sketch` is what `sketch_if_sampled` returned for that piece.

        Pieces must be added in ascending order. A piece may come again, as after a pause in the middle
        of its steps, and is then ignored.
        """
        earlier: list[tuple[int, int]] = []
        start = stop = piece  # the last range, which is empty before the first piece
        if self.pieces:
            *earlier, (start, stop) = self.pieces
        if piece < stop:
            return self
        if piece == stop:
            pieces = (*earlier, (start, piece + 1))
        else:
            pieces = (*earlier, (start, stop), (piece, piece + 1))
        lowest_level = max(self.level, _lowest_level(batches, piece))
        sums = {level: text for level, text in self.sums if level >= lowest_level}
        piece_level = _level_of(piece)
        if sketch is not None and piece_level >= lowest_level:
            before = sketches.from_text(sums.get(piece_level, ""))
            sums[piece_level] = sketches.to_text(before + sketch)
        return Reading(pieces, lowest_level, tuple(sorted(sums.items())))

    @property
    def sketch(self) -> Sketch:
        """The sketch of the whole sample."""
        return _sum(sketches.from_text(text) for _, text in self.sums)

    def sample(self) -> Iterator[int]:
        """Yields the pieces in the sample."""
        stride = 2**self.level
        for start, stop in self.pieces:
            first_multiple = start + (-start) % stride  # rounds `start` up
            yield from range(first_multiple, stop, stride)


Readings = Mapping[int, Reading]
"""The digest of each worker, by its ID."""


def sketch_if_sampled(batches: Batches, piece: int, examples: PyTree) -> Sketch | None:
    """Returns the sketch of a piece that has just been read, or None if no sample will hold it."""
    is_sampled = _level_of(piece) >= _lowest_level(batches, piece)
    return batches.sketch(piece, examples) if is_sampled else None


def read_again(batches: Batches, worker: int, pieces: Iterable[int]) -> Sketch:
    """Reads some pieces, and returns their sketch. Raises ValueError if the source or stream fails."""
    return _sum(batches.sketch(piece, batches.read_piece(worker, piece)) for piece in pieces)


def of_whole_run(batches: Batches, worker: int) -> Reading:
    """Returns the digest that a worker would have if it took all steps of the run now.

    The sketch of the whole sample is stored under the lowest level, and not divided among the levels.
    """
    last_piece = int(batches.piece_of(batches.num_steps))
    reading = Reading(pieces=((0, last_piece + 1),), level=_lowest_level(batches, last_piece))
    sketch = sketches.to_text(read_again(batches, worker, reading.sample()))
    return reading._replace(sums=((reading.level, sketch),))


def of_held_out(examples: LazyExamples) -> Sketch:
    """Sketches a validation or test source. Beyond the budget, it reads evenly spaced examples."""
    total_bytes = num_bytes(data.batch_shapes(examples, len(examples)))
    stride = max(math.ceil(total_bytes / BUDGET), 1)
    parts = examples[::stride].parts()
    return _sum(sketches.of(data.read(part), place) for place, part in enumerate(parts))


def _sum(summands: Iterable[Sketch]) -> Sketch:
    """Adds sketches. The empty text is the sketch of nothing, which is all zeros."""
    return sum(summands, sketches.from_text(""))


def _level_of(piece: int) -> int:
    """Returns the exponent of the largest power of two that divides a piece's number."""
    if piece == 0:
        return _LEVEL_OF_FIRST
    lowest_set_bit = piece & -piece
    return lowest_set_bit.bit_length() - 1


def _lowest_level(batches: Batches, piece: int) -> int:
    """Returns the lowest level of the sample, once all workers have read the pieces up to `piece`.

    It is the first level at which the sample fits the budget, unless that leaves too few pieces.
    """
    bytes_read = (piece + 1) * batches.piece_bytes * batches.settings.workers
    if bytes_read == 0:
        return 0
    # This is log2(bytes_read / BUDGET), rounded up.
    fitting_level = (math.ceil(bytes_read / BUDGET) - 1).bit_length()
    largest_stride = (piece + 1) // _FEWEST_PIECES
    highest_level = max(largest_stride.bit_length() - 1, 0)  # log2(largest_stride), rounded down
    return min(fitting_level, highest_level)
