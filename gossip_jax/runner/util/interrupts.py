"""Ctrl-C, SIGTERM, and a terminal that is closed: a run finishes what it is at and is saved; a second
signal does not wait.
"""

import contextlib
import os
import signal
import socket
import sys
import threading
import time
from types import FrameType, TracebackType

from rich.console import Console

_APART = 5.0  # seconds: schedulers, and `timeout`, send one SIGTERM several times


def signals_heard() -> list[signal.Signals]:
    """Ctrl-C, SIGTERM and, but under nohup, that of a terminal that is closed."""
    heard = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        heard.append(signal.SIGHUP)
    return heard


def is_another(number: int, since_first: float) -> bool:
    """Whether a signal, so many seconds after the first one, is meant to be a second one."""
    return number == signal.SIGINT or since_first > _APART


def exit_code(code: int) -> int:
    """That of a process, as a shell has it: 128 + n where signal n ended it, which Python calls -n."""
    return code if code >= 0 else 128 - code


class Stopped(Exception):
    """A run ends before its last epoch, and is saved; the program exits with a code of its own."""

    exit_code: int


class Interrupted(Stopped):
    """A run was stopped by a signal."""

    def __init__(self, signal_number: int, how_to_go_on: str):
        """`how_to_go_on` ends the message that the user sees."""
        super().__init__(f"interrupted; {how_to_go_on}")
        self.exit_code = 128 + signal_number


class Interrupts:
    """While this context is entered, a signal is noted, and the program goes on until it looks."""

    received: int | None = None
    """The number of the first signal that came."""

    def __init__(self, console: Console, how_to_go_on: str):
        """`console` is told that this epoch comes to its end first.

        `how_to_go_on` ends the message of a second signal, which does not wait.
        """
        self._console, self._how_to_go_on = console, how_to_go_on

    def __enter__(self) -> "Interrupts":
        # A handler of Python's runs only once the compiled program returns, which may take an epoch. So
        # it does nothing, and a thread of its own reads what arrives here at once.
        self._read, self._write = socket.socketpair()
        self._write.setblocking(False)
        self._before = {number: signal.signal(number, _ignore) for number in signals_heard()}
        self._wakeup = signal.set_wakeup_fd(self._write.fileno(), warn_on_full_buffer=False)
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        signal.set_wakeup_fd(self._wakeup)
        for number, handler in self._before.items():
            signal.signal(number, handler)
        self._write.close()  # ends the thread
        self._thread.join()
        self._read.close()

    def _watch(self) -> None:
        first = time.monotonic()
        while arrived := self._read.recv(1):
            number = arrived[0]
            if number not in self._before:
                continue
            if self.received is None:
                self.received, first = number, time.monotonic()
                with contextlib.suppress(OSError, SystemExit):  # Ctrl-C ends who reads a pipe, too
                    self._console.print(
                        "stopping after this epoch; Ctrl-C stops at once", soft_wrap=True
                    )
            elif is_another(number, time.monotonic() - first):
                try:
                    self._console.show_cursor(True)
                    said = (
                        f"stopped at once: what came after the last checkpoint is lost; "
                        f"{self._how_to_go_on}"
                    )
                    print(f"error: {said}", file=sys.stderr)
                    sys.stderr.flush()
                finally:  # the main thread may be waiting for the compiled program
                    os._exit(128 + number)


def _ignore(number: int, frame: FrameType | None) -> None:
    """The signal has been noted."""
