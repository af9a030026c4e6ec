"""How processes agree to pause at the same step, without waiting for each other's messages.

About once a second, at a step that all have computed alike, each posts a vote and reads the votes of
the poll before. Those have had that second to travel.
"""

import contextlib
import enum
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from gossip_jax.runner.trainer.group import ProcessGroup
from gossip_jax.runner.util import awake

_SECONDS_APART, _AT_FIRST = 1.5, 0.1  # the first polls come sooner, so that speeds are known early
_MEMORY = 15.0  # seconds after which a measurement counts about half


class Wish(enum.IntEnum):
    """Whether a process wants to pause within an epoch."""

    NONE = 0
    CHECKPOINT = 1  # if all do
    STOP = 2  # if any does


class Timing(NamedTuple):
    """What a process has done since its last vote."""

    seconds: float
    steps: float  # of the run
    busy_seconds: float  # without waiting for others
    busy_steps: float  # that it took in those


class Polls:
    """The polls of one process.

    Attributes:
      next: the number of steps after which `poll` must be called.
      timings: the recent sums of each process, the same in all; empty before the first votes.
      seconds: the time that the votes have covered.
    """

    def __init__(self, group: ProcessGroup, wish: Callable[[], Wish]):
        self._group, self._wish = group, wish
        self.next, self.timings, self.seconds = math.inf, list[Timing](), 0.0
        self._open: Callable[[], list[list[float]]] | None = None
        self.begin(0)

    def begin(self, step: int, busy_seconds: float = 0.0) -> None:
        """Starts to measure after a number of steps, with time that no vote has covered yet."""
        self._since = awake.seconds() - busy_seconds
        self._step, self._waited, self._busy_steps = step, 0.0, 0
        if self._group.size > 1:
            pace = max((one.seconds / one.steps for one in self.timings), default=math.inf)
            slowest = max(
                (one.busy_seconds / max(one.busy_steps, 1) for one in self.timings), default=0
            )
            apart = min(_AT_FIRST + self.seconds / 2, _SECONDS_APART)
            self.next = step + max(round(max(apart, slowest) / pace), 1)

    def count(self, steps: int) -> None:
        """Notes steps that this process has taken without waiting."""
        self._busy_steps += steps

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Notes time in which this process depends on others."""
        before = awake.seconds()
        yield
        self._waited += awake.seconds() - before

    def poll(self, step: int) -> Wish:
        """Returns what all processes do after a number of steps."""
        if self._group.size == 1:
            return self._wish()
        if step < self.next:
            return Wish.NONE
        with self.waiting():
            wishes = self.read()
        self.vote(step)
        return Wish.STOP if Wish.STOP in wishes else min(wishes, default=Wish.NONE)

    def vote(self, step: int) -> None:
        """Posts this process's vote, unless it has done so at this step."""
        if step > self._step:
            seconds = awake.seconds() - self._since
            timing = Timing(seconds, step - self._step, seconds - self._waited, self._busy_steps)
            self.read()
            self._open = self._group.post([int(self._wish()), *timing], f"step {step}")
            self.begin(step)

    def read(self) -> Sequence[Wish]:
        """Waits for the votes of the open poll, if there is one."""
        collect, self._open = self._open, None
        if collect is None:
            return []
        votes = np.array(collect(), float)
        seconds = float(votes[:, 1].max())
        # Rational, since `exp` may round differently on another machine.
        earlier = np.array(self.timings or 0) * (_MEMORY / (_MEMORY + seconds))
        self.timings = [*map(Timing._make, (earlier + votes[:, 1:]).tolist())]
        self.seconds += seconds
        return [Wish(int(wish)) for wish in votes[:, 0]]
