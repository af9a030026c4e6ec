"""Support for gradient accumulation with `optax.MultiSteps` inside a protocol.

A micro-step is one call of `update`. `MultiSteps` accumulates the gradients of several, and emits an
update at the last. Together they are one optimizer step.
"""

import copy
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax import Array

from gossip_jax._base._typing import PyTree
from gossip_jax._base.signatures import parameters_of

_INTERNALS = ("_opt", "_every_k_schedule", "_should_skip_update_fn")


def passing_optimizer_step(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps an `update` or `apply`, to pass on `optimizer_step=` if the state accumulates gradients.

    That argument is the index of the optimizer step in progress, by which the local optimizer reads its
    schedules. Rounds count micro-steps instead.
    """

    def wrapped(updates: PyTree, state: PyTree, params: PyTree = None, **extra_args: Any) -> PyTree:
        for node in jax.tree.leaves(state, is_leaf=_is_accumulator):
            if _is_accumulator(node):
                extra_args["optimizer_step"] = node.gradient_step
                break
        return step(updates, state, params, **extra_args)

    return wrapped


def tolerating_optimizer_step(update: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a user's `update` that takes no `optimizer_step=`, so that this argument is dropped."""
    for name, parameter in parameters_of(update).items():
        if name == "optimizer_step" or parameter.kind is parameter.VAR_KEYWORD:
            return update
    return lambda *args, optimizer_step=None, **extra_args: update(*args, **extra_args)


def accumulates(state: optax.OptState) -> bool:
    """Returns whether a state is that of an optimizer which sums several steps before it updates."""

    def is_sum(node: object) -> bool:
        return isinstance(node, optax.MultiStepsState | optax.ApplyEvery)

    return any(is_sum(node) for node in jax.tree.leaves(state, is_leaf=is_sum))


def _is_accumulator(node: Any) -> bool:
    return isinstance(node, optax.MultiStepsState)


def as_multi_steps(optimizer: Any) -> Any:
    """Returns the `optax.MultiSteps` behind an optimizer, or None if there is none that is suitable.

    All workers must emit at the same micro-steps. So any `should_skip_update_fn` gives None, since it
    could skip on some workers only if it saw their gradients before they are averaged. optax has no
    public access to the parts in `_INTERNALS`, so a version without them also gives None.
    """
    multi_steps: Any = getattr(optimizer.update, "__self__", None)
    if type(multi_steps) is not optax.MultiSteps or not all(
        hasattr(multi_steps, name) for name in _INTERNALS
    ):
        return None
    skip_name = getattr(multi_steps._should_skip_update_fn, "__qualname__", "")
    never_skips = skip_name.startswith("MultiSteps.__init__")  # optax defines its default there
    return multi_steps if never_skips else None


def is_last_micro_step(steps: Any, state: optax.MultiStepsState) -> Array:
    """Whether the next micro-step of `steps` emits an update."""
    return state.mini_step == steps._every_k_schedule(state.gradient_step) - 1


def with_inner_update(steps: Any, update: Callable[..., Any]) -> optax.MultiSteps:
    """Returns a copy of `steps` that passes the accumulated gradient to another `update`."""
    copied = copy.copy(steps)
    copied._opt = optax.GradientTransformationExtraArgs(steps.inner_opt.init, update)
    return copied
