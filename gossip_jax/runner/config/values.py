"""The values that Python gives to settings. The command line's are converted and checked by tyro."""

import functools
import numbers
import os
from collections.abc import Mapping
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import numpy as np

from gossip_jax.runner.config import own
from gossip_jax.runner.util.spelling import flag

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
    if name in own.SETTINGS and (
        callable(value) if name in own.RATES else not isinstance(value, str | None)
    ):
        return own.Given.of(name, value)
    if name.endswith("_args") and isinstance(value, Mapping):
        return tuple(f"{key}={argument(name, key, one)}" for key, one in value.items())
    if isinstance(value, str | os.PathLike) and declared == Path | None:
        return Path(os.path.expanduser(value))  # as a shell would
    return os.path.expanduser(value) if isinstance(value, os.PathLike) else plain(value)


def argument(setting: str, name: str, value: object) -> object:
    """Returns the value of a NAME=VALUE setting, or raises ValueError if its text would lose it."""
    if callable(value) or " at 0x" in repr(value):
        raise ValueError(
            f"{setting} are stored as text, so {name} cannot be a {type(value).__name__}: bind it with "
            f"functools.partial"
        )
    return plain(value) if getattr(value, "ndim", 0) else value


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
