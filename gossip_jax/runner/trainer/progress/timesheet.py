"""Measures where each process's time goes, and how fast a run trains, between two validations."""

import contextlib
import dataclasses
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


@dataclasses.dataclass
class SpeedMeter:
    """What a `Timesheet` needs to report the speed of one run.

    Attributes:
      work: what the run has trained on since its last report.
      process_totals: each process's `Timesheet.totals` at that report.
      worker_totals: the `Timesheet.of_workers` at that report, in an asynchronous run.
    """

    work: Work = dataclasses.field(default_factory=Work)
    process_totals: np.ndarray | float = 0.0
    worker_totals: np.ndarray | float = 0.0

    def add(self, work: Work) -> None:
        """Counts steps that the run has taken."""
        self.work = jax.tree.map(operator.add, self.work, work)


class Timesheet(Stopwatch):
    """The stopwatch of a process, whose phases are the `ACTIVITIES`. The runs of a group share it.

    A wait at a barrier counts as waiting for peers, in whichever activity it occurs.

    Attributes:
      of_workers: in an asynchronous run, each worker's `totals`, which are reported as a process's.
    """

    def __init__(self, processes: ProcessGroup):
        super().__init__(UNRECORDED)
        self._processes = processes
        self._waited = processes.seconds_waited
        self.of_workers: Sequence[Sequence[float]] | None = None

    @override
    def enter(self, phase: str) -> None:
        """Starts a phase, and counts the previous one's waits at barriers as waiting for peers."""
        previous_phase = self.phase
        waited_before = self._waited
        self._waited = self._processes.seconds_waited
        super().enter(phase)
        if previous_phase != UNRECORDED:
            self.move_to_peers(previous_phase, self._waited - waited_before)

    def move_to_peers(self, activity: str, seconds: float) -> None:
        """Counts some seconds of an activity as waiting for peers instead."""
        self.spent[activity] -= seconds
        self.spent[PEERS] += seconds

    def waiting_for_peers(self) -> contextlib.AbstractContextManager[None]:
        """Times an exchange. Within a single process, an exchange is computation."""
        return self.during(PEERS if self._processes.size > 1 else COMPUTING)

    def totals(self) -> list[float]:
        """Returns the seconds of each of the `ACTIVITIES` so far."""
        self.enter(self.phase)  # This adds the time of the current phase to `spent`.
        return [self.spent[activity] for activity in ACTIVITIES]

    def report(self, meter: SpeedMeter, totals: Sequence[Sequence[float]]) -> Speed | None:
        """Returns a run's speed since its last report, or None if it has taken no step since.

        Args:
          meter: the run's meter, which this resets.
          totals: the `totals` of each present process, by rank.
        """
        work = meter.work
        meter.work = Work()
        if not work.steps:
            return None
        process_totals = np.array(totals)
        worker_totals = np.array(self.of_workers or totals)
        process_seconds = np.maximum(process_totals - meter.process_totals, 0)
        worker_seconds = np.maximum(worker_totals - meter.worker_totals, 0)
        meter.process_totals = process_totals
        meter.worker_totals = worker_totals

        if self.of_workers:  # the main process scores and saves for all workers, while they train
            seconds = worker_seconds + process_seconds * np.isin(ACTIVITIES, ("scoring", "saving"))
        else:
            seconds = np.full((self._processes.num_processes, len(ACTIVITIES)), np.nan)
            seconds[list(self._processes.ids)] = process_seconds
        speed: Speed = {
            "wall_seconds_per_update": float(process_seconds.sum(axis=1).max()) / work.steps
        }
        if work.seconds > 0:
            speed["examples_per_second"] = work.examples / work.seconds
            if work.units:
                speed["units_per_second"] = work.units / work.seconds
        for activity, column in zip(ACTIVITIES, seconds.round(6).T, strict=True):
            speed[OF_PROCESSES + activity] = column.tolist()
        return speed
