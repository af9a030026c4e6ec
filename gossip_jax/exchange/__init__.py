"""Communication between workers: the building blocks of protocols.

Every function sees one worker's values, and runs under a worker axis that `jax.vmap`, `jax.pmap`,
`jax.shard_map` or `gossip_jax.place` has bound.

A worker's *source* on a route is the worker that sends to it. W is the number of workers, E the number
of routes, D the number of devices that hold workers, and R = W / D the number of workers on each.

`_weighted.py` chooses how a weighted sum is computed, `_fold.py` divides a replica into messages, and
`_transport.py` sends them by `lax.ppermute`.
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

from gossip_jax._base import _buckets, _finite, axis, wire
from gossip_jax._base._mesh import inner_axes, on_shards
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import Axis, AxisName, replica_rows, stack_replicas
from gossip_jax.exchange._conditional import varying, when
from gossip_jax.exchange._fold import fold_received, note_exchange
from gossip_jax.exchange._transport import uses_gloo
from gossip_jax.exchange._weighted import WeightedSum
from gossip_jax.schedules import contacts
from gossip_jax.schedules.contacts import Edges, EdgeWeights
from gossip_jax.schedules.rounds import Round, routes_in_use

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
"""Folds one received leaf into its accumulator: `(total, mine, theirs, route) -> total`."""

Weights = ArrayLike | Callable[[ArrayLike], Float[Array, " W"]] | EdgeWeights
"""A table [E, W], one worker's column [E], a function from a route to its row, or `EdgeWeights`."""

_FEW_ROWS = 16  # a mean of up to this many rows is one plain sum
# The most slices that XLA adds in one pass on CPU. For more, it first writes out the sliced array.
_FUSED_TERMS = 8


def receive(
    tree: PyTree,
    round: Round,
    axis_name: AxisName,
    combine: Combine,
    into: PyTree,
    wire_dtype: np.dtype | None = None,
    wire_bits: int | None = None,
) -> PyTree:
    """Sends a pytree along the routes in use, and folds the received values into an accumulator.

    For each route in use, in the graph's order, every leaf of `into` becomes
    `combine(leaf, mine, theirs, route)`. `mine` is this worker's leaf of `tree`, rounded to the wire
    dtype, and `theirs` is its source's leaf on the route. A worker that is its own source receives its
    own values. Only the round decides which routes run, because the workers would deadlock if they
    disagreed on a conditional around a collective.

    `lax.ppermute` needs a static permutation, so each route is compiled once per message, as a branch
    of a conditional. If devices hold several workers, the branches are the permutations of devices.
    If all routes are known to be in use there is no conditional, and XLA can overlap the transfers
    with computation.
    Within a device, the source is looked up by index, and each route in use costs a pass over all
    replicas. In a sparse round, `mix` and `weighted_neighbour_sum` avoid that.

    To save memory, the tree is sent in a few parts, each combined before the next is sent. On CPU,
    where XLA may reorder conditionals, a conditional transfer is a single part.

    Args:
      tree: the arrays that this worker sends; floating point if there is a `wire_dtype`.
      round: says which routes are in use.
      axis_name: the worker axis.
      combine: folds one received leaf into the accumulator.
      into: the accumulator, with the structure of `tree`.
      wire_dtype: the floating-point dtype in which leaves are sent. Default: their own.
      wire_bits: 3 to 8, the bits per entry in which large leaves are sent. For these, `mine` is zero
        and `theirs` is an estimate of the difference. All routes must be matchings.

    Returns:
      The accumulator after all routes.
    """
    if round.num_workers == 1 or round.is_silent:
        return into
    note_exchange(round)
    return fold_received(tree, round, axis_name, combine, into, wire_dtype, wire_bits)


