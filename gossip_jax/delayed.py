"""Protocols that send at one update and receive at the next (Assran et al., 2019, overlap SGP)."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jaxtyping import Float

from gossip_jax.protocols import _arguments
from gossip_jax.protocols._protocol import Protocol
from gossip_jax.wire import wide


class InFlight(NamedTuple):
    """What is on its way to a worker, and the state of the protocol."""

    total: Any  # as the parameters, in float32 at least: the sum of what was sent to it, by weight
    weight: Float[Array, ""]  # the sum of the weights
    inner: Any


def delayed(protocol: optax.GradientTransformation) -> Protocol:
    """The protocol with one update between sending and receiving.

    What is sent at update t are the parameters from before its local update, and it is taken at update
    t + 1: nothing waits for it, and it travels while the next gradient is computed. What is in flight
    is part of the state, and so of a checkpoint.

    For `push_sum` and `gosgd` this is overlap SGP: a sender keeps its share at once, and what it gave
    away is on its way, with its weight; `Σ w` and `Σ w z` stay, with what is in flight. For
    `elastic_gossip`, `gossiping_sgd` and `dpsgd("awc")` a worker moves towards what others were one
    update ago: `u_i + Σ_k w_ik (θ'_k - θ_i)`. With these three and `gosgd`, the delay cancels a part of
    the last update: workers that exchange at every update with weight ½ advance only two thirds as far
    as without a delay. The less they talk, the less is cancelled. On a graph that is used at every
    update, replicas can diverge; they never do where the weights of all that a worker hears sum to less
    than 1. So in `elastic_gossip`, α must be less than 1/3 where everybody hears three others.

    Args:
      protocol: `push_sum`, `gosgd`, `elastic_gossip`, `gossiping_sgd` or `dpsgd("awc")`.

    Returns:
      A transformation to go where the protocol goes.

    Raises:
      ValueError: the protocol cannot be late.
      TypeError: it is a factory that was not called.

    Examples:
      >>> import gossip_jax as gj
      >>> optimizer = optax.chain(optax.sgd(0.1), delayed(gj.push_sum()))

    References:
      Assran, Loizou, Ballas, Rabbat, *Stochastic Gradient Push for Distributed Deep Learning*, 2019,
      algorithm 2 (https://arxiv.org/abs/1811.10792)
    """
    if callable(protocol):
        name = getattr(protocol, "__name__", "the factory")
        raise TypeError(f"delayed: call {name} to make the protocol: {name}(...), not {name}")
    late = getattr(protocol, "late", None)
    if not isinstance(protocol, Protocol) or late is None:
        raise ValueError(
            "delayed: protocol must be push_sum, gosgd, elastic_gossip, gossiping_sgd or dpsgd('awc'), "
            "which can have what they receive arrive late; this is none of them"
        )

    def init(params: Any) -> InFlight:
        nothing = jax.tree.map(lambda leaf: jnp.zeros_like(wide(leaf)), params)
        return InFlight(nothing, jnp.zeros((), float), protocol.init(params))

    def update(updates: Any, state: InFlight, params: Any = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round("delayed", params, round, protocol.axis_name)
        total, weight = late.send(params, state.inner, round)
        updates, inner = late.take(updates, state.inner, params, round, state.total, state.weight)
        return updates, InFlight(total, weight.astype(float), inner)

    return Protocol(init, update, "after", protocol.axis_name)
