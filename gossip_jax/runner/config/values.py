"""The values that Python gives to settings. The command line's are converted and checked by tyro."""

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

_TYPES: dict[object, tuple[tuple[type, ...], str]] = {
    bool: ((int, NoneType), "True or False"),
    int: ((int, float), "a whole number"),
    float: ((int, float, numbers.Real), "a number"),
    str: ((str,), "a string"),
    Path: ((Path,), "a path"),
}
_BELONG_TO_THE_TASK = {
    "optimizer": "Task(optimizer=...)",
    "learning_rate": "Task(schedule=...)",
    "schedule": "Task(schedule=...)",
    "dataset": "Task(data=...)",
    "model": "Task(init=..., loss=...)",
    "task": "train(task, config)",
}


def plain(value: object) -> object:
    """Returns arrays, their scalars, ranges and lists as Python's numbers and tuples of them."""
    if hasattr(value, "__array__"):
        value = np.asarray(value).tolist()
    return tuple(map(plain, value)) if isinstance(value, list | tuple | range) else value


def as_declared(name: str, declared: object, value: object) -> object:
    """Converts a value to the declared type of its setting, if it stands for one of that type."""
    if name in user_objects.SETTINGS and (
        callable(value) if name in user_objects.RATES else not isinstance(value, str | None)
    ):
        return user_objects.Given.of(name, value)
    if name in ARGUMENTS and isinstance(value, Mapping):
        return tuple(
            keywords.argument(key, keywords.Written.of(storable(name, key, one)))
            for key, one in value.items()
        )
    if name == "init_from" and isinstance(value, str | os.PathLike | list | tuple | None):
        several = [value] if isinstance(value, str | os.PathLike) else value or ()
        return tuple(
            os.path.expanduser(one) if isinstance(one, str | os.PathLike) else one for one in several
        )
    if isinstance(value, str | os.PathLike) and declared == Path | None:
        return Path(os.path.expanduser(value))  # as a shell would
    return os.path.expanduser(value) if isinstance(value, os.PathLike) else plain(value)


def storable(setting: str, name: str, value: object) -> object:
    """Returns an argument as a Python literal, or raises ValueError if its text would lose it."""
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
        return type(value)(map(_with_python_scalars, value))
    if type(value) is dict:
        return {key: _with_python_scalars(one) for key, one in value.items()}
    return np.asarray(value).item() if _is_array_scalar(value) else value


def stored_spelling(
    given: Mapping[str, Sequence[str]], stored: Mapping[str, Sequence[str]]
) -> dict[str, tuple[str, ...]]:
    """Returns a stored run's `ARGUMENTS` that have the given values, in any order or spelling."""
    found = dict[str, tuple[str, ...]]()
    for setting in ARGUMENTS:
        ours = keywords.by_name(given[setting])
        theirs = keywords.by_name(stored[setting])
        if ours.keys() == theirs.keys() and all(
            keywords.is_spelling_of(text, theirs[name]) for name, text in ours.items()
        ):
            found[setting] = tuple(stored[setting])
    return found


def own_form(name: str) -> str:
    """Returns the end of an error message: where an object goes that was given to a setting."""
    return f". Your own is given as {_BELONG_TO_THE_TASK[name]}" if name in _BELONG_TO_THE_TASK else ""


def require_types(group: object, owner: str = "train") -> None:
    """Raises ValueError if a setting of a group has a value of the wrong kind."""
    for name, kinds in _declared(type(group)).items():
        value = getattr(group, name)
        is_default = value is getattr(type(group), name, ...)  # most are, and need no check
        if not (is_default or any(_is_of(kind, value) for kind in kinds)):
            allowed = " or ".join(_described(kind) for kind in kinds if kind is not NoneType)
            got = value if isinstance(value, str) and "one of" in allowed else f"{value!r:.80}"
            hint = "" if isinstance(value, str) else own_form(name)
            raise ValueError(f"{owner}: {flag(name)} must be {allowed}; got {got}{hint}")


@functools.cache  # a report checks thousands of configs
def _declared(group: type) -> dict[str, tuple[Any, ...]]:
    """Returns the alternatives of each setting's declared type."""
    hints = get_type_hints(group).items()
    return {
        name: get_args(one) if get_origin(one) in (Union, UnionType) else (one,) for name, one in hints
    }


def _is_of(kind: Any, value: object) -> bool:
    """`validation` checks that numbers are whole, and the settings that take a number or "auto"."""
    if kind in _TYPES:
        return isinstance(value, _TYPES[kind][0])
    if get_origin(kind) is Literal:
        return isinstance(value, str) and (value in get_args(kind) or kind == Literal["auto"])
    if get_origin(kind) is tuple:
        return isinstance(value, tuple) and all(_is_of(get_args(kind)[0], one) for one in value)
    return isinstance(value, get_origin(kind) or kind)


def _described(kind: object) -> str:
    if get_origin(kind) is tuple:
        return f"a list of {'whole numbers' if get_args(kind)[0] is int else 'strings'}"
    if get_origin(kind) is Literal:
        return f"one of {', '.join(get_args(kind))}"
    return _TYPES[kind][1] if kind in _TYPES else str(kind)
