"""The digest that releases 0.6.0 to 0.8.0 stored of an object that was passed from Python."""

import argparse
import ast
import contextlib
import dataclasses
import enum
import functools
import hashlib
import inspect
import textwrap
from collections.abc import Iterator, Mapping, Set
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from gossip_jax.protocols import SPECS
from gossip_jax.runner.tasks.sources import is_users, is_users_module, syntax, users_classes


def of(value: object) -> str:
    """Digests a user's code, and the values that it has bound, encloses or reads from its module."""
    digest = hashlib.sha256()
    for part in _parts(value, {}):
        digest.update(part.encode(errors="surrogatepass") + b"\0")
    return digest.hexdigest()[:16]


def of_methods(value: object) -> str:
    """Digests the code of an object's methods, without any values, which may change as it is used."""
    return of([_code(one.__code__) for _, one in _members(type(value)) if is_users(one)])


def _parts(value: object, seen: dict[int, object]) -> Iterator[str]:
    if isinstance(value, jax.core.Tracer) or (isinstance(value, jax.Array) and value.is_deleted()):
        return
    if isinstance(value, jax.Array) and jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
        value = jax.random.key_data(value)
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        array = np.asarray(value)
        yield f"{array.dtype}{array.shape}"
        if not array.dtype.hasobject:
            yield hashlib.sha256(array.tobytes()).hexdigest()
    elif isinstance(value, Number | str | bytes | np.dtype | range | enum.Enum | PurePath | None):
        yield ascii(value)
    elif isinstance(value, Set):  # its order differs between processes
        yield from sorted("".join(_parts(one, dict(seen))) for one in value)
    elif id(value) not in seen:
        seen[id(value)] = value  # which keeps its ID from being used again
        is_named = isinstance(value, type | FunctionType)
        yield value.__name__ if is_named else type(value).__name__
        for one in _contents(value):
            yield from _parts(one, seen)


def _contents(value: object) -> list[object]:
    if isinstance(value, functools.partial):
        return [value.func, *value.args, *sorted(value.keywords.items())]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, FunctionType):
        if value.__module__.startswith("gossip_jax.protocols.") and value.__name__ in SPECS:
            value = inspect.unwrap(value)  # the factories had no decorator
        found = [value.__defaults__, value.__kwdefaults__, *_enclosed(value)]
        if not is_users(value):
            return found
        names = _names(value.__code__)
        read = [value.__globals__[name] for name in sorted(names & value.__globals__.keys())]
        return [*found, _code(value.__code__), *read, *_attributes([*found, *read], names)]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, Mapping):
        return [*value.items()]
    if isinstance(value, type):
        return [*_members(value)]
    own_class = [type(value)] if users_classes(type(value)) else []
    if isinstance(value, tuple | list):
        return [*value, *own_class]
    if dataclasses.is_dataclass(value):
        return [*(getattr(value, one.name, None) for one in dataclasses.fields(value)), *own_class]
    slots = [name for name, one in _members(type(value)) if inspect.ismemberdescriptor(one)]
    if own_class or callable(value) or isinstance(value, SimpleNamespace | argparse.Namespace):
        return [
            *own_class,
            getattr(value, "__dict__", None),
            *(getattr(value, one, None) for one in slots),
        ]
    return []


def _members(kind: type) -> list[tuple[str, object]]:
    """Returns the methods and attributes that a user has defined in a class and its bases."""
    return [
        (name, member)
        for base in users_classes(kind)
        for name, member in sorted(vars(base).items())
        if not name.startswith("__") or isinstance(member, FunctionType)
    ]


def _attributes(values: list[object], names: Set[str]) -> list[object]:
    """Returns the attributes of these names in those of the values that are a user's modules."""
    modules, found = [one for one in values if isinstance(one, ModuleType)], list[object]()
    for module in filter(is_users_module, modules):
        found += (own := [vars(module)[name] for name in sorted(names & vars(module).keys())])
        modules += [one for one in own if isinstance(one, ModuleType) and one not in modules]
    return found


def _enclosed(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it has no value yet
            yield cell.cell_contents


def _names(code: CodeType) -> set[str]:
    """Returns the global names and attributes in a function and in those that it defines."""
    return {*code.co_names}.union(*(_names(one) for one in code.co_consts if isinstance(one, CodeType)))


def _code(code: CodeType) -> object:
    """Returns the syntax of a function, or failing that its bytecode, which depends on Python."""
    if code.co_name != "<lambda>":  # the source of a lambda is the whole statement around it
        try:
            return syntax(ast.parse(textwrap.dedent(inspect.getsource(code))))
        except (OSError, SyntaxError):
            pass
    constants = [_code(one) if isinstance(one, CodeType) else one for one in code.co_consts]
    return code.co_code, code.co_names, constants
