"""Finds the task that `--task FILE.py:NAME` or `--task MODULE:NAME` names."""

import contextlib
import dataclasses
import functools
import hashlib
import importlib
import importlib.machinery
import importlib.util
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import keywords


@dataclasses.dataclass(frozen=True)
class Source:
    """Where a user's task comes from: the settings `task`, `task_args`, `task_dir`, `task_object`."""

    reference: str
    arguments: tuple[str, ...] = ()
    directory: Path | None = None
    given: Task | None = None

    def load(self) -> Task:
        """Imports the task, once a process. This runs the user's code.

        Raises:
          ValueError: it cannot be found, or its code raises; the message names the file and line.
        """
        return self.given or _load(self.reference, self.arguments, self.directory or Path.cwd())


class UserCodeError(ValueError):
    """A function of a task raised an exception."""


@contextlib.contextmanager
def user_code(what: str) -> Iterator[None]:
    """Turns an exception of a user's code into a UserCodeError that names the line that caused it."""
    try:
        yield
    except (MemoryError, UserCodeError):
        raise
    except Exception as error:
        frames = traceback.extract_tb(error.__traceback__)
        own = [frame for frame in frames if not _is_library(frame.filename)]
        if not own and isinstance(error, ValueError | OSError):  # a message of a built-in task
            raise UserCodeError(str(error)) from error
        where = f" ({own[-1].filename}, line {own[-1].lineno})" if own else ""
        first_line, *_ = str(error).splitlines() or [""]
        raise UserCodeError(f"{what} raised {type(error).__name__}: {first_line}{where}") from error


def _is_library(filename: str) -> bool:
    package = str(Path(__file__).parents[2])
    return filename.startswith(("<", package, sys.prefix, sys.base_prefix)) or "-packages" in filename


@functools.cache
def _load(reference: str, arguments: tuple[str, ...], directory: Path) -> Task:
    location, _, name = reference.rpartition(":")
    if not location or not name.isidentifier():
        raise ValueError(f"--task must be FILE.py:NAME or MODULE:NAME; got {reference}")
    if location.endswith(".py"):
        path = (directory / Path(location).expanduser()).resolve()
        with _modules_of(path.parent, but=path.stem):
            return _find(_import_file(path, location), reference, arguments)
    # A built-in task imports nothing from the directory in which it happens to be started.
    with contextlib.nullcontext() if location.startswith("gossip_jax.") else _modules_of(directory):
        with _importing(location):
            module = importlib.import_module(location)
        return _find(module, reference, arguments)


def _find(module: ModuleType, reference: str, arguments: tuple[str, ...]) -> Task:
    location, _, name = reference.rpartition(":")
    if not hasattr(module, name):
        tasks = [key for key, value in vars(module).items() if isinstance(value, Task)]
        hint = f"; it has {', '.join(tasks)}" if tasks else ""
        raise ValueError(f"--task {reference}: {location} defines no {name}{hint}")
    found = getattr(module, name)
    if callable(found):
        settings = _parse_arguments(found, arguments, reference)
        with user_code(f"--task {reference}"):
            found = found(**settings)
    elif arguments:
        raise ValueError(f"--task {reference} is not a function, so it takes no --task-args")
    if not isinstance(found, Task):
        raise ValueError(
            f"--task {reference} must be a gossip_jax.runner.Task, or a function that returns one; got "
            f"{type(found).__name__}"
        )
    return found


def _import_file(path: Path, location: str) -> ModuleType:
    if not path.is_file():
        raise ValueError(f"--task: there is no file {path}; if it has moved, give --task-dir")
    name = f"_gossip_jax_task_{hashlib.sha256(bytes(path)).hexdigest()[:16]}"
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec is not None
        assert spec.loader is not None
        sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses look their module up
        try:
            with _importing(location):
                spec.loader.exec_module(sys.modules[name])
        except ValueError:
            del sys.modules[name]
            raise
    return sys.modules[name]


@contextlib.contextmanager
def _importing(location: str) -> Iterator[None]:
    try:
        with user_code(f"--task: importing {location}"):
            yield
    except SystemExit as error:
        raise UserCodeError(
            f"--task: importing {location} called sys.exit({error.code!r}); put a script's own code "
            f'under if __name__ == "__main__"'
        ) from error


@contextlib.contextmanager
def _modules_of(directory: Path, but: str = "") -> Iterator[None]:
    """Lets a task import the modules of its directory before any others, as a script does.

    Modules of the same names that are already imported, by us or by another task, are hidden meanwhile.
    """
    sys.path[:] = [str(directory), *(entry for entry in sys.path if entry != str(directory))]
    importlib.invalidate_caches()
    shadowed = set()
    for name in {name for name in list(sys.modules) if "." not in name} - {
        "__main__",
        "gossip_jax",
        but,
    }:
        beside = importlib.machinery.PathFinder.find_spec(name, [str(directory)])
        if not (beside and beside.origin):  # a folder without __init__.py, such as wandb/, is no module
            continue
        imported = getattr(sys.modules[name], "__spec__", None)
        if (
            imported
            and imported.has_location
            and Path(imported.origin).resolve() != Path(beside.origin).resolve()
        ):
            shadowed.add(name)

    def remove_shadowed() -> dict[str, ModuleType]:
        names = [name for name in list(sys.modules) if name.partition(".")[0] in shadowed]
        return {name: sys.modules.pop(name) for name in names}

    hidden = remove_shadowed()
    try:
        yield
    finally:
        remove_shadowed()
        sys.modules.update(hidden)


def _parse_arguments(
    function: Callable[..., Any], arguments: Sequence[str], reference: str
) -> dict[str, Any]:
    parameters = inspect.signature(function).parameters
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    settings: dict[str, Any] = {}
    for argument in arguments:
        name, equals, text = argument.partition("=")
        if not equals or not (takes_any or name in parameters):
            names = f"takes {', '.join(parameters)}" if parameters else "takes none"
            raise ValueError(f"--task-args must be NAME=VALUE, and {reference} {names}; got {argument}")
        one = parameters.get(name)
        if one and (one.annotation in (str, "str") or isinstance(one.default, str)):
            settings[name] = text
            continue
        settings[name] = keywords.parse_value(text)
        if one and isinstance(one.default, int | float) and isinstance(settings[name], str):
            kind = "true or false" if isinstance(one.default, bool) else "a number"
            raise ValueError(f"--task-args: {name} must be {kind}; got {text}")
        if one and isinstance(one.default, float) and type(settings[name]) is int:
            settings[name] = float(settings[name])
    return settings
