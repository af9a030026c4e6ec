"""Keyword arguments: parsed from NAME=VALUE, and passed to the functions that name them."""

import ast
import inspect
from collections.abc import Callable
from typing import Any


def parse_value(text: str) -> Any:
    """Returns a Python literal, `true` or `false` as its value, and any other text unchanged."""
    try:
        return ast.literal_eval({"true": "True", "false": "False"}.get(text, text))
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return text


def takes(function: Callable[..., Any], name: str) -> bool:
    """Returns whether the signature of a function names this argument."""
    return name in inspect.signature(function).parameters


def call(function: Callable[..., Any], /, *arguments: Any, **offered: Any) -> Any:
    """Calls a function with `arguments`, and with those of `offered` that its signature names."""
    return function(*arguments, **{name: one for name, one in offered.items() if takes(function, name)})
