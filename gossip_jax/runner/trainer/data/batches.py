"""The batches of one seed on the host, whether the data is arrays, an indexed source or a stream."""

import dataclasses
import functools
import math
from typing import Any

import jax
import numpy as np
from jax.tree_util import KeyPath
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.integers import divide_rounding_up
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.origin import Cursor
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import Dataset, LazyExamples
from gossip_jax.runner.tasks.fingerprints import hashing, sketches
from gossip_jax.runner.tasks.shards import sizes_of
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.tasks.user import indexed
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.trainer.data.order import Order
from gossip_jax.runner.trainer.data.partition import as_first_run, missing_validation, partition
from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.util import numerics

# Runs store digests of their pieces, so a change to these makes their data count as changed.
# They do not limit a stream that must be read in whole epochs.
_PIECE_BYTES = 2**20  # the largest size of a piece, unless a single batch is larger
_STEPS_OF_STREAM = 64  # the most steps in a stream's piece; each call of a stream may open a file
_STEPS_OF_SOURCE = 8  # the most steps in a source's piece


class Batches:
    """Reads each worker's batches. Each worker counts its steps separately, from 1.

    A source or a stream is read in **pieces** of consecutive steps, which count from 0. The pieces
    divide each epoch evenly, and depend neither on the devices nor on where the run pauses.

    Attributes:
      train: the training set: arrays, `LazyExamples` or a `Stream`.
      shards: `shards[worker]` indexes the training set; None for a stream.
      order: the order within the shards.
      batch: the shapes of one worker's first batch.
      missing_validation: why no validation set can be held out, if one is needed; otherwise None.
    """

    def __init__(self, config: Resolved, dataset: Dataset, worker: int = 0):
        """Divides the data. `worker` is one whose stream this process can read. Raises ValueError."""
        cursor = config.cursor  # in a branch on the same data, how far the parent had read; else None
        config = as_first_run(config)
        self.settings = config.training
        self._worker = worker
        self._steps_before = cursor.steps if cursor else 0
        key = keys.run_key(self.settings.seed)
        divided = partition(config, dataset, key)
        self.shards = divided.shards
        self.validation = divided.validation
        self.label_counts = divided.label_counts
        if cursor and cursor.resized:  # the earlier number of workers and their cursor, if it changed
            self.shards = _dealt(config, dataset, *cursor.resized)
            self.label_counts = None
        self.updates_per_epoch = divided.updates_per_epoch
        self.warnings = divided.warnings
        self._dataset = dataset
        self._used: set[KeyPath] = set()
        self.missing_validation = missing_validation(dataset)
        self.is_streamed = isinstance(dataset.train, Stream)
        self.is_in_memory = not (self.is_streamed or isinstance(dataset.train, LazyExamples))
        self.train: Any = dataset.train if self.is_streamed else data.without_strings(dataset.train)
        sizes = None if self.shards is None else sizes_of(self.shards)
        self.order = Order(config, key, sizes, self.updates_per_epoch)
        if self.is_streamed:
            self._first_batch = self._call_stream(worker, range(1, 2))
        examples = data.take(self._first_batch, 0) if self.is_streamed else self.train
        self.batch = data.batch_shapes(examples, self.settings.local_batch)

    @property
    def num_steps(self) -> int:
        """The length of the run."""
        return self.settings.steps or self.settings.epochs * self.updates_per_epoch

    @functools.cached_property
    def is_repeatable(self) -> bool:
        """Whether a second reading gives the same. Random augmentation and one-pass streams do not."""
        if not self.is_streamed:
            return data.is_repeatable(self.train)
        return _are_equal(self._first_batch, self._call_stream(self._worker, range(1, 2)))

    def require(self, used: set[KeyPath]) -> None:
        """Raises ValueError if an integer that the task uses does not fit JAX's dtypes.

        `used` holds the paths of the columns that the task reads. A source and the later batches of a
        stream are checked when they are read.
        """
        self._used = used
        for name in ("train", "validation", "test"):
            examples = getattr(self._dataset, name)
            if isinstance(examples, LazyExamples):
                examples.require(used)
            elif isinstance(examples, Stream):
                indexed.require_32_bits(
                    self._first_batch, used, "the task's stream", range(1, 2), "step"
                )
            elif examples is not None:
                indices = range(data.number_of(examples))
                indexed.require_32_bits(examples, used, f"the {name} set", indices)

    def read(self, worker: int, steps: np.ndarray) -> PyTree:
        """Returns arrays [steps, B, ...], for ascending steps of one epoch; a stream's without gaps.

        Raises:
          ValueError: the task's source or stream failed.
        """
        # Only a run of an earlier release has `shuffle_intervals`, which shuffles a stream's epochs.
        if self.is_streamed and not self.settings.shuffle_intervals:
            return self._call_stream(worker, range(int(steps[0]), int(steps[-1]) + 1))
        # `places` [steps, B] index the shard, and `passes` says how often it was traversed before.
        passes, places = self.order.visits(worker, steps)
        if self.shards is None:  # a stream whose examples are shuffled within each epoch
            epoch = self._call_stream(worker, self.order.steps_of(self.order.epoch_of(steps[0])))
            return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:])[places], epoch)
        indices = self.shards[worker][places]
        if not self.is_in_memory:  # A source reads example i of pass k at the index i + k * its length.
            indices = indices + passes * len(self.train)
        examples = data.read(data.take(self.train, indices.ravel()))
        return jax.tree.map(lambda leaf: leaf.reshape(*places.shape, *leaf.shape[1:]), examples)

    def read_piece(self, worker: int, piece: int) -> PyTree:
        """Returns a worker's batches [steps, B, ...] for the steps of a piece. Raises like `read`."""
        return self.read(worker, np.array(self.steps_of(piece)))

    def sketch(self, piece: int, batches: PyTree) -> sketches.Sketch:
        """Returns the sketch of a piece's batches: a summary that can be compared up to rounding."""
        return sketches.of(batches, self.steps_of(piece).start)

    def piece_of(self, steps: np.ndarray | int) -> np.ndarray:
        """Returns the piece that holds each step."""
        # `order.interval` is the number of steps in an epoch.
        epochs, offsets = np.divmod(np.asarray(steps, np.int64) - 1, self.order.interval)
        return epochs * self._pieces_per_epoch + offsets * self._pieces_per_epoch // self.order.interval

    def steps_of(self, piece: int) -> range:
        """Returns the steps of a piece."""
        num_pieces = self._pieces_per_epoch
        epoch, index = divmod(piece, num_pieces)
        # Both bounds are rounded up, which inverts the rounding down in `piece_of`.
        start = divide_rounding_up(index * self.order.interval, num_pieces)
        stop = divide_rounding_up((index + 1) * self.order.interval, num_pieces)
        return self.order.steps_of(epoch + 1)[start:stop]

    @property
    def piece_bytes(self) -> int:
        """The size of one worker's piece."""
        return num_bytes(self.batch) * len(self.steps_of(0))

    @functools.cached_property
    def _pieces_per_epoch(self) -> int:
        most_steps = _STEPS_OF_STREAM if self.is_streamed else _STEPS_OF_SOURCE
        fitting_steps = _PIECE_BYTES // max(num_bytes(self.batch), 1)
        steps_per_piece = min(max(fitting_steps, 1), most_steps)
        num_pieces = math.ceil(self.order.interval / steps_per_piece)
        if num_pieces > 1 and self.is_streamed and self._needs_whole_epochs(max(steps_per_piece, 2)):
            return 1
        return num_pieces

    def _needs_whole_epochs(self, length: int) -> bool:
        """Returns whether the stream's batches depend on how the steps are divided into calls.

        A stream may seed a generator with the first step of a call, or pad to its longest example. So
        this reads `length` steps in one call, and compares the first and the last with separate calls.
        """
        if self.settings.shuffle_intervals:  # an earlier release's run shuffles each epoch as a whole
            return True
        if not self.is_repeatable:
            return False
        steps = self.order.steps_of(1)[:length]
        together = self._call_stream(self._worker, steps)
        if not _are_equal(data.take(together, slice(1)), self._first_batch):
            return True
        last_alone = self._call_stream(self._worker, steps[-1:])
        return not _are_equal(data.take(together, slice(-1, None)), last_alone)

    def _call_stream(self, worker: int, steps: range) -> PyTree:
        """Returns a worker's batches [steps, B, ...] from the task's stream, and checks them."""
        settings = self.settings
        shape = (len(steps), self.settings.local_batch)
        with user_code("the task's stream"), numerics.precise_products():
            first_step = self._steps_before + steps.start
            batches = self.train.batches(worker, settings.workers, first_step, *shape, settings.seed)
            batches = jax.tree.map(np.array, batches)  # copies, since a stream may reuse its buffers
        for leaf in jax.tree.leaves(batches):
            if leaf.shape[:2] != shape:
                raise ValueError(
                    f"the task's stream must return arrays [num_steps, batch_size, ...], here "
                    f"{shape}; got {leaf.shape}"
                )
        indexed.require_32_bits(batches, self._used, "the task's stream", steps, "step")
        return batches


def _dealt(config: Resolved, dataset: Dataset, workers: int, cursor: Cursor) -> np.ndarray:
    """Returns the shards with which a run continues the order of another number of workers.

    `workers` is that earlier number, and `cursor` says how far those workers had read. Their order is
    rebuilt as that of a branch with these two values. That recurs once for each earlier change in the
    number of workers, since only such a change sets `cursor.resized`.
    """
    assert config.training.origin is not None  # a branch's record of its parent, with its cursor
    origin = dataclasses.replace(config.training.origin, cursor=cursor)
    # The batch size is a placeholder, on which the result does not depend.
    earlier_config = Resolved.unchecked(config, workers=workers, batch_size=workers, origin=origin)
    earlier_batches = Batches(earlier_config, dataset)
    assert earlier_batches.shards is not None
    return earlier_batches.order.dealt(earlier_batches.shards, config.training.workers)


def _are_equal(first: PyTree, second: PyTree) -> bool:
    return hashing.of_arrays(first) == hashing.of_arrays(second)
