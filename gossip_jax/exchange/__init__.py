"""Communication between workers: the building blocks of protocols.

Every function sees one worker's values, and runs under a worker axis that `jax.vmap`, `jax.pmap`,
`jax.shard_map` or `gossip_jax.place` has bound. W is the number of workers, E the number of routes.

`_fold.py` decides how a replica is cut, grouped and coded, and `_transport.py` calls `lax.ppermute`.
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

from gossip_jax._base import _finite, _groups, axis, wire
from gossip_jax._base._mesh import inner_axes
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import Axis, AxisName, replica_rows, stack_replicas
from gossip_jax.exchange._conditional import varying, when
from gossip_jax.exchange._fold import fold_received
from gossip_jax.exchange._transport import uses_gloo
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

_FEW_ROWS = 16
_FUSED_TERMS = 8  # of a sum on CPU; for more, XLA first writes out the array that they are cut from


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

    @axis.per_leaf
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


def all_gather(tree: Any, axis_name: AxisName) -> Any:
    """Returns the values of all workers on every worker, as leaves [W, ...]."""
    workers = axis.bound(axis_name)

    def gather(leaf: Array) -> Array:
        stack = stack_replicas(leaf, workers)
        return lax.all_gather(stack, workers.devices, tiled=True) if workers.num_devices > 1 else stack

    leaves, structure = jax.tree.flatten(varying(tree, axis_name))
    if not leaves:
        return tree
    groups = _messages(leaves, workers)
    return structure.unflatten(jax.vmap(groups.split)([*map(gather, groups.join(leaves))]))


def _messages(leaves: list[Array], workers: Axis, is_coded: bool = False) -> _groups.Groups:
    """Groups leaves for a collective. Except over gloo, XLA combines plain ones without a copy."""
    if workers.num_devices == 1 or not (is_coded or uses_gloo()):
        return _groups.Groups.vectors(leaves, [None] * len(leaves))
    largest = _groups.MAX_BYTES if uses_gloo() else _groups.part_bytes(leaves)
    return _groups.Groups.vectors(leaves, [_groups.kind_of(leaf, largest) for leaf in leaves])


def mean(
    tree: Any, axis_name: AxisName, wire_dtype: np.dtype | None = None, weights: Array | None = None
) -> Any:
    """Returns the mean of every leaf over workers, on every worker, with the bytes of one all-reduce.

    The mean of finite values is finite, even if their sum would overflow.

    Args:
      tree: this worker's values.
      axis_name: the worker axis.
      wire_dtype: the dtype in which floating-point leaves are sent. Both the values and their mean are
        rounded to it. Default: each leaf's own dtype.
      weights: positive numbers [W], equal on all workers: what each counts. They are applied after the
        rounding, so the mean of equal values is their rounded value. Default: all count equally.

    Raises:
      ValueError: the axis is not bound; or `jax.shard_map` knows a leaf to be equal on all workers.
    """
    workers, of_rows, of_devices = _averaging(tree, axis_name, weights)

    def mean_on_device(leaf: Array) -> Array:
        leaf = wire.round_to(leaf, wire_dtype)
        if workers.replicas is None:
            return leaf
        return wire.round_to(_mean_of_rows(replica_rows(leaf, workers), of_rows), wire_dtype)

    leaves, structure = jax.tree.flatten(jax.tree.map(jnp.asarray, tree))
    groups = _messages(leaves, workers, is_coded=wire_dtype is not None)
    means = [mean_on_device(message) for message in groups.join(leaves)]
    # XLA cannot compile an all-reduce over a single row of a mesh whose other axes are automatic.
    if workers.num_devices > 1 or not (workers.devices is None or inner_axes()):
        means = [_mean_over_devices(message, workers, wire_dtype, of_devices) for message in means]
    return structure.unflatten(groups.split(means))


def towards_mean(
    tree: PyTree, axis_name: AxisName, wire_dtype: np.dtype, weights: Array | None = None
) -> PyTree:
    """Moves each worker by the mean of the rounded values minus its own rounded values.

    The moves sum to zero, so a change below the precision of `wire_dtype` is never lost, as it would be
    in a rounded `mean`. It sends as much as that does, and has the same arguments. The leaves must be
    in float32 or wider.
    """
    workers, of_rows, of_devices = _averaging(tree, axis_name, weights)

    def moved(leaf: Array) -> Array:
        own = wire.round_to(leaf, wire_dtype)
        local = own if workers.replicas is None else _exact_mean(replica_rows(own, workers), of_rows)
        move = _finite.difference(local, own)
        if workers.num_devices > 1 and leaf.size:
            move += _gap_over_devices(wire.round_to(local, wire_dtype), workers, wire_dtype, of_devices)
        return leaf + move

    leaves, structure = jax.tree.flatten(tree)
    groups = _messages(leaves, workers, is_coded=True)
    return structure.unflatten(groups.split([*map(moved, groups.join(leaves))]))


def _averaging(
    tree: PyTree, axis_name: AxisName, weights: Array | None
) -> tuple[Axis, Array | None, Array | None]:
    """Checks what is to be averaged. Returns the axis, and the weights of its rows and its devices."""
    workers = axis.bound(axis_name)
    worker_axes = axis.varying_over(workers.worker())
    for leaf in jax.tree.leaves(tree):
        # With check_vma=True, JAX has already summed the gradient of parameters that all workers share,
        # and a mean over workers would leave it W times too large.
        if worker_axes - axis.varying_over(leaf):
            raise ValueError(
                f"the values to average over {axis_name!r} are the same on every worker already: pass "
                f"each worker its own parameters (jax.shard_map with in_specs=P({axis_name!r}))"
            )
    if weights is None:
        return workers, None, None
    by_device = weights.reshape(workers.num_devices, -1)
    return workers, by_device[workers.device()], by_device.sum(axis=1)


def _mean_over_devices(
    leaf: Array, workers: Axis, wire_dtype: np.dtype | None, weights: Array | None
) -> Array:
    if not jnp.issubdtype(leaf.dtype, jnp.floating):
        return lax.pmean(_own_term(leaf, workers, weights), workers.devices)
    dtype, count = np.dtype(wire_dtype or leaf.dtype), workers.num_devices
    is_narrow = dtype == jnp.float16 or dtype.itemsize < leaf.dtype.itemsize
    # Splitting a leaf that is sharded within a worker gathers it, which only weights justify.
    if is_narrow and count > 1 and leaf.size and (weights is not None or not inner_axes()):
        return _scattered_mean(leaf, workers, dtype, weights)
    summand = (_own_term(leaf, workers, weights) * _finite.summand_scale(count)).astype(dtype)
    if dtype == jnp.bfloat16 and inner_axes() and axis.compiled_for() == "cpu":
        summand = summand.astype(jnp.float32)  # XLA would do that too, but aborts beside automatic axes
    total = lax.psum(summand, workers.devices).astype(dtype)
    return _finite.cast(_finite.mean_from_scaled_sum(total, count), leaf.dtype)


def _own_term(leaf: Array, workers: Axis, weights: Array | None) -> Array:
    return (
        leaf if weights is None else _finite.weighted(leaf, weights[workers.device()] / weights.mean())
    )


def _scattered_mean(leaf: Array, workers: Axis, dtype: np.dtype, weights: Array | None) -> Array:
    """A mean that is sent in a narrow dtype but summed in float32: each device reduces one slice.

    An all-reduce would sum in the narrow dtype, and on CPU XLA would send bfloat16 as float32.
    """
    count = workers.num_devices

    @jax.custom_jvp
    def scattered(leaf: Array, weights: Array | None) -> Array:
        slices = jnp.pad(leaf.ravel(), (0, -leaf.size % count)).reshape(count, -1)
        received = lax.all_to_all(wire.encode(slices, dtype, True), workers.devices, 0, 0)
        own = _mean_of_rows(wire.decode(received, dtype, leaf.dtype), weights)
        means = lax.all_gather(wire.encode(own, dtype, True), workers.devices, tiled=True)
        return wire.decode(means, dtype, leaf.dtype)[: leaf.size].reshape(leaf.shape)

    @scattered.defjvp
    def _(primals: Any, tangents: Any) -> Any:  # bits have no derivative
        return scattered(*primals), _mean_tangent(tangents[0], workers, primals[1])

    return scattered(leaf, weights)


def _gap_over_devices(leaf: Array, workers: Axis, dtype: np.dtype, weights: Array | None) -> Array:
    """Returns the mean minus this device's rounded values, with the messages of `_scattered_mean`.

    The device that reduces a slice answers each with its gap, which rounds far less than the mean. It
    adds what that rounding loses to its own gap.
    """
    if inner_axes():  # splitting a leaf that is sharded within a worker would gather it
        return _finite.difference(_mean_over_devices(leaf, workers, None, weights), leaf)
    count = workers.num_devices

    def transposed(rows: Array) -> Array:
        received = lax.all_to_all(wire.encode(rows, dtype, True), workers.devices, 0, 0)
        return wire.decode(received, dtype, rows.dtype)

    @jax.custom_jvp
    def scattered(leaf: Array, weights: Array | None) -> Array:
        device = workers.device()
        rows = transposed(jnp.pad(leaf.ravel(), (0, -leaf.size % count)).reshape(count, -1))
        mean = jnp.broadcast_to(_exact_mean(rows, weights), rows.shape)
        gaps = wire.round_to(_finite.difference(mean, rows), dtype)
        # A device that counts little would have to move far, and so takes only a part.
        share = 1 if weights is None else jnp.maximum(weights[device] / weights.mean(), 0.25)
        lost = _mean_of_rows(_finite.without_masks(gaps), weights) * (count / share)
        return transposed(gaps).at[device].add(-lost).ravel()[: leaf.size].reshape(leaf.shape)

    @scattered.defjvp
    def _(primals: Any, tangents: Any) -> Any:  # bits have no derivative
        return scattered(*primals), _mean_tangent(tangents[0], workers, primals[1]) - tangents[0]

    return scattered(leaf, weights)


def _mean_tangent(tangent: Array, workers: Axis, weights: Array | None) -> Array:
    own = tangent * _own_term(jnp.ones((), tangent.dtype), workers, weights)
    return varying(lax.pmean(own, workers.devices), workers.devices)


def _exact_mean(rows: Array, weights: Array | None) -> Array:
    """`_mean_of_rows`, without a rounding error where all rows are equal."""
    mean = _mean_of_rows(rows, weights)
    error = jnp.where((rows == rows[:1]).all(axis=0), _finite.difference(rows[0], mean), 0)
    return mean + lax.stop_gradient(error)


def _mean_of_rows(rows: Array, weights: Array | None = None) -> Array:
    """The mean over the first axis."""
    dtype, count = rows.dtype, len(rows)
    # In float32 at least, because a bfloat16 sum of many equal values stops growing.
    rows = wire.at_least_float32(rows)
    if weights is not None:
        rows = _finite.weighted(rows, weights / weights.mean())
    if not jnp.issubdtype(rows.dtype, jnp.floating):
        return (rows.sum(0, rows.dtype) / count).astype(dtype)
    rows = rows * _finite.summand_scale(count)
    # Either ends in a reduction. XLA would repeat a sum of slices for each worker that receives it.
    total = rows.sum(0) if count <= _FEW_ROWS else _sum_of_many(rows)
    return _finite.mean_from_scaled_sum(total, count).astype(dtype)


def _sum_of_many(rows: Array) -> Array:
    """Sums a few terms at a time, which is more accurate, and needs no copy of all rows."""
    whole = len(rows) - len(rows) % _FUSED_TERMS
    parts = functools.reduce(jnp.add, jnp.split(rows[:whole], _FUSED_TERMS))
    rows = jnp.concatenate([parts, rows[whole:]])
    while len(rows) > 1:
        terms = min(len(rows), _FUSED_TERMS)
        zeros = jnp.zeros_like(rows[: -len(rows) % terms])
        rows = jnp.concatenate([rows, zeros])
        groups = rows.reshape(terms, len(rows) // terms, *rows.shape[1:])
        rows = jnp.tensordot(jnp.ones(terms, rows.dtype), groups, 1, precision=lax.Precision.HIGHEST)
    return rows[0]
