"""Validation of hyperparameters. Errors name the argument, its value and what is allowed.

In all functions, `owner` is the name of the public function that was called; it starts the message.
"""

import math
import numbers
import operator
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.core import Tracer


def at_least_one(owner: str, name: str, value: Any) -> int:
    """Returns `value` as an int. Raises ValueError unless it is a whole number from 1 to 2^31 - 1."""
    if isinstance(value, Tracer):
        raise ValueError(
            f"{owner}: {name} must be known when the program is compiled, as a Python number; got "
            f"{value}. With optax.inject_hyperparams, name it in static_args"
        )
    try:
        number = operator.index(value)
    except TypeError:
        number = 0
    if number < 1:
        raise ValueError(f"{owner}: {name} must be a whole number of 1 or more; got {value!r}")
    if number >= 2**31:
        raise ValueError(f"{owner}: {name} must be below 2^31; got {value}")
    return number


def is_set(number: Any) -> bool:
    """Returns whether a setting is not 0. A traced setting counts as not 0."""
    return isinstance(number, Tracer) or bool(number)


def period(owner: str, value: Any) -> Any:
    """Checks that a period is a whole number of 1 or more. A traced integer is only cast to int32."""
    if isinstance(value, Tracer) and jnp.issubdtype(value.dtype, jnp.integer):
        return value.astype(jnp.int32)
    return at_least_one(owner, "period", value)


_WIRE_TYPES = ("bfloat16", "float16", "float32")


def wire_dtype(owner: str, value: Any) -> np.dtype | None:
    """Returns `value` as a dtype for sending replicas, or None. Raises ValueError for any other.

    Dtypes of 8 bits or fewer are refused, because they would need a scale factor.
    """
    if value is None:
        return None
    try:
        dtype = jnp.dtype(value)
    except TypeError:
        dtype = None
    if dtype is None or dtype.name not in _WIRE_TYPES:
        raise ValueError(
            f"{owner}: wire_dtype must be one of {', '.join(_WIRE_TYPES)}, or None; got {value!r}"
        )
    return dtype


def wire_bits(owner: str, value: Any, wire_dtype: Any = None) -> int | None:
    """Returns `value` as the bits sent per entry, or None. Raises ValueError if it is invalid."""
    if value is None:
        return None
    if not isinstance(value, int | np.integer) or not 3 <= value <= 8:
        raise ValueError(f"{owner}: wire_bits must be a whole number from 3 to 8; got {value!r}")
    if wire_dtype is not None:
        raise ValueError(f"{owner}: wire_bits has its own message format, so leave out wire_dtype")
    return int(value)


def in_range(owner: str, name: str, value: Any, allowed: str) -> Any:
    """Returns `value` as a float. Raises ValueError unless it is in an interval such as "[0, 1)".

    A traced value, as `optax.inject_hyperparams` and jitted sweeps pass, is returned unchecked.
    """
    if isinstance(value, Tracer):
        return value
    is_number = isinstance(value, numbers.Real) or getattr(value, "shape", None) == ()
    number = float(value) if is_number else math.nan
    low, high = (float(end) for end in allowed[1:-1].split(","))
    is_closed_low_end = number == low and allowed.startswith("[")
    is_closed_high_end = number == high and allowed.endswith("]")
    if not (low < number < high or is_closed_low_end or is_closed_high_end):
        raise ValueError(f"{owner}: {name} must be a number in {allowed}; got {value!r}")
    return number


def number_or_schedule(owner: str, name: str, value: Any, allowed: str) -> Any:
    """Checks that a number is in the interval `allowed`. An optax schedule is returned unchecked."""
    return value if callable(value) else in_range(owner, name, value, allowed)


def at_step(value: Any, step: Array) -> Any:
    """Returns a number as it is, or a schedule's value at `step`, which counts from 1 (optax: 0)."""
    return value(step - 1) if callable(value) else value
