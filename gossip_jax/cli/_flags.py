"""Describes the flags that tyro makes of a dataclass. tyro has no public way to list them."""

import ast
import dataclasses
import inspect
import itertools
import re
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import tyro

from gossip_jax.runner.util.spelling import flag

_STATES_DEFAULT = re.compile(r"\bDefault\b|\(default: ")


class Flag(NamedTuple):
    """A flag or a positional argument."""

    name: str  # such as "batch_size"
    spelling: str  # such as "--seed" or "--cache, --no-cache"; empty if it is positional
    takes: str  # such as "INT"; empty for a switch
    text: str  # one paragraph, which states the default once


class Group(NamedTuple):
    """The flags of one dataclass."""

    title: str
    text: str
    flags: list[Flag]


def groups_of(options: type, title: str = "options") -> Iterator[Group]:
    """Yields the flags of a dataclass, and then those of each dataclass within it."""
    hints, docstrings = get_type_hints(options, include_extras=True), _docstrings(options)
    flags, inner = list[Flag](), list[Group]()
    for field in dataclasses.fields(options):
        hint = hints[field.name]
        kind, *marks = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        if tyro.conf.Suppress in marks:
            continue
        if isinstance(kind, type) and dataclasses.is_dataclass(kind):
            inner += groups_of(kind, _marked(marks, "name") or field.name)
        else:
            flags.append(_flag(field, kind, marks, docstrings.get(field.name, "")))
    flags.sort(key=lambda one: bool(one.spelling))  # positional arguments first
    yield Group(title, inspect.getdoc(options) or "", flags)
    yield from (group for group in inner if group.flags)


def _flag(field: dataclasses.Field[object], kind: object, marks: list[object], docstring: str) -> Flag:
    if tyro.conf.DisallowNone in marks:
        (kind,) = (one for one in get_args(kind) if one is not NoneType)
    text = " ".join((_marked(marks, "help") or docstring).split())
    if (default := _shown(field.default)) and not _STATES_DEFAULT.search(text):
        text += f" Default: {default}."
    name = _marked(marks, "name") or field.name
    if kind is bool:
        return Flag(name, f"{flag(name)}, {flag('no_' + name)}", "", text)
    spelling = "" if tyro.conf.Positional in marks else flag(name)
    return Flag(name, spelling, _marked(marks, "metavar") or _placeholder(kind), text)


def _marked(marks: list[object], attribute: str) -> str:
    """Returns what a field's `tyro.conf.arg` or constructor says, if it has one."""
    return next(filter(None, (getattr(mark, attribute, None) for mark in marks)), "")


def _placeholder(kind: object) -> str:
    origin, parts = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):
        return "|".join(map(_placeholder, parts))
    if origin is tuple:
        return f"[{_placeholder(parts[0])} ...]"
    if origin is Literal:
        words = ",".join(map(str, parts))
        return f"{{{words}}}" if len(parts) > 1 else words
    if kind is bool:
        return "{True,False}"
    return "None" if kind is NoneType else getattr(kind, "__name__", "value").upper()


def _shown(default: object) -> str:
    """Returns a default as it would be typed; nothing if the flag is off or unset by default."""
    if default is None or default is False or default is dataclasses.MISSING:
        return ""
    if isinstance(default, tuple):
        return " ".join(map(str, default))
    return "on" if default is True else str(default).removesuffix(".0")


def _docstrings(options: type) -> dict[str, str]:
    """Returns the string below each field of a class and its bases."""
    found = dict[str, str]()
    for base in reversed(options.__mro__[:-1]):  # without object
        (definition,) = ast.parse(inspect.getsource(base)).body
        for pair in itertools.pairwise(ast.iter_child_nodes(definition)):
            match pair:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                    found[name] = text
                case _:
                    pass
    return found
