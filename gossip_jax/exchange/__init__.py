"""Communication between workers: the building blocks of protocols.

Every function sees one worker's values, and runs under a worker axis that `jax.vmap`, `jax.pmap`,
`jax.shard_map` or `gossip_jax.place` has bound. W is the number of workers, E the number of routes.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Float, Num

from gossip_jax import axis, wire
from gossip_jax._compat import _deprecated
from gossip_jax._util import _finite
from gossip_jax.axis import AxisName
from gossip_jax.exchange._collectives import all_gather, mean
from gossip_jax.exchange._conditional import cond, varying, when
from gossip_jax.exchange._transport import Transport
from gossip_jax.rounds import Round, routes_in_use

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
__all__ += list(_deprecated.OLD_NAMES[__name__])  # pyright: ignore[reportUnsupportedDunderAll]
__getattr__ = _deprecated.module_getattr(__name__)

Combine = Callable[[Array, Array, Array, ArrayLike], Array]
"""(total, mine, theirs, route) -> total, for one leaf."""

_MAX_UNROLLED_ROUTES = 4  # of routes within one device that are always in use


def receive(
    tree: Any,
    round: Round,
    axis_name: AxisName,
    combine: Combine,
    into: Any,
    wire_dtype: np.dtype | None = None,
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

    Returns:
      The accumulator after all routes.
    """
    counts = round.num_routes
    if round.num_workers == 1 or round.is_silent:
        return into
    leaves, structure = jax.tree.flatten(tree)
    leaves = varying(leaves, axis_name)
    checks_vma = bool(axis.varying_over(leaves))
    transport = Transport(round.graph, axis.bound(axis_name), wire_dtype, checks_vma)
    in_use = routes_in_use(round)

    parts = [list(range(len(leaves)))]
    if transport.crosses_devices and (_uses_all(counts, in_use) or _keeps_conditionals_in_order()):
        parts = wire.chunks(leaves, transport.pack_below, min_bytes=transport.pack_below)

    def fold_part(route: ArrayLike, part: list[int], totals: list[Array]) -> list[Array]:
        mine, theirs = _swap([leaves[i] for i in part], route, transport)
        return [combine(*values, route) for values in zip(totals, mine, theirs, strict=True)]

    def fold_route(totals: list[Array], route: ArrayLike, is_used: Array | None = None) -> list[Array]:
        totals = [*totals]
        for part in parts:
            fold, own = functools.partial(fold_part, route, part), [totals[i] for i in part]
            # With its own conditional, each part is combined before the next is sent.
            new = fold(own) if is_used is None else cond(is_used, fold, own)
            for i, total in zip(part, new, strict=True):
                totals[i] = total
        return totals

    def communicate(totals: list[Array]) -> list[Array]:
        return _fold_routes(fold_route, totals, in_use, counts, transport.crosses_devices)

    totals = varying(structure.flatten_up_to(into), axis_name)
    totals = cond(in_use.any(), communicate, totals) if 0 in counts else communicate(totals)
    return structure.unflatten(totals)


def _swap(
    leaves: list[Array], route: ArrayLike, transport: Transport
) -> tuple[list[Array], list[Array]]:
    """Returns this worker's leaves, rounded as they are sent, and those of its source on a route."""
    dtype = transport.wire_dtype
    messages, unpack = wire.pack([wire.round_to(leaf, dtype) for leaf in leaves], transport.pack_below)
    theirs = unpack(transport.receive(messages, route))
    # Round again in the pass that combines: keeping the sent copy would take more memory.
    own = leaves if dtype is None else lax.optimization_barrier(leaves)
    return [wire.round_to(leaf, dtype) for leaf in own], theirs


def _fold_routes(
    fold: Callable[..., list[Array]],
    totals: list[Array],
    in_use: Array,
    counts: range,
    crosses_devices: bool,
) -> list[Array]:
    """Applies `fold(totals, route)` for each route in use, of which there is at least one."""
    num_routes = len(in_use)
    if _uses_all(counts, in_use):
        if crosses_devices or num_routes <= _MAX_UNROLLED_ROUTES:
            return functools.reduce(fold, range(num_routes), totals)
        return lax.fori_loop(0, num_routes, lambda route, totals: fold(totals, route), totals)
    # A look-up within a device stays in a conditional: fused with the update, it would copy parameters.
    if max(counts) == 1 and crosses_devices:
        return fold(totals, in_use.argmax())
    used_first, count = jnp.argsort(~in_use, stable=True), in_use.sum()

    # The loop has a fixed length, because only such a loop has a reverse-mode derivative.
    def body(totals: list[Array], index: Array) -> tuple[list[Array], None]:
        return fold(totals, used_first[index], index < count), None

    return lax.scan(body, totals, jnp.arange(max(counts)))[0]


def _uses_all(counts: range, in_use: Array) -> bool:
    """Whether a round that is not silent is statically known to use all routes."""
    return min(count for count in counts if count) == len(in_use)


def _keeps_conditionals_in_order() -> bool:
    """Whether XLA finishes one conditional before it starts the next.

    On CPU it does not if the operands are large. Devices that are in different conditionals then read
    past the end of each other's messages, or deadlock.
    """
    return not axis.is_on_cpu()


def mix(
    updates: Any,
    params: Any,
    round: Round,
    weights: ArrayLike,
    axis_name: AxisName,
    wire_dtype: np.dtype | None = None,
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
        their weight must be zero, as it is in `mixing.graph_weights`.
      axis_name: the worker axis.
      wire_dtype: the floating-point dtype in which replicas are sent. Default: their own. Both sides
        use the rounded values, so the two workers of a swap still move by opposite amounts.

    Returns:
      This worker's new updates; unchanged if it has no peer.
    """
    if round.num_workers == 1 or round.is_silent:
        return updates
    own = select_worker(weights, axis_name)

    def move(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        wide, mine, theirs = map(wire.at_least_float32, (total, mine, theirs))
        step = _finite.scaled_difference(own[route], theirs, mine).astype(wide.dtype)
        # Select instead of multiplying by a zero weight: 0 * NaN is NaN.
        return jnp.where(own[route] != 0, _finite.cast(wide + step, total.dtype), total)

    return receive(params, round, axis_name, move, updates, wire_dtype)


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

    def add(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        term = weights[route].astype(total.dtype) * _finite.without_masks(theirs.astype(total.dtype))
        return jnp.where(weights[route] != 0, total + term, total)

    zeros = jax.tree.map(lambda leaf: jnp.zeros_like(wire.at_least_float32(leaf)), tree)
    return receive(tree, round, axis_name, add, zeros, wire_dtype)


def receive_scalar(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns the scalar of this worker's source on each route, or 0 if the route is not in use."""

    def store(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        return total.at[route].set(theirs)

    return receive(value, round, axis_name, store, jnp.zeros(round.graph.num_routes, value.dtype))
