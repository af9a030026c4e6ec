"""Decides whether two replicas may be mixed, before any parameters are sent.

Both peers apply the same rules to the same two summaries, so they reach the same decision.
"""

import collections
import dataclasses
import math
import statistics
from collections.abc import Sequence

# An array has diverged if its largest entry exceeds the other replica's by this factor. If a replica is
# copied instead of mixed, the factor is squared, because an untrained replica says little about the
# scale of a trained one.
_DIVERGENCE = 1e4
_SCALE_OF_ZEROS = 100.0  # the magnitude that an array of zeros counts as
_MAX_LAG = 200  # the default of `max_lag`, in steps
# The usual duration of a step is the mean over the latest steps. The longest are left out, because they
# may be pauses.
_TIMED_STEPS = 16
_MIN_TIMED_STEPS = 5
_PAUSES = 2  # how many of the longest steps are left out
_GAPS = 5  # the usual gap between two exchanges is the median of this many recent gaps
# The lag that slowness explains is multiplied by this margin, because a step count takes several
# exchanges to spread through a group.
_SLOWNESS_MARGIN = 8


@dataclasses.dataclass(frozen=True)
class Summary:
    """What a peer tells about its snapshot.

    Attributes:
      step: the number of steps for which its replica has been trained (`Peer.step`).
      step_seconds: the usual duration of its steps.
      is_timed: whether it has made enough steps for that duration to be reliable.
      gap: its usual number of steps between two exchanges, or the current gap if that is larger.
      max_lag: the lag in steps beyond which its replica may count as stale; None for the default.
      timeout: the seconds without progress after which its exchanges fail.
      is_untrained: whether it still lacks the replica that it tried to fetch.
      magnitudes: the largest absolute value of each array.
    """

    step: int
    step_seconds: float
    is_timed: bool
    gap: int
    max_lag: float | None
    timeout: float
    is_untrained: bool
    magnitudes: Sequence[float] = ()

    def is_stale(self, other: Summary) -> bool:
        """Whether this replica must be replaced by the other.

        If only one of the two is untrained, that one is stale. Otherwise this replica is stale if its
        lag exceeds both `max_lag` and what its speed explains.
        """
        if self.is_untrained != other.is_untrained:
            return self.is_untrained
        lag = other.step - self.step
        if self.max_lag is None:
            is_far = lag > _MAX_LAG or lag * other.step_seconds > self.timeout
        else:
            is_far = lag > self.max_lag
        slowdown = self.step_seconds / max(other.step_seconds, 1e-9) if self.is_timed else 1
        # Between two exchanges, this peer makes `gap` steps and the other `gap * slowdown`, so this one
        # falls behind by `gap * (slowdown - 1)`. A lag of two gaps is allowed at any speed.
        explained_lag = self.gap * (2 + _SLOWNESS_MARGIN * max(slowdown - 1, 0))
        return is_far and lag > explained_lag

    def has_diverged(self, other: Summary, is_copy: bool) -> bool:
        """Whether an array of this replica is far larger than the same array of the other.

        `is_copy` says that this replica would replace the other, instead of being mixed with it.
        Non-finite arrays do not count here, because the transfer detects them.
        """
        factor = _DIVERGENCE**2 if is_copy else _DIVERGENCE
        for magnitude, other_magnitude in zip(self.magnitudes, other.magnitudes, strict=True):
            scale = _SCALE_OF_ZEROS if other_magnitude == 0 else max(other_magnitude, 1)
            if factor * scale < magnitude < math.inf:
                return True
        return False


class Progress:
    """Follows how far a replica has been trained, and how fast."""

    def __init__(self, step: int, max_lag: float | None, timeout: float, now: float):
        """Starts at the time `now`, with the arguments of `Group.join`."""
        self.step = step
        self._max_lag = max_lag
        self._timeout = timeout
        self._last_step_at = now
        self._gap = 0  # the steps since the replica was last mixed, replaced or passed on
        self._durations: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)
        # The latest finished gaps. A guess of 2 steps stands in before the first exchange.
        self._gaps: collections.deque[int] = collections.deque([2], maxlen=_GAPS)

    def count_step(self, now: float) -> None:
        """Notes a step boundary."""
        self.step += 1
        self._gap += 1
        self._durations.append(now - self._last_step_at)
        self._last_step_at = now

    def count_transfer(self, staleness: int) -> None:
        """Notes that the replica was mixed, replaced or passed on.

        `staleness` is the number of steps since the snapshot of that transfer. The next gap includes
        them, because the transfer did not make up for the lag that arose during those steps.
        """
        self._gaps.append(self._gap)
        self._gap = staleness

    def summary(self, is_untrained: bool) -> Summary:
        """Returns the summary of a snapshot taken now, without its magnitudes."""
        durations = sorted(self._durations)
        if len(durations) > _PAUSES:
            step_seconds = statistics.fmean(durations[:-_PAUSES])
        else:
            step_seconds = float(min(durations, default=0.0))
        return Summary(
            step=self.step,
            step_seconds=step_seconds,
            is_timed=len(durations) >= _MIN_TIMED_STEPS,
            gap=max(self._gap, statistics.median_low(self._gaps)),
            max_lag=self._max_lag,
            timeout=self._timeout,
            is_untrained=is_untrained,
        )
