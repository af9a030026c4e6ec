"""Imports the task, protocol, compressor or graph that FILE.py:NAME or MODULE:NAME names.

It also digests the source files of that code, and tells a user's code from a library's.

A *reference* is the whole text FILE.py:NAME or MODULE:NAME, and its *location* is the part before the
colon.
"""

import ast
import contextlib
import dataclasses
import functools
import hashlib
import importlib
import importlib.machinery
import importlib.util
import inspect
import os
import sys
import traceback
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from gossip_jax._base.signatures import parameters_of
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import keywords, numerics
from gossip_jax.runner.util.flag_names import flag


class CodeFiles(NamedTuple):
    """A file, and the modules that it imports from the folder `root`, directly or not."""

    root: Path
    files: tuple[Path, ...]
    digest: str
    """Two hashes of the files' code, joined by a hyphen. Both ignore comments and layout. The first is
    of the text from `ast.unparse`, and is compared with older runs that stored no other. The second is
    of the result of `syntax`, and only it is the same in all versions of Python."""

    @classmethod
    def of(cls, file: Path, root: Path) -> CodeFiles:
        """Reads the files without running them."""
        files = [file]
        text_digest = hashlib.sha256()
        syntax_digest = hashlib.sha256()
        for path in files:  # the list grows as imports are found
            try:
                with warnings.catch_warnings(action="ignore"):
                    tree = ast.parse(path.read_bytes())
                code_text = ast.unparse(tree)
                code_syntax = syntax(tree)
                text_digest.update(code_text.encode(errors="surrogatepass") + b"\0")
                syntax_digest.update(code_syntax.encode(errors="surrogatepass") + b"\0")
            except OSError, SyntaxError, ValueError, RecursionError:  # importing the file says why
                continue
            for imported in _imported_files(tree, path, root):
                if imported not in files and not is_library(str(imported)) and imported.is_file():
                    files.append(imported)
        digest = f"{text_digest.hexdigest()[:16]}-{syntax_digest.hexdigest()[:16]}"
        return cls(root, tuple(files), digest)

    @property
    def have_changed(self) -> bool:
        """Whether the files now hold other code."""
        return self != CodeFiles.of(self.files[0], self.root)


# The results of `_import`, by location and directory.
_imported: dict[tuple[str, Path], tuple[ModuleType, CodeFiles | None]] = {}
_noted_modules: dict[str, ModuleType] = {}  # the modules that `noting_imports` has seen, by name


@dataclasses.dataclass(frozen=True)
class TaskReference:
    """Where a user's task comes from.

    Attributes:
      text: the reference, from the setting `task`.
      arguments: NAME=VALUE for each argument of a function that builds the task, from `task_args`.
      directory: where the reference is looked up, from `task_dir`. Default: the working directory.
      given: a task that was passed as an object and needs no import, from `task_object`.
    """

    text: str
    arguments: tuple[str, ...] = ()
    directory: Path | None = None
    given: Task | None = None

    def load(self) -> Task:
        """Imports the task, which runs the user's code. The result is cached until `forget_edited`.

        Raises:
          ValueError: it cannot be found, or its code raises; the message names the file and line.
        """
        return self.given or _load(self.text, self.arguments, self.directory or Path.cwd())

    def is_edited(self, digest: str | None) -> bool:
        """Returns whether the task's files exist here, and their digest differs from `digest`.

        `digest` is an earlier result of `digest_of`. The task is imported only if it is a module.
        """
        location = self.text.rpartition(":")[0]
        directory = self.directory or Path.cwd()
        if location.endswith(".py"):
            path = _file_of(location, directory)
            return path.is_file() and CodeFiles.of(path, path.parent).digest != digest
        # `find` imports the module, which records the digest that `digest_of` returns.
        with contextlib.suppress(ValueError):
            find(flag("task"), self.text, directory, Task)
            return digest_of(self.text, directory) != digest
        return False

    def is_in(self, directory: Path) -> bool:
        """Returns whether the task is a file or a module of a directory, without importing it."""
        location = self.text.rpartition(":")[0]
        if location.endswith(".py"):
            path = Path(os.path.abspath(directory / Path(location).expanduser()))
            return path.is_relative_to(os.path.abspath(directory))
        stem = directory / location.replace(".", "/")
        return stem.with_suffix(".py").is_file() or (stem / "__init__.py").is_file()


