"""What the runs of a group share. A single run is a group of one.

Code that acts for a whole group takes the `Engine`. It holds no seed, learning rate, p or folder, so
that code cannot use one run's value for all runs.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from jaxtyping import PyTree

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.trainer.devices import capacity
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.trainer.devices.resident import Resident
from gossip_jax.runner.trainer.programs.program import Program
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.progress.timesheet import Timesheet
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.position import Position

_LARGE_STATE = 2**29  # From this many bytes of state in a process, a run counts as large.


class SharedSettings(NamedTuple):
    """The settings that are read on behalf of a whole group. `RunGroup` checks that its runs agree.

    Each field has the value of the setting or of the property of `Resolved` with that name.
    """

    num_workers: int  # W, including the lost workers
    epochs: int
    steps: int | None
    eval_every: int | None
    validate_every: int
    local_batch: int
    accumulate: int
    steps_per_launch: int | Literal["auto"]
    devices_per_worker: int
    task: str | None
    metric: Metric  # the task's main metric
    needs_schedule: bool  # whether the protocol selects peers
    is_controlled: bool  # whether a controller sets p or α
    control_every: int
    skips_steps: bool  # whether --drop-rate or --pace makes healthy workers skip steps
    has_separate_exchanges: bool  # whether exchanges run in a program of their own, outside the steps
    overlap: int
    balance: bool
    participation: float
    share_statistics: bool
    averages_statistics: bool  # whether the mean replica has the mean model state, or the first one
    checkpoint_every: int | None
    checkpoint_seconds: float | None

    @classmethod
    def of(cls, config: Resolved) -> SharedSettings:
        """Selects them from the settings of a run."""
        training = config.training
        communication = config.communication
        return cls(
            num_workers=training.workers,
            epochs=training.epochs,
            steps=training.steps,
            eval_every=training.eval_every,
            validate_every=training.validate_every,
            local_batch=training.local_batch,
            accumulate=training.accumulate,
            steps_per_launch=training.steps_per_launch,
            devices_per_worker=training.devices_per_worker,
            task=config.data.task,
            metric=config.task.metric,
            needs_schedule=config.spec.needs_schedule,
            is_controlled=config.is_controlled,
            control_every=communication.control_every,
            skips_steps=config.skips_steps,
            has_separate_exchanges=config.has_separate_exchanges,
            overlap=communication.overlap,
            balance=communication.balance,
            participation=communication.participation,
            share_statistics=bool(communication.share_statistics),
            averages_statistics=config.averages_statistics,
            checkpoint_every=config.output.checkpoint_every,
            checkpoint_seconds=config.output.checkpoint_seconds,
        )


class Engine(NamedTuple):
    """The program, the processes, the length and the memory that the runs of a group share.

    With `--steps`, an epoch is the interval between two evaluations.
    """

    settings: SharedSettings
    program: Program
    processes: ProcessGroup
    workers: tuple[int, ...]
    """The present workers: all W, unless processes were lost. State and scores have a row for
    each, in this order; rounds, traffic and `Progress.isolated` cover all W."""
    updates_per_epoch: int
    num_steps: int
    train: PyTree  # the training set, before a run divides it among its workers
    batch: PyTree  # the shapes of one worker's first batch
    is_in_memory: bool  # whether the training set consists of arrays, unlike a source or a stream
    is_streamed: bool
    per_worker_keys: frozenset[str]  # the paths of the random keys that differ between workers' states
    sums: PyTree  # the shapes of the result of a task's `score`
    host: capacity.Host
    local_bytes: int  # the size of one run's states in this process
    resident: Resident  # the examples that are on the devices
    timesheet: Timesheet
    runs_at_once: int = 1  # the size of the group

    @property
    def are_all_there(self) -> bool:
        """Whether no worker was lost."""
        return len(self.workers) == self.settings.num_workers

    @property
    def local_workers(self) -> tuple[int, ...]:
        """The workers of this process."""
        counts = self.processes.worker_counts(len(self.workers))
        rank = self.processes.rank
        start = sum(counts[:rank])
        return self.workers[start : start + counts[rank]]

    def rank_of(self, worker: int) -> int:
        """Returns the rank of the process that holds a present worker."""
        ends = np.cumsum(self.processes.worker_counts(len(self.workers)))
        return int(np.searchsorted(ends, self.workers.index(worker), side="right"))

    def rows(self, workers: Sequence[int]) -> list[int]:
        """Returns the rows of these workers in stacked values."""
        row_of = {worker: row for row, worker in enumerate(self.workers)}
        return [row_of[worker] for worker in workers]

    @property
    def worker_state(self) -> WorkerState:
        """The shapes and dtypes of one worker's state."""
        return self.program.worker_state

    @property
    def is_large(self) -> bool:
        """Whether the workers' states take a large part of this process's memory."""
        return self.local_bytes >= _LARGE_STATE

    def trim(self, temporary: int = 0) -> None:
        """Releases a large run's freed memory, which buffers of other sizes would fail to reuse.

        The `temporary` bytes count toward the run's size.
        """
        if self.local_bytes + temporary >= _LARGE_STATE:
            memory.trim()

    def steps_after(self, epoch: int) -> int:
        """Returns the number of steps done after an epoch."""
        steps = epoch * self.updates_per_epoch
        if self.settings.steps:
            return min(steps, self.settings.steps)
        return steps

    def steps_done(self, position: Position | Progress) -> int:
        """Returns the number of steps that a run has taken: in whole epochs, and `offset` more."""
        return self.steps_after(position.epoch) + position.offset

    def is_validated(self, epoch: int) -> bool:
        """Returns whether the runs are validated after an epoch."""
        return epoch % self.settings.validate_every == 0 or epoch == self.settings.epochs
