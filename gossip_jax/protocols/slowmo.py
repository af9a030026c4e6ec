"""SlowMo (Wang et al., 2020, https://arxiv.org/abs/1910.00643): a slow momentum over mean models.

every τ updates:  v ← β v + (φ - θ̄) / γ,    φ ← φ - α γ v,    θ_i ← φ
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax import checks
from gossip_jax.protocols import local_sgd
from gossip_jax.protocols.diloco import outer_mean
from gossip_jax.spec import Option, Spec, communication_period


def slowmo(
    period: int,
    beta: float = 0.5,
    alpha: float = 1.0,
    learning_rate: optax.ScalarOrSchedule | None = None,
    axis_name: str = "workers",
) -> optax.GradientTransformationExtraArgs:
    """SlowMo: every τ updates all take the mean of their parameters, and a slow momentum carries it on.

    With θ̄ the mean of the parameters after the local update, and φ where the last period ended:
    `v ← β v + (φ - θ̄)`, `φ ← φ - α v`, and all workers go on from φ. This is `diloco` with the outer
    optimizer `optax.sgd(α, momentum=β)`; with α = 1 and β = 0 it is `local_sgd`. The local optimizer
    keeps its state, which is one of the paper's three ways.

    The paper divides v by the local learning rate γ, and multiplies by γ again. This only matters if γ
    changes: then pass it as `learning_rate`.

    It can follow another protocol in the chain, such as `dpsgd`, which is then the paper's base. Even
    with a single worker, training differs from that with the local optimizer alone.

    Args:
      period: the period τ, 1 or more.
      beta: the slow momentum β, in [0, 1).
      alpha: the slow learning rate α, above 0.
      learning_rate: the learning rate γ of the local optimizer, as an optax schedule by the number of
        the update; each period uses its mean over the period. Leave it out if γ is constant, since that
        changes nothing. Where the mean is 0, nothing is added to v, and φ moves by α times the mean
        move.
      axis_name: the worker axis.

    Returns:
      A transformation whose state is that of `diloco`, to go *after* the optimizer in the chain. Its
      `update` needs `params` and `round=`, of which it uses the step. Start all replicas equal.

    Raises:
      ValueError: an argument is out of range; in `update`, `params` or `round` is missing, or the round
        is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> optimizer = optax.chain(optax.sgd(0.1), slowmo(period=48))

    References:
      Wang, Tantia, Ballas, Rabbat, *SlowMo: Improving Communication-Efficient Distributed SGD with
      Slow Momentum*, 2020 (https://arxiv.org/abs/1910.00643)
    """
    beta = checks.in_range("slowmo", "beta", beta, "[0, 1)")
    alpha = checks.in_range("slowmo", "alpha", alpha, "(0, inf)")
    period = checks.at_least_one("slowmo", "period", period)
    rate = 1.0 if learning_rate is None else learning_rate
    return outer_mean("slowmo", _slow_momentum(beta, alpha, rate, period), period, axis_name)


class _SlowState(NamedTuple):
    momentum: Any  # v
    periods: Any  # int32 scalar: those that have ended


def _slow_momentum(
    beta: float, alpha: float, rate: optax.ScalarOrSchedule, period: int
) -> optax.GradientTransformation:
    def init(params: Any) -> _SlowState:
        return _SlowState(jax.tree.map(jnp.zeros_like, params), jnp.zeros((), jnp.int32))

    def rate_of(periods: Array) -> Array:
        """The mean over a period, whose moves it made: the last one may be next to 0."""
        if not callable(rate):
            return jnp.asarray(rate, float)
        numbers = periods * period + jnp.arange(period)  # the first update has the number 0
        return jnp.mean(jax.vmap(rate)(numbers), dtype=float)

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, _SlowState]:
        gamma = rate_of(state.periods)
        # 1 / γ, by which a move enters v; where γ is 0, nothing does.
        once = jnp.where(gamma == 0, 0, 1 / jnp.where(gamma == 0, 1, gamma))

        def slower(v: Array, move: Array) -> Array:
            return beta * v + once.astype(move.dtype) * move

        def step(v: Array, move: Array) -> Array:
            """-α γ times the new v, which would lose the move where γ is 0."""
            return -alpha * (beta * gamma.astype(v.dtype) * v + move)

        momentum = jax.tree.map(slower, state.momentum, updates)
        updates = jax.tree.map(step, state.momentum, updates)
        return updates, _SlowState(momentum, optax.safe_increment(state.periods))

    return optax.GradientTransformation(init, update)


SPEC = Spec(
    factory=slowmo,
    label="SlowMo",
    summary="all workers average every τ updates, and a slow momentum carries the mean on",
    when=(
        "When local_sgd lags behind All-reduce. Tune the slow momentum together with that of"
        " the local optimizer."
    ),
    color="darkcyan",
    line="--",
    rounds="none",
    traffic=local_sgd.counted,
    options=(
        Option("slow_momentum", float, "The slow momentum β.", 0.5),
        Option("slow_learning_rate", float, "The slow learning rate α.", 1.0),
        communication_period(48),
    ),
    make=lambda slow_momentum, slow_learning_rate, period, learning_rate=None: slowmo(
        period, slow_momentum, slow_learning_rate, learning_rate
    ),
    needs_all=True,
    can_resize=True,
)
