"""Keyword arguments: parsed from NAME=VALUE, and passed to the functions that name them."""

import ast
import functools
import math
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Self

from gossip_jax._base.signatures import parameters_of

Verbatim = Annotated[Any, "verbatim"]
"""Spelled `keywords.Verbatim`, it annotates the `**arguments` of a function that parses them itself."""


_WORDS = {"true": True, "false": False, "inf": math.inf, "-inf": -math.inf}


class Written(str):
    """The text of an argument, or its NAME=VALUE, with the value that Python or TOML gave.

    Only the text is stored. It does not tell 1 from "1", so `require_as_given` checks how it is read.
    """

    value: object

    @classmethod
    def of(cls, value: object, text: str | None = None) -> Self:
        """Returns a value with its own text, or with another."""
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
    is_string = isinstance(text, Written) and isinstance(text.value, str)
    return text == other or (not is_string and are_equal(parse_value(text), parse_value(other)))


def by_name(arguments: Iterable[str]) -> dict[str, str]:
    """Returns the text of each NAME=VALUE. This inverts `argument`."""
    texts = dict[str, str]()
    for one in arguments:
        name, _, text = one.partition("=")
        texts[name] = Written.of(one.value, text) if isinstance(one, Written) else text
    return texts


def require_as_given(setting: str, argument: str, read: object) -> None:
    """Raises ValueError if a function would get another value than Python or TOML gave for it."""
    if not isinstance(argument, Written) or are_equal(argument.value, read):
        return
    name = argument.partition("=")[0]
    given = argument.value
    if isinstance(given, str):
        remedy = f"to pass a string, annotate the parameter as `{name}: str`; else leave out the quotes"
    else:
        remedy = (
            "a parameter takes only strings if it is annotated as `str` or its default is one, so "
            "give a string, or change the parameter"
        )
    raise ValueError(f"{setting}: {name} is {given!r}, but the function would get {read!r}: {remedy}")


def takes(function: Callable[..., Any], name: str) -> bool:
    """Returns whether the signature of a function names this argument, and nobody has bound it."""
    return name in parameters_of(function) and not _is_bound(function, name)


def has_default(function: Callable[..., Any], name: str) -> bool:
    """Returns whether a function has this argument, with a default."""
    parameter = parameters_of(function).get(name)
    return parameter is not None and parameter.default is not parameter.empty


def _is_bound(function: Callable[..., Any], name: str) -> bool:
    """The signature of a `functools.partial` shows a bound keyword as one with a default."""
    if isinstance(function, functools.partial):
        return name in function.keywords or _is_bound(function.func, name)
    return (inner := getattr(function, "__wrapped__", None)) is not None and _is_bound(inner, name)


def call(function: Callable[..., Any], /, *arguments: Any, **offered: Any) -> Any:
    """Calls a function with `arguments`, and with those of `offered` that its signature names."""
    return function(*arguments, **{name: one for name, one in offered.items() if takes(function, name)})
