"""The training examples of this process's workers, on the host and in the order of their steps."""

import contextlib
import functools
import itertools
import os
import tempfile
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax import keys
from gossip_jax.keys import Purpose
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.trainer.balance import Balance
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.runner.trainer.dispatch import Block
from gossip_jax.runner.trainer.partition import ShardStream, read_stream
from gossip_jax.runner.trainer.plan import Plan
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.step import WORKERS, Shared
from gossip_jax.runner.util import xla

_IN_MEMORY = 2**24  # bytes of one worker's epoch of a stream; a larger one waits in temporary files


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


class _Epoch(NamedTuple):
    examples: PyTree  # [n, ...]
    order: np.ndarray  # int [T, B]: the examples of each step


class Batches:
    """Holds each worker's present epoch and its next one.

    One thread may `take` batches while another calls `load`, which alone runs a user's stream.
    """

    def __init__(self, setup: Setup):
        self._setup = setup
        self._epochs: dict[tuple[int, int], Future[_Epoch]] = {}  # by worker and epoch

    def seek(self, steps_done: Mapping[int, int]) -> PyTree:
        """Loads the epoch of each worker's next step, and returns one of the batches.

        Raises:
          ValueError: the task's stream failed.
          OSError: a temporary file cannot be written.
        """
        length, last = self._setup.updates_per_epoch, self._setup.config.training.epochs
        present = [(worker, done // length + 1) for worker, done in steps_done.items()]
        later = [(worker, epoch + 1) for worker, epoch in present if epoch < last]
        self._epochs = {key: self._epochs.get(key) or Future() for key in (*present, *later)}
        self.load(present)
        first, *_ = (self._epochs[key].result() for key in present)
        return jax.tree.map(lambda leaf: leaf[first.order[0]], first.examples)

    def load(self, epochs: Iterable[tuple[int, int]] = ()) -> None:
        """Reads epochs; by default all that `seek` has left. Errors wait until the epoch is needed."""
        for key in epochs or self._epochs:
            if not (future := self._epochs[key]).done():
                try:
                    future.set_result(self._read(*key))
                except (ValueError, OSError) as error:
                    future.set_exception(error)

    def cancel(self) -> None:
        """Ends any wait for an epoch that will not be loaded."""
        for future in self._epochs.values():
            future.cancel()

    def take(self, worker: int, steps: np.ndarray, into: list[np.ndarray], at: np.ndarray) -> None:
        """Writes the batches of a worker's steps, counted from 1, to the rows `at` of leaves."""
        epochs, offsets = np.divmod(steps - 1, self._setup.updates_per_epoch)
        for epoch in {*epochs.tolist()}:
            examples, order = self._epochs[worker, epoch + 1].result()
            for target, leaf in zip(into, jax.tree.leaves(examples), strict=True):
                target[at[epochs == epoch]] = leaf[order[offsets[epochs == epoch]]]

    def _read(self, worker: int, epoch: int) -> _Epoch:
        setup, settings = self._setup, self._setup.config.training
        steps, size = setup.steps_of(epoch), settings.batch_size // settings.workers
        if setup.is_streamed:
            examples, chosen = self._read_stream(worker, steps), np.arange(len(steps) * size)
        else:
            examples = jax.tree.map(lambda leaf: leaf[worker], setup.shards)
            chosen = np.arange(number_of(examples))
            if isinstance(setup.stream, ShardStream):
                chosen = setup.stream.indices(worker, steps.start, len(steps), size, settings.seed)
        order = np.asarray(_permutation(setup.key, steps.start, worker, len(chosen)))
        return _Epoch(examples, chosen[order[: len(steps) * size]].reshape(len(steps), size))

    def _read_stream(self, worker: int, steps: range) -> PyTree:
        def read(steps: range) -> PyTree:
            assert self._setup.stream is not None
            return read_stream(self._setup.stream, self._setup.config.training, worker, steps)

        length = max(_IN_MEMORY // num_bytes(self._setup.batch), 2)
        if len(steps) <= length:
            return read(steps)
        first = read(steps[:length])
        rest = (read(steps[start:][:length]) for start in range(length, len(steps), length))
        # A stream may seed a generator with the first step of a call, or pad to its longest example.
        is_divisible = _ends_with(first, read(steps[length - 1 : length]))
        files = _spilled(first, rest) if is_divisible else None
        return _spilled(read(steps), ()) if files is None else files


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


@functools.partial(jax.jit, static_argnames="size", compiler_options=xla.QUICK_TO_COMPILE)
def _permutation(key: Array, first_step: int, worker: int, size: int) -> Array:
    """The order of `training.train_epoch`."""
    return jax.random.permutation(keys.derive(key, Purpose.SHUFFLE, first_step, worker), size)


_MOST_STEPS, _MOST_BYTES = 64, 2**20  # of one worker's batches


class Blocks:
    """The blocks of runs that differ only in their seed.

    Attributes:
      batches: the examples of each seed.
      block: the one that was loaded last. What lies after the epoch's end is padding.
      steps: for each of its steps, the number of steps before it.
      is_active: bool [seeds, K, W]: who takes which of them.
    """

    def __init__(self, setups: Sequence[Setup]):
        self._setup = setup = setups[0]
        self.batches, traced = [*map(Batches, setups)], setup.traced
        if not setup.are_all_there:
            traced = traced | {WORKERS: np.array(setup.workers, np.int32)}
        self._constants = setup.program.placement.share((stack([one.key for one in setups]), traced))
        self._rows = dict(zip(setup.local_workers, setup.rows(setup.local_workers), strict=True))

    def seek(self, step: int, end: int, plans: Sequence[Plan], balance: Balance) -> None:
        """Reads the data of the epoch that ends at `end`, and loads the block after a step."""
        self._end, self._plans, self._balance = end, plans, balance
        (done,) = balance.own_steps(np.array([step])).tolist()
        for batches in self.batches:
            self._batch = batches.seek({worker: done[row] for worker, row in self._rows.items()})
            if self._setup.config.communication.balance:  # a block can reach into a worker's next epoch
                batches.load()
        self.load(step)

    def load(self, step: int) -> None:
        """Loads the block after a step."""
        setup, program, plans = self._setup, self._setup.program, self._plans
        length = min(_MOST_STEPS, setup.updates_per_epoch, _MOST_BYTES // num_bytes(self._batch) or 1)
        self.steps = range(step, min(step + length, self._end))
        steps = np.minimum(step + np.arange(1 + length), self._end)
        own_steps = self._balance.own_steps(steps)
        is_taken, indices = np.diff(own_steps, axis=0) > 0, steps[1:] - plans[0].rounds.step[0]
        rounds, absent = stack([jax.tree.map(lambda leaf: leaf[indices], one[:2]) for one in plans])
        if setup.config.communication.balance:
            absent = ~is_taken if absent is None else absent | ~is_taken
        shape = len(plans), *is_taken.shape
        self.is_active = np.ones(shape, bool) if absent is None else ~absent.reshape(shape)
        like, structure = jax.tree.flatten(self._batch)
        leaves = [np.zeros((len(self._rows), *shape[:2], *one.shape), one.dtype) for one in like]
        for index, (worker, row) in enumerate(self._rows.items()):
            at = np.flatnonzero(is_taken[:, row])
            for seed, batches in enumerate(self.batches):
                batches.take(worker, own_steps[1 + at, row], [leaf[index, seed] for leaf in leaves], at)
        own = structure.unflatten(leaves if len(plans) > 1 else [leaf[:, 0] for leaf in leaves])
        shared = Shared(*program.placement.share((rounds, absent)), *self._constants)
        self.block = Block(program.from_local(program.local.scatter(own)), shared)


def stack(trees: Sequence[PyTree], axis: int = 0) -> PyTree:
    """Stacks the values of several seeds along a new axis. A single seed's stay as they are."""

    def of_leaves(*leaves: PyTree) -> PyTree:
        return (np if isinstance(leaves[0], np.ndarray) else jnp).stack(leaves, axis)

    return trees[0] if len(trees) == 1 else jax.tree.map(of_leaves, *trees)
