"""The implementations of `apply_gradients`, in which a silent step is only the local optimizer's."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax import Array

from gossip_jax import axis, exchange
from gossip_jax.optimizer import Apply, apply_gradients
from gossip_jax.protocols import _arguments
from gossip_jax.rounds import Round, routes_in_use

Synchronise = Callable[..., tuple[Any, Any]]
"""(params after the local step, protocol state, round=, **extra_args) -> (params, protocol state)"""

_MIN_SPLIT_SIZE = 2**16


def then(first: Any, synchronise: Synchronise) -> Apply:
    """Returns the `apply` of `optax.chain(first, protocol)`, if the protocol needs only `θ + u`."""

    def apply(grads: Any, state: Any, params: Any, **extra_args: Any) -> tuple[Any, Any]:
        _arguments.check_all_trained(grads, params)
        first_state, protocol_state = state
        params, first_state = apply_gradients(first, grads, first_state, params, **extra_args)
        params, protocol_state = synchronise(params, protocol_state, **extra_args)
        return params, (first_state, protocol_state)

    return apply


def apply_by_round(
    optimizer: optax.GradientTransformation,
    axis_name: Any,
    grads: Any,
    state: Any,
    params: Any,
    **extra_args: Any,
) -> tuple[Any, Any]:
    """Runs a step that is compiled twice: for a silent round, and for any other."""

    def step(carry: Any, **changes: Any) -> tuple[Any, Any]:
        updates, state = optimizer.update(grads, carry[1], carry[0], **extra_args | changes)
        return optax.apply_updates(carry[0], updates), state

    round = extra_args.get("round")
    if not _may_split(round, params, axis_name):
        return step((params, state))
    assert round is not None
    silent = functools.partial(step, round=round.replace(num_routes=range(1)))
    active = functools.partial(step, round=round.replace(num_routes=round.num_routes[1:]))
    return either(routes_in_use(round).any(), active, silent, (params, state), axis_name)


def either(
    predicate: Array,
    if_true: Callable[[Any], Any],
    if_false: Callable[[Any], Any],
    carry: Any,
    axis_name: Any,
) -> Any:
    """Like `lax.cond`, but both branches update `carry`, a pair `(params, state)`, in place."""
    # A step may widen the state, as float32 gradients do with a bfloat16 momentum.
    after = jax.eval_shape(if_false, carry)
    if _types(after) != _types(jax.eval_shape(lambda: carry)):
        return jax.lax.cond(predicate, if_true, if_false, carry)
    carry = exchange.when(~predicate, if_false, carry, axis_name)
    return exchange.when(predicate, if_true, carry, axis_name)


def is_small(params: Any) -> bool:
    """Whether one more pass over the parameters costs less than compiling the step twice."""
    return sum(getattr(leaf, "size", 1) for leaf in jax.tree.leaves(params)) < _MIN_SPLIT_SIZE


def _types(tree: Any) -> Any:
    return jax.tree.structure(tree), [(leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(tree)]


def _may_split(round: Any, params: Any, axis_name: Any) -> bool:
    """Whether only the run decides if this round is silent, and the parameters are worth the split."""
    if not isinstance(round, Round) or round.step.ndim or round.is_silent or 0 not in round.num_routes:
        return False
    if is_small(params):
        return False
    try:
        axis.bound(axis_name)
    except ValueError:  # a wrapped protocol may use another axis; otherwise `update` reports it
        return False
    return True
