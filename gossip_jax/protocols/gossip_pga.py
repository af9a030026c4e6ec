"""Gossip-PGA (Chen et al., 2021, https://arxiv.org/abs/2105.09080): gossip with periodic averaging.

θ_i ← Σ_k w_ik (θ_k + u_k),    and at every τ-th step instead  θ_i ← (1/W) Σ_k (θ_k + u_k)
"""

from typing import Any

import optax
from jax import Array

from gossip_jax._base._typing import PyTree
from gossip_jax.protocols.dpsgd import dpsgd
from gossip_jax.protocols.local_sgd import averaging, count_traffic
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round, routes_in_use
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE, Option, Spec
from gossip_jax.spec._optimizer import Apply
from gossip_jax.spec._protocol import Protocol, Turns, built_in


@built_in
def gossip_pga(global_period: int, axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """Gossip-PGA: `dpsgd("atc")`, with a global average every τ steps.

    At such a step, workers first mix and then average. On a doubly stochastic graph, mixing does not
    change the mean.

    Args:
      global_period: the period τ of the global average, 1 or more.
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent to neighbours.
        Default: their own. The global average is always sent in float32 or wider.

    Returns:
      A stateless protocol that goes after the optimizer. It needs a communication schedule.

    Raises:
      ValueError: τ is out of range, or `wire_dtype` is not supported. In `update`: `params` or `round`
        is missing, or the round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.static(gj.graphs.ring(2))
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.gossip_pga(global_period=16), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([2.0, 2.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # neighbours average
      [1.0, 1.0]

    References:
      Chen, Yuan, Zhang, Pan, Xu, Yin, *Accelerating Gossip SGD with Periodic Global Averaging*, 2021
      (https://arxiv.org/abs/2105.09080)
    """
    gossip = dpsgd("atc", axis_name, wire_dtype)
    average = averaging("gossip_pga", global_period, axis_name)

    def make_apply(local: optax.GradientTransformation) -> Apply:
        """Returns the step of `apply_gradients`. Unlike `chained` below, it averages in place."""
        assert average.make_apply is not None
        gossip_then_average = average.make_apply(gossip.join(local))

        def apply(
            grads: PyTree, state: PyTree, params: PyTree, **extra_args: Any
        ) -> tuple[PyTree, PyTree]:
            # The state is `(local, (gossip, average))`, but `gossip_then_average` takes
            # `((local, gossip), average)`. Both protocols are stateless, so only `local` changes.
            local_state, protocol_state = state
            gossip_state, average_state = protocol_state
            nested = (local_state, gossip_state), average_state
            params, ((local_state, _), _) = gossip_then_average(grads, nested, params, **extra_args)
            return params, (local_state, protocol_state)

        return apply

    def is_due(rounds: Round) -> Array:
        """Whether the protocol communicates in each round, by gossip or by the global mean."""
        return routes_in_use(rounds).any(axis=1) | (rounds.step % global_period == 0)

    chained = optax.chain(gossip, average)
    return Protocol(
        chained.init, chained.update, "after", axis_name, make_apply=make_apply, turns=Turns(is_due)
    )


def _traffic(rounds: Round, params: PyTree, global_period: int, wire_dtype: Any) -> Traffic:
    gossip = traffic.point_to_point(rounds, params, wire_dtype)
    return gossip + count_traffic(rounds, params, global_period)


SPEC = Spec(
    factory=gossip_pga,
    label="Gossip-PGA",
    summary="neighbours average their parameters, and all workers do so periodically",
    when="When a sparse graph mixes too slowly, and you can afford an occasional all-reduce.",
    rounds="graph",
    traffic=_traffic,
    options=(Option("global_period", int, "Steps between global averages.", 16), WIRE_DTYPE),
    needs_all=True,
)
