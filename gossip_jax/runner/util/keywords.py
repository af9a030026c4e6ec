"""Keyword arguments: parsed from NAME=VALUE, and passed to the functions that name them."""

import ast
import functools
import inspect
from collections.abc import Callable
from typing import Annotated, Any

Verbatim = Annotated[Any, "verbatim"]
"""Annotates the `**arguments` of a function that parses their values itself."""


def parse_value(text: str) -> Any:
    """Returns a Python literal, `true` or `false` as its value, and any other text unchanged."""
    try:
        return ast.literal_eval({"true": "True", "false": "False"}.get(text, text))
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return text


def takes(function: Callable[..., Any], name: str) -> bool:
    """Returns whether the signature of a function names this argument, and nobody has bound it."""
    return name in inspect.signature(function).parameters and not _is_bound(function, name)


def has_default(function: Callable[..., Any], name: str) -> bool:
    """Returns whether a function has this argument, with a default."""
    parameter = inspect.signature(function).parameters.get(name)
    return parameter is not None and parameter.default is not parameter.empty


def _is_bound(function: Callable[..., Any], name: str) -> bool:
    """The signature of a `functools.partial` shows a bound keyword as one with a default."""
    if isinstance(function, functools.partial):
        return name in function.keywords or _is_bound(function.func, name)
    return (inner := getattr(function, "__wrapped__", None)) is not None and _is_bound(inner, name)


def call(function: Callable[..., Any], /, *arguments: Any, **offered: Any) -> Any:
    """Calls a function with `arguments`, and with those of `offered` that its signature names."""
    return function(*arguments, **{name: one for name, one in offered.items() if takes(function, name)})
