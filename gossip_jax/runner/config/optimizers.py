"""What each worker trains with, beside its protocol: any optimizer of optax, by its name."""

import functools
import inspect
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from gossip_jax.runner.util import keywords

# The first searches along a line, for which it needs the loss; the second's noise would be the same on
# every worker.
_CANNOT = ("lbfgs", "noisy_sgd")
OF_ONE_RATE = ("optimistic_adam", "sm3")
"""Those to which optax gives no schedule, only a number."""
_FLOOR = 0.1  # what a cosine schedule leaves of the learning rate


def _is_optimizer(name: str, found: Any) -> bool:
    if name.startswith(("_", "scale_by_")) or name in _CANNOT:
        return False
    is_function = inspect.isfunction(found) or isinstance(found, functools.partial)
    return is_function and "learning_rate" in inspect.signature(found).parameters


OPTIMIZERS = tuple(name for name, found in sorted(vars(optax).items()) if _is_optimizer(name, found))
"""Those of optax that take a learning rate and need nothing but gradients and parameters."""


def make(
    name: str,
    arguments: Sequence[str],
    learning_rate: Any,
    momentum: float,
    clip: float = 0.0,
) -> optax.GradientTransformation:
    """The optimizer of a name.

    Args:
      name: one of `OPTIMIZERS`.
      arguments: of optax's function, as in "weight_decay=0.1", which SGD takes, too.
      learning_rate: of it: a scalar, traced or not, or a function of the update.
      momentum: of SGD, which is with Nesterov's momentum unless the arguments say otherwise.
      clip: the largest norm that a worker's gradient may have; 0 for any.

    Raises:
      ValueError: there is no such optimizer, or it has no such argument; it says what there is.
    """
    given = _parsed(name, arguments)
    if name == "sgd":
        given = {"momentum": momentum or None, "nesterov": True} | given  # optax keeps one of 0, too
    made = _function(name)(learning_rate, **given)
    return optax.chain(optax.clip_by_global_norm(clip), made) if clip else made


@functools.cache  # a table checks the same one for each of its rows
def check(name: str, arguments: tuple[str, ...]) -> None:
    """Raises ValueError, and says why, where an optimizer cannot be made of its arguments."""
    if not arguments and name == "sgd":
        return
    _parsed(name, arguments)
    # Shapes alone: an array would have JAX make its devices, of which there may be others later.
    params, rate = {"weight": jax.ShapeDtypeStruct((2, 2), float)}, jax.ShapeDtypeStruct((), float)
    try:
        # Those of optax mix float and int32, whatever JAX is told of that.
        with jax.numpy_dtype_promotion("standard"), warnings.catch_warnings(action="ignore"):
            jax.eval_shape(functools.partial(_update, name, arguments), params, rate)
    except Exception as error:
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"train: --optimizer-args {' '.join(arguments)}: {name} cannot be made with them: {reason}"
        ) from error


def schedule(
    learning_rate: optax.ScalarOrSchedule, warmup: int, num_updates: int | None
) -> optax.ScalarOrSchedule:
    """The learning rate over the updates.

    It grows in a straight line for `warmup` updates, and falls from then on along half a cosine to a
    tenth.

    Args:
      learning_rate: what it would be without; a number, or a function of the update.
      warmup: updates until it is reached.
      num_updates: of the run; None for a rate that does not fall.
    """
    if not warmup and num_updates is None:
        return learning_rate

    def rate(update: Any) -> Any:
        highest = learning_rate(update) if callable(learning_rate) else learning_rate
        rising = jnp.minimum((update + 1) / max(warmup, 1), 1.0)
        if num_updates is None:
            return highest * rising
        done = jnp.clip((update - warmup) / float(max(num_updates - warmup, 1)), 0.0, 1.0)
        return highest * rising * (_FLOOR + (1 - _FLOOR) * (1 + jnp.cos(jnp.pi * done)) / 2)

    return rate


def _update(name: str, arguments: Sequence[str], params: Any, learning_rate: Any) -> Any:
    made = make(name, arguments, learning_rate, 0.9)
    return made.update(params, made.init(params), params)


def _function(name: str) -> Callable[..., optax.GradientTransformation]:
    return _sgd if name == "sgd" else getattr(optax, name)


def _sgd(
    learning_rate: Any,
    momentum: float | None = None,
    nesterov: bool = False,
    accumulator_dtype: Any = None,
    weight_decay: float = 0.0,
) -> optax.GradientTransformation:
    """`optax.sgd`, with the weight decay that is usual with it: so many parameters in the gradient."""
    made = optax.sgd(learning_rate, momentum, nesterov, accumulator_dtype)
    return optax.chain(optax.add_decayed_weights(weight_decay), made) if weight_decay else made


def _parsed(name: str, arguments: Sequence[str]) -> dict[str, Any]:
    if name not in OPTIMIZERS:
        raise ValueError(f"train: --optimizer must be one of {', '.join(OPTIMIZERS)}; got {name}")
    settings = {"learning_rate": "--learning-rate"}
    settings |= {"momentum": "--momentum"} if name == "sgd" else {}
    allowed = [
        argument
        for argument in inspect.signature(_function(name)).parameters
        if argument not in settings
    ]
    given: dict[str, Any] = {}
    for argument in arguments:
        key, equals, text = argument.partition("=")
        if key in settings:
            raise ValueError(f"train: --optimizer-args: {key} is set by {settings[key]}")
        if not equals or key not in allowed:
            raise ValueError(
                f"train: --optimizer-args must be NAME=VALUE; the names of {name} are "
                f"{', '.join(allowed)}; got {argument}"
            )
        given[key] = keywords.parse_value(text)
        default = inspect.signature(_function(name)).parameters[key].default
        if type(default) is bool and isinstance(given[key], str):  # any text would count as true
            raise ValueError(f"train: --optimizer-args: {key} must be true or false; got {text}")
    return given
