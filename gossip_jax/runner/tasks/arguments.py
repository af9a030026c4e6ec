"""The optional arguments that a task's functions get if their signatures name them."""

import contextlib
import inspect
from collections.abc import Callable, Iterator, Sequence

import jax.numpy as jnp
from jax import Array

from gossip_jax._base.signatures import parameters_of
from gossip_jax.runner.util import keywords

SCORED_STEP = 2**30
"""The `step` of a loss that serves as the score. By then, any annealing has ended."""

# For each function of a task: the arguments that it always gets, and those that it may name.
_POSITIONAL = {
    "init": ("key",),
    "loss": ("params", "batch"),
    "score": ("params", "batch"),
    "sample": ("params",),
    "export": ("params", "folder"),
}
_OPTIONAL = {
    "init": ("frozen",),
    "loss": ("key", "step", "state", "frozen"),
    "score": ("key", "state", "frozen"),
    "sample": ("key", "state", "frozen"),
    "export": ("state", "frozen"),
}
_VARIADIC = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD

Function = Callable[..., object]


def takes_step(loss: Function) -> bool:
    """Returns whether a loss gets the run's step. A default such as 0.1 marks a step size instead."""
    if not _takes_after_batch(loss, "step"):
        return False
    default = parameters_of(loss)["step"].default
    return not isinstance(default, float) or default == 0


def of_loss(loss: Function, step: Array | None) -> dict[str, Array]:
    """Returns the keyword argument `step` for a loss, if the loss takes one.

    `step` is None when the loss serves as the score. The loss then uses its default for `step`, or gets
    `SCORED_STEP` if it has none.
    """
    if not takes_step(loss):
        return {}
    if step is not None:
        return {"step": step}
    if keywords.has_default(loss, "step"):
        return {}
    return {"step": jnp.int32(SCORED_STEP)}


def needs_key(score: Function) -> bool:
    """Returns whether a score gets a key.

    A score whose `key` has a default gets none, since the default None often turns off dropout.
    """
    return _takes_after_batch(score, "key") and not keywords.has_default(score, "key")


def _takes_after_batch(function: Function, name: str) -> bool:
    """Returns whether a function takes the argument `name`, other than in its first two places."""
    first_two = list(parameters_of(function).values())[:2]
    positional = [parameter.name for parameter in first_two if parameter.kind not in _VARIADIC]
    return keywords.takes(function, name) and name not in positional


@contextlib.contextmanager
def naming_unknown(
    function: Function, name: str, optional: Sequence[str] | None = None
) -> Iterator[None]:
    """Explains a call that fails because the function needs an argument that does not exist.

    The signature alone does not tell, since a decorator may supply the argument.

    Args:
      function: the user's function.
      name: its name in the task.
      optional: the arguments that it may name. Default: those of a plain `Task`.
    """
    try:
        yield
    except TypeError as error:
        positional = _POSITIONAL[name]
        optional = _OPTIONAL[name] if optional is None else optional
        unknown = []
        for parameter in list(parameters_of(function).values())[len(positional) :]:
            is_required = parameter.default is parameter.empty and parameter.kind not in _VARIADIC
            if is_required and parameter.name not in optional and f"'{parameter.name}'" in str(error):
                unknown.append(parameter.name)
        if not unknown:
            raise
        raise ValueError(
            f"the task's {name} function needs {', '.join(unknown)}, which the trainer does not give. "
            f"After ({', '.join(positional)}), it may name only: {', '.join(optional)}. Bind any other "
            f"argument with functools.partial"
        ) from error
