"""Communication between workers: the building blocks of protocols.

Every function sees one worker's values, and runs under a worker axis that `jax.vmap`, `jax.pmap`,
`jax.shard_map` or `gossip_jax.place` has bound. W is the number of workers, E the number of routes.
"""

import functools
import itertools
from collections.abc import Callable, Hashable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.typing import ArrayLike
from jaxtyping import Float, Num

from gossip_jax import axis, wire
from gossip_jax._compat import _deprecated
from gossip_jax._util import _finite, _groups
from gossip_jax._util._typing import PyTree, jitted
from gossip_jax.axis import AxisName
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._collectives import all_gather, mean
from gossip_jax.exchange._conditional import cond, for_first, varying, when
from gossip_jax.exchange._transport import Transport, shared_noise, uses_gloo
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
    return _receive(tree, round, axis_name, combine, into, wire_dtype, wire_bits)


def _receive(
    tree: PyTree,
    round: Round,
    axis_name: AxisName,
    combine: Callable[..., Array],
    into: PyTree,
    wire_dtype: np.dtype | None,
    wire_bits: int | None = None,
    weight_on: Callable[[ArrayLike], Array] | None = None,
) -> PyTree:
    """`receive`. With `weight_on`, `combine` gets this worker's weight in place of the route.

    It must then be elementwise, as it may get a group of leaves, and change nothing if the weight is 0.
    """
    if round.num_workers == 1 or round.is_silent:
        return into
    if 0 in round.num_routes:
        active = round.replace(num_routes=round.num_routes[1:])

        def exchanged(into: PyTree) -> PyTree:
            return _receive(tree, active, axis_name, combine, into, wire_dtype, wire_bits, weight_on)

        return cond(routes_in_use(round).any(), exchanged, varying(into, axis_name))
    leaves, structure = jax.tree.flatten(varying(tree, axis_name))
    checks_vma = bool(axis.varying_over(leaves))
    transport = Transport(round.graph, axis.bound(axis_name), wire_dtype, checks_vma)
    for_routes = functools.partial(_for_routes, round, transport.crosses_devices)
    part_bytes = _groups.part_bytes(leaves, _groups.MAX_BYTES if uses_gloo() else 0)
    parts = [list(range(len(leaves)))]
    if transport.crosses_devices and (_uses_all(round) or _keeps_conditionals_in_order()):
        parts = _groups.parts(leaves, part_bytes)
    is_coded = [wire_bits is not None and _lattice.is_coded(leaf) for leaf in leaves]
    noise = shared_noise(round.step) if any(is_coded) else None
    # Between the CPU devices of one process a transfer is a copy, which joining would double.
    is_copy = axis.is_on_cpu() and not uses_gloo()

    def kind(i: int) -> Hashable | None:
        if not (transport.crosses_devices or is_coded[i]):  # a look-up needs no copy
            return None
        own = _groups.kind_of(
            leaves[i], part_bytes if is_coded[i] or not is_copy else _groups.MIN_BYTES
        )
        return own and (own, is_coded[i])

    def kind_of_total(i: int, total: Array) -> Hashable | None:
        """Joined totals need less code, but no longer change in place, or fuse with the optimizer."""
        if weight_on is None or total.shape != leaves[i].shape:
            return None
        if is_coded[i]:
            return _groups.kind_of(total) if is_copy else None
        return None if _uses_all(round) else _groups.kind_of(total, _groups.MIN_BYTES)

    def fold_part(totals: list[Array], part: list[int], route: ArrayLike | None = None) -> list[Array]:
        """Exchanges some leaves on one route, or on all that are in use."""
        sent, own = [leaves[i] for i in part], [totals[i] for i in part]
        lengths = [_lattice.padded_size(leaves[i]) if is_coded[i] else leaves[i].size for i in part]
        groups = _groups.Groups.vectors(sent, [*map(kind, part)], lengths)
        of_totals = groups.of_one_kind([*map(kind_of_total, part, own)])
        coded = [number for number, group in enumerate(groups.indices) if is_coded[part[group[0]]]]
        if route is not None and (coded or len(groups.indices) < len(part)) and not checks_vma:
            sent, route = lax.optimization_barrier((sent, route))  # no copies before the part is due
        if wire_bits and noise and coded:
            swap = transport.coded(groups.join(sent), coded, noise, wire_bits)
        else:
            swap = functools.partial(transport.swap, groups.join(sent))

        def fold(own: list[Array], route: ArrayLike) -> list[Array]:
            read = swap(route)
            weight_or_route = route if weight_on is None else weight_on(route)

            def combined(own: list[Array]) -> list[Array]:
                mine, theirs = (groups.regroup(arrays, of_totals) for arrays in read())
                return [combine(*one, weight_or_route) for one in zip(own, mine, theirs, strict=True)]

            if coded and weight_on is not None and transport.may_idle:  # decode only what counts
                return cond(jnp.not_equal(weight_or_route, 0), combined, own)
            return combined(own)

        own = of_totals.join(own)
        own = for_routes(fold, own) if route is None else fold(own, route)
        new = dict(zip(part, of_totals.split(own), strict=True))
        return [new.get(i, total) for i, total in enumerate(totals)]

    def fold_route(totals: list[Array], route: ArrayLike) -> list[Array]:
        for before, part in itertools.pairwise([[], *parts]):
            # Each part is combined before the next is sent. The barrier would change checked vma types.
            if before and not checks_vma:
                ready, route = lax.optimization_barrier(({i: totals[i] for i in before + part}, route))
                totals = [ready.get(i, total) for i, total in enumerate(totals)]
            totals = fold_part(totals, part, route)
        return totals

    totals = varying(structure.flatten_up_to(into), axis_name)
    if len(parts) > 1 and not _uses_all(round):  # one loop: on a GPU, each waits for the host
        return structure.unflatten(for_routes(fold_route, totals))
    return structure.unflatten(functools.reduce(fold_part, parts, totals))


def _uses_all(round: Round) -> bool:
    """Whether a round is known to use all routes."""
    return min(round.num_routes) == round.graph.num_routes


def _for_routes(
    round: Round,
    crosses_devices: bool,
    fold: Callable[[list[Array], ArrayLike], list[Array]],
    totals: list[Array],
) -> list[Array]:
    """Applies `totals = fold(totals, route)` for the routes in use, of which there is at least one."""
    most = max(round.num_routes)
    if _uses_all(round) and (crosses_devices or most <= _MAX_UNROLLED_ROUTES):
        return functools.reduce(fold, range(most), totals)
    if _uses_all(round):
        return lax.fori_loop(0, most, lambda route, totals: fold(totals, route), totals)
    in_use = routes_in_use(round)
    # A look-up within a device stays in a loop: fused with the update, it would copy parameters.
    if most == 1 and crosses_devices:
        return fold(totals, in_use.argmax())
    routes = in_use.argmax()[None] if most == 1 else jnp.argsort(~in_use, stable=True)[:most]
    return for_first(in_use.sum(), routes, fold, totals)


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

    return _receive(params, round, axis_name, move, updates, wire_dtype, wire_bits, weight_on)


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
    return _receive(tree, round, axis_name, add, zeros, wire_dtype, None, lambda route: weights[route])


def receive_scalar(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns the scalar of this worker's source on each route, or 0 if the route is not in use."""

    def store(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        return total.at[route].set(theirs)

    return receive(value, round, axis_name, store, jnp.zeros(round.graph.num_routes, value.dtype))
