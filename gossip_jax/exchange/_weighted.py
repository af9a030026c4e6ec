"""Weighted sums over a round's contacts: chooses how the edges of a round are computed.

An edge leads from a source to a receiver on a route. Each edge that communicates in the round, a
contact, adds one term to its receiver's total.

| edges | computed by |
| --- | --- |
| between devices, or on routes that most workers use | `_fold`: one pass over the replicas per route |
| within the only device, on a dense graph | `_product`: one matrix product |
| all others within a device | `_local`: a loop over the contacts |

`wire_bits` quantises a replica after a costly random rotation. So that no replica is rotated twice, it
uses the loop over the contacts if all workers are on one device, and otherwise only `_fold`.
"""

import dataclasses
import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.typing import ArrayLike

from gossip_jax._base import _buckets, _finite, axis, wire
from gossip_jax._base._mesh import inner_axes, spec_of
from gossip_jax._base._typing import PyTree
from gossip_jax._base.axis import Axis, AxisName
from gossip_jax.exchange import _lattice, _local, _product
from gossip_jax.exchange._conditional import cond, varying
from gossip_jax.exchange._fold import fold_received
from gossip_jax.schedules import contacts
from gossip_jax.schedules.contacts import Edges, EdgeWeights
from gossip_jax.schedules.rounds import Round, axes_of_runs, for_all_workers, routes_in_use