def mix(
    updates: PyTree,
    params: PyTree,
    round: Round,
    weights: Weights,
    axis_name: AxisName,
    wire_dtype: np.dtype | None = None,
    wire_bits: int | None = None,
) -> PyTree:
    """Adds `Σ_e weights[e, i] (θ_k - θ_i)` to worker i's updates, where k is its source on route e.

    The sum is over the round's contacts. Differences are taken in float32 or wider, and entries that
    are equal on both workers contribute zero, also if they are infinite. Between the workers of one
    device, a sparse round reads only the replicas that are in contact, unless they are sharded or there
    is `wire_bits`.

    Args:
      updates: this worker's updates, a pytree of arrays.
      params: its parameters θ_i, with the same structure.
      round: says which routes are in use.
      weights: float [E, W], or this worker's column, [E]. A value received with weight zero is ignored,
        even NaN. A route may also connect workers that are not in contact in this round, or inactive;
        their weight is ignored. A function from a route to its row [W] may replace the table.
      axis_name: the worker axis.
      wire_dtype: the floating-point dtype in which replicas are sent. Default: their own. Both sides
        use the rounded values, so the two workers of a swap still move by opposite amounts.
      wire_bits: 3 to 8, the bits per entry from which differences are estimated. All routes must be
        matchings, whose two sides again move by opposite amounts.

    Returns:
      This worker's new updates; unchanged if it has no peer.
    """
    if round.num_workers == 1 or round.is_silent:
        return updates
    note_exchange(round)

    @axis.per_leaf
    def move(total: Array, mine: Array, theirs: Array, weight: Array) -> Array:
        wide = wire.at_least_float32(total)
        mine = wire.at_least_float32(mine)
        theirs = wire.at_least_float32(theirs)
        step = _finite.scaled_difference(weight, theirs, mine).astype(wide.dtype)
        # Select instead of multiplying by a zero weight: 0 * NaN is NaN.
        return lax.select(weight != 0, _finite.cast(wide + step, total.dtype), total)

    moves = WeightedSum(
        weights=_by_edge(weights, round, axis_name),
        add=move,
        of_differences=True,
        axis_name=axis_name,
        wire_dtype=wire_dtype,
        wire_bits=wire_bits,
    )
    return moves.add_to(updates, params, round)


def _by_edge(weights: Weights, round: Round, axis_name: AxisName) -> EdgeWeights:
    """Converts any form of the weights to `EdgeWeights`, whose function `at(edges)` returns them.

    An edge is a route, a receiver and its source, and takes the receiver's weight on that route.
    """
    if isinstance(weights, EdgeWeights):
        return weights
    workers = axis.bound(axis_name)

    def weight_on_route(route: ArrayLike) -> Array:
        if callable(weights):
            return weights(route)[workers.worker()]
        return select_worker(weights, axis_name)[route]

    def weight_of_edges(edges: Edges) -> Array:
        if np.ndim(edges.route) == 0:  # this worker's own edge on a route
            return weight_on_route(edges.route)
        # These are the edges of all workers on this device, so each needs its receiver's column.
        # `stack_replicas` gathers the columns of the device's workers, as [R, E].
        column = jax.vmap(weight_on_route)(jnp.arange(round.graph.num_routes))
        return stack_replicas(column, workers)[edges.receiver % workers.num_replicas, edges.route]

    return EdgeWeights(weight_of_edges)


