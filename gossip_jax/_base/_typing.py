"""Type annotations for cases in which JAX's own are too weak."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import jax
from jax.typing import ArrayLike

type PyTree = Any
"""A pytree. Importing `jaxtyping.PyTree` instead would load an additional package."""

Values = ArrayLike | Sequence[Any]
"""The input of `jax.numpy.asarray`: an array, a number, or nested sequences of them."""


class Jitted[**P, R](Protocol):
    """A jitted function that keeps its signature."""

    def __call__(self, *arguments: P.args, **keywords: P.kwargs) -> R:
        """Calls the compiled function."""
        ...

    def lower(self, *arguments: P.args, **keywords: P.kwargs) -> jax.stages.Lowered:
        """Lowers the function for arguments like these."""
        ...


def jitted[**P, R](*static: str) -> Callable[[Callable[P, R]], Jitted[P, R]]:
    """`jax.jit` as a decorator that keeps the function's signature for type checkers.

    Args:
      static: the names of static arguments.
    """

    def decorate(function: Callable[P, R]) -> Any:
        return jax.jit(function, static_argnames=static, inline=True)

    return decorate
