"""`--balance`: a slower worker skips some of the run's steps, but no exchange and none of its data."""

from collections.abc import Mapping, Sequence

import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.trainer.polls import Timing
from gossip_jax.runner.trainer.setup import Setup

SHARES = "shares"
"""In `Progress.cursor` and in the provenance: pairs of a step, and the W shares that hold after it."""

_SHORTEST_PERIOD, _RESOLUTION = 8, 32  # shares count the steps of a period, unless that is too short
_TOLERANCE = 0.08  # by which a speed may be off, before the shares change


class Balance:
    """Each worker's share of the steps, relative to the largest. It is the same in all processes."""

    def __init__(self, setup: Setup, cursor: Mapping[str, PyTree]):
        self._setup, period = setup, setup.config["period"]
        self._given = setup.config.communication.shares
        self._whole = period if period >= _SHORTEST_PERIOD else _RESOLUTION
        first = self._given or [self._whole] * setup.config.training.workers
        self.history: list[PyTree] = [*cursor.get(SHARES, [[0, [*first]]])]

    @property
    def shares(self) -> np.ndarray:
        """Those of the present workers."""
        return np.array(self.history[-1][1])[[*self._setup.workers]]

    def own_steps(self, steps: np.ndarray) -> np.ndarray:
        """Returns int [n, W]: how many of the run's first `steps` each present worker has taken."""
        total, ends = 0, [*(start for start, _ in self.history[1:]), None]
        for (start, shares), end in zip(self.history, ends, strict=True):
            shares = np.array(shares, np.int64)
            within = np.clip(steps, start, end)[:, None]
            total += -start * shares // shares.max() - -within * shares // shares.max()
        return np.asarray(total)[:, [*self._setup.workers]]

    def adapt(self, step: int, timings: Sequence[Timing]) -> str | None:
        """Follows the speeds of the processes after a step. Returns a line to print, on a change."""
        setup, shares = self._setup, self._given or self._measured(timings)
        # If the fastest workers are lost, the next take every step.
        shares = np.minimum(shares, max(shares[worker] for worker in setup.workers)).tolist()
        if shares == self.history[-1][1]:
            return None
        self.history.append([step, shares])
        return (
            f"from step {step + 1}, the workers take these of every {max(shares)} steps: "
            f"--shares {' '.join(map(str, shares))}"
        )

    def _measured(self, timings: Sequence[Timing]) -> list[int]:
        setup, shares = self._setup, np.array(self.history[-1][1])
        if not (speeds := _speeds(timings)):
            return shares.tolist()
        ideal = (
            np.array([speeds[setup.rank_of(one)] for one in setup.workers]) / max(speeds) * self._whole
        )
        # With a margin, and rounded down, since one step too many keeps all others waiting.
        is_fast = ideal * (1 + _TOLERANCE) >= self._whole
        low, best, high = (
            np.maximum(ideal * (1.01 - margin * _TOLERANCE), 1).astype(int) for margin in (2, 1, 0)
        )
        best, high = (np.where(is_fast, self._whole, one) for one in (best, high))
        is_off = (self.shares < low) | (self.shares > high)
        if is_off.any() or self.shares.max() < self._whole:
            shares[[*setup.workers]] = best
        return shares.tolist()


def why_waiting(setup: Setup, timings: Sequence[Timing]) -> str | None:
    """If the fastest process mostly waits, says for what, and names the flag that helps."""
    if not (speeds := _speeds(timings)):
        return None
    settings, pace = setup.config.communication, max(one.seconds / one.steps for one in timings)
    # With --balance, the slowest process may have been waited for before the shares followed it.
    busy = max(one.busy_seconds / one.steps for one in timings) if settings.balance else 1 / max(speeds)
    if (waiting := 1 - busy / pace) <= 0.5:
        return None
    for_slowest = 0 if settings.balance else (1 / min(speeds) - 1 / max(speeds)) / pace
    causes = []
    if for_slowest > waiting / 3:
        slowest = [*setup.group.hosts][speeds.index(min(speeds))]
        ratio = max(speeds) / min(speeds)
        causes.append(f"for process {slowest}, which is {ratio:.1f} times slower (--balance helps)")
    if for_slowest < waiting * 2 / 3:
        remedy = "a longer --overlap or --period" if settings.overlap else "--overlap STEPS"
        causes.append(f"for the network ({remedy} helps)")
    return f"warning: the fastest process waits {waiting:.0%} of the time, {' and '.join(causes)}"


def _speeds(timings: Sequence[Timing]) -> list[float]:
    """Returns the steps a second that each process would take alone; empty if one is unknown."""
    if not all(one.busy_steps > 0 and one.busy_seconds > 0 for one in timings):
        return []
    return [one.busy_steps / one.busy_seconds for one in timings]
