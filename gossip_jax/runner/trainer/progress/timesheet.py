"""Measures where each process's time goes, and how fast a run trains, between two validations."""

import contextlib
import operator
from collections.abc import Sequence
from typing import NamedTuple, override

import jax
import numpy as np

from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.trainer.progress.results import ACTIVITIES, COMPUTING, OF_PROCESSES, PEERS, Speed
from gossip_jax.runner.util.awake_clock import Stopwatch

UNRECORDED = "unrecorded"
"""The phase before the first step, which is mostly compilation."""


class Work(NamedTuple):
    """What all workers of a run have trained on."""

    steps: int = 0  # of the run
    examples: int = 0
    units: float = 0.0  # of the task's `count`; 0 without one
    seconds: float = 0.0  # of training, like `Progress.seconds`


class Timesheet(Stopwatch):
    """The stopwatch of a process, whose phases are the `ACTIVITIES`.

    A wait at one of the group's barriers counts as waiting for peers, in whichever activity it occurs.
    Runs that train together share a timesheet, and are identified by a number, `run`.

    Attributes:
      of_workers: in an asynchronous run, each worker's `totals`, which are reported as a process's.
    """

    def __init__(self, group: ProcessGroup):
        super().__init__(UNRECORDED)
        self._group = group
        self._waited = group.seconds_waited
        self.of_workers: Sequence[Sequence[float]] | None = None
        self._work = dict[int, Work]()  # by run, since its last report
        self._reported = dict[int, tuple[np.ndarray, np.ndarray]]()  # by run, the totals at that time

    @override
    def enter(self, phase: str) -> None:
        left = self.phase
        before = self._waited
        self._waited = self._group.seconds_waited
        super().enter(phase)
        if left != UNRECORDED:
            self.move_to_peers(left, self._waited - before)

    def move_to_peers(self, activity: str, seconds: float) -> None:
        """Counts some seconds of an activity as waiting for peers instead."""
        self.spent[activity] -= seconds
        self.spent[PEERS] += seconds

    def waiting_for_peers(self) -> contextlib.AbstractContextManager[None]:
        """Times an exchange. Within a single process, an exchange is computation."""
        return self.during(PEERS if self._group.size > 1 else COMPUTING)

    def totals(self) -> list[float]:
        """Returns the seconds of each of the `ACTIVITIES` so far."""
        self.enter(self.phase)
        return [self.spent[activity] for activity in ACTIVITIES]

    def add(self, run: int, work: Work) -> None:
        """Counts steps that a run has taken."""
        earlier = self._work.get(run, Work())
        self._work[run] = jax.tree.map(operator.add, earlier, work)

    def report(self, run: int, totals: Sequence[Sequence[float]]) -> Speed | None:
        """Returns a run's speed since its last report, or None if it has taken no step since.

        Args:
          run: identifies it.
          totals: those of each present process, by rank.
        """
        work = self._work.pop(run, Work())
        if not work.steps:
            return None
        now = np.array(totals), np.array(self.of_workers or totals)
        before = self._reported.get(run, (0, 0))
        self._reported[run] = now
        of_processes, of_workers = (np.maximum(now[index] - before[index], 0) for index in (0, 1))
        if self.of_workers:  # the driver scores and saves for all of them, while they train
            seconds = of_workers + of_processes * np.isin(ACTIVITIES, ("scoring", "saving"))
        else:
            seconds = np.full((self._group.num_processes, len(ACTIVITIES)), np.nan)
            seconds[list(self._group.processes)] = of_processes
        speed: Speed = {"wall_seconds_per_update": float(of_processes.sum(axis=1).max()) / work.steps}
        for name, count in (("examples", work.examples), ("units", work.units)):
            if work.seconds > 0 and (count or name == "examples"):
                speed[f"{name}_per_second"] = count / work.seconds
        for activity, column in zip(ACTIVITIES, seconds.round(6).T, strict=True):
            speed[OF_PROCESSES + activity] = column.tolist()
        return speed
