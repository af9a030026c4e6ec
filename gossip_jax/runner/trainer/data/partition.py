"""Holds out the validation set, and divides the indices of the other examples among the workers."""

from typing import NamedTuple

import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks import shards as sharding
from gossip_jax.runner.tasks.data import Dataset, LazyExamples, without_strings
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.util.flag_names import flag

MOST_VALIDATED = 4096
"""The largest size of the default validation set."""


class Partition(NamedTuple):
    """A dataset, divided for the workers of a run."""

    shards: np.ndarray | None  # `shards[worker]` indexes the training set; None for a stream
    validation: PyTree
    label_counts: np.ndarray | None  # the examples of each class in each shard, int [W, classes]
    updates_per_epoch: int
    warnings: tuple[str, ...] = ()


def as_first_run(config: Resolved) -> Resolved:
    """Returns the settings that split and order the data. A branch keeps those of its parent run."""
    cursor = config.cursor
    if cursor is None:
        return config
    return Resolved.unchecked(
        config,
        seed=cursor.seed,
        validation_examples=config.data.validation_examples or cursor.validation_examples,
        holds_out_tenth=cursor.holds_out_tenth,
    )


def validation_set(config: Resolved, dataset: Dataset) -> PyTree:
    """Returns the examples that a run validates on, without sharding the others. Raises ValueError.

    If the dataset has no validation set and none can be held out, they are the test set.
    """
    if dataset.validation is not None:
        return dataset.validation
    if isinstance(dataset.train, Stream) or missing_validation(dataset):
        return dataset.test
    config = as_first_run(config)
    _, validation = _split(config, dataset, keys.run_key(config.training.seed))
    return without_strings(validation)


def partition(config: Resolved, dataset: Dataset, key: Array) -> Partition:
    """Holds out the validation set and divides the rest among the workers, or raises ValueError."""
    settings = config.training
    options = config.data
    if isinstance(dataset.train, Stream):
        if settings.eval_every is None:
            raise ValueError(f"the task streams its training data, so it needs {flag('steps')}")
        if options.shards != "iid" or options.train_examples or options.validation_examples:
            raise ValueError(
                f"the task streams its training data: leave out {flag('shards')}, "
                f"{flag('train_examples')} and {flag('validation_examples')}"
            )
        validation = dataset.test if dataset.validation is None else dataset.validation
        return Partition(None, validation, None, settings.eval_every)
    train, validation = _split(config, dataset, key)
    num_examples = len(train)
    workers = settings.workers
    warnings: list[str] = []
    reason = missing_validation(dataset)
    if reason:
        warnings.append(f"{reason}. Without one, the test set is scored in its place")
        validation = dataset.test
    is_equal = options.shards in sharding.EQUAL
    if (
        is_equal
        and options.train_examples is None
        and num_examples > workers
        and num_examples % workers
    ):
        warnings.append(
            f"{num_examples % workers} of the {num_examples:,} training examples are left out, so that "
            f"the {workers} shards are equal"
        )
        num_examples -= num_examples % workers
        train = train[:num_examples]
    # A source is not read whole merely to count its classes.
    are_labels_needed = options.shards not in ("iid", "by_group")
    is_source = isinstance(dataset.train, LazyExamples)
    labels = None
    if are_labels_needed or not is_source:
        classify = config.task.labels
        if classify is not None:
            labels = data.classes_of(dataset.train, classify, train)
    ids = labels  # the classes or groups that decide each example's shard
    if options.shards == "by_group":
        ids = data.classes_of(dataset.train, config.task.groups, train)
        if ids is None:
            raise ValueError(
                f"{flag('shards', 'by_group')} needs IDs, from your own task with Task(groups=...)"
            )
        num_groups = len(np.unique(ids))
        if num_groups > workers:
            warnings.append(
                f"the {num_groups:,} groups go to the {workers} workers in turn, so some share one"
            )
    elif labels is None and options.shards != "iid":
        raise ValueError(
            f"{flag('shards', options.shards)} needs classes, and the task has no labels function"
        )
    divide = sharding.divide if is_equal else sharding.divide_unequally
    # The indices and their labels are divided together, so `labels` then has a row for each worker.
    shards, labels = divide(
        (train, labels), np.asarray(ids), workers, options.shards, options.dirichlet_alpha, key
    )
    if settings.batch_size > num_examples:
        average = "" if is_equal else " on average"
        raise ValueError(
            f"{flag('batch_size', settings.batch_size)} takes {settings.local_batch} "
            f"examples from each worker, whose shard has {num_examples // workers}{average}: at most "
            f"{num_examples} can be taken in all"
        )
    counts = None if labels is None else sharding.label_counts(labels)
    steps = settings.eval_every or num_examples // settings.batch_size
    return Partition(shards, without_strings(validation), counts, steps, tuple(warnings))


def missing_validation(dataset: Dataset) -> str | None:
    """Returns why a source's held-out examples cannot validate, if the run needs them to; else None."""
    if dataset.validation is None and isinstance(dataset.train, LazyExamples) and dataset.train.unfit:
        # `unfit` is a phrase such as "is random".
        return (
            f"the training set {dataset.train.unfit}, so it needs a validation set of its own, as in "
            f"Dataset(validation=...)"
        )
    return None


def _split(config: Resolved, dataset: Dataset, key: Array) -> tuple[np.ndarray, PyTree]:
    """Returns the indices of the training examples in random order, and the validation examples.

    The latter are None if nothing is held out because of `missing_validation`. The setting
    `holds_out_tenth` keeps the split of earlier releases, which may hold out more than is scored.
    """
    settings = config.data
    indices = np.arange(data.number_of(dataset.train))
    if dataset.validation is not None:
        if settings.validation_examples is not None:
            raise ValueError(
                f"{config.task.name} has a validation set of its own: {flag('validation_examples')} "
                f"must be left out; got {settings.validation_examples}"
            )
        return data.shuffled(data.first(indices, settings.train_examples), key), dataset.validation
    if missing_validation(dataset) and not settings.holds_out_tenth:
        return data.first(data.shuffled(indices, key), settings.train_examples), None
    requested = settings.validation_examples or dataset.num_validation
    tenth = max(len(indices) // 10, 1)
    num_scored = requested or min(tenth, MOST_VALIDATED)
    num_held_out = num_scored
    if settings.holds_out_tenth and not requested:
        num_held_out = tenth
    train, held_out = data.hold_out(indices, num_held_out, key)
    train = data.first(train, settings.train_examples)
    if settings.shards == "by_group":
        ids = data.classes_of(dataset.train, config.task.groups, train)
        # Each worker needs a group to train on. If too few are left, the split is made again.
        if ids is not None and len(np.unique(ids)) < config.training.workers:
            train, held_out = _hold_out_sparing_groups(config, dataset.train, num_held_out, key)
    return train, data.take(dataset.train, held_out[:num_scored])


def _hold_out_sparing_groups(
    config: Resolved, examples: PyTree, count: int, key: Array
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the indices to train on, with an example of every group, and up to `count` to hold out.

    A group is here the set of examples to which the task's `groups` function gives one ID.
    """
    order = data.shuffled(np.arange(data.number_of(examples)), key)
    ids = np.asarray(data.classes_of(examples, config.task.groups, order))
    _, first_of_each_group = np.unique(ids, return_index=True)
    others = np.delete(order, first_of_each_group)
    if not len(others):
        raise ValueError(
            "every group has only one example, so none can be held out: give Dataset(validation=...)"
        )
    train = np.concatenate([order[np.sort(first_of_each_group)], others[count:]])
    return data.first(train, config.data.train_examples), others[:count]
