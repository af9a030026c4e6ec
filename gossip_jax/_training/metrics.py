"""Metrics of a run: accuracy, the mean replica, and the consensus distance."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.core import Tracer
from jaxtyping import Float, Int, Int32, Shaped

from gossip_jax import exchange
from gossip_jax._base import _buckets, _finite, axis
from gossip_jax._base._mesh import on_own_mesh
from gossip_jax._base._typing import PyTree, Values, jitted
from gossip_jax._base.wire import at_least_float32

_LOWEST = float(jnp.finfo(jnp.bfloat16).min)
"""Entries at or below this are frozen masks (`-inf` or `finfo.min`), and add nothing to a distance."""
_WRONG_MEAN = (
    "consensus_distance: mean must have the shapes of one replica, as mean_replica(params) has"
)


def num_correct(
    logits: Callable[[Any], Array],
    inputs: Shaped[Array | np.ndarray, "n ..."],
    labels: Int[Array | np.ndarray, " n"],
    batch_size: int = 500,
) -> Int32[Array, ""]:
    """Counts the examples that a classifier gets right. The last batch may be incomplete.

    An example with a NaN score counts as wrong, so a diverged replica gets none right.

    Args:
      logits: maps inputs [B, ...] to class scores [B, classes].
      inputs: [n, ...].
      labels: integers [n].
      batch_size: B, the examples scored at once. It bounds memory and does not affect the result.

    Returns:
      An int32 scalar, at most n.

    Raises:
      ValueError: there is not one label for each input.
    """
    # A scan cannot index NumPy arrays.
    examples = jnp.asarray(inputs)
    classes = jnp.asarray(labels)
    if classes.shape != examples.shape[:1]:
        raise ValueError(
            f"num_correct: labels must be integers {list(examples.shape[:1])}, one for each input; got "
            f"{list(classes.shape)}"
        )
    num_examples = len(classes)
    if num_examples == 0:
        return jnp.int32(0)
    batch_size = min(batch_size, num_examples)
    num_batches = math.ceil(num_examples / batch_size)
    batches = jnp.arange(num_batches * batch_size).reshape(num_batches, batch_size)

    def score(correct: Array, indices: Array) -> tuple[Array, None]:
        # The last batch may have indices past the end. JAX clamps them, and they are not counted.
        scores = logits(examples[indices])
        # No class is -1, so an example with a NaN score is wrong.
        predicted = jnp.where(jnp.isnan(scores).any(axis=-1), -1, scores.argmax(axis=-1))
        is_right = predicted.astype(jnp.int32) == classes[indices].astype(jnp.int32)
        return correct + jnp.sum(is_right & (indices < num_examples), dtype=jnp.int32), None

    total, _ = lax.scan(score, jnp.int32(0), batches)
    return total


def mean_replica(params: PyTree, weights: Values | None = None) -> PyTree:
    """Averages stacked parameters over workers: leaves [W, ...] become [...].

    The mean is computed in float32 or wider, and returned in the leaf's dtype. Leaves that are not
    floating point, such as counters and keys, are taken from worker 0. Leaves that are not arrays, such
    as a function in a module, are unchanged.

    Args:
      params: stacked parameters.
      weights: positive numbers [W], the weight of each replica. Default: all count equally.

    Raises:
      ValueError: the arrays' leading axes differ, as they do in a single replica; or `weights` has
        another shape.
    """
    leaves, structure = jax.tree.flatten(params)
    arrays = _stacked_arrays("mean_replica", leaves)
    if weights is not None and arrays and np.shape(weights) != arrays[0].shape[:1]:
        raise ValueError(
            f"mean_replica: weights must have shape {arrays[0].shape[:1]}; got {np.shape(weights)}"
        )
    means = iter(_means(arrays, _buckets.of_stacked(arrays), weights))
    return structure.unflatten([next(means) if _is_array(leaf) else leaf for leaf in leaves])


@on_own_mesh
@jitted("buckets")
def _means(
    leaves: list[Array], buckets: _buckets.Indices, weights: Values | None = None
) -> list[Array]:
    """Returns the mean [...] of each leaf [W, ...]. The leaves of a bucket are averaged together."""

    def mean(bucket: list[Array]) -> Array:
        rows = _buckets.join_rows(bucket)
        if not _is_floating(rows):
            return _first_row(rows)
        return _mean(rows, weights).astype(rows.dtype)

    return _buckets.by_bucket(mean, leaves, buckets)


def consensus_distance(
    params: PyTree, mean: PyTree = None, *, axis_name: axis.AxisName | None = None
) -> Float[Array, ""]:
    """The root mean square distance of the replicas from their mean θ̄: `sqrt(mean_i ‖θ_i - θ̄‖²)`.

    Inside a step, under the worker axis, it takes each worker's own parameters, and gives all workers
    the same value. That sends as much as an all-reduce of the parameters.

    Args:
      params: stacked parameters, with leaves [W, ...], or inside a step those of one worker. All
        floating-point leaves count, so leave out the optimizer's state. A mask of `-inf` or `finfo.min`
        that all workers hold adds nothing.
      mean: θ̄, if you have it from `mean_replica`. Then only a scalar is sent between devices. The
        result is the same up to rounding, including the rounding of θ̄ to its dtype.
      axis_name: the worker axis. Default: "workers", if the call is under that axis.

    Returns:
      A scalar in the parameters' dtype, but at least float32.

    Raises:
      ValueError: the arrays' leading axes differ, as they do in a single replica; or `mean` does not
        have the shapes of one replica; or there is no axis `axis_name`.
    """
    if axis_name is not None or _is_in_step(params):
        return _distance_in_step(params, mean, axis_name or "workers")
    arrays = _stacked_arrays("consensus_distance", jax.tree.leaves(params))
    leaves = [array for array in arrays if _is_floating(array)]
    spans_processes = any(_buckets.spans_processes(leaf) for leaf in leaves)
    if mean is None:
        buckets = _buckets.of_stacked(leaves) if spans_processes else _buckets.of_small_rows(leaves)
        return _distance(leaves, buckets)
    means = _floating_arrays(mean)
    if [leaf.shape for leaf in means] != [leaf.shape[1:] for leaf in leaves]:
        raise ValueError(_WRONG_MEAN)
    if spans_processes:  # an array on this process's devices alone cannot enter the program
        means = [leaf if _buckets.spans_processes(leaf) else np.asarray(leaf) for leaf in means]
    return _distance_from(leaves, means)


def _is_in_step(params: PyTree) -> bool:
    """Whether the parameters are one worker's, traced under the axis "workers"."""
    try:
        axis.bound("workers")
    except ValueError:
        return False
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(params))


