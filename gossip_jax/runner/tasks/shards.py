"""Partitions the training set into shards, IID or non-IID."""

from typing import Literal

import jax
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax.runner.tasks import data
from gossip_jax.runner.util.flag_names import flag

Shards = Literal["iid", "dirichlet", "by_label", "two_pieces", "dirichlet_unequal", "by_group"]
"""How the examples are partitioned."""

EQUAL = ("iid", "dirichlet", "by_label")
"""The partitions of `divide`. The others are those of `divide_unequally`."""

_MAX_DRAWS = 1_000  # attempts of `dirichlet_unequal` to give every worker an example


def divide[T](
    train: T, labels: np.ndarray | None, num_workers: int, shards: Shards, alpha: float, key: Array
) -> T:
    """Divides the training set into disjoint, equal shards, stacked: leaves [W, n / W, ...].

    `iid` keeps the order of the examples, which is already random. `by_label` sorts them by class, with
    the classes in random order. With `dirichlet`, each worker in turn draws class proportions from a
    Dirichlet distribution, and samples its examples accordingly, without replacement. If a class runs
    out, the worker renormalises its proportions over the remaining classes. The last workers therefore
    see fewer classes: with 10 classes, 16 workers and α = 1, the largest class makes up half of the
    last shard, and a third of the others.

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
    iid_shards = data.shard(train, num_workers)
    if shards == "iid":
        return iid_shards
    assert labels is not None
    random = _generator(key)
    order = random.permutation(len(labels))
    classes, class_index = np.unique(labels[order], return_inverse=True)
    if shards == "by_label":
        rank = random.permutation(len(classes))
        example_order = order[np.argsort(rank[class_index], kind="stable")]
    else:
        example_order = order[_dirichlet_order(class_index, len(classes), num_workers, alpha, random)]
    return data.shard(data.take(train, example_order), num_workers)


def divide_unequally[T](
    train: T, ids: np.ndarray, num_workers: int, shards: Shards, alpha: float, key: Array
) -> T:
    """Divides the whole training set into shards that may differ in size.

    Each leaf of the result is an array of W objects, the workers' arrays. The arguments are those of
    `divide`, except for `ids` [n].

    `ids` are the examples' classes or, for `by_group`, their group IDs. `by_group` deals the IDs to the
    workers round-robin, in ascending order. `two_pieces` sorts by class, cuts 2 W pieces, and gives
    each worker two at random. `dirichlet_unequal` divides each class among the workers in Dirichlet
    proportions, and draws again until every worker has an example.

    Raises:
      ValueError: a worker would have no example.
    """
    random = _generator(key)
    distinct_ids, id_index = np.unique(ids, return_inverse=True)
    if shards == "by_group":
        max_workers = len(distinct_ids)
        unit = "groups"
    else:
        max_workers = len(ids) // 2
        unit = "pairs of examples"
    if max_workers < num_workers:
        raise ValueError(
            f"with {flag('shards', shards)}, {flag('workers')} must be at most the {max_workers} "
            f"{unit} in the training set; got {num_workers}"
        )
    # `owner` [n] is the worker of each example. It starts as for `by_group`; other modes overwrite it.
    owner = id_index % num_workers
    class_order = np.argsort(id_index, kind="stable")
    if shards == "two_pieces":
        piece = np.arange(len(ids)) * 2 * num_workers // len(ids)
        # The pieces are renumbered at random, and worker w gets the pieces 2 w and 2 w + 1.
        owner[class_order] = random.permutation(2 * num_workers)[piece] // 2
    elif shards == "dirichlet_unequal":
        counts = _dirichlet_counts(np.bincount(id_index), num_workers, alpha, random)
        # Within class c, the first `counts[c, 0]` examples go to worker 0, the next to worker 1, etc.
        owner[class_order] = np.repeat(
            np.tile(np.arange(num_workers), len(distinct_ids)), counts.ravel()
        )
    ends = np.cumsum(np.bincount(owner))
    indices_by_worker = np.split(np.argsort(owner, kind="stable"), ends[:-1])

    def divided(leaf: np.ndarray) -> np.ndarray:
        return np.fromiter((leaf[indices] for indices in indices_by_worker), object)

    return jax.tree.map(divided, train)


def sizes_of(shards: PyTree) -> np.ndarray:
    """Returns int [W]: the number of examples in each shard."""
    return np.array([len(shard) for shard in jax.tree.leaves(shards)[0]])


def _generator(key: Array) -> np.random.Generator:
    key_data = jax.random.key_data(keys.derive(key, Purpose.SHARDS))
    return np.random.default_rng(np.asarray(key_data).tolist())


def _dirichlet_counts(
    class_sizes: np.ndarray, num_workers: int, alpha: float, random: np.random.Generator
) -> np.ndarray:
    """Returns int [classes, W]: how many examples of each class each worker gets."""
    for _ in range(_MAX_DRAWS):
        proportions = random.dirichlet(np.full(num_workers, alpha), len(class_sizes))
        ends = np.rint(proportions.cumsum(axis=1) * class_sizes[:, None]).astype(int)
        counts = np.diff(ends, prepend=0)
        if counts.any(axis=0).all():
            return counts
    raise ValueError(
        f"{flag('shards', 'dirichlet_unequal')} left a worker without examples in each of "
        f"{_MAX_DRAWS:,} draws: give fewer {flag('workers')} than {num_workers}, or a higher "
        f"{flag('dirichlet_alpha')} than {alpha}"
    )


def _dirichlet_order(
    class_index: np.ndarray,
    num_classes: int,
    num_workers: int,
    alpha: float,
    random: np.random.Generator,
) -> np.ndarray:
    """Returns the indices of the first worker's examples, then the second's, and so on: int [n].

    `class_index` is int [n], the class of each example, from 0 to `num_classes - 1`.
    """
    remaining = [list(np.flatnonzero(class_index == number)) for number in range(num_classes)]
    shard_size = len(class_index) // num_workers
    example_order: list[int | np.integer] = []
    for _ in range(num_workers):
        drawn_proportions = random.dirichlet(np.full(num_classes, alpha))
        num_needed = shard_size
        while num_needed:
            available = np.array([len(examples) for examples in remaining])
            proportions = np.where(available > 0, drawn_proportions, 0.0)
            if not proportions.sum() > 0:  # all its classes have run out
                proportions = available.astype(float)
            counts = random.multinomial(num_needed, proportions / proportions.sum())
            possible_counts = np.minimum(counts, available).tolist()
            for examples, count in zip(remaining, possible_counts, strict=True):
                example_order += [examples.pop() for _ in range(count)]
                num_needed -= count
    return np.array(example_order)


def label_counts(labels: np.ndarray) -> np.ndarray:
    """Counts each worker's examples by class: maps int [W, n] to int [W, classes]."""
    num_classes = max(int(row.max()) for row in labels) + 1
    return np.stack([np.bincount(row, minlength=num_classes) for row in labels])
