"""Each worker's share of a run's steps: which steps it takes, and what its replica counts."""

import bisect
import dataclasses
import functools
from collections.abc import Sequence

import numpy as np

from gossip_jax.runner.config import Resolved

_SHORTEST_PERIOD, _RESOLUTION = 8, 32


def full_share(config: Resolved) -> int:
    """Returns the measured share of the fastest: the steps of a period, unless that is too short."""
    return config["period"] if config["period"] >= _SHORTEST_PERIOD else _RESOLUTION


@dataclasses.dataclass(frozen=True)
class Shares:
    """The shares of all W workers, relative to the largest. They are the same in all processes.

    Attributes:
      history: pairs of a step, and the shares that hold after it.
      weigh_mean: whether they weight the mean replica. A run that release 0.5.0 began keeps the plain
        mean, by which its earlier validations were scored.
    """

    history: tuple[tuple[int, tuple[int, ...]], ...]
    weigh_mean: bool = True

    @classmethod
    def initial(cls, config: Resolved) -> "Shares":
        """Returns those of `--shares`, or equal ones."""
        return cls(((0, config.communication.shares or (full_share(config),) * config["workers"]),))

    @property
    def latest(self) -> np.ndarray:
        """Those after the last change: int [W]."""
        return np.array(self.history[-1][1])

    def changed(self, step: int, shares: Sequence[int]) -> "Shares":
        """Returns a history with other shares after a step."""
        return dataclasses.replace(self, history=(*self.history, (step, (*shares,))))

    def up_to(self, step: int) -> "Shares":
        """Returns the history under which a run's first steps were taken."""
        count = bisect.bisect_left(self.history, max(step, 1), key=lambda change: change[0])
        return dataclasses.replace(self, history=self.history[:count])

    def weights(self, step: int) -> np.ndarray:
        """Returns float32 [W]: what each replica counts after a step."""
        return self.up_to(step).latest.astype(np.float32)

    def own_steps(self, steps: np.ndarray) -> np.ndarray:
        """Returns int [n, W]: how many of the run's first `steps` each worker takes."""
        starts, shares, taken_before = self._table
        last = np.searchsorted(starts, steps, side="right") - 1
        return taken_before[last] + _taken(steps, shares[last]) - _taken(starts[last], shares[last])

    @functools.cached_property
    def _table(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """For each change: its step, its shares, and each worker's own steps by then."""
        starts, shares = (np.array(column, np.int64) for column in zip(*self.history, strict=True))
        between = _taken(starts[1:], shares[:-1]) - _taken(starts[:-1], shares[:-1])
        return starts, shares, np.cumsum([np.zeros_like(shares[0]), *between], axis=0)


def _taken(steps: np.ndarray, shares: np.ndarray) -> np.ndarray:
    """Returns `steps [n] * shares [n, W] / largest share`, rounded up: all take the first step."""
    largest = shares.max(axis=1, keepdims=True)
    return (steps[:, None] * shares + largest - 1) // largest
