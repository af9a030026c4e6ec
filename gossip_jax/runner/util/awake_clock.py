"""A clock that stands still while the process is suspended, as by Ctrl-Z, and a stopwatch."""

import contextlib
import functools
import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterator

_TICK = 0.25  # seconds
_SHORTEST_SUSPENSION = 1.0  # seconds; twice the longest interval at which a clock is updated


class Clock:
    """A clock that leaves out the time for which the process was suspended.

    A loop must update it at least twice a second, so that a long gap means a suspension.

    Attributes:
      now: the time in seconds at the last `update`.
      resumed_at: the time at which this process was last found to have been suspended.
    """

    def __init__(self, now: float = 0.0):
        self.now = now
        self.resumed_at = -math.inf
        self._updated = time.monotonic()

    def update(self, timeout: float, busy: float = 0.0) -> float:
        """Advances the clock and returns the time.

        Args:
          timeout: the shortest timeout that is measured with this clock. A gap since the last update
            counts as a suspension if it exceeds both half of that and `_SHORTEST_SUSPENSION`.
          busy: seconds of that gap in which the process is known to have run. They are never counted
            as suspended.
        """
        monotonic_now = time.monotonic()
        elapsed = monotonic_now - self._updated
        self._updated = monotonic_now
        if elapsed - busy > max(timeout / 2, _SHORTEST_SUSPENSION):
            self.resumed_at = self.now
            elapsed = busy
        self.now += elapsed
        return self.now


def seconds() -> float:
    """Like `time.monotonic`, without the suspensions since the first call in this process."""
    return _ticking().read()


class _Ticking:
    """A clock that a thread keeps updating."""

    def __init__(self) -> None:
        self._clock = Clock(time.monotonic())
        self._cpu_time = time.process_time()
        self._lock = threading.Lock()
        threading.Thread(target=self._tick, name="awake", daemon=True).start()

    def read(self) -> float:
        with self._lock:
            # A call that holds the interpreter's lock also delays the ticks, but it uses CPU time.
            previous_cpu_time = self._cpu_time
            self._cpu_time = time.process_time()
            # With this timeout, a gap of over two seconds without CPU time is a suspension.
            return self._clock.update(timeout=4.0, busy=self._cpu_time - previous_cpu_time)

    def _tick(self) -> None:
        never_set = threading.Event()
        while not never_set.wait(_TICK):
            self.read()


_ticking = functools.cache(_Ticking)
os.register_at_fork(after_in_child=_ticking.cache_clear)  # a child does not inherit the thread


class Stopwatch:
    """Adds up the seconds spent in consecutive phases.

    Attributes:
      phase: the name of the current phase.
      spent: the seconds of each phase, up to the last call of `enter`.
    """

    def __init__(self, phase: str):
        self.spent: defaultdict[str, float] = defaultdict(float)
        self.phase = phase
        self._since = seconds()

    def enter(self, phase: str) -> None:
        """Switches to another phase."""
        now = seconds()
        self.spent[self.phase] += now - self._since
        self.phase = phase
        self._since = now

    @contextlib.contextmanager
    def during(self, phase: str) -> Iterator[None]:
        """Switches to another phase, and back at the end."""
        previous_phase = self.phase
        self.enter(phase)
        try:
            yield
        finally:
            self.enter(previous_phase)

    def __str__(self) -> str:
        """Formats all phases, as in "3.0 s: compiling 2.0, training 1.0"."""
        self.enter(self.phase)
        parts = ", ".join(f"{phase} {spent:.1f}" for phase, spent in self.spent.items())
        return f"{sum(self.spent.values()):.1f} s: {parts}"
