"""Keyword arguments: parsed from NAME=VALUE, and passed to the functions that name them."""

import ast
import functools
import math
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Self

from gossip_jax._base.signatures import parameters_of

Verbatim = Annotated[Any, "verbatim"]
"""Annotates the `**arguments` of a function that parses them itself.

Write it `keywords.Verbatim`, since the annotation is recognised by that text.
"""


_WORDS = {"true": True, "false": False, "inf": math.inf, "-inf": -math.inf}


class Written(str):
    """The text of an argument, or its NAME=VALUE, with the value that Python or TOML gave.

    A run's settings store only the text, and a function gets what is parsed from it. The text does not
    tell 1 from "1", so `require_as_given` checks that the parsed value equals `value`.
    """

    value: object

    @classmethod
    def of(cls, value: object, text: str | None = None) -> Self:
        """Wraps a value. Its text is `text`, or by default `str(value)`."""
        written = cls(value if text is None else text)
        written.value = value
        return written


def argument(name: str, text: str) -> str:
    """Returns NAME=VALUE, which is `Written` if the text is."""
    joined = f"{name}={text}"
    return Written.of(text.value, joined) if isinstance(text, Written) else joined


def parse_value(text: str) -> Any:
    """Returns a Python literal, `true`, `false` or `inf` as its value, and any other text unchanged."""
    try:
        return _WORDS[text] if text in _WORDS else ast.literal_eval(text)
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        return text


def are_equal(one: object, other: object) -> bool:
    """Compares the values of arguments: 1 equals 1.0, but not True."""
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def is_spelling_of(text: str, other: str) -> bool:
    """Returns whether an argument's text stands for the same value as a stored one."""
    if text == other:
        return True
    if isinstance(text, Written) and isinstance(text.value, str):  # a string has only one spelling
        return False
    return are_equal(parse_value(text), parse_value(other))


def by_name(arguments: Iterable[str]) -> dict[str, str]:
    """Returns the text of each NAME=VALUE. This inverts `argument`."""
    texts: dict[str, str] = {}
    for pair in arguments:
        name, _, text = pair.partition("=")
        texts[name] = Written.of(pair.value, text) if isinstance(pair, Written) else text
    return texts


def require_as_given(setting: str, argument: str, read: object) -> None:
    """Raises ValueError if parsing has changed the value that Python or TOML gave.

    Args:
      setting: begins the message.
      argument: NAME=VALUE. Unless it is `Written`, there is no value to compare with, and it passes.
      read: the value that the function would get.
    """
    if not isinstance(argument, Written) or are_equal(argument.value, read):
        return
    name = argument.partition("=")[0]
    value = argument.value
    if isinstance(value, str):
        remedy = f"to pass a string, annotate the parameter as `{name}: str`; else leave out the quotes"
    else:
        remedy = (
            "a parameter takes only strings if it is annotated as `str` or its default is one, so "
            "give a string, or change the parameter"
        )
    raise ValueError(f"{setting}: {name} is {value!r}, but the function would get {read!r}: {remedy}")


def takes(function: Callable[..., Any], name: str) -> bool:
    """Returns whether a function's signature names this argument, and no `partial` has bound it."""
    return name in parameters_of(function) and not _is_bound(function, name)


def has_default(function: Callable[..., Any], name: str) -> bool:
    """Returns whether a function has this argument, with a default."""
    parameter = parameters_of(function).get(name)
    return parameter is not None and parameter.default is not parameter.empty


def _is_bound(function: Callable[..., Any], name: str) -> bool:
    """Returns whether a `functools.partial` binds this keyword. Its signature would still show it."""
    if isinstance(function, functools.partial):
        return name in function.keywords or _is_bound(function.func, name)
    wrapped = getattr(function, "__wrapped__", None)
    return wrapped is not None and _is_bound(wrapped, name)


def call(function: Callable[..., Any], /, *arguments: Any, **offered: Any) -> Any:
    """Calls a function with `arguments`, and with those of `offered` that its signature names."""
    accepted = {name: value for name, value in offered.items() if takes(function, name)}
    return function(*arguments, **accepted)
