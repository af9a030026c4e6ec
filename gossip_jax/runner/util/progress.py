"""Progress and warnings while files are read or written. They go to standard error."""

import contextlib
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar

from gossip_jax.runner.util.streams import Say

T = TypeVar("T")

_INTERVAL = 5.0  # seconds
_SHARE_OF_TIME = 0.1  # of the time since the start, if that is longer: keeps long logs short

_listeners: list[Say] = []


def note(message: str, file: Any = None) -> None:
    """Prints a line, by default to standard error, unless it is `redirected`."""
    if _listeners:
        _listeners[-1](message)
    else:
        print(message, file=file or sys.stderr, flush=True)


@contextlib.contextmanager
def redirected(say: Say) -> Iterator[None]:
    """Gives the lines of all threads to a function."""
    _listeners.append(say)
    try:
        yield
    finally:
        _listeners.remove(say)


def warn(message: str) -> None:
    """Prints a warning."""
    note(f"warning: {message}")


def examples(items: Iterable[T], total: int) -> Iterator[T]:
    """Yields the items, and reports their count every few seconds."""
    report = Reporter()
    for count, item in enumerate(items, 1):
        report(f"decoded {count:,} of {total:,} examples")
        yield item


class Reporter:
    """Prints a line, unless the last one, or the start, was only a few seconds ago."""

    def __init__(self) -> None:
        self._began = self._last = time.monotonic()

    def __call__(self, message: str) -> None:
        """Reports progress."""
        if time.monotonic() - self._last >= max(_INTERVAL, _SHARE_OF_TIME * (self._last - self._began)):
            self._last = time.monotonic()
            note(message)
