"""Quasi-global momentum (Lin et al., 2021, https://arxiv.org/abs/2102.04761) for non-IID data.

v_i = β m_i + u_i,    θ'_i = Σ_k w_ik (θ_k + v_k),    m_i ← μ m_i + (1 - μ) (θ'_i - θ_i)

m is the momentum, u the local update, w the graph's mixing matrix, and θ' are the new parameters.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import checks
from gossip_jax._base._typing import PyTree
from gossip_jax.mixing import edge_weights
from gossip_jax.protocols import _outer
from gossip_jax.schedules.traffic import point_to_point
from gossip_jax.spec import WIRE_DTYPE, Option, Spec, _arguments
from gossip_jax.spec._protocol import Protocol, built_in


class QuasiGlobalState(NamedTuple):
    """State of `quasi_global_momentum`."""

    momentum: PyTree  # m, in units of updates: the parameters' structure, in float32 or wider


@built_in
def quasi_global_momentum(
    beta: float = 0.9,
    mu: float = 0.9,
    nesterov: bool = False,
    axis_name: str = "workers",
    wire_dtype: Any = None,
    learning_rate: optax.ScalarOrSchedule | None = None,
) -> Protocol:
    """Quasi-global momentum: D-PSGD with a momentum that follows the change of the mixed parameters.

    On non-IID data, a momentum of each worker's own gradients drives replicas apart. Here the momentum
    m follows the change `θ' - θ` after mixing, to which the other workers contribute: `v = β m + u`,
    `θ' = Σ_k w_ik (θ_k + v_k)` and `m ← μ m + (1 - μ) (θ' - θ)`. With `nesterov`, a worker moves by
    `u + β v` instead of v. This sends as much as `dpsgd("atc")`, and equals it for β = 0.

    The paper keeps m in units of gradients, so that steps follow a change of the learning rate at once.
    Here m is in units of updates. That is the same, because m is rescaled whenever `learning_rate`
    changes.

    Use a local optimizer without momentum: SGD, or Adam with `b1=0`. Steps become 1 / (1 - β) times as
    long, as with SGD's own momentum.

    Workers should communicate at every step, or nearly so. The momentum treats the jump of an exchange
    as one step's change, and extrapolates it during silent steps: on a ring, training diverges with a
    period of 16 or more.

    Args:
      beta: the momentum β, in [0, 1).
      mu: the decay μ of m, in [0, 1).
      nesterov: whether to use Nesterov momentum.
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent. Default: their own.
      learning_rate: required: the local optimizer's schedule, or any number if its rate is constant. A
        schedule is read at `round.step - 1`. A step with a rate of 0 resets m.

    Returns:
      A protocol that goes after the optimizer and needs a communication schedule; it mixes with the
      weights of the round's graph. Its state is a `QuasiGlobalState`.

    Raises:
      ValueError: an argument is out of range. In `init`: `learning_rate` is missing. In `update`:
        `params` or `round` is missing, or the round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.static(gj.graphs.ring(2))
      >>> protocol = gj.quasi_global_momentum(learning_rate=0.5)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), protocol, schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # m starts at 0
      [-2.0, -2.0]

    References:
      Lin, Karimireddy, Stich, Jaggi, *Quasi-Global Momentum: Accelerating Decentralized Deep Learning
      on Heterogeneous Data*, 2021 (https://arxiv.org/abs/2102.04761)
    """
    name = "quasi_global_momentum"
    beta = checks.in_range(name, "beta", beta, "[0, 1)")
    mu = checks.in_range(name, "mu", mu, "[0, 1)")
    wire_dtype = checks.wire_dtype(name, wire_dtype)

    def init(params: PyTree) -> QuasiGlobalState:
        _arguments.check_rate_is_known(name, learning_rate)
        return QuasiGlobalState(jax.tree.map(jnp.zeros_like, _outer.at_least_float32(params)))

    def update(updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any):
        round = _arguments.checked_round(name, params, round, axis_name)

        def accelerate(m: Array, u: Array) -> Array:
            u = u.astype(m.dtype)
            v = beta * m + u
            return u + beta * v if nesterov else v

        if callable(learning_rate):
            ratio = _rate_ratio(learning_rate, round.step)
            state = QuasiGlobalState(jax.tree.map(lambda m: ratio.astype(m.dtype) * m, state.momentum))
        moves = jax.tree.map(accelerate, state.momentum, updates)
        moved_params = jax.tree.map(lambda p, move: p + move.astype(p.dtype), params, moves)
        # `mix` adds the effect of averaging `moved_params` to the moves, which then equal θ' - θ.
        moves = exchange.mix(moves, moved_params, round, edge_weights(round), axis_name, wire_dtype)
        momentum = jax.tree.map(lambda m, move: mu * m + (1 - mu) * move, state.momentum, moves)
        return _outer.cast_like(moves, updates), QuasiGlobalState(momentum)

    return Protocol(init, update, "after", axis_name)


def _rate_ratio(schedule: optax.Schedule, step: Array) -> Array:
    """Returns this step's learning rate divided by the previous step's, or 0 if that was 0."""
    # Schedules count steps from 0, and rounds from 1.
    current = jnp.asarray(schedule(jnp.maximum(step - 1, 0)), float)
    previous = jnp.asarray(schedule(jnp.maximum(step - 2, 0)), float)
    return jnp.where(previous == 0, 0, current / jnp.where(previous == 0, 1, previous))


SPEC = Spec(
    factory=quasi_global_momentum,
    label="QG-DSGDm",
    summary="neighbours average their parameters, with a momentum that follows the average",
    when=(
        "For non-IID data on a changing graph, which exact_diffusion does not allow. It sends half as "
        "much as gradient_tracking, but is less accurate on very heterogeneous data."
    ),
    rounds="graph",
    is_of_every_update=True,
    traffic=point_to_point,
    options=(
        Option("beta", float, "Momentum β.", 0.9, is_traced=True),
        Option("mu", float, "Decay μ of the momentum buffer.", 0.9),
        Option("nesterov", bool, "Use Nesterov momentum.", False),
        WIRE_DTYPE,
    ),
    defaults={"momentum": 0.0, "learning_rate": 0.03},
    revision=2,  # the momentum follows changes of the learning rate
)
