"""Simulates a slow worker, by suspending its processes for a fraction of the time."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

_TIME_SLICE = 0.01  # seconds that it runs at a time: less than a step


def check_slowdown(command: str, factor: float) -> None:
    """Raises ValueError if the value of a command's --straggler is out of range."""
    if not 1 <= factor <= 100:
        raise ValueError(f"{command}: --straggler must be 1 to 100; got {factor}")


@contextlib.contextmanager
def slowed(process: int, factor: float) -> Iterator[None]:
    """Makes a process and its children take `factor` times as long. Linux only."""
    if factor == 1:
        yield
        return
    is_over = threading.Event()

    def throttle() -> None:
        while not is_over.wait(_TIME_SLICE) and (family := _with_children(process)):
            _signal(family, signal.SIGSTOP)
            is_over.wait(_TIME_SLICE * (factor - 1))
            _signal(family, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _with_children(parent: int) -> list[int]:
    try:
        return [parent, *map(int, Path(f"/proc/{parent}/task/{parent}/children").read_text().split())]
    except OSError:  # it has ended
        return []


def _signal(processes: list[int], number: int) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, number)
