"""Computes a worker's gradient of one step, summed over micro-batches.

A batch's units are what its loss is a mean over, such as tokens. A task's `count` gives their number.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.tasks.spec import Learner
from gossip_jax.runner.trainer.tracing import worker_keys
from gossip_jax.runner.trainer.update import shared_state


class Gradient(NamedTuple):
    """The result of a backward pass. Except for the model state, those of micro-batches add up."""

    loss: Array  # float32, or float64 if that is enabled
    grads: PyTree  # in float32 or wider if there are several micro-batches
    units: Array | None  # float32: the task's `count`, if it has one
    values: Array | None  # float32 [n]: the loss's additional values, in the order of their names
    model_state: PyTree

    @classmethod
    def zero(cls, learner: Learner, params: PyTree, model_state: PyTree, num_values: int) -> Gradient:
        """Returns what the gradients of micro-batches are added to."""
        units = None if learner.count is None else jnp.float32(0)
        values = jnp.zeros(num_values, jnp.float32) if num_values else None
        return cls(jnp.zeros((), float), _zeros(params), units, values, model_state)

    def plus(self, later: Gradient, add: Callable[[Array, Array], Array] = jnp.add) -> Gradient:
        """Adds the next micro-batch, and takes its model state."""
        sums = jax.tree.map(add, self._replace(model_state=None), later._replace(model_state=None))
        return sums._replace(model_state=later.model_state)


class OnceAStep(NamedTuple):
    """The part of a model state that does not depend on the batch, such as a teacher or a counter.

    All micro-batches of a step read the same values, and the last one advances them.

    Attributes:
      leaves: their indices among the leaves of the state.
      keys: those of them that are random keys. Each micro-batch derives a separate key from each.
      reads_size: whether a leaf is computed from the size of the batch, as a count of examples is.
    """

    leaves: tuple[int, ...] = ()
    keys: tuple[int, ...] = ()
    reads_size: bool = False


def of_batch(
    of_part: Callable[[PyTree, Array | int], Gradient],
    micro_batches: int,
    params: PyTree,
    model_state: PyTree,
) -> Gradient:
    """Returns the gradient of a batch. Only one micro-batch's activations exist at a time.

    Args:
      of_part: `(model_state, index) -> Gradient` of a micro-batch, weighted so that all add up.
      micro_batches: the number of micro-batches.
      params: the parameters, for their shapes.
      model_state: the state before the first micro-batch.
    """
    if micro_batches == 1:
        return of_part(model_state, 0)

    def add(carry: tuple[PyTree, PyTree], index: Array) -> tuple[tuple[PyTree, PyTree], Gradient]:
        total, state = carry
        gradient = of_part(state, index)
        carry = jax.tree.map(jnp.add, total, gradient.grads), gradient.model_state
        return carry, gradient._replace(grads=None, model_state=None)

    start = _zeros(params), model_state
    (grads, model_state), stacked = jax.lax.scan(add, start, jnp.arange(micro_batches))
    sums: Gradient = jax.tree.map(lambda leaf: leaf.sum(axis=0), stacked)
    return sums._replace(grads=grads, model_state=model_state)


def of_micro_batch(
    learner: Learner,
    micro_batches: int,
    params: PyTree,
    model_state: PyTree,
    batch: PyTree,
    key: Array,
    index: Array | int,
    once_a_step: OnceAStep,
) -> Gradient:
    """Returns the gradient of micro-batch `index` of a batch, weighted so that those of all add up.

    The weight is the micro-batch's share of the batch's units, or an equal share without a `count`.
    """
    if micro_batches == 1:
        return _unless_empty(_backward(learner, params, model_state, batch, key), model_state)
    part = jax.tree.map(lambda leaf: leaf.reshape(micro_batches, -1, *leaf.shape[1:])[index], batch)
    num_later = micro_batches - 1 - index
    before = jax.tree.leaves(model_state)
    part_keys = {leaf: _key_of_part(before[leaf], num_later) for leaf in once_a_step.keys}
    state = shared_state.replaced(model_state, part_keys)
    unmasked = _backward(learner, params, state, part, jax.random.split(key, micro_batches)[index])
    gradient = _unless_empty(unmasked, model_state)

    units = None if learner.count is None else learner.count(batch)
    if once_a_step.leaves:
        # The last micro-batch advances these leaves, even if it has no units itself, so they are read
        # from `unmasked`. Only a whole batch without units leaves them as they are.
        advances = num_later == 0
        if units is not None:
            advances = advances & (units > 0)
        if once_a_step.reads_size:
            # This pass over the whole batch computes only those leaves, since the rest is dead code.
            unmasked = _backward(learner, params, model_state, batch, key)
        after = jax.tree.leaves(unmasked.model_state)
        once_a_step_leaves = {
            leaf: jnp.where(advances, after[leaf], before[leaf]) for leaf in once_a_step.leaves
        }
        new_state = shared_state.replaced(gradient.model_state, once_a_step_leaves)
        gradient = gradient._replace(model_state=new_state)
    share = 1 / micro_batches if units is None else ratio(gradient.units, units)
    loss, grads, values = scaled((gradient.loss, gradient.grads, gradient.values), share)
    return gradient._replace(loss=loss, grads=grads, values=values)


def _key_of_part(key: Array, num_later: Array | int) -> Array:
    """Returns the key of the micro-batch that has `num_later` after it. The last gets `key` itself."""
    # Workers derive their keys in the same way from their indices, so count down from the largest int.
    other = worker_keys.derived(key, jnp.iinfo(jnp.int32).max - num_later)
    return jnp.where(num_later == 0, key, other)


def ratio(part: PyTree, whole: Array) -> PyTree:
    """Divides each leaf of `part` by a count. A count of 0, whose parts are all 0, gives 0."""
    return jax.tree.map(lambda leaf: leaf / jnp.where(whole > 0, whole, 1).astype(leaf.dtype), part)


def scaled(tree: PyTree, factor: Array | float) -> PyTree:
    """Multiplies in float32 or wider."""
    return jax.tree.map(
        lambda leaf: leaf.astype(wide_dtype(leaf)) * jnp.asarray(factor, wide_dtype(leaf)), tree
    )


def _backward(
    learner: Learner, params: PyTree, model_state: PyTree, batch: PyTree, key: Array
) -> Gradient:
    with jax.named_scope("gradient"):
        (loss, (new_state, named)), grads = learner.gradient(params, model_state, batch, key)
    values = jnp.stack([named[name] for name in sorted(named)]) if named else None
    loss = loss.astype(float)
    units = None if learner.count is None else learner.count(batch)
    return Gradient(loss, grads, units=units, values=values, model_state=new_state)


def _unless_empty(gradient: Gradient, model_state: PyTree) -> Gradient:
    """Returns zeros and the earlier model state in place of the result of a batch without units."""
    units = gradient.units
    if units is None:
        return gradient
    # A mean over nothing may be NaN, which multiplying by 0 would keep.
    gradient = gradient._replace(units=None)
    zeros = jax.tree.map(jnp.zeros_like, gradient._replace(model_state=None))
    empty = zeros._replace(model_state=model_state)
    gradient = jax.tree.map(lambda new, old: jnp.where(units > 0, new, old), gradient, empty)
    return gradient._replace(units=units)


def wide_dtype(leaf: Array) -> jnp.dtype:
    """Returns the dtype in which gradients like this are summed."""
    return leaf.dtype if leaf.dtype.itemsize >= 4 else jnp.dtype(jnp.float32)


def _zeros(params: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.zeros_like(leaf, wide_dtype(leaf)), params)
