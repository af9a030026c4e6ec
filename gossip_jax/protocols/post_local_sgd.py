"""Post-local SGD (Lin et al., 2020, https://arxiv.org/abs/1808.07217): All-reduce, then local SGD.

up to step start:  g_i ← (1/W) Σ_k g_k, then the local optimizer
after it, every τ steps:  θ_i ← (1/W) Σ_k (θ_k + u_k)
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import optax
from jax import Array

from gossip_jax._base import checks
from gossip_jax._base._typing import PyTree
from gossip_jax.protocols._outer import float32_shapes
from gossip_jax.protocols.all_reduce import behind_all_reduce
from gossip_jax.protocols.local_sgd import averaging
from gossip_jax.schedules import traffic
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import Option, Spec, _arguments, communication_period
from gossip_jax.spec._optimizer import Apply
from gossip_jax.spec._protocol import Protocol, Turns, built_in


@built_in
def post_local_sgd(start: int, period: int, axis_name: str = "workers") -> Protocol:
    """Post-local SGD: All-reduce SGD for the first steps, and local SGD after them.

    Up to step `start`, workers average their gradients as under `all_reduce`, including the loss that
    an optimizer may read, so replicas that start equal are equal at the switch. After it they train
    independently, and average their parameters at every step that is a multiple of τ. (PyTorch's
    implementation averages at steps `start + 1 + k τ` instead.)

    The protocol wraps the local optimizer, so it needs `gj.decentralise`.

    Args:
      start: the last step with averaged gradients, 1 or more.
      period: the communication period τ after it, 1 or more.
      axis_name: the worker axis.

    Returns:
      A protocol for `gj.decentralise`. In an `optax.chain`, its `update` raises an error.

    Raises:
      ValueError: an argument is out of range. In `update`: `params` or `round` is missing, or the round
        is for another number of workers.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import optax
      >>> import gossip_jax as gj
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.post_local_sgd(start=1000, period=16))
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 0.0]), jnp.array([2.0, 6.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # still All-reduce
      [-2.0, -2.0]

    References:
      Lin, Stich, Patel, Jaggi, *Don't Use Large Mini-Batches, Use Local SGD*, 2020
      (https://arxiv.org/abs/1808.07217)
    """
    name = "post_local_sgd"
    start = checks.at_least_one(name, "start", start)
    average = averaging(name, period, axis_name, start=start)

    def is_warm_up(params: PyTree, extra_args: dict[str, Any]) -> Array:
        round = _arguments.checked_round(name, params, extra_args.get("round"), axis_name)
        return round.step <= start

    def wrap_optimizer(local: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
        chained = optax.chain(behind_all_reduce(name, local, axis_name, is_warm_up), average)

        def init(params: PyTree) -> PyTree:
            state: Any = chained.init(params)
            (all_reduce_state, local_state), average_state = state
            return all_reduce_state, local_state, average_state

        return optax.GradientTransformationExtraArgs(init, _with_flat_state(chained.update))

    def make_apply(local: optax.GradientTransformation) -> Apply:
        assert average.make_apply is not None
        warm_up_optimizer = behind_all_reduce(name, local, axis_name, is_warm_up)
        return _with_flat_state(average.make_apply(warm_up_optimizer))

    update = _arguments.refuse_chaining(name)
    turns = Turns(
        is_due=lambda rounds: (rounds.step <= start) | (rounds.step % period == 0),
        # The identities stand for the two averages, so that the state is still a triple.
        idle=lambda local: optax.chain(optax.identity(), local, optax.identity()),
    )
    return Protocol(
        optax.init_empty_state,
        update,
        wrap_optimizer,
        axis_name,
        goes_by_step=True,
        make_apply=make_apply,
        turns=turns,
    )


def _with_flat_state(step: Callable[..., Any]) -> Callable[..., Any]:
    """Adapts a step on the state `((a, b), c)` to `(a, b, c)`, the layout in checkpoints."""

    def flat_step(updates: PyTree, state: PyTree, params: PyTree = None, **extra_args: Any) -> PyTree:
        all_reduce_state, local_state, average_state = state
        nested = (all_reduce_state, local_state), average_state
        result, nested = step(updates, nested, params, **extra_args)
        (all_reduce_state, local_state), average_state = nested
        return result, (all_reduce_state, local_state, average_state)

    return flat_step


def _traffic(rounds: Round, params: PyTree, start: int, period: int) -> Traffic:
    is_warm_up = np.asarray(rounds.step) <= start
    later_rounds = traffic.select_rounds(rounds, ~is_warm_up)
    warm_up_traffic = traffic.all_reduce(traffic.select_rounds(rounds, is_warm_up), params)
    return warm_up_traffic + traffic.all_reduce(later_rounds, float32_shapes(params), period)


SPEC = Spec(
    factory=post_local_sgd,
    label="post-local SGD",
    summary="all workers average their gradients at first, and later their parameters every τ steps",
    when="When local_sgd loses accuracy because replicas drift too far apart early in training.",
    rounds="none",
    traffic=_traffic,
    options=(
        Option("start", int, "Last step at which gradients are averaged.", 100),
        communication_period(),
    ),
    needs_all=True,
)
