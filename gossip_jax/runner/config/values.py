"""Converts and checks the values that Python code gives to settings. For flags, tyro does that."""

import functools
import numbers
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import numpy as np

from gossip_jax.runner.config import user_objects
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.flag_names import flag

ARGUMENTS = ("optimizer_args", "protocol_args", "task_args")
"""The settings that hold keyword arguments, each as NAME=VALUE."""

# For each declared type: the types of the values that it accepts, and its name in error messages.
_TYPES: dict[object, tuple[tuple[type, ...], str]] = {
    bool: ((int, NoneType), "True or False"),
    int: ((int, float), "a whole number"),
    float: ((int, float, numbers.Real), "a number"),
    str: ((str,), "a string"),
    Path: ((Path,), "a path"),
}
# A user may pass an object to one of these settings by mistake. Each value says where it belongs.
_BELONG_TO_THE_TASK = {
    "optimizer": "Task(optimizer=...)",
    "learning_rate": "Task(schedule=...)",
    "schedule": "Task(schedule=...)",
    "dataset": "Task(data=...)",
    "model": "Task(init=..., loss=...)",
    "task": "train(task, config)",
}


def plain(value: object) -> object:
    """Converts array scalars to Python numbers, and arrays, ranges and lists to tuples."""
    if hasattr(value, "__array__"):
        value = np.asarray(value).tolist()
    if isinstance(value, list | tuple | range):
        return tuple(plain(item) for item in value)
    return value


def as_declared(name: str, declared: object, value: object) -> object:
    """Converts the value that Python gave to the setting `name` into the form that a flag would give.

    A user's object becomes a `Given`, a dict of arguments becomes NAME=VALUE texts, and `init_from`
    becomes a tuple. A path becomes a `Path` if that is the `declared` type, and otherwise a string. A
    value of the wrong type is not refused here, but by `require_types`.
    """
    if name in user_objects.RATES:
        if callable(value):
            return user_objects.Given.of(name, value)
    elif name in user_objects.SETTINGS and not isinstance(value, str | None):
        return user_objects.Given.of(name, value)

    if name in ARGUMENTS and isinstance(value, Mapping):
        arguments = []
        for key, item in value.items():
            text = keywords.Written.of(storable(name, key, item))
            arguments.append(keywords.argument(key, text))
        return tuple(arguments)

    # A ~ in a path is expanded, as a shell would do.
    if name == "init_from":
        if value is None:
            return ()
        if isinstance(value, str | os.PathLike):
            return (os.path.expanduser(value),)
        if isinstance(value, list | tuple):
            return tuple(
                os.path.expanduser(run) if isinstance(run, str | os.PathLike) else run for run in value
            )
    if isinstance(value, str | os.PathLike) and declared == Path | None:
        return Path(os.path.expanduser(value))
    if isinstance(value, os.PathLike):
        return os.path.expanduser(value)
    return plain(value)


def storable(setting: str, name: str, value: object) -> object:
    """Returns an argument as a Python literal. Raises ValueError if it cannot be stored as text."""
    literal = _with_python_scalars(value)
    if isinstance(literal, float) and _is_array_scalar(value):
        literal = float(str(np.asarray(value)))  # 0.1 in float32 is written as 0.1
    if not keywords.are_equal(keywords.parse_value(repr(literal)), literal):
        raise ValueError(
            f"{setting} are stored as text, so {name} cannot be the {type(value).__name__} "
            f"{value!r:.60}. Give a string, a number, a bool, None, or a tuple, list or dict of those, "
            f"and convert it in your function; or bind it with functools.partial"
        )
    return literal


def _is_array_scalar(value: object) -> bool:
    return hasattr(value, "__array__") and getattr(value, "ndim", None) == 0


def _with_python_scalars(value: Any) -> object:
    if type(value) in (list, tuple):
        return type(value)(_with_python_scalars(item) for item in value)
    if type(value) is dict:
        return {key: _with_python_scalars(item) for key, item in value.items()}
    return np.asarray(value).item() if _is_array_scalar(value) else value


def stored_spelling(
    given: Mapping[str, Sequence[str]], stored: Mapping[str, Sequence[str]]
) -> dict[str, tuple[str, ...]]:
    """Returns those `ARGUMENTS` of a stored run that equal the given ones, as they were stored.

    Arguments are equal if they have the same values, in any order or spelling.
    """
    matching: dict[str, tuple[str, ...]] = {}
    for setting in ARGUMENTS:
        given_texts = keywords.by_name(given[setting])
        stored_texts = keywords.by_name(stored[setting])
        if given_texts.keys() != stored_texts.keys():
            continue
        if all(keywords.is_spelling_of(text, stored_texts[name]) for name, text in given_texts.items()):
            matching[setting] = tuple(stored[setting])
    return matching


def own_form(name: str) -> str:
    """Returns the end of an error message, which says where an object given to this setting belongs."""
    if name not in _BELONG_TO_THE_TASK:
        return ""
    return f". Your own is given as {_BELONG_TO_THE_TASK[name]}"


def require_types(section: object, owner: str = "train") -> None:
    """Raises ValueError if a field of `section`, a dataclass of settings, has the wrong type."""
    for name, alternatives in _declared_types(type(section)).items():
        value = getattr(section, name)
        # Most values are the default, and need no check. `...` stands for a field without a default.
        if value is getattr(type(section), name, ...):
            continue
        if any(_has_type(value, hint) for hint in alternatives):
            continue
        allowed = " or ".join(_describe_type(hint) for hint in alternatives if hint is not NoneType)
        is_wrong_choice = isinstance(value, str) and "one of" in allowed
        shown = value if is_wrong_choice else f"{value!r:.80}"
        advice = "" if isinstance(value, str) else own_form(name)
        raise ValueError(f"{owner}: {flag(name)} must be {allowed}; got {shown}{advice}")


@functools.cache  # a report checks thousands of configs
def _declared_types(section: type) -> dict[str, tuple[Any, ...]]:
    """Returns the alternatives of each setting's declared type."""
    alternatives: dict[str, tuple[Any, ...]] = {}
    for name, hint in get_type_hints(section).items():
        is_union = get_origin(hint) in (Union, UnionType)
        alternatives[name] = get_args(hint) if is_union else (hint,)
    return alternatives


def _has_type(value: object, hint: Any) -> bool:
    """Returns whether a value suits a type that is not a union.

    This leaves two checks to `validation`: that numbers are whole, and that a text is "auto" if the
    setting takes a number or that word.
    """
    if hint in _TYPES:
        accepted_types, _ = _TYPES[hint]
        return isinstance(value, accepted_types)
    if get_origin(hint) is Literal:
        return isinstance(value, str) and (value in get_args(hint) or hint == Literal["auto"])
    if get_origin(hint) is tuple:
        item_type = get_args(hint)[0]
        return isinstance(value, tuple) and all(_has_type(item, item_type) for item in value)
    return isinstance(value, get_origin(hint) or hint)


def _describe_type(hint: object) -> str:
    if get_origin(hint) is tuple:
        items = "whole numbers" if get_args(hint)[0] is int else "strings"
        return f"a list of {items}"
    if get_origin(hint) is Literal:
        return f"one of {', '.join(get_args(hint))}"
    if hint in _TYPES:
        _, description = _TYPES[hint]
        return description
    return str(hint)
