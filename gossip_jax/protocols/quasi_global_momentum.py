"""Quasi-global momentum (Lin et al., 2021, https://arxiv.org/abs/2102.04761): that of mixed moves.

v_i = β m_i + u_i,    θ'_i = Σ_k w_ik (θ_k + v_k),    m_i ← μ m_i + (1 - μ) (θ'_i - θ_i)
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax import checks, exchange
from gossip_jax.mixing import graph_weights
from gossip_jax.protocols import _arguments, _outer
from gossip_jax.protocols._protocol import Protocol
from gossip_jax.spec import WIRE_DTYPE, Option, Spec
from gossip_jax.traffic import counted_routes


class QuasiGlobalState(NamedTuple):
    """A worker's momentum, of how its parameters moved with mixing."""

    momentum: Any  # as the parameters, in float32 or wider


def quasi_global_momentum(
    beta: float = 0.9,
    mu: float = 0.9,
    nesterov: bool = False,
    axis_name: str = "workers",
    wire_dtype: Any = None,
    learning_rate: optax.ScalarOrSchedule | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Quasi-global momentum: D-PSGD with a momentum that follows how the mixed parameters moved.

    Where workers have unequal data, the momentum of each one's own gradients pulls replicas apart. The
    momentum m here follows the change `θ' - θ` after mixing, to which the others contribute:
    `v = β m + u`, `θ' = Σ_k w_ik (θ_k + v_k)`, `m ← μ m + (1 - μ) (θ' - θ)`; with `nesterov` a worker
    moves by `u + β v` instead of v. It sends as much as `dpsgd("atc")`, and is the same with β = 0.

    m is in units of updates, so nothing is divided by the learning rate. While that is constant, this
    is the paper's method. Put it after an optimizer *without* a momentum: SGD, or Adam with `b1=0`.
    Steps become 1 / (1 - β) times as long, as with SGD's own momentum; so lower the learning rate of
    Adam.

    Workers should talk at every update, or nearly so. The momentum takes what an exchange changes for
    one update's move, and goes on with it while nobody talks: on a ring, training diverges with a
    period of 16 or more.

    Args:
      beta: the momentum β, in [0, 1).
      mu: what m keeps of itself at an update, μ, in [0, 1).
      nesterov: whether a worker looks ahead.
      axis_name: the worker axis.
      wire_dtype: the type of floating point that parameters are sent in, "bfloat16" or "float16"; their
        own type by default.
      learning_rate: the local optimizer's schedule, if its learning rate changes.

    Returns:
      A transformation whose state is a `QuasiGlobalState`, to go *after* the optimizer in the chain.
      Its `update` needs `params` and `round=`; mixing is by the weights of the round's graph.

    Raises:
      ValueError: an argument is out of range; in `update`, `params` or `round` is missing, or the round
        is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> optimizer = optax.chain(optax.sgd(0.1), quasi_global_momentum())

    References:
      Lin, Karimireddy, Stich, Jaggi, *Quasi-Global Momentum: Accelerating Decentralized Deep Learning
      on Heterogeneous Data*, 2021 (https://arxiv.org/abs/2102.04761)
    """
    own = "quasi_global_momentum"
    beta = checks.in_range(own, "beta", beta, "[0, 1)")
    mu = checks.in_range(own, "mu", mu, "[0, 1)")
    wire_dtype = checks.wire_dtype(own, wire_dtype)

    def init(params: Any) -> QuasiGlobalState:
        return QuasiGlobalState(jax.tree.map(jnp.zeros_like, _outer.wide(params)))

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round(own, params, round, axis_name)

        def ahead(m: Array, u: Array) -> Array:
            u = u.astype(m.dtype)
            v = beta * m + u
            return u + beta * v if nesterov else v

        if callable(learning_rate):
            ratio = _rate_ratio(learning_rate, round.step)
            state = QuasiGlobalState(jax.tree.map(lambda m: ratio.astype(m.dtype) * m, state.momentum))
        moves = jax.tree.map(ahead, state.momentum, updates)
        point = jax.tree.map(lambda p, move: p + move.astype(p.dtype), params, moves)
        moves = exchange.mix(moves, point, round, graph_weights(round), axis_name, wire_dtype)
        momentum = jax.tree.map(lambda m, move: mu * m + (1 - mu) * move, state.momentum, moves)
        return optax.tree.cast_like(moves, updates), QuasiGlobalState(momentum)

    return Protocol(init, update, "after", axis_name)


def _rate_ratio(schedule: optax.Schedule, step: Array) -> Array:
    """Returns this step's learning rate divided by the previous step's, or 0 if that was 0."""
    now, before = (jnp.asarray(schedule(jnp.maximum(step - back, 0)), float) for back in (1, 2))
    return jnp.where(before == 0, 0, now / jnp.where(before == 0, 1, before))


SPEC = Spec(
    factory=quasi_global_momentum,
    label="QG-DSGDm",
    summary="neighbours average, with a momentum that follows the averaged parameters",
    when=(
        "When workers see different data and the graph changes, which exact_diffusion does not allow. "
        "It sends half as much as gradient_tracking, but is less accurate on very unequal data."
    ),
    color="darkorange",
    line="-",
    rounds="graph",
    is_of_every_update=True,
    traffic=counted_routes,
    options=(
        Option("beta", float, "The momentum.", 0.9),
        Option("mu", float, "What the momentum keeps of itself.", 0.9),
        Option("nesterov", bool, "Whether workers look ahead.", False),
        WIRE_DTYPE,
    ),
    defaults={"momentum": 0.0},
    revision=2,  # the momentum follows changes of the learning rate
)
