"""Which worker learns from which examples: equal shards, of equal or of unequal classes."""

from typing import Any, Literal, TypeVar

import jax
import numpy as np
from jax import Array

from gossip_jax import keys
from gossip_jax.keys import Purpose
from gossip_jax.runner.tasks import data

T = TypeVar("T")  # a pytree of arrays, whose first axis is of the examples

Shards = Literal["iid", "dirichlet", "by_label"]
"""How the examples are divided."""


def divide(
    train: T, labels: np.ndarray | None, num_workers: int, shards: Shards, alpha: float, key: Array
) -> T:
    """Divides the training set into disjoint, equal shards, stacked: leaves [W, n / W, ...].

    `iid` takes the examples in the order in which they come, which `data.hold_out` has drawn.
    `by_label` sorts them by their class, the classes in a random order, and cuts. With `dirichlet`,
    each worker in turn draws how much of each class it wants from a Dirichlet distribution, and takes
    so many examples at random, without replacement. Where a class runs out, it fills up from those that
    are left, in the proportions that it drew. The last workers get what is left, which is of fewer
    classes: with 16 of them and α = 1, half of the last one's examples are of a single class, and a
    third of anybody else's.

    Args:
      train: the examples.
      labels: their classes, int [n]; they may be missing where the shards are `iid`.
      num_workers: W.
      shards: how to divide.
      alpha: of the Dirichlet distribution: the smaller it is, the fewer classes a worker has.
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
    data_of_key = jax.random.key_data(keys.derive(key, Purpose.SHARDS))
    random = np.random.default_rng(np.asarray(data_of_key).tolist())
    order = random.permutation(len(labels))
    classes, of_class = np.unique(labels[order], return_inverse=True)
    if shards == "by_label":
        rank = random.permutation(len(classes))
        taken = order[np.argsort(rank[of_class], kind="stable")]
    else:
        taken = order[_by_proportions(of_class, len(classes), num_workers, alpha, random)]
    return data.shard(jax.tree.map(lambda leaf: leaf[taken], train), num_workers)


def _by_proportions(
    of_class: np.ndarray, num_classes: int, num_workers: int, alpha: float, random: Any
) -> np.ndarray:
    """The order in which examples go to one worker after the other: int [n]."""
    left = [list(np.flatnonzero(of_class == number)) for number in range(num_classes)]
    size, taken = len(of_class) // num_workers, list[int]()
    for _ in range(num_workers):
        wanted, needed = random.dirichlet(np.full(num_classes, alpha)), size
        while needed:
            available = np.array([len(examples) for examples in left])
            proportions = np.where(available > 0, wanted, 0.0)
            if not proportions.sum() > 0:  # it wanted only classes of which there are none
                proportions = available.astype(float)
            counts = random.multinomial(needed, proportions / proportions.sum())
            for examples, count in zip(left, np.minimum(counts, available), strict=True):
                taken += [examples.pop() for _ in range(count)]
                needed -= count
    return np.array(taken)


def label_counts(labels: np.ndarray) -> np.ndarray:
    """How many examples of each class each worker has: from int [W, n] to int [W, classes]."""
    num_classes = int(labels.max()) + 1
    return np.stack([np.bincount(of_worker, minlength=num_classes) for of_worker in labels])
