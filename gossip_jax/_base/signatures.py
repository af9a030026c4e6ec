"""Reads the parameters of a user's function, whose annotations may name what was never imported."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Returns a function's parameters by name. Their annotations are text, and are not evaluated."""
    return inspect.signature(function, annotation_format=Format.STRING).parameters
