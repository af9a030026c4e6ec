"""The process's standard streams."""

import contextlib
import sys
from collections.abc import Callable

Say = Callable[[str], object]
"""Prints a line."""


def flush_output() -> None:
    """Flushes standard output and error, as is needed before `os.fork` and `os._exit`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # the reader may be gone
            stream.flush()
