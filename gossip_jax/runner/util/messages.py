"""The two loggers of the trainer. A front end chooses where their lines go, with `redirected`."""

import contextlib
import contextvars
import functools
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import IO

from rich.console import Console

Show = Callable[[str], object]

WARNING = "warning: "
"""Begins the line of each warning."""

_INTERVAL = 5.0  # seconds
_SHARE_OF_TIME = 0.1  # of the time since the start, if that is longer: keeps long logs short


class _Handler(logging.Handler):
    """Gives each line to the innermost `redirected` of its thread, or else to the latest of any.

    So calls in several threads keep their lines apart, and the threads that they start need no set-up.
    """

    def __init__(self, stream: str):
        super().__init__()
        self.shows: list[Show] = [functools.partial(announce, stream=stream)]
        self.own = contextvars.ContextVar[Show | None](stream, default=None)

    def emit(self, record: logging.LogRecord) -> None:
        show = self.own.get() or self.shows[-1]
        show(WARNING * (record.levelno >= logging.WARNING) + record.getMessage())


def announce(text: str, stream: str = "stdout") -> None:
    """Prints a line at once. Once the reader of the stream is gone, its output is discarded."""
    with ignoring_broken_pipe(file := getattr(sys, stream)):
        print(text, file=file, flush=True)


@contextlib.contextmanager
def ignoring_broken_pipe(stream: IO[str]) -> Iterator[None]:
    """Discards this and all later output of a stream if writing to it fails."""
    try:
        yield
    except OSError:  # redirect it: Python flushes the buffer again at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


log = logging.getLogger("gossip_jax.run")
"""For what happens in a run. It goes to standard output, in the first of several processes."""

progress = logging.getLogger("gossip_jax.files")
"""For reading and writing files. It goes to standard error, in every process."""

_HANDLERS = {log: _Handler("stdout"), progress: _Handler("stderr")}
for _logger, _handler in _HANDLERS.items():
    _logger.setLevel(logging.INFO)
    _logger.addHandler(_handler)
    _logger.propagate = False  # a caller's handlers would repeat each line


@contextlib.contextmanager
def redirected(logger: logging.Logger, to: Show | Console) -> Iterator[None]:
    """Gives the lines of `log` or `progress` to a function, or prints them on a console."""
    show = functools.partial(to.print, soft_wrap=True) if isinstance(to, Console) else to
    handler = _HANDLERS[logger]
    handler.shows.append(show)
    try:
        with handler.own.set(show):
            yield
    finally:
        handler.shows.remove(show)


def counted[T](examples: Iterable[T], total: int) -> Iterator[T]:
    """Yields the examples, and reports their count every few seconds."""
    report = Reporter()
    for count, example in enumerate(examples, 1):
        report(f"decoded {count:,} of {total:,} examples")
        yield example


class Reporter:
    """Logs progress, unless the last line, or the start, was only a few seconds ago."""

    def __init__(self) -> None:
        self._began = self._last = time.monotonic()

    def __call__(self, message: str) -> None:
        """Reports progress."""
        if time.monotonic() - self._last >= max(_INTERVAL, _SHARE_OF_TIME * (self._last - self._began)):
            self._last = time.monotonic()
            progress.info(message)
