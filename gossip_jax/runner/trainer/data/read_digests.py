"""Digests what a worker has read from a source or a stream, so that it can be read again and compared.

Beyond a budget of bytes, the digest covers only every second piece, then every fourth, and so on. For
that, it holds a sum of sketches for each **level**: level k has the pieces whose number is an odd
multiple of 2**k. Dropping the lowest levels leaves an even sample, so a digest stays small.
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
_LEVEL_OF_FIRST = 63  # Piece 0 is in every sample.


class Reading(NamedTuple):
    """The digest of one worker's batches."""

    pieces: tuple[tuple[int, int], ...] = ()
    """The ranges of pieces that it has read. A worker that rests or is lost leaves gaps."""
    level: int = 0
    """The lowest level in the sample."""
    sums: tuple[tuple[int, str], ...] = ()
    """Each level, and the sum of the sketches of its pieces."""

    def with_piece(self, batches: Batches, piece: int, sketch: Sketch | None) -> Reading:
        """Adds a piece and the result of `sampled`, unless the piece was read before a pause."""
        *earlier, (start, stop) = self.pieces or [(piece, piece)]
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
        return sum((sketches.from_text(text) for _, text in self.sums), sketches.from_text(""))

    def sample(self) -> Iterator[int]:
        """Yields the pieces in the sample."""
        stride = 2**self.level
        for start, stop in self.pieces:
            first_multiple = start + (-start) % stride
            yield from range(first_multiple, stop, stride)


Readings = Mapping[int, Reading]
"""The digest of each worker, by its ID."""


def sampled(batches: Batches, piece: int, examples: PyTree) -> Sketch | None:
    """Returns the sketch of a piece that has just been read, or None if no sample will hold it."""
    is_sampled = _level_of(piece) >= _lowest_level(batches, piece)
    return batches.sketch(piece, examples) if is_sampled else None


def read_again(batches: Batches, worker: int, pieces: Iterable[int]) -> Sketch:
    """Returns the sketch that some pieces have now. Raises ValueError if the source or stream fails."""
    of_pieces = (batches.sketch(piece, batches.read_piece(worker, piece)) for piece in pieces)
    return sum(of_pieces, sketches.from_text(""))


def of_whole_run(batches: Batches, worker: int) -> Reading:
    """Returns the digest that a worker would have if it took all steps of the run now."""
    last = int(batches.piece_of(batches.num_steps))
    reading = Reading(((0, last + 1),), _lowest_level(batches, last))
    sketch = sketches.to_text(read_again(batches, worker, reading.sample()))
    return reading._replace(sums=((reading.level, sketch),))


def of_held_out(examples: LazyExamples) -> Sketch:
    """Sketches a source that is scored, or beyond the budget an even sample of its examples."""
    stride = math.ceil(num_bytes(data.batch_shapes(examples, len(examples))) / BUDGET)
    parts = enumerate(examples[:: max(stride, 1)].parts())
    return sum((sketches.of(data.read(part), place) for place, part in parts), sketches.from_text(""))


def _level_of(piece: int) -> int:
    """Returns the exponent of the largest power of two that divides a piece's number."""
    if piece == 0:
        return _LEVEL_OF_FIRST
    return (piece & -piece).bit_length() - 1


def _lowest_level(batches: Batches, piece: int) -> int:
    """Returns the level from which the sample fits the budget, once all workers have read a piece."""
    size = (piece + 1) * batches.piece_bytes * batches.settings.workers
    if size == 0:
        return 0
    fitting_level = (math.ceil(size / BUDGET) - 1).bit_length()  # log2(size / BUDGET), rounded up
    largest_stride = (piece + 1) // _FEWEST_PIECES
    highest_level = max(largest_stride.bit_length() - 1, 0)  # log2(largest_stride), rounded down
    return min(fitting_level, highest_level)
