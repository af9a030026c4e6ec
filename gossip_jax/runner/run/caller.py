"""The context of every Python call that trains. It leaves the caller's process as it found it."""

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
# Python itself freezes fewer objects than this, so a larger count means that the caller has frozen.
_MOST_FROZEN_BY_PYTHON = 10_000


class _Console(Console):
    """Prints text literally, in a notebook to the output of its `cell`.

    A quiet console turns its warnings into Python warnings.
    """

    def __init__(self, quiet: bool, cell: Cell | None):
        cell_options = (
            {"force_terminal": False, "color_system": None, "width": _CELL_WIDTH} if cell else {}
        )
        file = cast(IO[str], cell)
        literal_options = {"markup": False, "emoji": False, "highlight": False}
        super().__init__(file=file, quiet=quiet, force_jupyter=False, **literal_options, **cell_options)

    def print(self, *objects: Any, **options: Any) -> None:
        if not self.quiet:  # rich would render the objects even if it is quiet.
            super().print(*objects, **options)
            return
        for message in objects:
            if isinstance(message, str) and message.startswith(WARNING):
                warnings.warn(message.removeprefix(WARNING), stacklevel=2)


@contextlib.contextmanager
def call(quiet: bool) -> Iterator[Console]:
    """Prepares the process for a Python call, yields the call's console, and frees memory afterwards.

    Do the work in a separate function, so that its variables are gone when the memory is freed.
    """
    # The user's code may have changed since the last call, so its imports, graphs and traces expire.
    loading.forget_edited()
    user_objects.forget_graphs()
    retracing.begin_call()
    # The call does not freeze if the caller has, since `gc.unfreeze` would undo the caller's freeze.
    should_freeze = gc.get_freeze_count() < _MOST_FROZEN_BY_PYTHON
    if should_freeze:
        gc.freeze()  # The collector then scans only the objects that the call creates.
    try:
        with in_python(), contextlib.ExitStack() as stack:
            cell = None
            if not quiet and Console().is_jupyter:
                cell = stack.enter_context(Cell())
            console = _Console(quiet, cell)
            stack.enter_context(redirected(log, console))
            stderr = functools.partial(announce, stream="stderr")
            stack.enter_context(redirected(progress, console if quiet or cell else stderr))
            stack.enter_context(jax.set_mesh(None))  # A run creates its mesh itself.
            # The modules that a task's functions import while they run must expire too.
            stack.enter_context(loading.noting_imports())
            yield console
    except BaseException as error:
        _clear_frames(error)
        raise
    finally:
        loading.forget_tasks()
        free_memory()
        if should_freeze:
            gc.unfreeze()


def free_memory() -> None:
    """Collects the garbage of finished runs, and returns its memory to the system."""
    gc.collect()  # Programs are in reference cycles, and the collector does not know their size.
    memory.trim()


def _clear_frames(raised: BaseException) -> None:
    """Clears the libraries' frames in an error's traceback, which would keep a run's arrays alive.

    A notebook stores the last error. The frames of a user's code stay intact for the debugger.
    """
    errors = [raised]
    for error in errors:  # The list grows by each error's cause and context.
        linked = (error.__cause__, error.__context__)
        errors += [earlier for earlier in linked if earlier and earlier not in errors]
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if is_library(frame.f_code.co_filename):
                with contextlib.suppress(RuntimeError):  # The frame is still running.
                    frame.clear()
        if error.__suppress_context__ and error.__cause__ is None:
            # The context is hidden by `from None`, so it can go. Clearing its frames is not enough,
            # since a cleared frame may still refer to its function's closure.
            error.__context__ = None
