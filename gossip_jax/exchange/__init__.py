"""Communication between workers: the building blocks of protocols.

Every function sees one worker's values, and runs under a worker axis that `jax.vmap`, `jax.pmap`,
`jax.shard_map` or `gossip_jax.place` has bound. W is the number of workers, E the number of routes.

`_plan.py` decides how a replica is cut, grouped and coded, `_fold.py` follows that plan, and
`_transport.py` calls `lax.ppermute`.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Float, Num

from gossip_jax._base import _finite, axis, wire
from gossip_jax._base._typing import jitted
from gossip_jax._base.axis import AxisName
from gossip_jax.exchange._collectives import all_gather, mean
from gossip_jax.exchange._conditional import varying, when
from gossip_jax.exchange._fold import fold_received
from gossip_jax.schedules.rounds import Round

__all__ = [
    "Combine",
    "all_gather",
    "mean",
    "mix",
    "receive",
    "receive_scalar",
    "select_worker",
    "varying",
    "weighted_neighbour_sum",
    "when",
]

Combine = Callable[[Array, Array, Array, ArrayLike], Array]
"""(total, mine, theirs, route) -> total, for one leaf."""


def receive(
    tree: Any,
    round: Round,
    axis_name: AxisName,
    combine: Combine,
    into: Any,
    wire_dtype: np.dtype | None = None,
    wire_bits: int | None = None,
) -> Any:
    """Sends a pytree along the routes in use, and folds the received values into an accumulator.

    For each route in use, in the graph's order, every leaf of `into` becomes
    `combine(leaf, mine, theirs, route)`. `mine` is this worker's leaf of `tree`, rounded to the wire
    dtype, and `theirs` is that of its source on the route. A worker that is its own source receives its
    own values. Only the round decides which routes run, because workers that disagree on a conditional
    around a collective deadlock.

    `lax.ppermute` needs a static permutation, so each route is compiled once per message, as a branch
    of a conditional; if devices hold several workers, each permutation of devices is. If all routes are
    known to be in use there is no conditional, and XLA can overlap the transfers with computation.
    Within a device, the source is looked up by index.

    To save memory, the tree is sent in a few parts, each combined before the next is sent. On CPU,
    where XLA may reorder conditionals, a conditional transfer is a single part.

    Args:
      tree: the arrays that this worker sends; floating point if there is a `wire_dtype`.
      round: says which routes are in use.
      axis_name: the worker axis.
      combine: folds one received leaf into the accumulator.
      into: the accumulator, with the structure of `tree`.
      wire_dtype: the floating-point dtype in which leaves are sent. Default: their own.
      wire_bits: 3 to 8, to send large leaves in so many bits an entry. For these, `mine` is zero and
        `theirs` is an estimate of the difference. All routes must be matchings.

    Returns:
      The accumulator after all routes.
    """
    return fold_received(tree, round, axis_name, combine, into, wire_dtype, wire_bits)


def mix(
    updates: Any,
    params: Any,
    round: Round,
    weights: ArrayLike | Callable[[ArrayLike], Float[Array, " W"]],
    axis_name: AxisName,
    wire_dtype: np.dtype | None = None,
    wire_bits: int | None = None,
) -> Any:
    """Adds `Σ_e weights[e, i] (θ_k - θ_i)` to worker i's updates, where k is its source on route e.

    The sum is over the routes in use. Differences are taken in float32 or wider, and entries that are
    equal on both workers contribute zero, also if they are infinite.

    Args:
      updates: this worker's updates, a pytree of arrays.
      params: its parameters θ_i, with the same structure.
      round: says which routes are in use.
      weights: float [E, W], or this worker's column, [E]. A value received with weight zero is ignored,
        even NaN. A route may also connect workers that are not in contact in this round, or inactive;
        their weight must be zero, as it is in `mixing.graph_weights`. With many workers, a function
        from a route to its row [W] is faster: it is called only for the routes in use.
      axis_name: the worker axis.
      wire_dtype: the floating-point dtype in which replicas are sent. Default: their own. Both sides
        use the rounded values, so the two workers of a swap still move by opposite amounts.
      wire_bits: 3 to 8, to estimate differences from so many bits an entry. All routes must be
        matchings, whose two sides again move by opposite amounts.

    Returns:
      This worker's new updates; unchanged if it has no peer.
    """
    if round.num_workers == 1 or round.is_silent:
        return updates
    own = weights if callable(weights) else select_worker(weights, axis_name)
    worker = axis.worker_index(axis_name)

    def weight_on(route: ArrayLike) -> Array:
        return own(route)[worker] if callable(own) else own[route]

    @jitted()  # traced once for each shape
    def move(total: Array, mine: Array, theirs: Array, weight: Array) -> Array:
        wide, mine, theirs = map(wire.at_least_float32, (total, mine, theirs))
        step = _finite.scaled_difference(weight, theirs, mine).astype(wide.dtype)
        # Select instead of multiplying by a zero weight: 0 * NaN is NaN.
        return lax.select(weight != 0, _finite.cast(wide + step, total.dtype), total)

    return fold_received(params, round, axis_name, move, updates, wire_dtype, wire_bits, weight_on)


def select_worker(values: ArrayLike, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns this worker's column of `values` [E, W]. Values of shape [E] are returned unchanged."""
    values = jnp.asarray(values)
    return values[..., axis.worker_index(axis_name)] if values.ndim == 2 else values


def weighted_neighbour_sum(
    tree: Any,
    round: Round,
    weights: Float[Array, " E"],
    axis_name: AxisName,
    wire_dtype: Any = None,
) -> Any:
    """Returns `Σ_e weights[e] θ_k` over the routes in use, where k is this worker's source on route e.

    The sum is in float32 or wider, so that `wire.subtract_self` loses no precision. Both functions
    count masks such as `-inf` and `finfo.min` as zero, which leaves them unchanged.

    Args:
      tree: the floating-point arrays that this worker sends.
      round: says which routes are in use.
      weights: this worker's weights. A value received with weight zero is ignored.
      axis_name: the worker axis.
      wire_dtype: the floating-point dtype in which leaves are sent. Default: their own.
    """

    def add(total: Array, mine: Array, theirs: Array, weight: Array) -> Array:
        term = weight.astype(total.dtype) * _finite.without_masks(theirs.astype(total.dtype))
        return jnp.where(weight != 0, total + term, total)

    zeros = jax.tree.map(lambda leaf: jnp.zeros_like(wire.at_least_float32(leaf)), tree)
    return fold_received(
        tree, round, axis_name, add, zeros, wire_dtype, None, lambda route: weights[route]
    )


def receive_scalar(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns the scalar of this worker's source on each route, or 0 if the route is not in use."""

    def store(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        return total.at[route].set(theirs)

    return receive(value, round, axis_name, store, jnp.zeros(round.graph.num_routes, value.dtype))