def _distance_in_step(params: PyTree, mean: PyTree, axis_name: axis.AxisName) -> Array:
    """Returns the consensus distance under the worker axis, from each worker's parameters."""

    def real_rows(tree: PyTree) -> list[Array]:
        """Returns each floating-point leaf as a real stack of one row, since `_as_real` needs rows."""
        return [_as_real(at_least_float32(leaf)[None]) for leaf in _floating_arrays(tree)]

    leaves = exchange.varying(real_rows(params), axis_name)
    means = exchange.mean(leaves, axis_name) if mean is None else real_rows(mean)
    # Axes of length 1 do not count, since `jax.shard_map` leaves one on each worker's block.
    if [row.squeeze().shape for row in means] != [row.squeeze().shape for row in leaves]:
        raise ValueError(_WRONG_MEAN)
    squares = []
    for leaf, leaf_mean in zip(leaves, means, strict=True):
        deviation = jnp.where(leaf <= _LOWEST, 0, leaf - leaf_mean.reshape(leaf.shape))
        squares.append(jnp.square(deviation).sum())
    total = exchange.varying(_sum_in_common_dtype(squares), axis_name)
    return jnp.sqrt(exchange.mean(total, axis_name))


@on_own_mesh
@jitted()
def _distance_from(leaves: list[Array], means: list[Array]) -> Array:
    """Returns the consensus distance of stacked leaves [W, ...], given their means [...].

    Each worker's squares are first summed over all leaves, so that the workers add up only a scalar.
    """

    def squares(leaf: Array, mean: Array) -> Array:
        leaf = _as_real(at_least_float32(leaf))
        deviation = jnp.where(leaf <= _LOWEST, 0, leaf - _as_real(mean[None]).astype(leaf.dtype))
        return jnp.square(deviation).sum(axis=range(1, leaf.ndim))

    leaf_squares = [squares(leaf, mean) for leaf, mean in zip(leaves, means, strict=True)]
    return jnp.sqrt(_sum_in_common_dtype(leaf_squares).mean())


