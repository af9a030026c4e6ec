"""The order in which each worker reads the examples of its shard."""

import copy
from collections.abc import Iterable

import numpy as np
from jax import Array

from gossip_jax._base.keys import Purpose
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.origin import Cursor
from gossip_jax.runner.tasks.shards import EQUAL
from gossip_jax.runner.util import seeding
from gossip_jax.runner.util.shuffling import permutations

_ASYNCHRONOUS_STEPS = 32  # of an interval, for workers whose epochs are not known in advance


def has_epochs(config: Resolved) -> bool:
    """Returns whether the settings ask for a new permutation of each shard in each epoch."""
    is_by_epochs = config.training.eval_every is None and not config.asynchrony.asynchronous
    return is_by_epochs and config.data.shards in EQUAL


class Order:
    """Gives each step of a worker its examples. Steps are the worker's own, and count from 1.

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
        self._read_before = -(-self._cursor.examples // self._settings.workers)  # by each worker
        self._cycles = config.cursor is not None or not has_epochs(config)
        self._shuffles_epochs = self._settings.shuffle_intervals or not self._cycles
        self._epochs: dict[int, tuple[int, np.ndarray]] = {}  # each worker's latest, and its places
        self._passes: dict[int, tuple[int, np.ndarray]] = {}  # likewise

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
        end = epoch * self.interval
        last = end if self._is_asynchronous else min(end, self._settings.steps or end)
        return range(end - self.interval + 1, last + 1)

    def places(self, worker: int, steps: np.ndarray) -> np.ndarray:
        """Returns int [steps, B]: places in the worker's shard, for ascending steps of one epoch.

        For a stream, the places are among the examples that the stream gives in that epoch.
        """
        return self.visits(worker, steps)[1]

    def visits(self, worker: int, steps: np.ndarray) -> tuple[np.ndarray | int, np.ndarray]:
        """Returns the number of the pass to which each of the `places` belongs, and the places."""
        if self._shuffles_epochs:
            self.shuffle([worker], self.epoch_of(steps[0]))
            found = self._epochs[worker][1][(steps - 1) % self.interval]
        else:
            found = self._in_turn(worker, range(steps[0], steps[-1] + 1))[steps - steps[0]]
        if self._sizes is None or not self._cycles:
            return self.epoch_of(steps[0]) - 1, found
        passes, places = np.divmod(found, self._sizes[worker])
        # Shards that were dealt count their passes anew. No earlier run took more passes than steps.
        return passes + (self._cursor.resized[1].steps if self._cursor.resized else 0), places

    def shuffle(self, workers: Iterable[int], epoch: int) -> None:
        """Draws the order of an epoch. That is faster for several workers than for each in turn."""
        workers = [one for one in workers if self._epochs.get(one, (0,))[0] != epoch]
        if not (workers and self._shuffles_epochs):
            return
        steps = self.steps_of(epoch)
        size = self._settings.local_batch
        count = len(steps) * size
        indices = np.array([(steps.start, worker) for worker in workers])  # as in `train_epoch`
        if self._is_asynchronous:
            seeds = ([self._settings.seed, worker, steps.start] for worker in workers)
            orders = [np.random.default_rng(seed).permutation(count) for seed in seeds]
        else:
            length = count if self._cycles or self._sizes is None else int(self._sizes[0])
            orders = permutations(self._key, Purpose.SHUFFLE, indices, length)
        for worker, order in zip(workers, orders, strict=True):
            places = self._in_turn(worker, steps).ravel()[order] if self._cycles else order[:count]
            self._epochs[worker] = epoch, places.reshape(len(steps), size)

    def dealt(self, shards: np.ndarray, count: int) -> np.ndarray:
        """Returns `count` equal shards whose workers together read on in this order, from its cursor.

        The examples that the present pass has read already come last.
        """
        rows = []
        for worker, shard in enumerate(shards):
            number, start = divmod(self._read_before, self._pass_length(len(shard)))
            rows.append(shard[np.roll(self._pass(worker, number, len(shard)), -start)])
        in_turn = np.stack(rows, axis=1).ravel()
        return in_turn[: len(in_turn) // count * count].reshape(-1, count).T

    def _in_turn(self, worker: int, steps: range) -> np.ndarray:
        """Returns the places of a worker that cycles through its shard, as if that were repeated."""
        size = self._settings.local_batch
        start = (steps.start - 1) * size
        count = len(steps) * size
        if self._sizes is None:
            return start % (self.interval * size) + np.arange(count).reshape(-1, size)
        whole = int(self._sizes[worker])
        start = start + self._read_before
        length = self._pass_length(whole)
        numbers = range(start // length, (start + count - 1) // length + 1)
        passes = [self._pass(worker, number, whole)[:length] for number in numbers]
        passes[0] = passes[0][start % length :][:count]
        before = (start + np.arange(count)) // length * whole
        return (before + np.concatenate(passes)[:count]).reshape(-1, size)

    def _pass_length(self, size: int) -> int:
        """Returns how much of a shard a pass reads. An epoch leaves out an incomplete batch."""
        epoch = self._cursor.epoch
        return size if epoch is None else min(size, -(-epoch[1] // self._settings.workers))

    def _pass(self, worker: int, number: int, length: int) -> np.ndarray:
        if self._passes.get(worker, (-1,))[0] != number:
            if self._cursor.resized and not number:
                order = np.arange(length)
            elif self._cursor.epoch is None:
                order = seeding.generator(self._settings.seed, worker, number).permutation(length)
            else:
                indices = np.array([(number * self._cursor.epoch[0] + 1, worker)])
                (order,) = permutations(self._key, Purpose.SHUFFLE, indices, length)
            self._passes[worker] = number, order
        return self._passes[worker][1]