class UserCodeError(ValueError):
    """A user's function raised an exception, or returned what it must not."""


@contextlib.contextmanager
def user_code(what: str) -> Iterator[None]:
    """Turns an exception of a user's code into a UserCodeError that names the line that caused it."""
    try:
        yield
    except MemoryError, UserCodeError:
        raise
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        user_frames = [frame for frame in frames if not is_library(frame.filename)]
        if not user_frames and isinstance(error, ValueError | OSError):  # a message of a built-in task
            raise UserCodeError(str(error)) from error
        where = ""
        if user_frames:
            where = f" ({user_frames[-1].filename}, line {user_frames[-1].lineno})"
        first_line, *_ = str(error).splitlines() or [""]
        raise UserCodeError(f"{what} raised {type(error).__name__}: {first_line}{where}") from error


def find(setting: str, reference: str, directory: Path | None, kind: type) -> object:
    """Returns the object that a flag's value names. Raises like `TaskReference.load`.

    Messages begin with `setting`, the flag's name. If the name is unknown, the message suggests the
    module's instances of `kind`. The result itself is not checked against `kind`.
    """
    location, _, name = reference.rpartition(":")
    if not location or not name.isidentifier():
        raise ValueError(f"{setting} must be FILE.py:NAME or MODULE:NAME; got {reference}")
    key = (location, directory or Path.cwd())
    if key not in _imported:
        with _with_local_modules(*key), numerics.precise_products():
            _imported[key] = _import(setting, *key)
    module, _ = _imported[key]
    if not hasattr(module, name):
        others = [other for other, value in vars(module).items() if isinstance(value, kind)]
        hint = f"; it has {', '.join(others)}" if others else ""
        raise ValueError(f"{setting} {reference}: {location} defines no {name}{hint}")
    return getattr(module, name)


def digest_of(reference: str, directory: Path | None) -> str | None:
    """Returns the digest of the code that was imported for a reference.

    The result is None if the code is built in, or has not been imported.
    """
    key = (reference.rpartition(":")[0], directory or Path.cwd())
    if key not in _imported:
        return None
    _, code_files = _imported[key]
    return code_files.digest if code_files else None


def forget_edited() -> None:
    """Makes the user's code run again, since it may now read other files. Call it between runs.

    A FILE.py is always imported again. A MODULE stays, as in Python, unless it was edited. Modules that
    the caller has imported always stay, since the caller may have set their variables.
    """
    _load.cache_clear()
    for (location, directory), (_, code_files) in list(_imported.items()):
        if code_files is not None and (location.endswith(".py") or code_files.have_changed):
            del _imported[location, directory]
            _forget(code_files)


def forget_tasks() -> None:
    """Frees the tasks that functions have returned, with their data."""
    _load.cache_clear()


@contextlib.contextmanager
def noting_imports() -> Iterator[None]:
    """Lets `forget_edited` forget the user's modules that are first imported within this context."""
    before = set(sys.modules)
    try:
        yield
    finally:
        for name, module in sys.modules.copy().items():
            if name not in before:
                _noted_modules[name] = module


def _forget(code_files: CodeFiles) -> None:
    """Removes the modules of some files, and their bytecode, so that they are imported again."""
    files = {str(file) for file in code_files.files}
    for name, module in list(_noted_modules.items()):
        if inspect.getattr_static(module, "__file__", None) in files:
            del _noted_modules[name]
            if sys.modules.get(name) is module:
                del sys.modules[name]
    for file in files:  # bytecode misses an edit that keeps the size, within the same second
        with contextlib.suppress(OSError):
            Path(importlib.util.cache_from_source(file)).unlink()


