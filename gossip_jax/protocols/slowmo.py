"""SlowMo (Wang et al., 2020, https://arxiv.org/abs/1910.00643): slow momentum on the averaged model.

every τ steps:  v ← β v + (φ - θ̄) / γ,    φ ← φ - α γ v,    θ_i ← φ

θ̄ is the mean replica, φ the outer parameters, v the slow momentum, and γ the local learning rate.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import checks
from gossip_jax._base._typing import PyTree
from gossip_jax.protocols import local_sgd
from gossip_jax.protocols._outer import SGD_DEFAULTS
from gossip_jax.protocols.diloco import outer_mean
from gossip_jax.spec import Option, Spec, _arguments, communication_period
from gossip_jax.spec._protocol import Protocol, built_in

_CHUNK = 256  # the number of steps whose learning rates are computed at once


@built_in
def slowmo(
    period: int,
    beta: float = 0.5,
    alpha: float = 1.0,
    learning_rate: optax.ScalarOrSchedule | None = None,
    axis_name: str = "workers",
) -> Protocol:
    """SlowMo: every τ steps, all workers average their parameters and apply a slow momentum.

    Let θ̄ be the mean of the parameters after the local step, and φ the parameters at the end of the
    previous period. Then `v ← β v + (φ - θ̄)`, `φ ← φ - α v`, and all workers continue from φ. This is
    `diloco` with the outer optimizer `optax.sgd(α, momentum=β)`; with α = 1 and β = 0 it is
    `local_sgd`. The local optimizer keeps its state, which is one of the paper's three strategies.

    The paper divides the change by the local learning rate γ, and multiplies v by γ again. This matters
    only if γ changes. Each period uses the mean of γ over the period, whereas fairscale uses the last
    value.

    SlowMo can follow another protocol in a chain, such as `dpsgd`, which is then the paper's base
    algorithm. Even a single worker trains differently than with the local optimizer alone.

    Args:
      period: the period τ, 1 or more. With `optax.MultiSteps(local, k)` it counts micro-steps, and
        should be a multiple of k.
      beta: the slow momentum β, in [0, 1).
      alpha: the slow learning rate α, above 0.
      learning_rate: required: the local optimizer's learning rate γ, a number or a schedule. Under
        `gj.decentralise` it is read by optimizer step, also with `optax.MultiSteps`. If its mean over a
        period is 0, nothing is added to v, and φ moves by α times the mean change.
      axis_name: the worker axis.

    Returns:
      A protocol that goes after the optimizer and needs no communication schedule. Its state is an
      `OuterState`. All replicas must start equal.

    Raises:
      ValueError: an argument is out of range. In `init`: `learning_rate` is missing. In `update`:
        `params` or `round` is missing, or the round is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> protocol = gj.slowmo(period=1, alpha=1.5, learning_rate=0.5)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), protocol)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # 1.5 times the mean change
      [-3.0, -3.0]

    References:
      Wang, Tantia, Ballas, Rabbat, *SlowMo: Improving Communication-Efficient Distributed SGD with
      Slow Momentum*, 2020 (https://arxiv.org/abs/1910.00643)
    """
    beta = checks.in_range("slowmo", "beta", beta, "[0, 1)")
    alpha = checks.in_range("slowmo", "alpha", alpha, "(0, inf)")
    period = checks.period("slowmo", period)
    outer = _slow_momentum(beta, alpha, learning_rate, period, axis_name)
    return outer_mean("slowmo", outer, period, axis_name, extra_args=("optimizer_step",))


class _SlowState(NamedTuple):
    momentum: PyTree  # v
    # int32 scalar: the number of completed periods. With a schedule and gradient accumulation, the
    # number of optimizer steps in them, which need not be the same in each.
    periods: Any


def _slow_momentum(
    beta: float, alpha: float, rate: optax.ScalarOrSchedule | None, period: int, axis_name: str
) -> optax.GradientTransformationExtraArgs:
    """Returns SlowMo's outer optimizer, whose momentum is scaled by the local learning rate `rate`."""

    def init(params: PyTree) -> _SlowState:
        _arguments.check_rate_is_known("slowmo", rate)
        if not callable(rate):
            checks.in_range("slowmo", "learning_rate", rate, "(0, inf)")
        return _SlowState(jax.tree.map(jnp.zeros_like, params), jnp.zeros((), jnp.int32))

    def mean_rate(periods: Array, optimizer_step: Array | None) -> tuple[Array, Array]:
        """Returns γ, the mean rate of this period, and the state's new `periods`.

        The last rate of a period would not do: the change is divided by γ, and that rate may be near 0.
        `optimizer_step` is the index of the local optimizer's present step if it accumulates gradients,
        and otherwise None.
        """
        if not callable(rate):
            return jnp.asarray(rate, float), optax.safe_increment(periods)
        if optimizer_step is None:
            first = periods * period  # schedules count from 0
            return _mean_over(rate, first, first + period - 1, period), optax.safe_increment(periods)
        # All workers use the largest index. Those that skipped gradients have made fewer steps, but γ
        # must be equal on all workers for φ to stay so.
        last = exchange.all_gather(optimizer_step, axis_name).max()
        # Here `periods` is the first step that no earlier period has covered. The range starts there,
        # but holds at least one step and at most `period` steps.
        first = jnp.maximum(jnp.minimum(periods, last), last - period + 1)
        return _mean_over(rate, first, last, period), last + 1

    def update(
        updates: PyTree, state: PyTree, params: PyTree = None, *, optimizer_step: Any = None, **_: Any
    ) -> tuple[PyTree, _SlowState]:
        gamma, periods = mean_rate(state.periods, optimizer_step)
        inverse_gamma = jnp.where(gamma == 0, 0, 1 / jnp.where(gamma == 0, 1, gamma))

        def new_momentum(v: Array, change: Array) -> Array:
            return beta * v + inverse_gamma.astype(change.dtype) * change

        def step(v: Array, change: Array) -> Array:
            """Returns -α γ times the new v, in a form that keeps the change if γ is 0."""
            return -alpha * (beta * gamma.astype(v.dtype) * v + change)

        momentum = jax.tree.map(new_momentum, state.momentum, updates)
        return jax.tree.map(step, state.momentum, updates), _SlowState(momentum, periods)

    return optax.GradientTransformationExtraArgs(init, update)


def _mean_over(rate: optax.Schedule, first: Array, last: Array, max_steps: int) -> Array:
    """Returns a schedule's mean over the steps from `first` to `last`: at most `max_steps` steps."""

    def add(chunk: Array, total: Array) -> Array:
        steps = first + chunk * _CHUNK + jnp.arange(_CHUNK, dtype=first.dtype)
        rates = jax.vmap(rate)(jnp.minimum(steps, last))
        return total + jnp.sum(rates, dtype=float, where=steps <= last)

    num_chunks = -(-max_steps // _CHUNK)  # this rounds up; `max_steps` may be traced
    total = jax.lax.fori_loop(0, num_chunks, add, jnp.zeros_like(first, float))
    return total / (last - first + 1).astype(float)


SPEC = Spec(
    factory=slowmo,
    label="SlowMo",
    summary="all workers average every τ steps, and apply a slow momentum to the mean",
    when=(
        "When local_sgd lags behind All-reduce. Tune the slow momentum together with the local "
        "optimizer's momentum."
    ),
    rounds="none",
    traffic=local_sgd.count_traffic,
    options=(
        Option(
            "slow_momentum",
            float,
            "Slow momentum β. Unless it is given, a run of fewer than 10 periods has none.",
            0.5,
            is_traced=True,
        ),
        Option("slow_learning_rate", float, "Slow learning rate α.", 1.0, is_traced=True),
        communication_period(48),
    ),
    make=lambda slow_momentum, slow_learning_rate, period, learning_rate=None: slowmo(
        period, slow_momentum, slow_learning_rate, learning_rate
    ),
    needs_all=True,
    can_resize=True,
    defaults=SGD_DEFAULTS,
)
