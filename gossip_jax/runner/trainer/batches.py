"""Which examples each worker reads in which step. A task's own stream is read an epoch ahead."""

import contextlib
import functools
import itertools
import os
import queue
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import TypeVar

import jax
import numpy as np
from jaxtyping import PyTree
from typing_extensions import override

from gossip_jax._base.keys import Purpose
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.loading import UserCodeError
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.runner.trainer.partition import ShardStream, read_stream
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.shuffling import permutations
from gossip_jax.runner.util.spelling import flag

T = TypeVar("T")

_IN_MEMORY = 2**24  # bytes of one worker's epoch; a larger one waits in temporary files


class Batches:
    """The batches of a run whose examples are arrays. Steps are a worker's own, counted from 1."""

    def __init__(self, setup: Setup):
        self._setup = setup
        self._orders: dict[tuple[int, int], np.ndarray] = {}  # int [T, B], by worker and epoch
        self._size = setup.config.training.local_batch
        # A stream has its own order, which does not depend on where the run is evaluated.
        self._shuffles = setup.stream is None or setup.config.training.shuffle_intervals

    def seek(self, steps_done: Mapping[int, int]) -> PyTree:
        """Shuffles the epoch of each worker's next step, and returns a batch or its shapes."""
        present = self._next_epochs(steps_done) if self._shuffles else []
        self._orders = {key: self._orders[key] for key in present if key in self._orders}
        self._shuffle([key for key in present if key not in self._orders])
        return self._setup.batch

    def indices(self, worker: int, steps: np.ndarray) -> np.ndarray:
        """Returns int [steps, B]: the places of the examples of some steps, which share an epoch."""
        setup, epoch = self._setup, self._epoch_of(steps[0])
        within = (steps - 1) % setup.updates_per_epoch
        if self._shuffles:
            if (worker, epoch) not in self._orders:  # a slow worker's epochs end between the run's
                self._shuffle([(worker, epoch)])
            return self._orders[worker, epoch][within]
        if not isinstance(setup.stream, ShardStream):
            return within[:, None] * self._size + np.arange(self._size)
        first, count = int(steps[0]), int(steps[-1] - steps[0]) + 1
        chosen = setup.stream.indices(worker, first, count, self._size, setup.config.training.seed)
        return chosen.reshape(count, self._size)[steps - first]

    def take(self, worker: int, steps: np.ndarray, into: list[np.ndarray], at: np.ndarray) -> None:
        """Writes the batches of those steps to the rows `at` of leaves."""
        examples, indices = (
            self._examples(worker, self._epoch_of(steps[0])),
            self.indices(worker, steps),
        )
        for target, leaf in zip(into, jax.tree.leaves(examples), strict=True):
            rows = leaf[indices]
            if rows.shape[1:] != target.shape[1:]:
                raise UserCodeError(
                    f"the task's stream gives batches of the shapes {target.shape[1:]} and "
                    f"{rows.shape[1:]}: pad them to one shape for all workers, and with "
                    f"{flag('balance', True)} or {flag('shares')} for all steps"
                )
            target[at] = rows

    def _examples(self, worker: int, epoch: int) -> PyTree:
        return jax.tree.map(lambda leaf: leaf[worker], self._setup.shards)

    def _epoch_of(self, step: int) -> int:
        return int(step - 1) // self._setup.updates_per_epoch + 1

    def _next_epochs(self, steps_done: Mapping[int, int]) -> list[tuple[int, int]]:
        return [(worker, self._epoch_of(done + 1)) for worker, done in steps_done.items()]

    def _shuffle(self, epochs: Sequence[tuple[int, int]]) -> None:
        setup, settings, size = self._setup, self._setup.config.training, self._size
        for epoch in sorted({epoch for _, epoch in epochs}):
            workers, steps = [worker for worker, one in epochs if one == epoch], setup.steps_of(epoch)
            count = len(steps) * size
            length = number_of(self._examples(workers[0], epoch)) if setup.stream is None else count
            indices = np.array([(steps.start, worker) for worker in workers])  # as in `train_epoch`
            orders = permutations(setup.key, Purpose.SHUFFLE, indices, length)
            for worker, order in zip(workers, orders, strict=True):
                if isinstance(setup.stream, ShardStream):
                    chosen = setup.stream.indices(worker, steps.start, len(steps), size, settings.seed)
                    order = chosen[order]
                self._orders[worker, epoch] = order[:count].reshape(len(steps), size)


class Reader:
    """Reads the streams of runs that train together, in the thread that made them.

    A user's stream may be bound to that thread, so it is the steps that get a new one.

    Attributes:
      streams: of each run; empty if the task has arrays.
    """

    def __init__(self, setups: Sequence[Setup]):
        self._requests = queue.SimpleQueue[Callable[[], None] | None]()
        self.streams = [Streamed(one, self._requests.put) for one in setups if one.is_streamed]

    def beside(
        self, take_steps: Callable[[], T], stopped: threading.Event, must_stop: Callable[[], bool]
    ) -> T:
        """Returns the result of `take_steps`, and reads ahead meanwhile.

        Once the steps have `stopped` or `must_stop`, it reads only what they need. After an error, it
        sets `stopped`.
        """
        if not self.streams:
            return take_steps()
        with ThreadPoolExecutor(1) as thread:
            steps = thread.submit(xla.as_here(take_steps))
            steps.add_done_callback(lambda _: self._requests.put(None))
            try:
                for stream in self.streams:
                    stream.load(must_stop=lambda: stopped.is_set() or must_stop())
                while read := self._requests.get():
                    read()
            except BaseException:
                stopped.set()
                for stream in self.streams:
                    stream.cancel()
                raise
            return steps.result()