@functools.cache
def _load(reference: str, arguments: tuple[str, ...], directory: Path) -> Task:
    """Returns the task that a reference names. If it names a function, that builds the task."""
    task = find(flag("task"), reference, directory, Task)
    if callable(task):
        settings = parse_arguments(flag("task_args"), parameters_of(task), arguments, reference)
        location = reference.rpartition(":")[0]
        with (
            _with_local_modules(location, directory),
            noting_imports(),
            numerics.precise_products(),
            user_code(flag("task", reference)),
        ):
            task = task(**settings)
    elif arguments:
        raise ValueError(
            f"{flag('task', reference)} is not a function, so it takes no {flag('task_args')}"
        )
    if not isinstance(task, Task):
        raise ValueError(
            f"{flag('task', reference)} must be a gossip_jax.runner.Task, or a function that returns "
            f"one; got {type(task).__name__}"
        )
    return task


def _file_of(location: str, directory: Path) -> Path:
    """Returns the absolute path of a FILE.py that is given relative to a directory."""
    return (directory / Path(location).expanduser()).resolve()


def _with_local_modules(location: str, directory: Path) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a user's code can import the modules that lie beside it."""
    if location.endswith(".py"):
        path = _file_of(location, directory)
        # The file is imported under a name of its own, so it need not hide a library of its name.
        return _modules_of(path.parent, but=path.stem)
    if location.startswith("gossip_jax."):
        # A built-in task imports nothing from the directory in which it happens to be started.
        return contextlib.nullcontext()
    return _modules_of(directory)


def _import(setting: str, location: str, directory: Path) -> tuple[ModuleType, CodeFiles | None]:
    """Imports a FILE.py or a MODULE, and returns it with its source files, unless it is built in."""
    if not location.endswith(".py"):
        with _importing(setting, location):
            module = importlib.import_module(location)
        file = getattr(module, "__file__", None)
        if location.startswith("gossip_jax.") or not file:
            return module, None
        depth = location.count(".")
        if hasattr(module, "__path__"):  # a package's file is its __init__.py, one folder deeper
            depth += 1
        return module, CodeFiles.of(Path(file), Path(file).parents[depth])
    path = _file_of(location, directory)
    if not path.is_file():
        raise ValueError(
            f"{setting}: there is no file {path}; if it has moved, give {flag('task_dir')}"
        )
    code_files = CodeFiles.of(path, path.parent)
    name = f"gossip_jax.runner.tasks._files.{bytes(path).hex()}"  # other processes can import this
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec is not None
        try:
            with _importing(setting, location):
                sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses look it up
                # The file is compiled here, since Python's cached bytecode can be stale.
                exec(compile(path.read_bytes(), path, "exec"), vars(sys.modules[name]))
        except BaseException:
            # Even after Ctrl-C, the next call must not use a module that ran only in part.
            _forget(code_files)
            raise
    return sys.modules[name], code_files


@contextlib.contextmanager
def _importing(setting: str, location: str) -> Iterator[None]:
    """Notes the modules that an import loads. Its errors and `sys.exit` become a UserCodeError."""
    try:
        with noting_imports(), user_code(f"{setting}: importing {location}"):
            yield
    except SystemExit as error:
        raise UserCodeError(
            f"{setting}: importing {location} called sys.exit({error.code!r}); put a script's own code "
            f'under if __name__ == "__main__"'
        ) from error


@contextlib.contextmanager
def _modules_of(directory: Path, but: str = "") -> Iterator[None]:
    """Lets a task import the modules of its directory before any others, as a script does.

    Modules of the same names that this package or another task has imported are hidden meanwhile. The
    module named `but` is never hidden. The directory stays on `sys.path` after the context.
    """
    sys.path[:] = [str(directory), *(entry for entry in sys.path if entry != str(directory))]
    importlib.invalidate_caches()
    shadowed = set()
    top_level = {name for name in list(sys.modules) if "." not in name}
    for name in top_level - {"__main__", "gossip_jax", but}:
        local_spec = importlib.machinery.PathFinder.find_spec(name, [str(directory)])
        # A folder without __init__.py, such as wandb/, does not count as a module.
        if not (local_spec and local_spec.origin):
            continue
        imported_spec = getattr(sys.modules[name], "__spec__", None)
        if (
            imported_spec
            and imported_spec.has_location
            and Path(imported_spec.origin).resolve() != Path(local_spec.origin).resolve()
        ):
            shadowed.add(name)

    def remove_shadowed() -> dict[str, ModuleType]:
        names = [name for name in list(sys.modules) if name.partition(".")[0] in shadowed]
        return {name: sys.modules.pop(name) for name in names}

    hidden = remove_shadowed()
    try:
        yield
    finally:
        remove_shadowed()  # these names now belong to the directory's modules
        sys.modules.update(hidden)