@dataclasses.dataclass(frozen=True)
class WeightedSum:
    """A sum over each worker's contacts.

    Attributes:
      weights: its function `at(edges)` returns the weight of each edge.
      add: `(total, mine, theirs, weight) -> total` for one leaf, entry by entry. It changes nothing if
        the weight is 0.
      of_differences: whether it adds `weight * (theirs - mine)`, or else `weight * theirs`.
      axis_name: the worker axis.
      wire_dtype: the dtype to which values are rounded, or None.
      wire_bits: the bits per entry from which differences are estimated, or None.
    """

    weights: EdgeWeights
    add: Callable[[Array, Array, Array, Array], Array]
    of_differences: bool
    axis_name: AxisName
    wire_dtype: np.dtype | None
    wire_bits: int | None = None

    def add_to(self, totals: PyTree, tree: PyTree, round: Round) -> PyTree:
        """Sends `tree` to this worker's contacts, and returns `totals` plus each contact's term."""
        workers = axis.bound(self.axis_name)
        local_method = self._method_within_device(tree, totals, round, workers)
        if local_method is None:
            return self._by_routes(totals, tree, round, functools.partial(contacts.is_contact, round))
        # First come the edges within this device. Its workers compute them together, so all of them
        # take the first one's copy of the round.
        round = for_all_workers(round, self.axis_name)
        add_local = functools.partial(local_method, tree=varying(tree, self.axis_name), round=round)
        totals = varying(totals, self.axis_name)
        if 0 in round.num_routes:  # the static range of how many routes may be in use
            totals = cond(routes_in_use(round).any(), add_local, totals)
        else:
            totals = add_local(totals)
        if workers.num_devices == 1:
            return totals

        # The edges that remain cross devices, and go by routes.
        def is_remote(edge: Edges) -> Array:
            return contacts.is_contact(round, edge) & _crosses_devices(edge, workers)

        return self._by_routes(totals, tree, _between_devices(round, workers), is_remote)

    def _method_within_device(
        self, tree: PyTree, totals: PyTree, round: Round, workers: Axis
    ) -> Callable[..., PyTree] | None:
        """Returns the method that adds the edges within a device, or None to leave them to `_fold`.

        The method is `(totals, tree, round) -> totals`.
        """
        leaves = jax.tree.leaves((tree, totals))
        if workers.num_replicas == 1 or not leaves:
            return None
        # A worker's arrays may be sharded, as with FSDP: by the mesh, or by an axis in their types.
        is_sharded = bool(inner_axes()) or any(any(spec_of(leaf)) for leaf in leaves)
        if is_sharded or axes_of_runs(round, self.axis_name):  # other runs may use other routes
            return None
        if self.wire_bits is not None:
            return self._by_coded_contacts if workers.num_devices == 1 else None
        if workers.num_devices == 1 and _product.is_dense(round):
            return self._by_product
        # A loop over the contacts saves work only if few workers receive on a route. It is not used for
        # a graph without edges, or if a round uses whole routes (no `peer`) on which most receive.
        if not round.graph.receives.any() or (round.peer is None and round.graph.has_full_routes):
            return None
        return self._by_contacts

    def _by_routes(
        self, totals: PyTree, tree: PyTree, round: Round, is_counted: Callable[[Edges], Array]
    ) -> PyTree:
        """Adds the terms of the edges that `is_counted` selects, one route at a time."""

        def weight_on(route: ArrayLike) -> Array:
            worker = axis.worker_index(self.axis_name)
            source = contacts.look_up(round.graph.sources, route)[worker]
            edge = Edges(jnp.asarray(route, jnp.int32), worker, source)
            return jnp.where(is_counted(edge), self.weights.at(edge), 0)

        return fold_received(
            tree, round, self.axis_name, self.add, totals, self.wire_dtype, self.wire_bits, weight_on
        )

    def _by_contacts(self, totals: PyTree, tree: PyTree, round: Round) -> PyTree:
        """Adds the terms of the edges within this device, in a loop over the contacts."""
        workers = axis.bound(self.axis_name)
        stacks = self._stacked(tree)
        stacked_totals = self._stacked(totals)
        widened = [wire.at_least_float32(total) for total in stacked_totals]
        max_degree = max(round.num_routes)  # a worker has one source on a route
        sums = _local.add_terms(widened, stacks, self._contacts(round), self._term, max_degree)
        return _cast_like(totals, [axis.own_row(stack, workers) for stack in sums])

    def _by_coded_contacts(self, totals: PyTree, tree: PyTree, round: Round) -> PyTree:
        """Like `_by_contacts` for `wire_bits`, if there is only one device.

        The rotation takes most of the time, and is linear. So each worker rotates its replica once,
        sums the estimated differences of all its contacts, and rotates that sum back.
        """
        bits = self.wire_bits
        assert bits is not None
        workers = axis.bound(self.axis_name)
        noise = _lattice.shared_noise(round.step)
        leaves = jax.tree.leaves(tree)
        # The large floating-point leaves are quantised (`is_coded`). Those of one dtype are joined,
        # since each rotation is compiled separately. A leaf of kind None stays separate.
        kinds = [_buckets.kind_of(leaf) if _lattice.is_coded(leaf) else None for leaf in leaves]
        buckets = _buckets.Buckets.vectors(
            leaves, kinds, [_lattice.padded_size(leaf) for leaf in leaves]
        )
        messages = buckets.join(leaves)

        def rotated(message: Array) -> Array:
            if _lattice.is_coded(message):
                return _lattice.rotate(_lattice.no_derivative(message), noise)
            return message

        def term(mine: Array, theirs: Array, weight: Array) -> Array:
            if _lattice.is_coded(mine):  # with `mine` at 0, `theirs - mine` is the estimate
                theirs = _lattice.estimate_difference(mine, theirs, noise, bits)
                mine = jnp.zeros_like(theirs)
            return self._term(mine, theirs, weight)

        def rotated_back(stack: Array, message: Array) -> Array:
            row = axis.own_row(stack, workers)
            return _lattice.unrotate(row, noise, message.shape) if _lattice.is_coded(message) else row

        stacks = self._stacked([rotated(message) for message in messages])
        zeros = [jnp.zeros_like(wire.at_least_float32(stack)) for stack in stacks]
        sums = _local.add_terms(zeros, stacks, self._contacts(round), term, max(round.num_routes))
        moves = buckets.split(list(map(rotated_back, sums, messages)))
        return _plus(totals, moves)

    def _by_product(self, totals: PyTree, tree: PyTree, round: Round) -> PyTree:
        """Adds the terms of the edges within the only device, as one matrix product."""
        workers = axis.bound(self.axis_name)
        edges = self._contacts(round)
        sums = _product.weighted_sums(
            self._stacked(tree), edges, self._term, self.wire_dtype, self.of_differences
        )
        return _plus(totals, [axis.own_row(stack, workers) for stack in sums])

    def _stacked(self, tree: PyTree) -> list[Array]:
        """Returns each leaf with a row for each worker on this device, [replicas, ...]."""
        workers = axis.bound(self.axis_name)
        return [axis.replica_rows(leaf, workers) for leaf in jax.tree.leaves(tree)]

    def _contacts(self, round: Round) -> _local.Contacts:
        """Returns the round's edges between rows of this device; all others have weight 0."""
        workers = axis.bound(self.axis_name)
        edges = contacts.candidates(round)  # a vector of static length that includes all contacts
        is_counted = contacts.is_contact(round, edges)
        if workers.num_devices > 1:
            is_here = edges.receiver // workers.num_replicas == workers.device()
            is_counted &= is_here & ~_crosses_devices(edges, workers)
        return _local.Contacts(
            route=jnp.asarray(edges.route),
            receiver=jnp.asarray(edges.receiver % workers.num_replicas),
            source=jnp.asarray(edges.source % workers.num_replicas),
            weight=jnp.where(is_counted, self.weights.at(edges), 0),
        )

    def _term(self, mine: Array, theirs: Array, weight: Array) -> Array:
        """Returns what one edge adds to a leaf of its receiver."""
        zeros = jnp.zeros_like(wire.at_least_float32(mine))
        mine = wire.round_to(mine, self.wire_dtype)
        theirs = wire.round_to(theirs, self.wire_dtype)
        return self.add(zeros, mine, theirs, weight)


