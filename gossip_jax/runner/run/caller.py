"""What all Python calls that train have in common: the process belongs to their caller."""

import contextlib
import functools
import gc
import traceback
import warnings
from collections.abc import Iterator
from typing import IO, Any, cast

import jax
from rich.console import Console

from gossip_jax.runner.config import user_objects
from gossip_jax.runner.run.display import Cell
from gossip_jax.runner.tasks.user import loading
from gossip_jax.runner.tasks.user.loading import is_library
from gossip_jax.runner.util import memory, retracing
from gossip_jax.runner.util.flag_names import in_python
from gossip_jax.runner.util.messages import WARNING, announce, log, progress, redirected

_CELL_WIDTH = 100  # characters
_FROZEN_BY_PYTHON = 10_000  # objects, at most


class _Console(Console):
    """Prints text literally. If quiet, it issues its warnings as Python's."""

    def __init__(self, quiet: bool, cell: Cell | None):
        in_cell = {"force_terminal": False, "color_system": None, "width": _CELL_WIDTH} if cell else {}
        file = cast(IO[str], cell)
        literal = {"markup": False, "emoji": False, "highlight": False}
        super().__init__(file=file, quiet=quiet, force_jupyter=False, **literal, **in_cell)

    def print(self, *objects: Any, **options: Any) -> None:
        for one in objects if self.quiet else ():
            if isinstance(one, str) and one.startswith(WARNING):
                warnings.warn(one.removeprefix(WARNING), stacklevel=2)
        if not self.quiet:  # rich would render them first
            super().print(*objects, **options)


@contextlib.contextmanager
def call(quiet: bool) -> Iterator[Console]:
    """Yields the console of a call. Do the work in a function, whose variables can then be freed."""
    loading.forget_edited()
    user_objects.forget_graphs()
    retracing.begin_call()
    freezes = gc.get_freeze_count() < _FROZEN_BY_PYTHON
    if freezes:  # else the caller has done so
        gc.freeze()  # the collector then scans only what the call makes
    try:
        with in_python(), contextlib.ExitStack() as held:
            cell = held.enter_context(Cell()) if not quiet and Console().is_jupyter else None
            console = _Console(quiet, cell)
            held.enter_context(redirected(log, console))
            stderr = functools.partial(announce, stream="stderr")
            held.enter_context(redirected(progress, console if quiet or cell else stderr))
            held.enter_context(jax.set_mesh(None))  # a run has a mesh of its own
            held.enter_context(loading.noting_imports())  # a task's functions may import modules too
            yield console
    except BaseException as error:
        _clear_frames(error)
        raise
    finally:
        loading.forget_tasks()
        free_memory()
        if freezes:
            gc.unfreeze()


def free_memory() -> None:
    """Frees what finished runs do not keep for later ones, and returns its memory to the system."""
    gc.collect()  # programs are in reference cycles, and the collector does not know their size
    memory.trim()


def _clear_frames(raised: BaseException) -> None:
    """Frees the run behind an error, which a notebook keeps. A user's frames stay for the debugger."""
    errors = [raised]
    for error in errors:  # with all those during or because of which it was raised
        errors += [one for one in (error.__cause__, error.__context__) if one and one not in errors]
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if is_library(frame.f_code.co_filename):
                with contextlib.suppress(RuntimeError):  # it is still running
                    frame.clear()
        if error.__suppress_context__ and error.__cause__ is None:
            error.__context__ = None  # a cleared frame may keep what its function encloses
