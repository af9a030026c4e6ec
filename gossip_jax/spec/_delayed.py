"""`delayed`: protocols that apply a message one step after it is sent."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array
from jaxtyping import Float

from gossip_jax._base._typing import PyTree
from gossip_jax._base.wire import at_least_float32
from gossip_jax.spec import _arguments
from gossip_jax.spec._protocol import Protocol


class InFlight(NamedTuple):
    """State of a `delayed` protocol."""

    total: PyTree  # the weighted sum of the replicas in flight to this worker, in float32 or wider
    weight: Float[Array, ""]  # the sum of their weights
    inner: PyTree  # the state of the protocol itself


def delayed(protocol: optax.GradientTransformation) -> Protocol:
    """Delays a protocol's messages by one step, so that the transfer overlaps with computation.

    Step t sends the parameters from before its local update, and step t + 1 applies them. Nothing waits
    for the message, which travels while the next gradient is computed. Messages in flight are part of
    the state, and thus of a checkpoint.

    With `push_sum` and `gosgd`, a sender reduces its own share at once, and the rest is in flight with
    its weight; the sums of the weights and of the weighted replicas are preserved if that is included.
    This is one step staler than the overlap SGP in the authors' code, which equals `dpsgd("awc")`.

    With `elastic_gossip`, `gossiping_sgd` and `dpsgd("awc")`, a worker moves towards its peers'
    parameters of the previous step, θ'_k. The update of worker i is `u_i + Σ_k w_ik (θ'_k - θ_i)`,
    where u_i is its local update, θ_i its parameters, and w_ik its weight for peer k.

    With these three and `gosgd`, the delay cancels part of the last update: workers that exchange at
    every step with weight ½ advance only two thirds as far as without a delay. The less they
    communicate, the less is cancelled. On a graph that is used at every step, replicas can diverge, but
    not if each worker's incoming weights sum to less than 1. For example, `elastic_gossip` needs α <
    1/3 if every worker has three peers.

    Args:
      protocol: `push_sum`, `gosgd`, `elastic_gossip`, `gossiping_sgd` or `dpsgd("awc")`.

    Returns:
      A protocol that replaces `protocol`. Its state is an `InFlight`.

    Raises:
      ValueError: the protocol does not support a delay.
      TypeError: `protocol` is a factory that was not called.

    Examples:
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.pairing(2, p=1.0)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), delayed(gj.elastic_gossip(0.25)), schedule)
      >>> def two_steps(params):
      ...     first, state = gj.apply_gradients(optimizer, 0 * params, optimizer.init(params), params)
      ...     return first, gj.apply_gradients(optimizer, 0 * params, state, first)[0]
      >>> [step.tolist() for step in gj.place(2, "vmap").map(two_steps)(jnp.array([0.0, 4.0]))]
      [[0.0, 4.0], [1.0, 3.0]]

    References:
      Assran, Loizou, Ballas, Rabbat, *Stochastic Gradient Push for Distributed Deep Learning*, 2019,
      algorithm 2 (https://arxiv.org/abs/1811.10792)
    """
    if callable(protocol):
        name = getattr(protocol, "__name__", "the factory")
        raise TypeError(f"delayed: call {name} to make the protocol: {name}(...), not {name}")
    halves = getattr(protocol, "late", None)
    if not isinstance(protocol, Protocol) or halves is None:
        raise ValueError(
            "delayed: protocol must be push_sum, gosgd, elastic_gossip, gossiping_sgd or dpsgd('awc'), "
            "which support a delay; this is none of them, or has wire_bits"
        )

    def init(params: PyTree) -> InFlight:
        zeros = jax.tree.map(lambda leaf: jnp.zeros_like(at_least_float32(leaf)), params)
        return InFlight(zeros, jnp.zeros((), float), protocol.init(params))

    def update(updates: PyTree, state: InFlight, params: PyTree = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round("delayed", params, round, protocol.axis_name)
        # This step's messages go into the state, and those of the previous step are applied.
        total, weight = halves.send(params, state.inner, round)
        updates, inner = halves.take(updates, state.inner, params, round, state.total, state.weight)
        return updates, InFlight(total, weight.astype(float), inner)

    delayed_protocol = Protocol(init, update, "after", protocol.axis_name)
    delayed_protocol.origin = protocol.origin  # the delay does not change the traffic
    return delayed_protocol
