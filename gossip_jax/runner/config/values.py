"""The values that Python gives to settings. The command line's are converted and checked by tyro."""

import functools
import numbers
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import numpy as np

from gossip_jax.runner.config import own
from gossip_jax.runner.util.spelling import flag

_Types = tuple[type, ...]
_TYPES: dict[object, tuple[_Types, str]] = {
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
    for name, (kinds, accepted, of_items) in _declared(type(group)).items():
        value = getattr(group, name)
        items = value if type(value) is tuple else ()
        if not isinstance(value, accepted) or (
            items and not all(isinstance(x, of_items) for x in items)
        ):
            allowed = " or ".join(_described(kind) for kind in kinds if kind is not NoneType)
            hint = "" if isinstance(value, str) else own_form(name)
            raise ValueError(f"{owner}: {flag(name)} must be {allowed}; got {value!r:.80}{hint}")


@functools.cache  # a report checks thousands of configs
def _declared(group: type) -> dict[str, tuple[Sequence[object], _Types, _Types]]:
    """Returns each setting's declared alternatives, and the types of its value and of its items."""
    found = dict[str, tuple[Sequence[object], _Types, _Types]]()
    for name, hint in get_type_hints(group).items():
        kinds = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        items = [get_args(kind)[0] for kind in kinds if get_origin(kind) is tuple]
        found[name] = kinds, _accepted(kinds), _accepted(items)
    return found


def _accepted(kinds: Sequence[Any]) -> _Types:
    """`validation` checks the choices of a `Literal`, and that numbers are whole."""
    bare = (str if get_origin(kind) is Literal else get_origin(kind) or kind for kind in kinds)
    return tuple(one for kind in bare for one in (_TYPES[kind][0] if kind in _TYPES else (kind,)))


def _described(kind: object) -> str:
    if get_origin(kind) is tuple:
        return f"a list of {'whole numbers' if get_args(kind)[0] is int else 'strings'}"
    if get_origin(kind) is Literal:
        return f"one of {', '.join(get_args(kind))}"
    return _TYPES[kind][1] if kind in _TYPES else str(kind)
