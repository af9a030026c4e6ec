"""Elastic Averaging SGD, synchronous (Zhang et al., 2015, https://arxiv.org/abs/1412.6651).

every τ steps:  θ_i ← θ_i + u_i - α (θ_i - c),    c ← c + α Σ_i (θ_i - c)

c is the centre variable. If the workers are staggered, the sum is over those that are due at this step.
"""

import functools
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from gossip_jax import exchange
from gossip_jax._base import _finite, axis, checks, wire
from gossip_jax._base._typing import PyTree
from gossip_jax._base.integers import divide_rounding_up
from gossip_jax.protocols import _outer
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import Option, Spec, _arguments, _optimizer, communication_period, moving_rate
from gossip_jax.spec._optimizer import Apply
from gossip_jax.spec._protocol import Protocol, Turns, built_in

Phase = Literal["together", "staggered"]


class ElasticAveragingState(NamedTuple):
    """State of `elastic_averaging`; equal on all workers."""

    center: PyTree  # the centre variable c: the parameters' structure, in float32 or wider


@built_in
def elastic_averaging(
    alpha: optax.ScalarOrSchedule,
    period: int = 1,
    axis_name: str = "workers",
    phase: Phase = "together",
) -> Protocol:
    """Synchronous EASGD: every τ steps, the workers and a centre variable pull each other together.

    If `round.step % τ == 0`, worker i moves by `u_i - α (θ_i - c)` and the centre by `α Σ_i (θ_i - c)`,
    with θ from before the local step; otherwise worker i moves by `u_i`. The centre starts at the
    worker's parameters, so all replicas must start equal, unless `init` runs under the worker axis: it
    then starts at worker 0's. Only the local updates change the sum `c + Σ_i θ_i`. The centre
    overshoots if `α W > 1`, and diverges if `α (W + 1) ≥ 2`.

    With `phase="staggered"`, worker i synchronises if `(round.step + ⌊i τ / W⌋) % τ == 0`: workers take
    turns, each every τ steps, as in asynchronous EASGD. Workers whose turns coincide (W > τ) see the
    same old centre. Every turn is an all-reduce, so this sends min(W, τ) times as much as `"together"`.

    After SGD with Nesterov momentum this is EAMSGD. As usual, θ is then the look-ahead point, where the
    gradient is taken, and the pull acts on θ.

    There is no parameter server: each worker holds the centre, and one all-reduce of the parameters
    updates it. A single worker trains as without the protocol, and its centre does not move.

    Args:
      alpha: the moving rate α, in (0, 1], equal on all workers; or an optax schedule of it, which
        counts steps from 0.
      period: the communication period τ, 1 or more.
      axis_name: the worker axis.
      phase: "together" or "staggered".

    Returns:
      A protocol that goes after the optimizer and needs no communication schedule. Its state is an
      `ElasticAveragingState`.

    Raises:
      ValueError: an argument is out of range. In `update`: `params` or `round` is missing, the round is
        for another number of workers, or α is too large for W.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.elastic_averaging(alpha=0.25))
      >>> def step(params, grads):  # the centre is at 0
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(0 * params), params)[0]
      >>> gj.place(2, "vmap").map(step)(jnp.array([4.0, 8.0]), jnp.zeros(2)).tolist()
      [3.0, 6.0]

    References:
      Zhang, Choromanska, LeCun, *Deep learning with Elastic Averaging SGD*, 2015
      (https://arxiv.org/abs/1412.6651)
    """
    alpha = checks.number_or_schedule("elastic_averaging", "alpha", alpha, "(0, 1]")
    period = checks.period("elastic_averaging", period)

    if phase not in get_args(Phase):
        raise ValueError(f"elastic_averaging: phase must be 'together' or 'staggered'; got {phase!r}")

    def init(params: PyTree) -> ElasticAveragingState:
        return ElasticAveragingState(_outer.float32_copy(_outer.common_start(params, axis_name)))

    def workers_due(round: Round) -> Array:
        """Returns bool [W]: whether each worker synchronises at this step."""
        return (round.step + _offsets(round.num_workers, period, phase)) % period == 0

    def checked(params: PyTree, round: Any) -> Round:
        round = _arguments.checked_round("elastic_averaging", params, round, axis_name)
        _arguments.refuse_masked("elastic_averaging", round)
        if isinstance(alpha, int | float) and isinstance(period, int):
            check_rate(round, alpha, period, phase)
        return round

    def force(step: Array, theta: Array, center: Array) -> Array:
        """Returns `α (θ - c)` for one leaf."""
        rate = jnp.asarray(checks.at_step(alpha, step), float)
        return _finite.scaled_difference(rate, wire.at_least_float32(theta), center)

    def pull(
        params: PyTree, round: Round, carry: tuple[PyTree, ElasticAveragingState]
    ) -> tuple[PyTree, ElasticAveragingState]:
        """Subtracts this worker's force from its updates, and adds all forces to the centre."""
        updates, (center,) = carry
        force_at_step = functools.partial(force, round.step)
        forces = jax.tree.map(force_at_step, params, center)
        if phase == "together":
            # Averaging the parameters in place of the forces lets the transfer start earlier.
            mean_force = jax.tree.map(force_at_step, exchange.mean(params, axis_name), center)
        else:
            is_my_turn = workers_due(round)[axis.worker_index(axis_name)]
            forces = jax.tree.map(lambda leaf: jnp.where(is_my_turn, leaf, 0), forces)
            forces = _outer.cast_like(forces, params)
            mean_force = _outer.at_least_float32(exchange.mean(forces, axis_name))
        pulled = _outer.updated_params(updates, jax.tree.map(jnp.negative, forces))  # u - α (θ - c)
        center = jax.tree.map(lambda c, f: c + round.num_workers * f, center, mean_force)
        return _outer.cast_like(pulled, updates), ElasticAveragingState(center)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, *, round: Any = None, **_: Any):
        round = checked(params, round)
        if round.num_workers == 1:
            return updates, state
        change = functools.partial(pull, params, round)
        return exchange.when(workers_due(round).any(), change, (updates, state), axis_name)

    def apply(
        local: Any, grads: PyTree, state: PyTree, params: PyTree, **extra_args: Any
    ) -> tuple[PyTree, PyTree]:
        """Runs the local optimizer and the protocol for `apply_gradients`; returns (params, state).

        With several workers and a large model, the step is compiled twice, with and without the pull,
        so that a step at which no worker is due costs no more than the local optimizer.
        """
        _arguments.check_all_trained(grads, params)
        round = checked(params, extra_args.get("round"))

        def local_update(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
            local_state, center_state = state
            updates, local_state = local.update(grads, local_state, params, **extra_args)
            return updates, (local_state, center_state)

        def with_pull(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
            updates, (local_state, center_state) = local_update(grads, state, params)
            updates, center_state = pull(params, round, (updates, center_state))
            return updates, (local_state, center_state)

        def with_pull_if_due(grads: PyTree, state: PyTree, params: PyTree) -> tuple[PyTree, PyTree]:
            updates, (local_state, center_state) = local_update(grads, state, params)
            updates, center_state = update(updates, center_state, params, round=round)
            return updates, (local_state, center_state)

        if round.num_workers == 1 or _optimizer.is_small(params):
            return _optimizer.step(with_pull_if_due, grads, state, params)
        step = _optimizer.either(workers_due(round).any(), with_pull, local_update, axis_name)
        return step(grads, state, params)

    def make_apply(local: optax.GradientTransformation) -> Apply:
        return functools.partial(apply, local)

    def is_due(rounds: Round) -> np.ndarray:
        """Whether any worker synchronises in each round, that is, `(step + offset) % τ == 0`."""
        # One offset in [0, τ) satisfies that, so a look-up spares an array [rounds, workers].
        return np.isin(-rounds.step % period, _offsets(rounds.num_workers, period, phase))

    return Protocol(
        init, update, "after", axis_name, goes_by_step=True, make_apply=make_apply, turns=Turns(is_due)
    )


def check_rate(round: Round, alpha: float, period: int, phase: Phase) -> None:
    """Raises ValueError if α makes the workers and the centre diverge.

    When k workers synchronise at once, the distance between their mean and the centre is multiplied by
    1 - α (k + 1). If the workers are staggered, k can differ by one between steps. The largest k
    decides, which is conservative, because the other steps may compensate.
    """
    max_due = round.num_workers
    if phase != "together":
        max_due = divide_rounding_up(round.num_workers, period)
    if max_due > 1 and alpha * (max_due + 1) >= 2:
        raise ValueError(
            f"elastic_averaging: alpha must be less than {2 / (max_due + 1):.3g} where {max_due} "
            f"workers synchronise at once: otherwise they can diverge; got {alpha}"
        )


def _offsets(num_workers: int, period: int, phase: Phase) -> np.ndarray:
    """Returns by how many steps each worker synchronises before the multiples of τ: int32 [W]."""
    if phase == "staggered":
        ranks = np.arange(num_workers, dtype=np.int32)
    else:
        ranks = np.zeros(num_workers, np.int32)
    # This is ⌊i τ / W⌋, in a form that avoids the product i τ, which could overflow.
    quotient, remainder = divmod(period, num_workers)
    return ranks * quotient + ranks * remainder // num_workers


def _traffic(rounds: Round, params: PyTree, period: int, phase: Phase) -> Traffic:
    steps = np.asarray(rounds.step)[..., None] + _offsets(rounds.num_workers, period, phase)
    is_due = (steps % period == 0).any(axis=-1)
    return traffic.all_reduce(traffic.select_rounds(rounds, is_due), params)


SPEC = Spec(
    factory=elastic_averaging,
    label="EASGD",
    summary="all workers and a central model move towards each other, every τ steps",
    when="When you want one central model that changes slowly and can be evaluated at any time.",
    rounds="none",
    traffic=_traffic,
    # The authors use 0.9 / W, because W workers pull at the centre at once.
    options=(
        moving_rate(lambda num_workers: 0.9 / num_workers, shown="0.9 / W"),
        communication_period(),
        Option(
            "phase",
            Phase,
            "Whether workers synchronise with the centre all at once, or in turn.",
            "together",
        ),
    ),
    check=check_rate,
    needs_all=True,
)
