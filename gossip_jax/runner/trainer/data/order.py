"""The order in which each worker reads the examples of its shard.

A *pass* is one traversal of a shard, and a *place* is an index into a shard. B is the size of one
worker's batch. A `Cursor` says how far the parent of a branch had read. For a worker that cycles
through its shard, a *position* is pass * shard size + place; for another, it is just the place.
"""

import copy
import math
from collections.abc import Iterable

import numpy as np
from jax import Array

from gossip_jax._base.keys import Purpose
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.origin import Cursor
from gossip_jax.runner.tasks.shards import EQUAL
from gossip_jax.runner.util import seeding
from gossip_jax.runner.util.shuffling import permutations

_ASYNCHRONOUS_STEPS = 32  # the `interval` of asynchronous workers, whose epochs are unknown


def has_epochs(config: Resolved) -> bool:
    """Returns whether each epoch is a new permutation of each shard: with epochs and equal shards."""
    is_by_epochs = config.training.eval_every is None and not config.asynchrony.asynchronous
    return is_by_epochs and config.data.shards in EQUAL


class Order:
    """Gives each step of a worker its examples. Each worker counts its steps separately, from 1.

    With equal shards and `--epochs`, each epoch is a new permutation of the shard. Otherwise a worker
    cycles through its shard and shuffles each pass, so the order does not depend on the validations.

    A run that starts from another on the same data always cycles. It begins at its `Cursor`, and if the
    first run had epochs, those are its passes. Shards that were `dealt` are not shuffled at first.

    Attributes:
      interval: the steps of an epoch.
    """

    def __init__(self, config: Resolved, key: Array, sizes: np.ndarray | None, updates_per_epoch: int):
        """`sizes` are the lengths of the shards, or None for a stream, which has its own order."""
        self._settings = config.training
        self._key = key
        self._sizes = sizes
        self._is_asynchronous = config.asynchrony.asynchronous
        self.interval = _ASYNCHRONOUS_STEPS if self._is_asynchronous else updates_per_epoch
        self._cursor = config.cursor or Cursor(self._settings.seed)
        # The examples that each worker has read before this run.
        self._read_before = math.ceil(self._cursor.examples / self._settings.workers)
        self._cycles = config.cursor is not None or not has_epochs(config)
        # `shuffle_intervals`, a setting of earlier releases, also shuffles each epoch of a cycling run.
        self._shuffles_epochs = self._settings.shuffle_intervals or not self._cycles
        # These cache each worker's latest epoch as (number, positions), and pass as (number, places).
        self._epochs: dict[int, tuple[int, np.ndarray]] = {}
        self._passes: dict[int, tuple[int, np.ndarray]] = {}

    def copy(self) -> Order:
        """Returns the same order, for use in another thread."""
        other = copy.copy(self)
        other._epochs = {}
        other._passes = {}
        return other

    def epoch_of(self, step: int) -> int:
        """Returns the epoch of a step, counted from 1."""
        return int(step - 1) // self.interval + 1

    def steps_of(self, epoch: int) -> range:
        """Returns the steps of an epoch. The last epoch of a run may be shorter."""
        first = (epoch - 1) * self.interval + 1
        last = epoch * self.interval
        if self._settings.steps and not self._is_asynchronous:
            last = min(last, self._settings.steps)
        return range(first, last + 1)

    def places(self, worker: int, steps: np.ndarray) -> np.ndarray:
        """Returns int [steps, B]: places in the worker's shard, for ascending steps of one epoch.

        For a stream, the places are among the examples that the stream gives in that epoch.
        """
        _, places = self.visits(worker, steps)
        return places

    def visits(self, worker: int, steps: np.ndarray) -> tuple[np.ndarray | int, np.ndarray]:
        """Returns the number of the pass to which each of the `places` belongs, and the places.

        Passes count from 0. For a stream, or if each epoch is a pass, there is one number for all.
        """
        epoch = self.epoch_of(steps[0])
        if self._shuffles_epochs:
            self.shuffle([worker], epoch)
            _, epoch_positions = self._epochs[worker]
            positions = epoch_positions[(steps - 1) % self.interval]
        else:
            range_positions = self._cycled(worker, range(steps[0], steps[-1] + 1))
            positions = range_positions[steps - steps[0]]
        if self._sizes is None or not self._cycles:
            return epoch - 1, positions
        passes, places = np.divmod(positions, self._sizes[worker])
        if self._cursor.resized:
            # The number of workers has changed, so the shards were `dealt` anew, and their passes count
            # from 0 again. No earlier run took more passes than steps, so this offset gives them
            # numbers that have not been used.
            _, earlier_cursor = self._cursor.resized
            passes = passes + earlier_cursor.steps
        return passes, places

    def shuffle(self, workers: Iterable[int], epoch: int) -> None:
        """Draws the order of an epoch. That is faster for several workers than for each in turn."""
        workers = [worker for worker in workers if not _is_cached(self._epochs, worker, epoch)]
        if not (workers and self._shuffles_epochs):
            return
        steps = self.steps_of(epoch)
        batch_size = self._settings.local_batch
        num_examples = len(steps) * batch_size
        # Each pair is folded into the key, as `train_epoch` does.
        indices = np.array([(steps.start, worker) for worker in workers])
        if self._is_asynchronous:
            seeds = ([self._settings.seed, worker, steps.start] for worker in workers)
            orders = [np.random.default_rng(seed).permutation(num_examples) for seed in seeds]
        else:
            length = num_examples if self._cycles or self._sizes is None else int(self._sizes[0])
            orders = permutations(self._key, Purpose.SHUFFLE, indices, length)
        for worker, order in zip(workers, orders, strict=True):
            if self._cycles:
                positions = self._cycled(worker, steps).ravel()[order]
            else:
                positions = order[:num_examples]
            self._epochs[worker] = epoch, positions.reshape(len(steps), batch_size)

    def dealt(self, shards: np.ndarray, count: int) -> np.ndarray:
        """Returns `count` equal shards whose workers together continue this order from its cursor.

        The unread examples of the present pass come first, and those that it has read come last.
        """
        rows = []
        for worker, shard in enumerate(shards):
            pass_number, start = divmod(self._read_before, self._pass_length(len(shard)))
            rows.append(shard[np.roll(self._pass(worker, pass_number, len(shard)), -start)])
        interleaved = np.stack(rows, axis=1).ravel()
        return interleaved[: len(interleaved) // count * count].reshape(-1, count).T

    def _cycled(self, worker: int, steps: range) -> np.ndarray:
        """Returns the positions, int [steps, B], of a worker that cycles. A stream's are its places."""
        batch_size = self._settings.local_batch
        start = (steps.start - 1) * batch_size
        num_examples = len(steps) * batch_size
        if self._sizes is None:
            within_epoch = start % (self.interval * batch_size)
            return within_epoch + np.arange(num_examples).reshape(-1, batch_size)
        shard_size = int(self._sizes[worker])
        start += self._read_before
        pass_length = self._pass_length(shard_size)
        needed_passes = range(start // pass_length, (start + num_examples - 1) // pass_length + 1)
        passes = [self._pass(worker, number, shard_size)[:pass_length] for number in needed_passes]
        passes[0] = passes[0][start % pass_length :][:num_examples]
        places = np.concatenate(passes)[:num_examples]
        pass_numbers = (start + np.arange(num_examples)) // pass_length
        return (pass_numbers * shard_size + places).reshape(-1, batch_size)

    def _pass_length(self, size: int) -> int:
        """Returns how much of a shard a pass reads.

        That is all of it, unless this run continues one that had epochs (`Cursor.epoch`). A pass is
        then one of those epochs, which left out an incomplete batch.
        """
        if self._cursor.epoch is None:
            return size
        _, epoch_examples = self._cursor.epoch
        return min(size, math.ceil(epoch_examples / self._settings.workers))

    def _pass(self, worker: int, number: int, length: int) -> np.ndarray:
        """Returns the order of a shard of that length in one of a worker's passes, counted from 0."""
        if not _is_cached(self._passes, worker, number):
            if self._cursor.resized and number == 0:  # `dealt` has ordered the shard already
                order = np.arange(length)
            elif self._cursor.epoch is None:
                order = seeding.generator(self._settings.seed, worker, number).permutation(length)
            else:  # the permutation that `shuffle` gives the first run's epoch `number + 1`
                epoch_steps, _ = self._cursor.epoch
                indices = np.array([(number * epoch_steps + 1, worker)])
                (order,) = permutations(self._key, Purpose.SHUFFLE, indices, length)
            self._passes[worker] = number, order
        return self._passes[worker][1]


def _is_cached(latest: dict[int, tuple[int, np.ndarray]], worker: int, number: int) -> bool:
    """Returns whether a worker's latest epoch or pass has this number."""
    return worker in latest and latest[worker][0] == number
