"""Simulates a slow worker, by suspending its trainer for a fraction of the time."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

_TIME_SLICE = 0.01  # seconds that the trainer runs at a time: less than a step


def check_slowdown(command: str, factor: float) -> None:
    """Raises ValueError if the value of a command's --straggler is out of range."""
    if not 1 <= factor <= 100:
        raise ValueError(f"{command}: --straggler must be 1 to 100; got {factor}")


@contextlib.contextmanager
def slowed(supervisor: int, factor: float) -> Iterator[None]:
    """Makes the children of a process take `factor` times as long. Linux only.

    Args:
      supervisor: the PID of the process. It keeps running, and sending heartbeats.
      factor: with 1, nothing is done.
    """
    if factor == 1:
        yield
        return
    is_over = threading.Event()

    def throttle() -> None:
        while not is_over.wait(_TIME_SLICE):
            _signal_children(supervisor, signal.SIGSTOP)
            is_over.wait(_TIME_SLICE * (factor - 1))
            _signal_children(supervisor, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _signal_children(parent: int, number: int) -> None:
    with contextlib.suppress(OSError):  # the parent has ended
        for child in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(child), number)
