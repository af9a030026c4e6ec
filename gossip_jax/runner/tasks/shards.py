"""Partitions the training set into equal shards, IID or non-IID."""

from typing import Any, Literal, TypeVar

import jax
import numpy as np
from jax import Array

from gossip_jax import keys
from gossip_jax.keys import Purpose
from gossip_jax.runner.tasks import data

T = TypeVar("T")  # a pytree of arrays, whose first axis indexes the examples

Shards = Literal["iid", "dirichlet", "by_label"]
"""How the examples are partitioned."""


def divide(
    train: T, labels: np.ndarray | None, num_workers: int, shards: Shards, alpha: float, key: Array
) -> T:
    """Divides the training set into disjoint, equal shards, stacked: leaves [W, n / W, ...].

    `iid` keeps the order of the examples, which is already random. `by_label` sorts them by class, with
    the classes in random order. With `dirichlet`, each worker in turn draws class proportions from a
    Dirichlet distribution, and samples its examples accordingly, without replacement. If a class runs
    out, the worker renormalises its proportions over the remaining classes. The last workers therefore
    see fewer classes: with 16 workers and α = 1, the largest class makes up half of the last shard, and
    a third of the others.

    Args:
      train: the examples.
      labels: their classes, int [n]; may be None for `iid`.
      num_workers: W.
      shards: how to partition.
      alpha: the Dirichlet concentration; the smaller it is, the fewer classes a worker has.
      key: the key of the run; the same key gives the same shards everywhere.

    Raises:
      ValueError: the number of examples is not a multiple of the number of workers.

    References:
      Hsu, Qi, Brown, *Measuring the Effects of Non-Identical Data Distribution for Federated Visual
      Classification*, 2019 (https://arxiv.org/abs/1909.06335)
    """
    equal = data.shard(train, num_workers)
    if shards == "iid":
        return equal
    assert labels is not None
    key_data = jax.random.key_data(keys.derive(key, Purpose.SHARDS))
    random = np.random.default_rng(np.asarray(key_data).tolist())
    order = random.permutation(len(labels))
    classes, class_index = np.unique(labels[order], return_inverse=True)
    if shards == "by_label":
        rank = random.permutation(len(classes))
        taken = order[np.argsort(rank[class_index], kind="stable")]
    else:
        taken = order[_dirichlet_order(class_index, len(classes), num_workers, alpha, random)]
    return data.shard(data.take(train, taken), num_workers)


def _dirichlet_order(
    class_index: np.ndarray, num_classes: int, num_workers: int, alpha: float, random: Any
) -> np.ndarray:
    """Returns the indices of the first worker's examples, then the second's, and so on: int [n]."""
    left = [list(np.flatnonzero(class_index == number)) for number in range(num_classes)]
    size, taken = len(class_index) // num_workers, list[int]()
    for _ in range(num_workers):
        wanted, needed = random.dirichlet(np.full(num_classes, alpha)), size
        while needed:
            available = np.array([len(examples) for examples in left])
            proportions = np.where(available > 0, wanted, 0.0)
            if not proportions.sum() > 0:  # all its classes have run out
                proportions = available.astype(float)
            counts = random.multinomial(needed, proportions / proportions.sum())
            for examples, count in zip(left, np.minimum(counts, available), strict=True):
                taken += [examples.pop() for _ in range(count)]
                needed -= count
    return np.array(taken)


def label_counts(labels: np.ndarray) -> np.ndarray:
    """Counts each worker's examples by class: maps int [W, n] to int [W, classes]."""
    num_classes = int(labels.max()) + 1
    return np.stack([np.bincount(row, minlength=num_classes) for row in labels])
