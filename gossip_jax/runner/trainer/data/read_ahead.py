"""Reads a source or a stream ahead of the steps, and digests what the steps have used.

It reads in pieces: a piece is one worker's batches for some consecutive steps. The digests let a
resumed run find out whether its data has changed. Some pieces also get a sketch: a summary that can be
compared up to rounding.

The user's code may be bound to the thread that created it, as a database connection is. So the calling
thread reads, and the steps run in a new thread.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from jaxtyping import PyTree

from gossip_jax.runner.tasks.fingerprints.sketches import Sketch
from gossip_jax.runner.tasks.user.indexed import ReadingStopped
from gossip_jax.runner.trainer.data import read_digests
from gossip_jax.runner.trainer.data.batches import Batches
from gossip_jax.runner.trainer.data.read_digests import Reading, Readings
from gossip_jax.runner.util import xla


class PieceKey(NamedTuple):
    """Identifies a piece. `Batches.piece_of` numbers a worker's pieces."""

    run: int  # the index of the run among those that train together
    worker: int
    piece: int


class _Piece(NamedTuple):
    batches: PyTree = None
    sketch: Sketch | None = None
    error: ValueError | None = None  # from reading; it is raised only if a step needs this piece


class ReadAhead:
    """Holds the pieces that the next steps need.

    Args:
      batches: the data of each run.
      is_digested: whether to record what the workers read.

    Attributes:
      readings: each run's digests, up to the steps that `advance` was last given.
    """

    def __init__(self, batches: Sequence[Batches], is_digested: bool):
        self._batches = batches
        self._is_digested = is_digested
        self.readings: list[Readings] = [{} for _ in batches]
        self._pieces: dict[PieceKey, _Piece] = {}
        self._wanted: list[PieceKey] = []  # still to be read ahead; the next one is the last
        self._needed: list[PieceKey] = []  # a thread is waiting for these, so they are read first
        self._changed = threading.Condition()
        self._is_serving = False
        self._reader = threading.current_thread()

    def advance(self, steps_done: Mapping[int, int], wanted: Iterable[PieceKey]) -> None:
        """Adds the pieces that the steps have begun to the digests, and sets what to read next.

        Args:
          steps_done: the number of steps that each worker has taken.
          wanted: the pieces of the next steps, in order. All other pieces are freed.
        """
        with self._changed:
            if self._is_digested:
                self._digest_begun(steps_done)
            wanted = list(wanted)
            self._pieces = {key: self._pieces[key] for key in wanted if key in self._pieces}
            self._wanted = [key for key in reversed(wanted) if key not in self._pieces]
            self._changed.notify_all()

    def _digest_begun(self, steps_done: Mapping[int, int]) -> None:
        """Adds the pieces whose first step has been taken to `readings`."""
        for key in sorted(self._pieces):
            piece = self._pieces[key]
            batches = self._batches[key.run]
            if piece.error is None and batches.steps_of(key.piece).start <= steps_done[key.worker]:
                run_readings = self.readings[key.run]
                reading = run_readings.get(key.worker, Reading()).with_piece(
                    batches, key.piece, piece.sketch
                )
                self.readings[key.run] = {**run_readings, key.worker: reading}

    def get(self, key: PieceKey) -> PyTree:
        """Returns the batches of a piece, and waits for them if necessary.

        Raises:
          ValueError: the task's source or stream failed.
          ReadingStopped: the piece will not be read.
        """
        if threading.current_thread() is self._reader:
            self._read(key)
        with self._changed:
            while key not in self._pieces:
                if not self._is_serving:
                    raise ReadingStopped
                self._needed.append(key)
                self._changed.notify_all()
                self._changed.wait_for(lambda: key not in self._needed or not self._is_serving)
            piece = self._pieces[key]
        if piece.error is not None:
            raise piece.error
        return piece.batches

    def serve[T](
        self, take_steps: Callable[[], T], stopped: threading.Event, must_stop: Callable[[], bool]
    ) -> T:
        """Calls `take_steps` in a new thread, reads until it has ended, and returns its result.

        Args:
          take_steps: runs the steps, which call `get`.
          stopped: is set when the steps are about to end. An error in this thread sets it too.
          must_stop: returns whether a stop was requested. After that, or once `stopped` is set, only
            the pieces that the steps are waiting for are read.
        """
        self._is_serving = True
        with ThreadPoolExecutor(1) as thread:
            steps = thread.submit(xla.as_here(take_steps))  # with this thread's JAX settings
            steps.add_done_callback(lambda _: self._stop_serving())
            try:
                while key := self._next(lambda: stopped.is_set() or must_stop()):
                    self._read(key)
            except ReadingStopped:  # the steps end when they need another piece, if not before
                self._stop_serving()
            except BaseException:
                stopped.set()
                self._stop_serving()
                raise
            return steps.result()

    def _stop_serving(self) -> None:
        with self._changed:
            self._is_serving = False
            self._needed = []
            self._changed.notify_all()

    def _next(self, is_stopping: Callable[[], bool]) -> PieceKey | None:
        """Waits for a piece to read. Returns None when the steps have ended."""
        with self._changed:
            self._changed.wait_for(
                lambda: not self._is_serving or self._needed or (self._wanted and not is_stopping())
            )
            if not self._is_serving:
                return None
            return self._needed[0] if self._needed else self._wanted.pop()

    def _read(self, key: PieceKey) -> None:
        """Reads a piece unless it is held already, and wakes the thread that waits for it."""
        piece = self._pieces.get(key)
        if piece is None:
            batches = self._batches[key.run]
            try:
                examples = batches.read_piece(key.worker, key.piece)
                sketch = (
                    read_digests.sketch_if_sampled(batches, key.piece, examples)
                    if self._is_digested
                    else None
                )
                piece = _Piece(examples, sketch)
            except ValueError as error:
                piece = _Piece(error=error)
        with self._changed:
            self._pieces[key] = piece
            self._needed = [needed for needed in self._needed if needed != key]
            self._changed.notify_all()
