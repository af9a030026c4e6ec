"""The time that a command spends in each phase."""

import os
import time
from pathlib import Path

from gossip_jax.runner.util import awake

STARTING = "starting"
"""The phase before the stopwatch exists, mostly imports."""


class Stopwatch:
    """Adds up the seconds spent in consecutive phases."""

    def __init__(self, phase: str, seconds_before: float = 0.0):
        """Starts in a phase. `seconds_before` are counted as `STARTING`."""
        self._spent = {STARTING: seconds_before} if seconds_before else {}
        self._phase, self._since = phase, awake.seconds()

    def enter(self, phase: str) -> None:
        """Switches to another phase."""
        now = awake.seconds()
        self._spent[self._phase] = self._spent.get(self._phase, 0.0) + now - self._since
        self._phase, self._since = phase, now

    def __str__(self) -> str:
        """Formats all phases, as in "3.0 s: starting 2.0, training 1.0"."""
        self.enter(self._phase)
        parts = ", ".join(f"{what} {seconds:.1f}" for what, seconds in self._spent.items())
        return f"{sum(self._spent.values()):.1f} s: {parts}"


def seconds_of_process() -> float:
    """Returns the age of this process in seconds, or 0 if the system does not tell."""
    try:
        after_name = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        started = int(after_name[19]) / os.sysconf("SC_CLK_TCK")  # since boot; see proc(5)
        return max(time.clock_gettime(time.CLOCK_BOOTTIME) - started, 0.0)
    except (OSError, ValueError, IndexError, AttributeError):
        return 0.0
