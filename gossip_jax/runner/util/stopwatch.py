"""Where the time of a command went, by what it was at."""

import os
import time
from pathlib import Path

STARTING = "starting"
"""Before anything else: importing, above all."""


class Stopwatch:
    """Seconds spent at each thing that a command does, one after the other."""

    def __init__(self, now_at: str, seconds_before: float = 0.0):
        """Begins with one of them; `seconds_before` went to STARTING."""
        self._spent = {STARTING: seconds_before} if seconds_before else {}
        self._now_at, self._since = now_at, time.monotonic()

    def enter(self, now_at: str) -> None:
        """Something else begins."""
        now = time.monotonic()
        self._spent[self._now_at] = self._spent.get(self._now_at, 0.0) + now - self._since
        self._now_at, self._since = now_at, now

    def __str__(self) -> str:
        """All of them, as in "3.0 s: starting 2.0, training 1.0"."""
        self.enter(self._now_at)
        parts = ", ".join(f"{what} {seconds:.1f}" for what, seconds in self._spent.items())
        return f"{sum(self._spent.values()):.1f} s: {parts}"


def seconds_of_process() -> float:
    """How long ago this process was started; 0 where the system does not say."""
    try:
        after_name = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        started = int(after_name[19]) / os.sysconf(
            "SC_CLK_TCK"
        )  # in the system's time, as proc(5) says
        return max(time.clock_gettime(time.CLOCK_BOOTTIME) - started, 0.0)
    except (OSError, ValueError, IndexError, AttributeError):
        return 0.0