@on_own_mesh
@jitted("buckets")
def _distance(leaves: list[Array], buckets: _buckets.Indices) -> Array:
    """Returns the consensus distance of stacked leaves [W, ...], after joining each bucket's leaves."""
    joined = [_buckets.join_rows([leaves[index] for index in bucket]) for bucket in buckets]
    return _distance_from(joined, [_mean(rows) for rows in joined])


def _sum_in_common_dtype(squares: list[Array]) -> Array:
    is_wide = any(square.dtype == jnp.float64 for square in squares)
    dtype = jnp.float64 if is_wide else jnp.float32
    return sum((square.astype(dtype) for square in squares), start=jnp.zeros((), dtype))


def _stacked_arrays(owner: str, leaves: list[Any]) -> list[Any]:
    """Returns the arrays among the leaves. Raises ValueError unless all have the same leading axis."""
    arrays = [leaf for leaf in leaves if _is_array(leaf)]
    leading_shapes = {leaf.shape[:1] for leaf in arrays}
    if len(leading_shapes) > 1 or () in leading_shapes:
        raise ValueError(
            f"{owner}: params must be those of all workers, with the same leading axis W in every "
            f"array. In a mapped function there is only one worker: call {owner} outside"
        )
    return arrays


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray)


def _is_floating(leaf: Array) -> bool:
    return jnp.issubdtype(leaf.dtype, jnp.inexact)


def _floating_arrays(tree: PyTree) -> list[Any]:
    return [leaf for leaf in jax.tree.leaves(tree) if _is_array(leaf) and _is_floating(leaf)]


def _as_real(leaf: Array) -> Array:
    """Splits a complex leaf [W, ...] into real and imaginary parts [W, 2, ...]. Real leaves stay."""
    return jnp.stack([leaf.real, leaf.imag], axis=1) if jnp.iscomplexobj(leaf) else leaf


def _first_row(leaf: Array) -> Array:
    """Returns worker 0's row. On Explicit mesh axes, JAX cannot index an axis that is sharded."""
    sharding = jax.typeof(leaf).sharding
    if not sharding.mesh.empty:
        unsharded_rows = jax.P(None, *sharding.spec[1:])
        leaf = jax.sharding.reshard(leaf, jax.NamedSharding(sharding.mesh, unsharded_rows))
    return leaf[0]


def _mean(leaf: Array, weights: Values | None = None) -> Array:
    """Averages a leaf [W, ...] over workers, with `weights` [W] if given. The sum cannot overflow."""
    if jnp.iscomplexobj(leaf):
        return lax.complex(_mean(leaf.real, weights), _mean(leaf.imag, weights))
    leaf = at_least_float32(leaf)
    if weights is not None:
        weights = jnp.asarray(weights, leaf.dtype)
        leaf = _finite.weighted(leaf, weights / weights.mean())
    total = (leaf * _finite.summand_scale(len(leaf))).sum(axis=0)
    return _finite.mean_from_scaled_sum(total, len(leaf))
