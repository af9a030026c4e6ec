"""A clock by which processes judge each other's silence."""

import math
import time

TICK = 0.5
"""Seconds between two signs of life."""


class Clock:
    """Stands still while this process is frozen: nobody else is to blame for that time."""

    def __init__(self):
        """Begins at 0."""
        self.now = 0.0
        self.woke = -math.inf  # when this process last had been frozen
        self._looked = time.monotonic()

    def look(self, timeout: float) -> float:
        """The time in seconds, up to now.

        Args:
          timeout: after how many seconds of silence somebody counts as lost. This process was frozen
            where it has not looked for half of that.
        """
        looked = time.monotonic()
        passed, self._looked = looked - self._looked, looked
        if passed > max(timeout / 2, 2 * TICK):
            self.woke = self.now
        else:
            self.now += passed
        return self.now
