"""Divides a dataset among the workers: into shards, or as a stream."""

from typing import Any, NamedTuple

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.config import Resolved, TrainingConfig
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks import shards as sharding
from gossip_jax.runner.tasks.data import Dataset, without_strings
from gossip_jax.runner.tasks.loading import user_code
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.util.spelling import flag


class Partition(NamedTuple):
    """A dataset, prepared for the workers of a run."""

    shards: Any  # on the host, with `leaf[worker]` [n, ...]; None if the task provides a stream
    validation: Any
    label_counts: np.ndarray | None
    stream: Stream | None  # with --steps, or with unequal shards
    updates_per_epoch: int
    warnings: tuple[str, ...] = ()


def partition(config: Resolved, dataset: Dataset, key: Array) -> Partition:
    """Holds out the validation set and divides the rest among the workers, or raises ValueError."""
    settings, how = config.training, config.data
    if isinstance(dataset.train, Stream):
        if settings.eval_every is None:
            raise ValueError(f"the task streams its training data, so it needs {flag('steps')}")
        if how.shards != "iid" or how.train_examples or how.validation_examples:
            raise ValueError(
                f"the task streams its training data: leave out {flag('shards')}, "
                f"{flag('train_examples')} and {flag('validation_examples')}"
            )
        validation = dataset.test if dataset.validation is None else dataset.validation
        return Partition(None, validation, None, dataset.train, settings.eval_every)
    train, validation = _split(config, dataset, key)
    total, workers, warnings = data.number_of(train), settings.workers, list[str]()
    is_equal = how.shards in sharding.EQUAL
    if is_equal and how.train_examples is None and total > workers and total % workers:
        warnings.append(
            f"{total % workers} of the {total:,} training examples are left out, so that the {workers} "
            f"shards are equal"
        )
        train = data.first(train, total := total - total % workers)
    ids = labels = config.task.labels(train) if config.task.labels else None
    if how.shards == "by_group":
        if (ids := config.task.groups(train)) is None:
            raise ValueError(
                f"{flag('shards', 'by_group')} needs IDs, from your own task with Task(groups=...)"
            )
        if (count := len(np.unique(ids))) > workers:
            warnings.append(
                f"the {count:,} groups go to the {workers} workers in turn, so some share one"
            )
    elif labels is None and how.shards != "iid":
        raise ValueError(
            f"{flag('shards', how.shards)} needs classes, and the task has no labels function"
        )
    divide = sharding.divide if is_equal else sharding.divide_unequally
    shards, labels = divide(
        (without_strings(train), labels), np.asarray(ids), workers, how.shards, how.dirichlet_alpha, key
    )
    if settings.batch_size > total:
        raise ValueError(
            f"{flag('batch_size', settings.batch_size)} takes {settings.local_batch} "
            "examples from each worker, whose shard has "
            f"{total // workers}{' on average' * (not is_equal)}: at most {total} can be taken in all"
        )
    counts = None if labels is None else sharding.label_counts(labels)
    stream = None if is_equal and settings.eval_every is None else ShardStream(shards)
    steps = settings.eval_every or total // settings.batch_size
    return Partition(shards, without_strings(validation), counts, stream, steps, (*warnings,))


def _split(config: Resolved, dataset: Dataset, key: Array) -> tuple[Any, Any]:
    """Returns the training examples in random order, and the validation examples."""
    settings = config.data
    if dataset.validation is None:
        held_out = settings.validation_examples or dataset.num_validation
        held_out = held_out or max(data.number_of(dataset.train) // 10, 1)
        train, validation = data.hold_out(dataset.train, held_out, key)
        train = data.first(train, settings.train_examples)
        ids = config.task.groups(train) if settings.shards == "by_group" else None
        if ids is not None and len(np.unique(ids)) < config.training.workers:
            train, validation = _hold_out_sparing_groups(config, dataset.train, held_out, key)
    elif settings.validation_examples is None:
        train = data.shuffled(data.first(dataset.train, settings.train_examples), key)
        validation = dataset.validation
    else:
        raise ValueError(
            f"{config.task.name} has a validation set of its own: {flag('validation_examples')} must "
            f"be left out; got {settings.validation_examples}"
        )
    return train, validation


def _hold_out_sparing_groups(
    config: Resolved, examples: PyTree, held_out: int, key: Array
) -> tuple[PyTree, PyTree]:
    """Like `_split`, but leaves an example of every group in the training set."""
    examples = data.shuffled(examples, key)
    _, kept = np.unique(np.asarray(config.task.groups(examples)), return_index=True)
    others = np.delete(np.arange(data.number_of(examples)), kept)
    if not len(others):
        raise ValueError(
            "every group has only one example, so none can be held out: give Dataset(validation=...)"
        )
    train = data.take(examples, np.concatenate([np.sort(kept), others[held_out:]]))
    return data.first(train, config.data.train_examples), data.take(examples, others[:held_out])


class ShardStream:
    """Cycles through shards that are in memory, in a new random order at each pass."""

    def __init__(self, shards: Any):
        """Takes those of a `Partition`."""
        self._shards = shards
        self._latest: dict[int, tuple[tuple[int, int], np.ndarray]] = {}  # each worker's last order

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Any:
        """See `Stream.batches`."""
        chosen = self.indices(worker, first_step, num_steps, batch_size, seed)
        return jax.tree.map(lambda leaf: leaf[worker][chosen.reshape(-1, batch_size)], self._shards)

    def indices(
        self, worker: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> np.ndarray:
        """Returns the places of those batches' examples in the worker's shard."""
        size = len(jax.tree.leaves(self._shards)[0][worker])
        start, count = (first_step - 1) * batch_size, num_steps * batch_size
        passes = range(start // size, (start + count - 1) // size + 1)
        orders = [self._order(worker, seed, one, size) for one in passes]
        orders[0] = orders[0][start % size :][:count]
        return np.concatenate(orders)[:count]

    def _order(self, worker: int, seed: int, number: int, size: int) -> np.ndarray:
        """Shuffles a pass once, however many calls read it."""
        if worker not in self._latest or self._latest[worker][0] != (seed, number):
            order = np.random.default_rng([seed, worker, number]).permutation(size)
            self._latest[worker] = (seed, number), order
        return self._latest[worker][1]


def read_stream(stream: Stream, settings: TrainingConfig, worker: int, steps: range) -> Any:
    """Returns one worker's examples for these steps: arrays [len(steps) * batch size, ...]."""
    shape = len(steps), settings.local_batch
    with user_code("the task's stream"):
        batches = stream.batches(worker, settings.workers, steps.start, *shape, settings.seed)
        batches = jax.tree.map(np.asarray, batches)
    for leaf in jax.tree.leaves(batches):
        if leaf.shape[:2] != shape:
            raise ValueError(
                f"the task's stream must return arrays [num_steps, batch_size, ...], here "
                f"{shape}; got {leaf.shape}"
            )
    return jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), batches)
