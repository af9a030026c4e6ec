"""The clock that heartbeat timeouts are measured with."""

import math
import time

HEARTBEAT_INTERVAL = 0.5
"""Seconds between two heartbeats."""


class Clock:
    """A clock that stops while this process is suspended, so that no peer is blamed for that time.

    Attributes:
      now: the time in seconds at the last `update`, from 0.
      resumed_at: the time at which this process was last found to have been suspended.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.resumed_at = -math.inf
        self._updated = time.monotonic()

    def update(self, timeout: float) -> float:
        """Advances the clock and returns the time.

        Args:
          timeout: the heartbeat timeout. A gap of more than half of it since the last update means that
            this process was suspended.
        """
        updated = time.monotonic()
        elapsed, self._updated = updated - self._updated, updated
        if elapsed > max(timeout / 2, 2 * HEARTBEAT_INTERVAL):
            self.resumed_at = self.now
        else:
            self.now += elapsed
        return self.now
