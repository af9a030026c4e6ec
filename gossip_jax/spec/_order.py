"""Notices, while a step is traced, that a protocol was chained on the wrong side of the optimizer."""

import contextvars
import dataclasses
import inspect
import traceback
import warnings
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import cast

import jax
import jax.numpy as jnp
import optax


def _code_of(transformation: optax.GradientTransformation) -> CodeType:
    return cast(FunctionType, transformation.update).__code__


# All results of one optax factory share the code of their `update`, which so identifies the factory.
_CHAIN = _code_of(optax.chain(optax.identity()))
_SCALINGS = _code_of(optax.scale(1.0)), _code_of(optax.scale_by_schedule(jnp.ones_like))


@dataclasses.dataclass
class _Step:
    """What has happened so far in one call of a user's combination."""

    has_local_step: bool = False
    exchanged: list[jax.Array] = dataclasses.field(default_factory=list)  # leaves of the parameters


_step = contextvars.ContextVar[_Step | None]("step", default=None)  # None outside `watched`


def watched[**P, T](update: Callable[P, T]) -> Callable[P, T]:
    """Wraps the `update` of a user's combination of optimizer and protocol, to record their order."""

    def watching(*arguments: P.args, **extra_args: P.kwargs) -> T:
        with _step.set(_Step()):
            return update(*arguments, **extra_args)

    return watching


def note_exchange(params: optax.Params | None) -> None:
    """Notes that the updates of these parameters now hold an exchange."""
    step = _step.get()
    if step:
        step.exchanged += jax.tree.leaves(params)


def check_before_exchange(params: optax.Params | None) -> None:
    """Raises ValueError if the local optimizer, about to run, would take an exchange for a gradient."""
    step = _step.get()
    if step is None:
        return
    exchanged = {id(leaf) for leaf in step.exchanged}
    if any(id(leaf) in exchanged for leaf in jax.tree.leaves(params)):
        raise ValueError(
            "decentralise: the protocol comes before the local optimizer, which would take the "
            "exchange for a gradient and push the replicas apart. Put it last: "
            "lambda local: optax.chain(local, protocol)"
        )


def check_not_scaled() -> None:
    """Raises ValueError if an enclosing `optax.chain` applies a learning rate after this exchange.

    optax tells a transformation nothing of its neighbours, so this reads them from the call stack.
    """
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code is not _CHAIN:
            continue
        # These are the local names in `optax.chain`: the `update` of each link, and the current one.
        links = frame.f_locals.get("update_fns", ())
        running = frame.f_locals.get("fn")
        if running not in links:
            continue
        later_links = links[links.index(running) + 1 :]
        if _contains_scaling(later_links, seen=set()):
            raise ValueError(
                "decentralise: optax.chain applies a learning rate after the protocol, which would "
                "scale the exchange too and push the replicas apart. Put the learning rate first: "
                "decentralise(optax.chain(..., learning rate), protocol, draw)"
            )


def _contains_scaling(part: object, seen: set[int]) -> bool:
    """Whether `part` is optax's scaling of updates, or holds one in a tuple or in optax's wrappers."""
    if id(part) in seen:
        return False
    seen.add(id(part))
    if isinstance(part, tuple | list):
        return any(_contains_scaling(item, seen) for item in part)
    if not (inspect.isfunction(part) and part.__globals__["__name__"].startswith("optax.")):
        return False
    if part.__code__ in _SCALINGS:
        return True
    if "learning_rate" in inspect.signature(part).parameters:
        return True  # an optimizer's factory, which `inject_hyperparams` holds
    enclosed = inspect.getclosurevars(part).nonlocals.values()
    return any(_contains_scaling(value, seen) for value in enclosed)


def note_local_step() -> None:
    """Notes that the local optimizer has run."""
    step = _step.get()
    if step:
        step.has_local_step = True


def warn_if_after_local_step() -> None:
    """Warns if `all_reduce`, which calls this, runs after the local optimizer."""
    step = _step.get()
    if step and step.has_local_step:
        warnings.warn(
            "all_reduce after the local optimizer averages its steps, not the gradients, which with "
            "Adam or clipping is another algorithm. Put it first: "
            "optax.chain(optax.masked(all_reduce(), mask), local)",
            stacklevel=2,
        )
