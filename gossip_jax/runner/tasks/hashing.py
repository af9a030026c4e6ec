"""Digests of arrays, and of Python objects that JAX cannot lower, such as a stream or a callback."""

import contextlib
import dis
import glob
import importlib.util
import inspect
import os
import re
import threading
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, TypeGuard

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import xxhash
from jaxtyping import PyTree
from joblib.hashing import NumpyHasher

from gossip_jax.runner.tasks.loading import (
    Sources,
    is_library,
    is_users,
    is_users_module,
    users_classes,
)

MAX_FILE_BYTES = 2**31
"""Of the files that one object names. Reading more at every start would take too long."""

_CHUNK = 2**24  # bytes
_LOCKS = type(threading.Lock()), type(threading.RLock())
_streams: dict[int, tuple[weakref.ref[Any], str | None, str | None]] = {}  # see `of_stream`
_IN_USE = "in use"


def of_text(value: object) -> str:
    """Digests the `repr` of numbers, strings and containers of them."""
    return xxhash.xxh3_64_hexdigest(ascii(value).encode())


def of_arrays(tree: PyTree) -> str:
    """Digests all bytes of a pytree's arrays, with their shapes and their dtypes on the devices."""
    digest = xxhash.xxh3_64()
    for leaf in jax.tree.leaves(tree):
        array = np.atleast_1d(_on_host(leaf))
        dtype = jax.dtypes.canonicalize_dtype(array.dtype)
        digest.update(f"{dtype.name}{np.shape(leaf)}".encode())
        rows = max(_CHUNK * len(array) // max(array.nbytes, 1), 1)
        for start in range(0, len(array), rows):
            digest.update(
                np.ascontiguousarray(array[start:][:rows], dtype).reshape(-1).view(np.uint8).data
            )
    return digest.hexdigest()


def of_object(value: object, reads_files: bool = True) -> str | None:
    """Digests an object with the user's code and the files that it refers to; None if that fails."""
    try:
        return _Hasher(reads_files).hash(value)
    except Exception:  # pickling runs the object's own code
        return None


def of_stream(stream: object) -> str | None:
    """Like `of_object`. What a stream changes in itself as it is read, such as a cache, is no edit."""
    _, first, last = _streams.get(key := id(stream), (None, None, None))
    if last != _IN_USE and ((now := of_object(stream)) != last or now is None):
        first = now
    with contextlib.suppress(TypeError):  # a tuple, which has no weak references
        _streams[key] = weakref.ref(stream, lambda _: _streams.pop(key, None)), first, _IN_USE
    return first


def release_streams() -> None:
    """Notes the state in which training has left each stream. Later changes are the user's edits."""
    for key, (reference, first, last) in [*_streams.items()]:
        if last == _IN_USE and (stream := reference()) is not None:
            _streams[key] = reference, first, of_object(stream)


def _on_host(leaf: Any) -> np.ndarray:
    is_key = isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)
    return np.asarray(jax.random.key_data(leaf) if is_key else leaf)


class _Hasher(NumpyHasher):
    """`joblib.hash` takes functions, classes and files by their names. This takes their contents."""

    def __init__(self, reads_files: bool):
        super().__init__(coerce_mmap=True)
        self._hash, self._file_bytes, self._reads_files = xxhash.xxh3_64(), 0, reads_files

    def save(self, obj: object) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        if isinstance(obj, np.memmap):
            self._count(obj.nbytes)
        if isinstance(obj, Path | str) and (found := self._read(obj)):
            obj = found
        elif users_classes(type(obj)):
            for value in getattr(obj, "__dict__", {}).values():
                self._hash.update(b"".join(self._read(Path(value)) if _is_folder(value) else ()))
        super().save(set(obj) if type(obj) is frozenset else obj)  # which joblib sorts

    def reducer_override(self, value: object) -> Any:
        """Pickles a value as an empty tuple whose state is its contents, which may then have cycles."""
        contents = _contents(value)
        return NotImplemented if contents is None else (tuple, (), contents)

    def _read(self, name: Path | str) -> list[bytes]:
        """Digests each file that a path, a pattern or a string with a slash or a dot stands for."""
        found, files = list[bytes](), _files(name) if self._reads_files else ()
        for relative, file in sorted(one for one in files if self._count(one[1].stat().st_size)):
            digest = xxhash.xxh3_64(os.fsencode(relative))
            with file.open("rb") as opened:
                while chunk := opened.read(_CHUNK):
                    digest.update(chunk)
            found.append(digest.digest())
        return found

    def _count(self, size: int) -> bool:
        self._file_bytes += size
        if self._file_bytes > MAX_FILE_BYTES:
            raise OverflowError
        return True