def _plus(totals: PyTree, sums: list[Array]) -> PyTree:
    """Adds a sum to each leaf of the totals, in float32 or wider."""
    widened = [wire.at_least_float32(total) for total in jax.tree.leaves(totals)]
    pairs = zip(widened, sums, strict=True)
    return _cast_like(totals, [total + addend.astype(total.dtype) for total, addend in pairs])


def _cast_like(totals: PyTree, sums: list[Array]) -> PyTree:
    """Gives widened sums the structure and the dtypes of the totals."""
    leaves, structure = jax.tree.flatten(totals)
    pairs = zip(sums, leaves, strict=True)
    return structure.unflatten([_finite.cast(wide, jnp.result_type(total)) for wide, total in pairs])


def _crosses_devices(edges: Edges, workers: Axis) -> Array:
    return jnp.asarray(edges.receiver // workers.num_replicas != edges.source // workers.num_replicas)


def _between_devices(round: Round, workers: Axis) -> Round:
    """Returns a round of only those routes that have to carry a message between devices.

    A round gives either each worker's `peer`, or the `routes` in use. In the second case, a route that
    crosses devices is included even if its workers are inactive, as `schedules.traffic` counts it.
    """
    graph = round.graph
    if round.peer is None:
        device = np.arange(graph.num_workers) // workers.num_replicas
        crosses_devices = (device[graph.sources] != device).any(axis=1)
        routes = round.routes & crosses_devices
        max_routes = min(max(round.num_routes), int(crosses_devices.sum()))
    else:
        edges = contacts.candidates(round)
        is_remote = contacts.is_contact(round, edges) & _crosses_devices(edges, workers)
        # `degrees` here counts the remote contacts on each route.
        routes = contacts.degrees(edges.route, is_remote, graph.num_routes) > 0
        max_routes = max(round.num_routes)
    remote_round = Round.of_routes(graph, routes, round.step, range(max_routes + 1))
    return remote_round.replace(is_common=round.is_common)  # whether all runs on the mesh share it
