"""Graceful stops: a first signal saves a run within a few steps, and a second one ends it at once."""

import contextlib
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from types import FrameType

from rich.console import Console

from gossip_jax.runner.util.flag_names import either

_REPEAT_WINDOW = 5.0  # seconds in which schedulers, and `timeout`, send one SIGTERM several times

SAVING = "saving and stopping; Ctrl-C stops at once"
"""What is printed when the first signal arrives."""
_LOST = "stopped at once: progress since the last checkpoint is lost"

STOP_BARRIER = "the stop"
"""The barrier after a stopped run has been saved. Each trainer gives its own signal, or 0."""

WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)
"""The signals that SLURM, LSF and Grid Engine send some time before they end a job."""


def stop_signals() -> list[signal.Signals]:
    """Returns the signals that stop a run gracefully.

    These are SIGINT and SIGTERM and, unless they are ignored as under nohup, SIGHUP and the warnings of
    schedulers.
    """
    optional = (signal.SIGHUP, *WARNING_SIGNALS)
    not_ignored = [number for number in optional if signal.getsignal(number) != signal.SIG_IGN]
    return [signal.SIGINT, signal.SIGTERM, *not_ignored]


@contextlib.contextmanager
def handling(numbers: Iterable[int], handle: Callable[[int], object]) -> Iterator[None]:
    """Within this context, each of these signals calls `handle` with its number."""

    def on_signal(number: int, frame: FrameType | None) -> None:
        handle(number)

    old_handlers = {number: signal.signal(number, on_signal) for number in numbers}
    try:
        yield
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)


def exit_code(code: int) -> int:
    """Converts Python's -n for a process that signal n ended into the shell's 128 + n."""
    return code if code >= 0 else 128 - code


class StopRequest:
    """The stop signals that a process has received.

    Attributes:
      signal: the number of the first signal, or None if there was none yet.
      received: the numbers of all signals so far.
    """

    def __init__(self) -> None:
        self.signal: int | None = None
        self.received: set[int] = set()
        self._demanded_at: float | None = None  # the time of the first signal that was not a warning

    def add(self, number: int) -> bool:
        """Records a signal, and returns whether it demands an immediate exit.

        Ctrl-C demands that after any earlier signal. SIGTERM and SIGHUP demand it if they come more
        than `_REPEAT_WINDOW` seconds after the first signal that was not a scheduler's warning. A
        warning never does, because SIGXCPU repeats every second.
        """
        is_first = self.signal is None
        now = time.monotonic()
        if is_first:
            self.signal = number
        self.received.add(number)
        if number in WARNING_SIGNALS:
            return False
        if self._demanded_at is None:
            self._demanded_at = now
        if number == signal.SIGINT:
            return not is_first
        return now - self._demanded_at > _REPEAT_WINDOW


class Stopped(Exception):
    """A run ended before its last epoch and has been saved. The command exits with `exit_code`."""

    exit_code: int

    @property
    def messages(self) -> list[str]:
        """What the command prints, each as an error."""
        return [str(self)]


class Interrupted(Stopped):
    """A run was stopped by a signal."""

    def __init__(self, signal_number: int, resume_hint: str):
        super().__init__(f"interrupted; {resume_hint}")
        self.exit_code = 128 + signal_number


class Interrupts:
    """A context in which stop signals are only recorded; the program polls `received`.

    It does nothing outside the main thread.

    Args:
      console: shows that the first signal has arrived.
      resume_hint: ends the error message after a second signal.
      is_call: whether the process belongs to a Python caller. A second signal then does not end it, but
        raises KeyboardInterrupt as soon as the main thread runs Python code. After a single one, the
        context ends by calling the caller's own handler, if any, and by raising KeyboardInterrupt,
        unless an exception other than `Interrupted` is already leaving it.
    """

    def __init__(self, console: Console, resume_hint: str, is_call: bool = False):
        self._console = console
        self._lost_message = f"{_LOST}; {resume_hint}"
        self._is_call = is_call
        # The Python handler and the watching thread each see every signal. They record separately,
        # since one signal would otherwise count as a first and a second.
        self._seen_by_handler = StopRequest()
        self._seen_by_thread = StopRequest()
        self._is_active = False

    @property
    def received(self) -> int | None:
        """The number of the first signal, which the handler or the thread may see first."""
        return self._seen_by_thread.signal or self._seen_by_handler.signal

    def request_stop(self) -> None:
        """Has the effect of a first SIGTERM. Unlike a second signal, it never cuts a save short."""
        self._seen_by_handler.add(signal.SIGTERM)

    def __enter__(self) -> Interrupts:
        if threading.current_thread() is not threading.main_thread():
            return self
        # A Python handler runs only when the compiled program returns, which may take long. So a
        # thread also reads the signals, at once, from the wakeup socket.
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._old_wakeup = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        self._old_handlers = {number: signal.signal(number, self._handle) for number in stop_signals()}
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        self._is_active = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._is_active:
            return
        self._is_active = False  # the handler must not interrupt its own removal
        signal.set_wakeup_fd(self._old_wakeup)
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
        self._writer.close()  # ends the thread
        self._thread.join()
        self._reader.close()
        first_signal = self.received
        if not self._is_call or first_signal is None:
            return
        callers_handler = self._old_handlers[signal.Signals(first_signal)]
        if callable(callers_handler):
            with contextlib.suppress(KeyboardInterrupt):
                callers_handler(first_signal, None)
        if error is None or isinstance(error, Interrupted):  # a loop around the call must stop too
            raise KeyboardInterrupt(str(error or "interrupted after the last step")) from None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        """Handles a signal in the main thread, where a second one interrupts a Python call."""
        if not self._is_call:  # In a command, the watching thread does all the work.
            return
        must_exit = self._seen_by_handler.add(number)
        if must_exit and self._is_active:
            raise KeyboardInterrupt(self._lost_message)

    def _watch(self) -> None:
        """Reads the signals' numbers from the wakeup socket, one byte each, until it is closed."""
        while data := self._reader.recv(1):
            number = data[0]
            if number not in self._old_handlers:
                continue
            is_first = self._seen_by_thread.signal is None
            must_exit = self._seen_by_thread.add(number)
            if must_exit and not self._is_call:
                self._exit_at_once(number)
            elif is_first:
                line = either(SAVING, "saving and stopping; another interrupt stops at once")
                # Printing may fail, since Ctrl-C also ends the reader of a pipe, such as `tee`. rich
                # raises SystemExit for a broken pipe.
                with contextlib.suppress(OSError, SystemExit):
                    self._console.print(line, soft_wrap=True)

    def _exit_at_once(self, number: int) -> None:
        try:
            self._console.show_cursor(True)
            print(f"error: {self._lost_message}", file=sys.stderr, flush=True)
        finally:
            # An exception would not end the main thread, which may be waiting for a compiled program.
            os._exit(128 + number)
