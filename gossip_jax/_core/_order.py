"""Notices, while a step is traced, that a gradient's mean was chained after the local optimizer."""

import contextvars
import warnings
from collections.abc import Callable
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_has_stepped = contextvars.ContextVar[bool | None]("has_stepped", default=None)  # None: not watched


def watched(update: Callable[P, T]) -> Callable[P, T]:
    """Wraps the `update` of a user's own combination of a local optimizer and a protocol."""

    def watching(*arguments: P.args, **extra_args: P.kwargs) -> T:
        token = _has_stepped.set(False)
        try:
            return update(*arguments, **extra_args)
        finally:
            _has_stepped.reset(token)

    return watching


def note_local_step() -> None:
    """Notes that the local optimizer has run."""
    if _has_stepped.get() is False:
        _has_stepped.set(True)


def warn_if_after_local_step() -> None:
    """For `all_reduce`."""
    if _has_stepped.get():
        warnings.warn(
            "all_reduce after the local optimizer averages its steps, not the gradients, which with "
            "Adam or clipping is another algorithm. Put it first: "
            "optax.chain(optax.masked(all_reduce(), mask), local)",
            stacklevel=2,
        )
