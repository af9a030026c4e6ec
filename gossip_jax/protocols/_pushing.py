"""Code shared by the push-sum protocols.

A worker holds parameters z with a weight w, and thus the mass w z. It keeps a share of both, and sends
the rest.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array
from jaxtyping import Float

from gossip_jax import exchange
from gossip_jax._base import _finite, axis, checks, wire
from gossip_jax._base._typing import PyTree
from gossip_jax.schedules import contacts, traffic
from gossip_jax.schedules.contacts import Edges, EdgeWeights
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import _arguments
from gossip_jax.spec._protocol import Protocol, SendReceive


class PushState(NamedTuple):
    """State of `push_sum` and `gosgd`."""

    weight: Float[Array, ""]  # the push-sum weight w: it starts at 1, and sums to W over workers


Scale = Callable[[Any, Array], Any]
"""Maps the local updates and the worker's weight to the change of z."""


def pushing(owner: str, scale: Scale, axis_name: str, wire_dtype: Any) -> Protocol:
    """Creates a protocol that applies the local update to z, and then pushes.

    Args:
      owner: the protocol's public name, for error messages.
      scale: converts the local update to a change of z, given the worker's weight.
      axis_name: the worker axis.
      wire_dtype: the dtype in which replicas are sent, or None for their own. Weights keep theirs.
    """
    wire_dtype = checks.wire_dtype(owner, wire_dtype)

    def init(params: PyTree) -> PushState:
        return PushState(jnp.ones((), float))

    def update(
        updates: PyTree, state: PushState, params: PyTree = None, *, round: Any = None, **_: Any
    ):
        round = _arguments.checked_round(owner, params, round, axis_name)
        updates = scale(updates, state.weight)
        if round.num_workers == 1 or round.is_silent:
            return updates, state
        arriving = _arriving_weights(state, round, axis_name)
        new_weight = _kept_share(round, axis_name) * state.weight
        new_weight += exchange.total_weight(round, arriving, axis_name)
        point = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)

        def shares(edges: Edges) -> Array:
            """Returns the fraction of its receiver's new weight that arrives on each edge."""
            return arriving.at(edges) / axis.of_workers(_nonzero(new_weight), edges.receiver, axis_name)

        # Written as moves towards the senders, so that equal replicas stay bit-identical.
        updates = exchange.mix(updates, point, round, EdgeWeights(shares), axis_name, wire_dtype)
        return with_remainder(updates, point, state.weight, new_weight), PushState(new_weight)

    def send(params: PyTree, state: PushState, round: Round) -> tuple[PyTree, Array]:
        """Pushes to the round's receivers, and returns the mass and the weight that arrive here.

        `delayed` calls this and `take` as the two halves of an exchange, in place of `update`.
        """
        arriving = _arriving_weights(state, round, axis_name)
        total = exchange.weighted_neighbour_sum(params, round, arriving, axis_name, wire_dtype)
        return total, exchange.total_weight(round, arriving, axis_name)

    def take(
        updates: PyTree,
        state: PushState,
        params: PyTree,
        round: Round,
        arrived_mass: Any,
        arrived_weight: Array,
    ) -> tuple[PyTree, PushState]:
        """Adds the mass and the weight that `send` returned to the updates and the state."""
        new_weight = _kept_share(round, axis_name) * state.weight + arrived_weight

        def move(update: Array, param: Array, arrived: Array) -> Array:
            pull = wire.subtract_self(arrived, arrived_weight, param, wire_dtype)
            pull = pull / _nonzero(new_weight).astype(pull.dtype)
            return _finite.cast(update.astype(pull.dtype) + pull, update.dtype)

        # Unlike in `update`, the local update is not pushed, so it joins the mass of the new weight.
        updates = jax.tree.map(move, scale(updates, new_weight), params, arrived_mass)
        return with_remainder(updates, params, state.weight, new_weight), PushState(new_weight)

    def with_remainder(updates: PyTree, sent: PyTree, old_weight: Array, new_weight: Array) -> PyTree:
        """Lets a worker keep all the mass that the wire rounds away, so that none is lost.

        That mass is `w (z - q)`, where q is z as it is sent. It must stay the same when the weight
        changes from `old_weight` to `new_weight`, so the remainder `z - q` is scaled by their ratio.
        `sent` is z before rounding. Its remainder counts once in the parameters already, so the updates
        gain it times the ratio minus 1.
        """
        if wire_dtype is None:
            return updates
        growth = jnp.where(new_weight > 0, (old_weight - new_weight) / _nonzero(new_weight), 0)

        def add(update: Array, sent_leaf: Array) -> Array:
            remainder = wire.rounding_error(sent_leaf, wire_dtype)
            move = growth.astype(remainder.dtype) * remainder
            return _finite.cast(update.astype(move.dtype) + move, update.dtype)

        return jax.tree.map(add, updates, sent)

    return Protocol(init, update, "after", axis_name, SendReceive(send, take))


def _nonzero(weight: Array) -> Array:
    """Returns a safe divisor. A weight that was halved too often underflows to 0, as does its mass."""
    return jnp.where(weight > 0, weight, 1)


def _num_receivers(round: Round) -> Float[Array, " W"]:
    """Returns the number d of workers that each one pushes to. Each gets the share 1 / (1 + d)."""
    edges = contacts.candidates(round)
    is_pushed = contacts.is_pushed(round, edges)
    return contacts.degrees(edges.source, is_pushed, round.num_workers).astype(float)


def _kept_share(round: Round, axis_name: str) -> Array:
    """Returns the share of its mass that this worker keeps."""
    num_receivers = _num_receivers(round)[axis.worker_index(axis_name)]
    # This is 1 / (1 + d), written as what the sent shares leave, so that rounding conserves the mass.
    return 1 - num_receivers * (1 / (1 + num_receivers))


def _arriving_weights(state: PushState, round: Round, axis_name: str) -> EdgeWeights:
    """Sends this worker's weight, and returns the weight that arrives on each edge."""
    weight_of_source = exchange.of_sources(state.weight, round, axis_name)
    share = 1 / (1 + _num_receivers(round))

    def weight_of_edges(edges: Edges) -> Array:
        pushed_share = jnp.where(contacts.is_pushed(round, edges), share[edges.source], 0)
        return pushed_share * weight_of_source(edges)

    return EdgeWeights(weight_of_edges)


def count_traffic(rounds: Round, params: PyTree, wire_dtype: Any) -> Traffic:
    """Counts a replica and its weight on every route in use."""
    message = traffic.as_sent(params, wire_dtype), jnp.zeros((), float)
    return traffic.point_to_point(rounds, message, direction="push")
