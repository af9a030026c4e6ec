"""Averages model states over the workers, for All-reduce and for `--share-statistics`."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jaxtyping import PyTree

import gossip_jax as gj
from gossip_jax._base import axis
from gossip_jax.schedules import traffic

Leaves = dict[int, Array]
"""Some arrays of a model state, by their index among its leaves."""


def replaced(model_state: PyTree, leaves: Leaves) -> PyTree:
    """Returns a model state with other values for some leaves."""
    old, structure = jax.tree.flatten(model_state)
    return structure.unflatten(leaves.get(index, leaf) for index, leaf in enumerate(old))


def count_traffic(rounds: gj.Round, is_due: np.ndarray, leaves: Leaves) -> traffic.Traffic:
    """Counts the bytes that `combined` adds to the protocol's exchanges in the rounds that are due."""
    sent = traffic.all_reduce(traffic.select_rounds(rounds, is_due), jax.eval_shape(_as_sent, leaves))
    return traffic.Traffic(0, sent.bytes_sent, sent.bytes_unneeded)  # It adds no exchanges.


def combined(leaves: Leaves, takes_part: Array, mean: Callable[[Leaves], Leaves]) -> Leaves:
    """Gives all workers the mean of floating-point arrays, and the largest of counters and flags.

    Args:
      leaves: this worker's arrays.
      takes_part: False if this worker only receives.
      mean: averages arrays over the workers, with a weight of 0 for those that only receive.
    """
    workers = axis.bound("workers")
    sent = _as_sent(leaves)

    def largest(leaf: Array) -> Array:
        leaf = jnp.where(takes_part, leaf, np.array(jnp.iinfo(leaf.dtype).min, leaf.dtype))
        leaf = axis.stack_replicas(leaf, workers).max(axis=0)
        return lax.pmax(leaf, workers.devices) if workers.num_devices > 1 else leaf

    integer_leaves = {i: leaf for i, leaf in sent.items() if jnp.issubdtype(leaf.dtype, jnp.integer)}
    float_leaves = {
        i: jnp.where(takes_part, leaf, 0) for i, leaf in sent.items() if i not in integer_leaves
    }
    results = mean(float_leaves) | jax.tree.map(largest, integer_leaves)
    return {index: results[index].astype(leaf.dtype) for index, leaf in leaves.items()}


def _as_sent(leaves: Leaves) -> Leaves:
    """Widens arrays to at least 32 bits, in which they are sent."""

    def widened(leaf: Array) -> Array:
        dtype = jnp.float32 if jnp.issubdtype(leaf.dtype, jnp.floating) else jnp.int32
        return leaf.astype(dtype) if leaf.dtype.itemsize < 4 else leaf

    return jax.tree.map(widened, leaves)
