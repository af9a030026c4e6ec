"""A clock that stands still while the process is suspended, as by Ctrl-Z or a job scheduler."""

import functools
import threading
import time

_TICK = 0.25
_LONGEST_GAP = 2.0  # seconds without a tick and without CPU time; a longer one is a suspension

_lock = threading.Lock()
_suspended = 0.0
_last: tuple[float, float] | None = None  # the last reading of the wall clock and of the CPU time


def seconds() -> float:
    """Like `time.monotonic`, without the suspensions since the first call."""
    _start_ticking()
    return _read()


def _read() -> float:
    global _last, _suspended
    with _lock:
        now, used = time.monotonic(), time.process_time()
        # A call that holds the interpreter's lock also delays the ticks, but it uses CPU time.
        if _last is not None and (gap := now - _last[0] - (used - _last[1])) > _LONGEST_GAP:
            _suspended += gap
        _last = now, used
        return now - _suspended


@functools.cache
def _start_ticking() -> None:
    def tick() -> None:
        never = threading.Event()
        while not never.wait(_TICK):
            _read()

    threading.Thread(target=tick, name="awake", daemon=True).start()
