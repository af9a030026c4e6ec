"""Forks the processes of `--jobs`, and carries their events and their output.

Forking saves their imports, so the parent must have no JAX backend and no thread.
"""

import contextlib
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from gossip_jax.runner.sweep.events import Event, Failure, Note, Report, is_bad_input
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.util import children
from gossip_jax.runner.util.children import how_it_ended as how_it_ended
from gossip_jax.runner.util.interrupts import exit_code, stop_signals
from gossip_jax.runner.util.messages import log, progress, redirected
from gossip_jax.runner.util.streams import flush_output

T = TypeVar("T")
Work = Callable[[Report, Collection[Path]], object]
"""The function of a process. It gets one that takes its events, and what it is told by `urge`."""

POLL_INTERVAL = 0.1  # seconds
_FORK = multiprocessing.get_context("fork")


def ask(function: Callable[[], T]) -> T:
    """Returns a function's result from a forked process, which frees the devices when it ends.

    Raises:
      Failed: it has raised an error, or was killed.
    """

    def answer() -> T | Failure:
        try:
            return function()
        except Exception as error:
            return _failure(error)

    try:
        result = children.ask(answer, "the preparation of the jobs")
    except children.ChildEndedError as error:
        result = Failure("", (), str(error), exit_code(error.code or 1))
    if isinstance(result, Failure):
        raise Failed([result])
    return result


class Process:
    """A process, with a pipe for typed messages and one for all that it prints."""

    def __init__(self, work: Work):
        self._messages, messages = _FORK.Pipe()
        self._output = children.Output()
        output = self._output.writer
        self._process = _FORK.Process(target=_serve, args=(work, messages, output, os.getpid()))
        flush_output()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())  # until it has its own handlers
        try:
            with messages, output:
                self._process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def pipes(self) -> list[Any]:
        """Those that are still open, to wait for."""
        return [pipe for pipe in (self._messages, self._output) if not pipe.closed]

    @property
    def exit_code(self) -> int | None:
        """As `multiprocessing` gives it; None while it runs."""
        return self._process.exitcode

    def read(self) -> Iterator[Event]:
        """Yields the lines that it has printed, unchanged, and its events."""
        yield from map(Note, self._output.lines())
        while not self._messages.closed and self._messages.poll():
            try:
                yield self._messages.recv()
            except (EOFError, OSError):
                self._messages.close()

    def urge(self, records: set[Path]) -> None:
        """Tells it to train these runs first."""
        with contextlib.suppress(OSError):  # it has just ended
            self._messages.send(records)

    def stop(self) -> None:
        """Tells it to save its run and end."""
        self._process.terminate()

    def close(self) -> None:
        """Kills it, if it still runs."""
        self._process.kill()
        self._process.join()
        self._messages.close()
        self._output.close()


def _serve(work: Work, messages: Connection, output: Connection, parent: int) -> None:
    """The life of a process. Ctrl-C stays blocked, since the parent answers it with SIGTERM."""
    numbers = stop_signals()
    for number in numbers:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {*numbers} - {signal.SIGINT})
    for descriptor in (1, 2):
        os.dup2(output.fileno(), descriptor)
    sys.stdout = sys.stderr = os.fdopen(1, "w", buffering=1, encoding="utf-8", closefd=False)
    lock, urgent = threading.Lock(), set[Path]()  # the steps report from a thread of their own

    def send(event: Event) -> None:
        with lock, contextlib.suppress(ConnectionError):
            messages.send(event)

    def listen() -> None:
        with contextlib.suppress(EOFError, OSError):
            while os.getppid() == parent:
                if messages.poll(POLL_INTERVAL):
                    urgent.update(messages.recv())
        os.kill(os.getpid(), signal.SIGTERM)

    def note(text: str) -> None:
        send(Note(text, is_common=True))

    threading.Thread(target=listen, daemon=True).start()
    try:
        with redirected(log, note), redirected(progress, note):
            work(send, urgent)
    except Exception as error:
        send(_failure(error))


def _failure(error: Exception) -> Failure:
    return Failure.of(error)._replace(is_final=is_bad_input(error))
