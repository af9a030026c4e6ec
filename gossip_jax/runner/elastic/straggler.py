"""A worker that is slower than the others, made by stopping its program again and again."""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

_GO = 0.01  # seconds that it runs at a time: less than an update


@contextlib.contextmanager
def slowed(keeper: int, times: float) -> Iterator[None]:
    """Has the programs that a process began take so many times as long, as on a slower machine.

    Args:
      keeper: the PID of the process, which itself runs on: it gives signs of life.
      times: as long; with 1, nothing is done.
    """
    if times == 1:
        yield
        return
    is_over = threading.Event()

    def stop_and_go() -> None:
        while not is_over.wait(_GO):
            _signal(keeper, signal.SIGSTOP)
            is_over.wait(_GO * (times - 1))
            _signal(keeper, signal.SIGCONT)

    thread = threading.Thread(target=stop_and_go)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _signal(keeper: int, number: int) -> None:
    """Signals the children of a process."""
    with contextlib.suppress(OSError):  # it has ended
        for child in Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(child), number)
