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

# Two progress lines are at least this many seconds apart, or this share of the time since the start if
# that is longer. The share keeps the logs of long jobs short.
_INTERVAL = 5.0
_SHARE_OF_TIME = 0.1


class _Handler(logging.Handler):
    """Sends each line to the innermost `redirected` of its thread, or else to the latest of any thread.

    So calls in several threads do not mix their lines, and the threads that they start need no set-up.
    Without any `redirected`, lines are printed to `stream`, which is "stdout" or "stderr".
    """

    def __init__(self, stream: str):
        super().__init__()
        self.destinations: list[Show] = [functools.partial(announce, stream=stream)]
        self.thread_destination = contextvars.ContextVar[Show | None](stream, default=None)

    def emit(self, record: logging.LogRecord) -> None:
        show = self.thread_destination.get() or self.destinations[-1]
        prefix = WARNING if record.levelno >= logging.WARNING else ""
        show(prefix + record.getMessage())


def announce(text: str, stream: str = "stdout") -> None:
    """Prints a line at once. Once the reader of the stream is gone, its output is discarded."""
    file = getattr(sys, stream)
    with ignoring_broken_pipe(file):
        print(text, file=file, flush=True)


@contextlib.contextmanager
def ignoring_broken_pipe(stream: IO[str]) -> Iterator[None]:
    """Discards this and all later output of a stream if writing to it fails."""
    try:
        yield
    except OSError:
        # Python flushes the stream again at exit, which would fail too, so it now leads to /dev/null.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


log = logging.getLogger("gossip_jax.run")
"""The logger of what happens in a run. It writes to standard output, in the first process only."""

progress = logging.getLogger("gossip_jax.files")
"""The logger of the reading and writing of files. It writes to standard error, in every process."""

_HANDLERS = {log: _Handler("stdout"), progress: _Handler("stderr")}
for _logger, _handler in _HANDLERS.items():
    _logger.setLevel(logging.INFO)
    _logger.addHandler(_handler)
    _logger.propagate = False  # a caller's handlers would repeat each line


@contextlib.contextmanager
def redirected(logger: logging.Logger, to: Show | Console) -> Iterator[None]:
    """Calls `to(line)` for each line of `log` or `progress`, or prints it if `to` is a console."""
    show = functools.partial(to.print, soft_wrap=True) if isinstance(to, Console) else to
    handler = _HANDLERS[logger]
    handler.destinations.append(show)
    try:
        with handler.thread_destination.set(show):
            yield
    finally:
        handler.destinations.remove(show)


def counted[T](examples: Iterable[T], total: int) -> Iterator[T]:
    """Yields the examples, and reports their count every few seconds."""
    report = Reporter()
    for count, example in enumerate(examples, 1):
        report(f"decoded {count:,} of {total:,} examples")
        yield example


class Reporter:
    """Logs progress, unless the last line, or the start, was only a few seconds ago."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._reported_at = self._started_at

    def __call__(self, message: str) -> None:
        """Reports progress."""
        interval = max(_INTERVAL, _SHARE_OF_TIME * (self._reported_at - self._started_at))
        if time.monotonic() - self._reported_at >= interval:
            self._reported_at = time.monotonic()
            progress.info(message)
