"""Code shared by the protocols that synchronise the parameters every τ steps."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from gossip_jax import _finite, checks, exchange, traffic, wire
from gossip_jax.protocols import _arguments, _in_place
from gossip_jax.protocols._protocol import Protocol

OuterStep = Callable[..., tuple[Any, Any]]
"""(point, state, round) -> (new point, new state). A point is the parameters after the local step."""


def periodic(
    owner: str,
    period: int,
    axis_name: str,
    init: Callable[[Any], Any],
    outer_step: OuterStep,
    has_outer: bool = False,
    is_collective: bool = True,
    extra_args: tuple[str, ...] = (),
    start: int | None = None,
) -> Protocol:
    """Creates a protocol that replaces each worker's parameters at every τ-th step.

    Args:
      owner: the protocol's public name, for error messages.
      period: τ.
      axis_name: the worker axis.
      init: maps the parameters to the state.
      outer_step: runs at every τ-th step, on the point in float32 or wider.
      has_outer: whether the state has outer parameters, `params`. Then `outer_step` gets the point's
        `displacement` from them instead of the point.
      is_collective: whether all workers take part, whatever the round says.
      extra_args: the extra arguments of `update` that `outer_step` takes, if they are given.
      start: if given, only steps after this one synchronise.

    Raises:
      ValueError: τ is out of range.
    """
    period = checks.at_least_one(owner, "period", period)

    def is_due(round: Any) -> Array:
        on_period = round.step % period == 0
        return on_period if start is None else on_period & (round.step > start)

    def advance(point: Any, state: Any, params: Any, round: Any, given: dict[str, Any]) -> Any:
        point = displacement(state.params, point, params) if has_outer else point
        return outer_step(point, state, round, **{n: given[n] for n in extra_args if n in given})

    def update(updates: Any, state: Any, params: Any = None, *, round: Any = None, **given: Any):
        round = _arguments.checked_round(owner, params, round, axis_name)

        def change(carry: tuple[Any, Any]) -> tuple[Any, Any]:
            updates, state = carry
            new, state = advance(updated_params(params, updates), state, params, round, given)
            return updates_towards(new, params, updates), state

        return exchange.when(is_due(round), change, (updates, state), axis_name)

    def synchronise(params: Any, state: Any, *, round: Any = None, **given: Any) -> tuple[Any, Any]:
        round = _arguments.checked_round(owner, params, round, axis_name)

        def change(carry: tuple[Any, Any]) -> tuple[Any, Any]:
            params, state = carry
            new, state = advance(at_least_float32(params), state, params, round, given)
            return cast_like(new, params), state

        return exchange.when(is_due(round), change, (params, state), axis_name)

    return Protocol(
        init,
        update,
        "after",
        axis_name,
        goes_by_step=is_collective,
        make_apply=lambda local: _in_place.then(local, synchronise),
    )


def at_least_float32(tree: Any) -> Any:
    """Converts narrow leaves to float32."""
    return jax.tree.map(wire.at_least_float32, tree)


def cast_like(tree: Any, like: Any) -> Any:
    """Converts leaves to the dtypes of another tree, saturating instead of overflowing."""
    return jax.tree.map(lambda leaf, other: _finite.cast(leaf, other.dtype), tree, like)


def float32_shapes(params: Any) -> Any:
    """Returns the shapes of the parameters, with dtypes of float32 or wider."""
    return jax.eval_shape(at_least_float32, traffic.as_sent(params))


def float32_copy(params: Any) -> Any:
    """Copies the parameters for a state, in float32 or wider. The originals may be donated."""
    return jax.tree.map(lambda leaf: jnp.array(leaf, copy=True), at_least_float32(params))


def updated_params(params: Any, updates: Any) -> Any:
    """Returns `params + updates`, in float32 or wider."""
    params = at_least_float32(params)
    return jax.tree.map(jnp.add, params, optax.tree.cast_like(updates, params))


def displacement(outer: Any, point: Any, params: Any) -> Any:
    """Returns `point - φ`, with the outer parameters φ first rounded to the dtypes of `params`.

    Otherwise the rounding error would count as local progress, and cancel small outer steps.
    """

    def of_leaf(start: Array, end: Array, param: Array) -> Array:
        return _finite.difference(end, wire.round_to(start, param.dtype))

    return jax.tree.map(of_leaf, outer, point, params)


def updates_towards(point: Any, params: Any, updates: Any) -> Any:
    """Returns the updates that take `params` to `point`, in the dtypes of `updates`."""

    def of_leaf(new: Array, param: Array, update: Array) -> Array:
        new = _finite.cast(new, param.dtype).astype(new.dtype) if _is_half(param) else new
        return _finite.cast(_finite.difference(new, param.astype(new.dtype)), update.dtype)

    return jax.tree.map(of_leaf, point, params, updates)


def _is_half(array: Array) -> bool:
    """Whether the range is so small that an outer step can leave it."""
    return array.dtype == jnp.float16


def outer_update(
    outer: optax.GradientTransformation, gradient: Any, state: Any, params: Any, **extra_args: Any
) -> tuple[Any, Any]:
    """Steps an outer optimizer. Returns the new parameters and state, in their old dtypes."""
    updates, new_state = optax.with_extra_args_support(outer).update(
        gradient, state, params, **extra_args
    )
    new_params = jax.tree.map(lambda p, u: p + u.astype(p.dtype), params, updates)
    return new_params, optax.tree.cast_like(new_state, state)
