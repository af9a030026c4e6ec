"""Code shared by the protocols in which workers move towards their peers."""

from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import _finite, checks, wire
from gossip_jax._base._typing import PyTree
from gossip_jax.schedules import contacts
from gossip_jax.schedules.contacts import EdgeWeights
from gossip_jax.schedules.rounds import Round
from gossip_jax.spec import _arguments
from gossip_jax.spec._protocol import Protocol, SendReceive

Weights = Callable[[Round], tuple[Round, EdgeWeights]]
"""Maps a round to the round in which to exchange, and the weight of each contact.

The new round uses every route on which the protocol needs to send.
"""


def mixing(
    owner: str,
    weights: Weights,
    axis_name: str,
    wire_dtype: Any = None,
    order: Literal["awc", "atc"] = "awc",
    wire_bits: int | None = None,
) -> Protocol:
    """Creates a protocol that adds `Σ_k w_ik (θ_k - θ_i)` to the update of worker i.

    Args:
      owner: the protocol's public name, for error messages.
      weights: computes w_ik from the round.
      axis_name: the worker axis.
      wire_dtype: the dtype in which replicas are sent. Default: their own.
      order: "awc" (adapt while communicating) mixes the parameters from before the local step, and
        "atc" (adapt then combine) those from after it.
      wire_bits: if given, peers estimate their difference from this many bits per entry, and do not
        send their replicas. The graph's routes must be matchings.

    Raises:
      ValueError: `wire_dtype` or `wire_bits` is not supported.
    """
    wire_dtype = checks.wire_dtype(owner, wire_dtype)
    wire_bits = checks.wire_bits(owner, wire_bits, wire_dtype)

    # `send` and `take` are the two halves of `update`, which `delayed` runs at different steps. `send`
    # returns Σ_k w_ik θ_k and Σ_k w_ik, and `take` gets them as `total` and `weight`.
    def send(params: PyTree, state: PyTree, round: Round) -> tuple[PyTree, Array]:
        round, contact_weights = weights(round)
        total = exchange.weighted_neighbour_sum(params, round, contact_weights, axis_name, wire_dtype)
        return total, exchange.total_weight(round, contact_weights, axis_name)

    def take(updates: PyTree, state: PyTree, params: PyTree, round: Round, total: Any, weight: Array):
        def move(update: Array, param: Array, arrived: Array) -> Array:
            # This is Σ_k w_ik (θ_k - θ_i), with θ_k as it was sent and θ_i as it is now.
            pull = wire.subtract_self(arrived, weight, param, wire_dtype)
            return _finite.cast(update.astype(pull.dtype) + pull, update.dtype)

        return jax.tree.map(move, updates, params, total), state

    def update(
        updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **extra_args: Any
    ):
        round = _arguments.checked_round(owner, params, round, axis_name)
        if round.is_silent:
            return updates, state
        round, contact_weights = weights(round)
        # A worker's mass is its weight in the mean replica, as opposed to the weight of a contact.
        masses = extra_args.get("worker_weights")
        if masses is not None:
            table = _weight_table(contact_weights, round)
            factors = _mass_factors(table, masses, round.graph.sources)
            contact_weights = table * factors.astype(table.dtype)
        sent = params
        if order == "atc":
            sent = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)
        updates = exchange.mix(updates, sent, round, contact_weights, axis_name, wire_dtype, wire_bits)
        return updates, state

    halves = SendReceive(send, take) if order == "awc" and wire_bits is None else None
    return Protocol(optax.init_empty_state, update, "after", axis_name, halves)


def _weight_table(weights: EdgeWeights, round: Round) -> Array:
    """Returns the weight that each of W workers gives to its source on each of E routes, [E, W].

    It is 0 where the two are not in contact.
    """
    edges = contacts.on_route(round.graph)
    return jnp.where(contacts.is_contact(round, edges), weights.at(edges), 0)


def _mass_factors(weights: Array, masses: Array, sources: np.ndarray) -> Array:
    """Returns a factor for each contact's weight, so that the heavier of two workers moves less.

    The factors make a round preserve the mean that is weighted by the masses m. For worker i and its
    peer k, the factor is usually `2 m_k / (m_i + m_k)`. A pair then closes its gap as fast as equal
    workers do, but a light worker with several peers can overshoot. If that would amplify the
    disagreement, the whole round uses `min(1, m_k / m_i)`, which is as stable as equal masses.

    Args:
      weights: the result of `_weight_table`, [E, W].
      masses: the mass of each worker, [W].
      sources: the worker from which each worker receives on each route, [E, W].
    """
    mine = masses[None]
    theirs = masses[sources]
    factors = 2 * theirs / (mine + theirs)
    if len(masses) <= 2:  # no worker has several peers
        return factors
    # The coupling of two workers is the mass of one times its scaled weight for the other. With the
    # diagonal matrix M of the masses and the Laplacian L of the couplings, the round maps θ to
    # θ - M⁻¹Lθ. That is stable if the margin 2M - L is positive semidefinite.
    couplings = mine * factors * weights.astype(factors.dtype)
    # A Cholesky factor is NaN unless the matrix is positive definite. The excess over 2 lets a singular
    # margin pass too, such as that of a pair with α = 1.
    diagonal = 2.001 * masses - couplings.sum(axis=0)
    margin = jnp.diag(diagonal).at[np.arange(len(masses))[None], sources].add(couplings)
    is_stable = jnp.isfinite(jnp.linalg.cholesky(margin)).all()
    return jnp.where(is_stable, factors, jnp.minimum(1, theirs / mine))
