"""Which examples each worker reads in which step."""

import math
from collections.abc import Mapping, Sequence

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.loading import UserCodeError
from gossip_jax.runner.trainer.inputs.partition import ShardStream
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.spelling import flag


class Batches:
    """The batches of a run whose examples are arrays. Steps are a worker's own, counted from 1."""

    def __init__(self, setup: Setup):
        self._setup = setup
        self._orders: dict[tuple[int, int], np.ndarray] = {}  # int [T, B], by worker and epoch
        self._size = setup.config.training.batch_size // setup.config.training.workers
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
            for worker, order in zip(
                workers, permutations(setup.key, steps.start, workers, length), strict=True
            ):
                if isinstance(setup.stream, ShardStream):
                    chosen = setup.stream.indices(worker, steps.start, len(steps), size, settings.seed)
                    order = chosen[order]
                self._orders[worker, epoch] = order[:count].reshape(len(steps), size)


def permutations(key: Array, first_step: int, workers: Sequence[int], size: int) -> np.ndarray:
    """Returns int [workers, size]: each worker's order in `training.train_epoch`.

    That is `jax.random.permutation`, which sorts by random numbers a few times. NumPy sorts them
    fifty times as fast as XLA does on a CPU, where this would take longer than an accelerator's epoch.
    """
    padded = np.resize(
        np.array(workers, np.int32), 1 << (len(workers) - 1).bit_length()
    )  # few compilations
    order = np.tile(np.arange(size), (len(workers), 1))
    places = np.arange(size, dtype=np.uint64)
    for numbers in jax.device_get(_sort_keys(key, first_step, padded, size)):
        for own, row in zip(order, numbers, strict=False):
            # With its place in the low half, each number is unique, and the sort is stable.
            own[:] = own.take(np.sort(row.astype(np.uint64) << 32 | places).astype(np.uint32))
    return order


def _draw_sort_keys(key: Array, first_step: int, workers: Array, size: int) -> list[Array]:
    def of_worker(worker: Array) -> list[Array]:
        own, found = keys.derive(key, Purpose.SHUFFLE, first_step, worker), list[Array]()
        for _ in range(math.ceil(3 * math.log(size) / math.log(2**32 - 1))):
            own, used = jax.random.split(own)
            found.append(jax.random.bits(used, (size,), np.uint32))
        return found

    return jax.vmap(of_worker)(workers)


_sort_keys = xla.quick_jit(_draw_sort_keys, "size", level=1)  # level 0 runs fifteen times as long