def select_worker(values: ArrayLike, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns this worker's column of `values` [E, W]. Values of shape [E] are returned unchanged."""
    values = jnp.asarray(values)
    return values[..., axis.worker_index(axis_name)] if values.ndim == 2 else values


def weighted_neighbour_sum(
    tree: PyTree,
    round: Round,
    weights: Weights,
    axis_name: AxisName,
    wire_dtype: Any = None,
) -> PyTree:
    """Returns `Σ_e weights[e] θ_k` over the contacts, where k is this worker's source on route e.

    The sum is in float32 or wider, so that `wire.subtract_self` loses no precision. Both functions
    count masks such as `-inf` and `finfo.min` as zero, which leaves them unchanged.

    Args:
      tree: the floating-point arrays that this worker sends.
      round: says which routes are in use.
      weights: this worker's weights, [E], or another form that `mix` takes. A value received with
        weight zero, or from a worker that is not in contact, is ignored.
      axis_name: the worker axis.
      wire_dtype: the floating-point dtype in which leaves are sent. Default: their own.
    """

    def add(total: Array, mine: Array, theirs: Array, weight: Array) -> Array:
        term = weight.astype(total.dtype) * _finite.without_masks(theirs.astype(total.dtype))
        return jnp.where(weight != 0, total + term, total)

    zeros = jax.tree.map(lambda leaf: jnp.zeros_like(wire.at_least_float32(leaf)), tree)
    if round.num_workers == 1 or round.is_silent:
        return zeros
    note_exchange(round)
    sums = WeightedSum(
        weights=_by_edge(weights, round, axis_name),
        add=add,
        of_differences=False,
        axis_name=axis_name,
        wire_dtype=wire_dtype,
    )
    return sums.add_to(zeros, tree, round)


def total_weight(round: Round, weights: Weights, axis_name: AxisName) -> Float[Array, ""]:
    """Returns the sum of the weights that this worker gives to its contacts. Nothing is sent."""
    workers = axis.bound(axis_name)
    edge_weights = _by_edge(weights, round, axis_name)
    # On one device, a weighted sum of ones visits only the contacts, and not every route. That pays if
    # each worker picked at most one peer, or if at most half of them receive on an average route.
    if workers.num_devices == 1 and (round.peer is not None or not round.graph.has_full_routes):
        return weighted_neighbour_sum(jnp.ones((), float), round, edge_weights, axis_name)
    all_edges = contacts.on_route(round.graph)
    edges = Edges(*(select_worker(field, axis_name) for field in all_edges))  # those into this worker
    return jnp.where(contacts.is_contact(round, edges), edge_weights.at(edges), 0).sum()


def receive_scalar(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Num[Array, " E"]:
    """Returns the scalar of this worker's source on each route, or 0 if the route is not in use."""
    workers = axis.bound(axis_name)
    if workers.num_devices == 1 and round.num_workers > 1 and not round.is_silent:
        note_exchange(round)
        sources = select_worker(round.graph.sources, axis_name)
        in_use = routes_in_use(round)
        received = replica_rows(value, workers)[sources]
        return jnp.where(in_use, received, jnp.zeros_like(value))

    def store(total: Array, mine: Array, theirs: Array, route: ArrayLike) -> Array:
        return total.at[route].set(theirs)

    return receive(value, round, axis_name, store, jnp.zeros(round.graph.num_routes, value.dtype))


def of_sources(value: Num[Array, ""], round: Round, axis_name: AxisName) -> Callable[[Edges], Array]:
    """Sends a scalar to this worker's contacts. Returns a map from edges to their sources' scalars."""
    workers = axis.bound(axis_name)
    if workers.num_devices == 1:
        return lambda edges: axis.of_workers(value, edges.source, axis_name)
    return _by_edge(receive_scalar(value, round, axis_name), round, axis_name).at


def all_gather(tree: PyTree, axis_name: AxisName) -> PyTree:
    """Returns the values of all workers on every worker, as leaves [W, ...]."""
    workers = axis.bound(axis_name)

    def gather(leaf: Array) -> Array:
        stack = stack_replicas(leaf, workers)
        return lax.all_gather(stack, workers.devices, tiled=True) if workers.num_devices > 1 else stack

    leaves, structure = jax.tree.flatten(varying(tree, axis_name))
    if not leaves:
        return tree
    buckets = _message_buckets(leaves, workers)
    gathered = [gather(message) for message in buckets.join(leaves)]
    return structure.unflatten(jax.vmap(buckets.split)(gathered))


def _message_buckets(
    leaves: list[Array], workers: Axis, has_wire_dtype: bool = False
) -> _buckets.Buckets:
    """Returns buckets whose `join` concatenates leaves into messages, and whose `split` undoes that.

    Leaves of one dtype are joined if they cross devices in a wire dtype, or over gloo.
    Otherwise each leaf is a message, because XLA combines the collectives without a copy.
    """
    if workers.num_devices == 1 or not (has_wire_dtype or uses_gloo()):
        return _buckets.Buckets.vectors(leaves, [None] * len(leaves))  # None keeps a leaf separate
    # A larger leaf stays separate. `part_bytes` is about an eighth of the bytes of all leaves.
    max_bytes = _buckets.MAX_BYTES if uses_gloo() else _buckets.part_bytes(leaves)
    return _buckets.Buckets.vectors(leaves, [_buckets.kind_of(leaf, max_bytes) for leaf in leaves])


def mean(
    tree: PyTree, axis_name: AxisName, wire_dtype: np.dtype | None = None, weights: Array | None = None
) -> PyTree:
    """Returns the mean of every leaf over workers, on every worker, with the bytes of one all-reduce.

    The mean of finite values is finite, even if their sum would overflow.

    Args:
      tree: this worker's values.
      axis_name: the worker axis.
      wire_dtype: the dtype in which floating-point leaves are sent. Both the values and their mean are
        rounded to it. Default: each leaf's own dtype.
      weights: the positive weight of each worker, [W], equal on all workers. They are applied after the
        rounding, so the mean of equal values is their rounded value. Default: equal weights.

    Raises:
      ValueError: the axis is not bound; or `jax.shard_map` knows a leaf to be equal on all workers.
    """
    workers, row_weights, device_weights = _prepare_mean(tree, axis_name, weights)

    def mean_on_device(leaf: Array) -> Array:
        leaf = wire.round_to(leaf, wire_dtype)
        if workers.replicas is None:  # each device holds one worker
            return leaf
        device_mean = _mean_of_rows(replica_rows(leaf, workers), row_weights)
        return wire.round_to(device_mean, wire_dtype)

    leaves, structure = jax.tree.flatten(jax.tree.map(jnp.asarray, tree))
    buckets = _message_buckets(leaves, workers, has_wire_dtype=wire_dtype is not None)
    means = [mean_on_device(message) for message in buckets.join(leaves)]
    # On a single device the all-reduce is left out if the mesh has other, automatic axes, because XLA
    # cannot compile it there.
    if workers.num_devices > 1 or (workers.devices is not None and not inner_axes()):
        means = [_mean_over_devices(message, workers, wire_dtype, device_weights) for message in means]
    return structure.unflatten(buckets.split(means))


def towards_mean(
    tree: PyTree, axis_name: AxisName, wire_dtype: np.dtype, weights: Array | None = None
) -> PyTree:
    """Moves each worker by the mean of the rounded values minus its own rounded values.

    The moves sum to zero, so a change below the precision of `wire_dtype` is never lost, as it would be
    in a rounded `mean`. It has the traffic and the arguments of `mean`. The leaves must be in float32
    or wider.
    """
    workers, row_weights, device_weights = _prepare_mean(tree, axis_name, weights)

    def moved(leaf: Array) -> Array:
        rounded = wire.round_to(leaf, wire_dtype)
        if workers.replicas is None:  # each device holds one worker
            device_mean = rounded
        else:
            device_mean = _exact_mean(replica_rows(rounded, workers), row_weights)
        move = _finite.difference(device_mean, rounded)
        if workers.num_devices > 1 and leaf.size:
            sent = wire.round_to(device_mean, wire_dtype)
            move += _gap_over_devices(sent, workers, wire_dtype, device_weights)
        return leaf + move

    leaves, structure = jax.tree.flatten(tree)
    buckets = _message_buckets(leaves, workers, has_wire_dtype=True)
    results = [moved(message) for message in buckets.join(leaves)]
    return structure.unflatten(buckets.split(results))


def _prepare_mean(
    tree: PyTree, axis_name: AxisName, weights: Array | None
) -> tuple[Axis, Array | None, Array | None]:
    """Checks that the leaves can be averaged over workers, and divides the weights by device.

    Returns:
      The worker axis; the weights of this device's workers, [R]; and the total weight of each device,
      [D]. Both are None if `weights` is.
    """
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
    weights_by_device = weights.reshape(workers.num_devices, -1)
    return workers, weights_by_device[workers.device()], weights_by_device.sum(axis=1)


def _mean_over_devices(
    leaf: Array, workers: Axis, wire_dtype: np.dtype | None, weights: Array | None
) -> Array:
    """Returns the mean of a leaf over devices, with their `weights` [D] if these are not None."""
    if not jnp.issubdtype(leaf.dtype, jnp.floating):
        return lax.pmean(_device_term(leaf, workers, weights), workers.devices)
    dtype = np.dtype(wire_dtype or leaf.dtype)
    num_devices = workers.num_devices
    is_narrow = dtype == jnp.float16 or dtype.itemsize < leaf.dtype.itemsize
    # On CPU, XLA would send bfloat16 as float32. `_scattered_mean` avoids that, but does not serve
    # under check_vma=True, where JAX types only a sum as equal on all devices.
    xla_would_widen = (
        dtype == jnp.bfloat16 and axis.compiled_for() == "cpu" and not axis.varying_over(leaf)
    )
    if (is_narrow or xla_would_widen) and num_devices > 1 and leaf.size:
        return _scattered_mean(leaf, workers, dtype, weights)
    summand = (_device_term(leaf, workers, weights) * _finite.summand_scale(num_devices)).astype(dtype)
    if dtype == jnp.bfloat16 and inner_axes() and axis.compiled_for() == "cpu":
        # XLA would widen the summand itself, but aborts in doing so if the mesh has automatic axes.
        summand = summand.astype(jnp.float32)
    total = lax.psum(summand, workers.devices).astype(dtype)
    return _finite.cast(_finite.mean_from_scaled_sum(total, num_devices), leaf.dtype)


def _device_term(leaf: Array, workers: Axis, weights: Array | None) -> Array:
    """Scales a leaf by this device's relative weight, so that a plain mean becomes the weighted one."""
    if weights is None:
        return leaf
    return _finite.weighted(leaf, weights[workers.device()] / weights.mean())


def _scattered_mean(leaf: Array, workers: Axis, dtype: np.dtype, weights: Array | None) -> Array:
    """Returns the mean of a leaf over devices, sent in the narrow `dtype` but summed in float32.

    Each device averages one slice of the leaf, and all devices then gather the slices. An all-reduce
    would sum in the narrow dtype, and on CPU XLA would send bfloat16 as float32. `weights` holds the
    weight of each device, [D].
    """
    num_devices = workers.num_devices

    def mean_of_shard(leaf: Array, weights: Array | None) -> Array:
        slices = _slices(leaf, num_devices)
        # The True makes `encode` return raw bits. Device d receives slice d of every device.
        received = lax.all_to_all(wire.encode(slices, dtype, True), workers.devices, 0, 0)
        slice_mean = _mean_of_rows(wire.decode(received, dtype, leaf.dtype), weights)
        means = lax.all_gather(wire.encode(slice_mean, dtype, True), workers.devices, tiled=True)
        return wire.decode(means, dtype, leaf.dtype)[: leaf.size].reshape(leaf.shape)

    @jax.custom_jvp
    def scattered(leaf: Array, weights: Array | None) -> Array:
        return on_shards(mean_of_shard, leaf, weights)  # without FSDP, the shard is the whole leaf

    @scattered.defjvp
    def scattered_jvp(primals: PyTree, tangents: PyTree) -> tuple[Array, Array]:
        # The encoded messages have no derivative, so the tangent comes from the exact mean.
        leaf, weights = primals
        leaf_tangent, _ = tangents
        return scattered(leaf, weights), _mean_tangent(leaf_tangent, workers, weights)

    return scattered(leaf, weights)


def _gap_over_devices(leaf: Array, workers: Axis, dtype: np.dtype, weights: Array | None) -> Array:
    """Returns this device's *gap*: the mean over devices, minus this device's rounded `leaf`.

    Each device averages one slice of the leaf, as in `_scattered_mean`, but then sends each other
    device its gap in place of the mean. A gap is small, so it has a far smaller rounding error than the
    mean would have. The averaging device makes up for that error in its own gap, so that the gaps still
    sum to zero. `weights` holds the weight of each device, [D].
    """
    num_devices = workers.num_devices

    def all_to_all(rows: Array) -> Array:
        received = lax.all_to_all(wire.encode(rows, dtype, True), workers.devices, 0, 0)
        return wire.decode(received, dtype, rows.dtype)

    def gap_of_shard(leaf: Array, weights: Array | None, device: Array) -> Array:
        rows = all_to_all(_slices(leaf, num_devices))
        mean = jnp.broadcast_to(_exact_mean(rows, weights), rows.shape)
        gaps = wire.round_to(_finite.difference(mean, rows), dtype)
        # The rounded gaps no longer have a weighted mean of 0. This device subtracts the `excess` from
        # its own gap. One of little weight would have to move far, and so makes up for only a part.
        # Frozen entries of `-inf` or `finfo.min` (masks) do not count.
        relative_weight = 1 if weights is None else jnp.maximum(weights[device] / weights.mean(), 0.25)
        excess = _mean_of_rows(_finite.without_masks(gaps), weights) * (num_devices / relative_weight)
        gap_slices = all_to_all(gaps).at[device].add(-excess)
        return gap_slices.ravel()[: leaf.size].reshape(leaf.shape)

    @jax.custom_jvp
    def scattered(leaf: Array, weights: Array | None) -> Array:
        return on_shards(gap_of_shard, leaf, weights, workers.device())

    @scattered.defjvp
    def scattered_jvp(primals: PyTree, tangents: PyTree) -> tuple[Array, Array]:
        # The encoded messages have no derivative, so the tangent comes from the exact gap.
        leaf, weights = primals
        leaf_tangent, _ = tangents
        return scattered(leaf, weights), _mean_tangent(leaf_tangent, workers, weights) - leaf_tangent

    return scattered(leaf, weights)


def _slices(leaf: Array, count: int) -> Array:
    """Cuts a leaf into `count` equally long rows, [count, n], after padding it with zeros."""
    return jnp.pad(leaf.ravel(), (0, -leaf.size % count)).reshape(count, -1)


def _mean_tangent(tangent: Array, workers: Axis, weights: Array | None) -> Array:
    """Returns the tangent of a mean over devices, which is the same mean of the tangents."""
    term = tangent * _device_term(jnp.ones((), tangent.dtype), workers, weights)
    return varying(lax.pmean(term, workers.devices), workers.devices)


def _exact_mean(rows: Array, weights: Array | None) -> Array:
    """Returns the mean of `rows` [n, ...] with `weights` [n]. It is exact where all rows are equal."""
    mean = _mean_of_rows(rows, weights)
    are_equal = (rows == rows[:1]).all(axis=0)
    error = jnp.where(are_equal, _finite.difference(rows[0], mean), 0)
    return mean + lax.stop_gradient(error)


def _mean_of_rows(rows: Array, weights: Array | None = None) -> Array:
    """Returns the mean of `rows` [n, ...] with `weights` [n], finite even if the sum would overflow."""
    dtype = rows.dtype
    num_rows = len(rows)
    # Sum in float32 or wider, because a bfloat16 sum of many equal values stops growing.
    rows = wire.at_least_float32(rows)
    if weights is not None:
        rows = _finite.weighted(rows, weights / weights.mean())
    if not jnp.issubdtype(rows.dtype, jnp.floating):
        return (rows.sum(0, rows.dtype) / num_rows).astype(dtype)
    rows = rows * _finite.summand_scale(num_rows)  # a power of two, at most 1 / n
    # Both sums end in a reduction: XLA would repeat a sum of slices for each worker that receives it.
    total = rows.sum(0) if num_rows <= _FEW_ROWS else _sum_of_many(rows)
    return _finite.mean_from_scaled_sum(total, num_rows).astype(dtype)


def _sum_of_many(rows: Array) -> Array:
    """Sums `rows` [n, ...] a few at a time, which is more accurate, and needs no copy of all rows."""
    num_divisible = len(rows) - len(rows) % _FUSED_TERMS
    partial_sums = functools.reduce(jnp.add, jnp.split(rows[:num_divisible], _FUSED_TERMS))
    rows = jnp.concatenate([partial_sums, rows[num_divisible:]])
    while len(rows) > 1:
        num_terms = min(len(rows), _FUSED_TERMS)
        num_missing = -len(rows) % num_terms
        rows = jnp.concatenate([rows, jnp.zeros_like(rows[:num_missing])])
        terms = rows.reshape(num_terms, len(rows) // num_terms, *rows.shape[1:])
        rows = jnp.tensordot(jnp.ones(num_terms, rows.dtype), terms, 1, precision=lax.Precision.HIGHEST)
    return rows[0]
