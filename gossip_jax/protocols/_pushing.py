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
from gossip_jax.mixing import gather_by_route
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round, initiated, received
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import _arguments
from gossip_jax.spec._protocol import Protocol, SendReceive


class PushState(NamedTuple):
    """State of `push_sum` and `gosgd`."""

    weight: Float[Array, ""]  # the push-sum weight w: it starts at 1, and sums to W over workers


Scale = Callable[[Any, Array], Any]
"""(updates, weight) -> the change of z."""


def pushing(owner: str, scale: Scale, axis_name: str, wire_dtype: Any) -> Protocol:
    """Creates a protocol that applies the local update to z, and then pushes.

    Args:
      owner: the protocol's public name, for error messages.
      scale: converts the local update to a change of z, given the worker's weight.
      axis_name: the worker axis.
      wire_dtype: the dtype in which replicas are sent, or None for their own. Weights keep theirs.
    """
    wire_dtype = checks.wire_dtype(owner, wire_dtype)

    def init(params: Any) -> PushState:
        return PushState(jnp.ones((), float))

    def update(updates: Any, state: PushState, params: Any = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round(owner, params, round, axis_name)
        updates = scale(updates, state.weight)
        if round.num_workers == 1 or round.is_silent:
            return updates, state
        kept, shares = _shares(round, axis_name)
        masses = shares * exchange.receive_scalar(state.weight, round, axis_name)
        weight = kept * state.weight + masses.sum()
        point = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)
        # Written as moves towards the senders, so that equal replicas stay bit-identical.
        weights = masses / _nonzero(weight)
        updates = exchange.mix(updates, point, round, weights, axis_name, wire_dtype)
        return updates, PushState(weight)

    def send(params: Any, state: PushState, round: Round) -> tuple[Any, Array]:
        _, shares = _shares(round, axis_name)
        masses = shares * exchange.receive_scalar(state.weight, round, axis_name)
        total = exchange.weighted_neighbour_sum(params, round, masses, axis_name, wire_dtype)
        return total, masses.sum()

    def take(
        updates: Any, state: PushState, params: Any, round: Round, mass: Any, weight: Array
    ) -> tuple[Any, PushState]:
        kept, _ = _shares(round, axis_name)
        total = kept * state.weight + weight

        def move(u: Array, p: Array, arrived: Array) -> Array:
            pull = wire.subtract_self(arrived, weight, p, wire_dtype)
            pull = pull / _nonzero(total).astype(pull.dtype)
            return _finite.cast(u.astype(pull.dtype) + pull, u.dtype)

        return jax.tree.map(move, scale(updates, total), params, mass), PushState(total)

    return Protocol(init, update, "after", axis_name, SendReceive(send, take))


def _nonzero(weight: Array) -> Array:
    """Returns a safe divisor. A weight that was halved too often underflows to 0, as do its masses."""
    return jnp.where(weight > 0, weight, 1)


def _shares(round: Round, axis_name: str) -> tuple[Array, Array]:
    """Returns the share of its mass that this worker keeps, and the share it gets on each route, [E].

    A worker with d receivers keeps 1 / (1 + d), and sends as much to each of them.
    """
    is_sent = received(round) if round.peer is None else gather_by_route(round, initiated(round).T)
    sources = round.graph.sources
    out_degree = jnp.zeros(round.num_workers, jnp.int32).at[sources].add(is_sent.astype(jnp.int32))
    share = 1 / (1 + out_degree).astype(float)
    kept = 1 - out_degree.astype(float) * share  # so that rounding neither adds nor loses mass
    incoming = exchange.select_worker(jnp.where(is_sent, share[sources], 0), axis_name)
    return kept[axis.worker_index(axis_name)], incoming


def count_traffic(rounds: Round, params: Any, wire_dtype: Any) -> Traffic:
    """Counts a replica and its weight on every route in use."""
    message = traffic.as_sent(params, wire_dtype), jnp.zeros((), float)
    return traffic.point_to_point(rounds, message, direction="push")