def parse_arguments(
    setting: str, parameters: Mapping[str, inspect.Parameter], arguments: Sequence[str], reference: str
) -> dict[str, Any]:
    """Converts NAME=VALUE to the keyword arguments of a user's function, or raises ValueError."""
    # This holds the annotation of **kwargs, and is empty if the function has none.
    kwargs_annotations = [
        str(parameter.annotation)
        for parameter in parameters.values()
        if parameter.kind is parameter.VAR_KEYWORD
    ]
    settings: dict[str, Any] = {}
    for argument in arguments:
        name, equals, text = argument.partition("=")
        if not equals or not (kwargs_annotations or name in parameters):
            names = f"takes {', '.join(parameters)}" if parameters else "takes none"
            raise ValueError(f"{setting} must be NAME=VALUE, and {reference} {names}; got {argument}")
        if "keywords.Verbatim" in kwargs_annotations:  # the function parses the text itself
            settings[name] = text
            continue
        parameter = parameters.get(name)
        default = None if parameter is None else parameter.default
        is_text = parameter is not None and (parameter.annotation == "str" or isinstance(default, str))
        value = text if is_text else keywords.parse_value(text)
        keywords.require_as_given(setting, argument, value)
        if isinstance(default, int | float) and isinstance(value, str):
            expected = "true or false" if isinstance(default, bool) else "a number"
            raise ValueError(f"{setting}: {name} must be {expected}; got {text}")
        if isinstance(default, float) and type(value) is int:
            value = float(value)
        settings[name] = value
    return settings


def syntax(node: object) -> str:
    """Returns a syntax tree as text that is the same in all versions of Python.

    `ast.dump` is not, since versions add empty fields, and pad f-strings with empty strings.
    """
    if isinstance(node, list):
        return f"[{','.join(map(syntax, node))}]"
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = dict(ast.iter_fields(node))
    if isinstance(node, ast.JoinedStr):
        fields["values"] = [part for part in node.values if getattr(part, "value", None) != ""]
    # The field "kind" only says whether a string has the prefix u.
    names = [name for name in sorted(fields) if fields[name] not in (None, []) and name != "kind"]
    content = ",".join(f"{name}={syntax(fields[name])}" for name in names)
    return f"{type(node).__name__}({content})"


def is_library(filename: str) -> bool:
    """Returns whether a file belongs to Python, to an installed package or to this one."""
    if filename.startswith("<ipython-input"):  # a cell, in some kernels
        return False
    package = f"{Path(__file__).parents[3]}/"  # the folder of gossip_jax
    standard_library = f"{Path(os.__file__).parent}/"
    is_installed = "/site-packages/" in filename or "/dist-packages/" in filename
    return is_installed or filename.startswith(("<", package, standard_library))


def _imported_files(tree: ast.AST, file: Path, root: Path) -> Iterator[Path]:
    """Yields the paths that a file's imports may mean, whether or not they exist.

    Absolute imports start at `root`. So `from a import b` yields a.py, a/__init__.py, a/b.py and
    a/b/__init__.py in that folder.
    """
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level = getattr(node, "level", 0)  # the number of leading dots of a relative import
        module = getattr(node, "module", None) or ""
        for alias in node.names:
            path = file.parents[min(level, len(file.parents)) - 1] if level else root
            for part in f"{module}.{alias.name}".split("."):
                if part:
                    path /= part
                    yield path.with_suffix(".py")
                    yield path / "__init__.py"