def _files(name: Path | str) -> Iterator[tuple[str, Path]]:
    """Yields files with their names below the one given. "." and the folders above it hold none."""
    text = str(name)
    if not (isinstance(name, Path) or "/" in text or "." in text) or "\0" in text:
        return
    if os.path.isfile(text):
        yield "", Path(text)
    elif os.path.isdir(text) and not Path.cwd().is_relative_to(os.path.realpath(text)):
        for folder, _, names in os.walk(text, followlinks=True):
            files = (Path(folder, one) for one in names)
            yield from ((str(one.relative_to(text)), one) for one in files if one.is_file())
    elif re.fullmatch(r"[^*]*[^*/]/.*\*.*|[^*/]*\*[^/]*\.\w+", text):  # such as data/* or *.npy
        yield from (
            (one.name, one) for one in map(Path, glob.iglob(text, recursive=True)) if one.is_file()
        )


def _is_folder(value: object) -> TypeGuard[str]:
    """Returns whether a variable holds a bare word that names a folder."""
    return isinstance(value, str) and not {*value} & {*"./"} and os.path.isdir(value)


def _contents(value: object) -> list[object] | None:
    """Returns what stands for a value that pickle would take by its name, or not at all."""
    if isinstance(value, (jax.core.Tracer, *_LOCKS)):
        return []
    if isinstance(value, jax.Array):
        return [] if value.is_deleted() else [_on_host(value)]
    if isinstance(value, FunctionType):
        enclosed = [value.__defaults__, value.__kwdefaults__, *_enclosed(value)]
        if not is_users(value):
            return [f"{value.__module__}:{value.__qualname__}".encode(), *enclosed]
        return [*enclosed, *_code(value.__code__, value, enclosed)]
    if isinstance(value, type):
        own = users_classes(value)
        members = [one for base in own for one in vars(base).items() if _is_member(*one)]
        return [members, [base for base in value.__mro__ if base not in own]] if own else None
    if isinstance(value, ModuleType):
        return [] if is_users_module(value) else [value.__name__.encode()]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    wrapped = callable(value) and getattr(value, "__dict__", {}).get("__wrapped__")  # jit, or a cache
    return [wrapped] if wrapped else None


def _is_member(name: str, member: object) -> bool:
    if name.startswith(("__", "_abc_")):
        return isinstance(member, FunctionType) and not name.startswith("__annotate")
    return not inspect.isdatadescriptor(member) or isinstance(member, property)


def _enclosed(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # it has no value yet
            yield cell.cell_contents


def _code(code: CodeType, function: FunctionType, enclosed: Iterable[object]) -> Iterator[object]:
    """Yields the instructions, with the value of each global variable in place of its name."""
    modules = [one for one in enclosed if isinstance(one, ModuleType)]
    for one in dis.get_instructions(code):
        value = one.argval
        if one.opname == "NOP":
            continue
        yield one.opcode
        if isinstance(value, CodeType):
            yield from _code(value, function, enclosed)
        elif one.opname == "LOAD_GLOBAL":
            value = function.__globals__.get(value, value.encode())
            if isinstance(value, ModuleType):
                modules.append(value)
            yield Path(value) if _is_folder(value) else value
        elif one.opname == "IMPORT_NAME":
            file = getattr(importlib.util.find_spec(value), "origin", None) or ""
            is_own = file.endswith(".py") and not is_library(file)
            yield Sources.of(Path(file), Path(file).parent).digest if is_own else value.encode()
        elif one.opcode in dis.hasname:
            found = [
                vars(module)[value]
                for module in modules
                if is_users_module(module) and value in vars(module)
            ]
            modules += [module for module in found if isinstance(module, ModuleType)]
            yield from (value, *found)
        else:
            yield value if one.opcode in dis.hasconst else one.arg