class Streamed(Batches):
    """Holds each worker's present epoch and its next one.

    One thread may `take` batches while another calls `load`, which alone runs the user's stream.
    """

    def __init__(self, setup: Setup, request: Callable[[Callable[[], None]], None]):
        """`request` has that other thread call a function."""
        super().__init__(setup)
        self._request = request
        self._epochs: dict[tuple[int, int], Future[PyTree]] = {}  # by worker and epoch

    @override
    def seek(self, steps_done: Mapping[int, int]) -> PyTree:
        """Also reads those epochs.

        Raises:
          ValueError: the task's stream failed.
          OSError: a temporary file cannot be written.
        """
        like, present = super().seek(steps_done), self._next_epochs(steps_done)
        last = self._setup.config.training.epochs
        later = [(worker, epoch + 1) for worker, epoch in present if epoch < last]
        self._epochs = {key: self._epochs.get(key) or Future() for key in (*present, *later)}
        self.load(present)
        first, *_ = (self._epochs[key].result() for key in present)
        return jax.tree.map(lambda leaf: leaf[np.arange(number_of(like))], first)

    def load(
        self, epochs: Iterable[tuple[int, int]] = (), must_stop: Callable[[], bool] = lambda: False
    ) -> None:
        """Reads epochs; by default all that `seek` has left. Errors wait until the epoch is needed.

        Once it `must_stop`, it begins no further call of a user's stream.
        """
        for key in epochs or self._epochs:
            if not (future := self._epochs[key]).done():
                try:
                    future.set_result(self._read(*key, must_stop))
                except CancelledError:
                    return
                except (ValueError, OSError) as error:
                    future.set_exception(error)

    def cancel(self) -> None:
        """Ends any wait for an epoch that will not be loaded."""
        for future in self._epochs.values():
            future.cancel()

    @override
    def _examples(self, worker: int, epoch: int) -> PyTree:
        if not (future := self._epochs[worker, epoch]).done():
            self._request(functools.partial(self.load, [(worker, epoch)]))
        return future.result()

    def _read(self, worker: int, epoch: int, must_stop: Callable[[], bool]) -> PyTree:
        def read(steps: range) -> PyTree:
            if must_stop():
                raise CancelledError
            assert self._setup.stream is not None
            return read_stream(self._setup.stream, self._setup.config.training, worker, steps)

        steps = self._setup.steps_of(epoch)
        length = max(_IN_MEMORY // num_bytes(self._setup.batch), 2)
        if len(steps) <= length:
            return read(steps)
        first = read(steps[:length])
        rest = (read(steps[start:][:length]) for start in range(length, len(steps), length))
        # A stream may seed a generator with the first step of a call, or pad to its longest example.
        is_divisible = _ends_with(first, read(steps[length - 1 : length]))
        files = _spilled(first, rest) if is_divisible else None
        return _spilled(read(steps), ()) if files is None else files


class _Rows:
    """An array in a temporary file. Mapping the file would count it as this process's memory."""

    def __init__(self, like: np.ndarray):
        self._shape, self._dtype = like.shape[1:], like.dtype
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        weakref.finalize(self, self._close, self._file.close)

    @staticmethod
    def _close(close: Callable[[], None]) -> None:
        with contextlib.suppress(OSError):  # a full disk, which has been reported
            close()

    def fits(self, rows: np.ndarray) -> bool:
        return (rows.shape[1:], rows.dtype) == (self._shape, self._dtype)

    def extend(self, rows: np.ndarray) -> None:
        self._file.write(np.ascontiguousarray(rows).reshape(-1).view(np.uint8).data)
        self._file.flush()

    def __getitem__(self, indices: np.ndarray) -> np.ndarray:
        rows = np.empty((*indices.shape, *self._shape), self._dtype)
        for index, row in zip(indices.flat, rows.reshape(indices.size, -1).view(np.uint8), strict=True):
            os.preadv(self._file.fileno(), [row.data], int(index) * row.size)
        return rows


def _spilled(first: PyTree, rest: Iterable[PyTree]) -> PyTree:
    """Returns consecutive examples in temporary files; None if their shapes or dtypes differ."""
    try:
        files = jax.tree.map(_Rows, first)
        for piece in itertools.chain([first], rest):
            if not jax.tree.all(jax.tree.map(_Rows.fits, files, piece)):
                return None
            jax.tree.map(_Rows.extend, files, piece)
    except OSError as error:
        raise OSError(
            f"the examples between two evaluations cannot be written to {tempfile.gettempdir()}: "
            f"{error.strerror}; set TMPDIR to another folder"
        ) from error
    return files


def _ends_with(examples: PyTree, last: PyTree) -> bool:
    pairs = zip(jax.tree.leaves(examples), jax.tree.leaves(last), strict=True)
    return all(whole[-len(end) :].tobytes() == end.tobytes() for whole, end in pairs)
