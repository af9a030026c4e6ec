"""Local SGD (Stich, 2019, https://arxiv.org/abs/1805.09767): periodic model averaging.

every τ steps:  θ_i ← (1/W) Σ_k (θ_k + u_k)
"""

from typing import Any

import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import checks
from gossip_jax._base._typing import PyTree
from gossip_jax.protocols._outer import float32_shapes, periodic
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE, Spec, communication_period
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def local_sgd(period: int, axis_name: str = "workers", wire_dtype: Any = None) -> Protocol:
    """Local SGD: workers train independently, and average their parameters every τ steps.

    If `round.step % τ == 0`, every worker takes the mean of all parameters after the local step. The
    local optimizer's state, such as a momentum, is not averaged. With τ = 1 this is All-reduce SGD if
    the optimizer is linear in the gradients, as SGD is, even with a momentum; with Adam or clipping it
    is not. Steps after the last multiple of τ are not averaged. Workers that the round marks as
    inactive do not enter the mean, but get it too (FedAvg).

    Args:
      period: the communication period τ, 1 or more.
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", to halve the bytes sent. Default: float32, or the parameters'
        dtype if that is wider. Each worker then moves by the mean of the rounded parameters minus its
        own rounded parameters. That conserves the mean replica, but replicas agree only up to the wire
        dtype's precision.
        `diloco(optax.sgd(1.0), wire_dtype=...)` is local SGD that sends the change since the last
        average instead: it is more accurate and leaves replicas equal, but stores a copy of the model.

    Returns:
      A stateless protocol that goes after the optimizer. It needs no communication schedule.

    Raises:
      ValueError: τ is out of range, or `wire_dtype` is not supported. In `update`: `params` or `round`
        is missing, or the round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.local_sgd(period=1))
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([2.0, 2.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # the mean of -1 and 3
      [1.0, 1.0]

    References:
      Stich, *Local SGD Converges Fast and Communicates Little*, 2019
      (https://arxiv.org/abs/1805.09767)
    """
    protocol = averaging("local_sgd", period, axis_name, wire_dtype)
    protocol.allows_weights = True
    protocol.allows_sampling = True
    return protocol


def averaging(
    owner: str, period: int, axis_name: str, wire_dtype: Any = None, start: int | None = None
) -> Protocol:
    """Creates a protocol that averages the parameters every τ steps; only after `start`, if given."""
    wire_dtype = checks.wire_dtype(owner, wire_dtype)

    def average(
        point: PyTree, state: PyTree, round: Round, weights: Array | None
    ) -> tuple[PyTree, PyTree]:
        if wire_dtype is None:
            return exchange.mean(point, axis_name, weights=weights), state
        return exchange.towards_mean(point, axis_name, wire_dtype, weights), state

    return periodic(owner, period, axis_name, optax.init_empty_state, average, start=start)


def count_traffic(rounds: Round, params: PyTree, period: int, wire_dtype: Any = None) -> Traffic:
    """Counts one all-reduce of the parameters every τ steps."""
    return traffic.all_reduce(rounds, traffic.as_sent(float32_shapes(params), wire_dtype), period)


SPEC = Spec(
    factory=local_sgd,
    label="local SGD",
    summary="all workers average their parameters every τ steps",
    when=(
        "When all workers can synchronise, but not at every step. It is the simplest protocol of this "
        "kind."
    ),
    rounds="none",
    traffic=count_traffic,
    options=(communication_period(), WIRE_DTYPE),
    needs_all=True,
    can_resize=True,
    can_overlap=True,
    can_sample=True,
    revision=2,  # a wire_dtype conserves the mean replica
)
