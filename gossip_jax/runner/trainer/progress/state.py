"""The state of a run between two steps, its workers' shares, and the bytes sent beside the protocol's.

A worker is *present* unless its process is lost, and *active* if it is not isolated either: excluded
from the run after it became non-finite.
"""

import bisect
import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
import numpy as np

from gossip_jax._training.training import WorkerState
from gossip_jax.exchange import _lattice, _lattice_mean
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.trainer.data.read_digests import Readings
from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.trainer.progress.exchange_state import ExchangeState
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from gossip_jax.runner.util.position import Position
from gossip_jax.schedules import traffic

_SHORTEST_PERIOD = 8  # the fewest steps in a period that serves as the full share
_RESOLUTION = 32  # the full share if the period is shorter


def full_share(config: Resolved) -> int:
    """Returns the share of the fastest worker: the steps of a period, unless that is too short."""
    return config["period"] if config["period"] >= _SHORTEST_PERIOD else _RESOLUTION


@dataclasses.dataclass(frozen=True)
class Shares:
    """The shares of all W workers, relative to the largest. They are the same in all processes.

    Attributes:
      history: pairs of a step, and the shares that hold after it.
      weigh_mean: whether they weight the mean replica. It is False only in a run that is resumed from
        an earlier release's checkpoint, and keeps the plain mean.
    """

    history: tuple[tuple[int, tuple[int, ...]], ...]
    weigh_mean: bool = True

    @classmethod
    def initial(cls, config: Resolved) -> Shares:
        """Returns the shares that `--shares` gives, or else equal shares."""
        shares = config.communication.shares or (full_share(config),) * config.training.workers
        return cls(history=((0, shares),))

    @property
    def latest(self) -> np.ndarray:
        """The shares after the last change: int [W]."""
        _, shares = self.history[-1]
        return np.array(shares)

    def changed(self, step: int, shares: Sequence[int]) -> Shares:
        """Returns a history with other shares after a step."""
        return dataclasses.replace(self, history=(*self.history, (step, tuple(shares))))

    def up_to(self, step: int) -> Shares:
        """Returns the history under which a run's first steps were taken."""
        num_changes = bisect.bisect_left(self.history, max(step, 1), key=lambda change: change[0])
        return dataclasses.replace(self, history=self.history[:num_changes])

    def weights(self, step: int) -> np.ndarray:
        """Returns float32 [W]: the weight of each replica after a step."""
        return self.up_to(step).latest.astype(np.float32)

    def own_steps(self, steps: np.ndarray) -> np.ndarray:
        """Returns int [n, W]: how many of the run's first `steps` each worker takes."""
        starts, shares, taken_before = self._table
        change = np.searchsorted(starts, steps, side="right") - 1
        return (
            taken_before[change]
            + _taken(steps, shares[change])
            - _taken(starts[change], shares[change])
        )

    @functools.cached_property
    def _table(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """For each change: its step, its shares, and each worker's own steps by then."""
        starts, shares = (np.array(column, np.int64) for column in zip(*self.history, strict=True))
        steps_between = _taken(starts[1:], shares[:-1]) - _taken(starts[:-1], shares[:-1])
        return starts, shares, np.cumsum([np.zeros_like(shares[0]), *steps_between], axis=0)


def _taken(steps: np.ndarray, shares: np.ndarray) -> np.ndarray:
    """Returns `steps [n] * shares [n, W] / largest share`, rounded up: all take the first step."""
    largest = shares.max(axis=1, keepdims=True)
    return (steps[:, None] * shares + largest - 1) // largest


class MeanReplica(NamedTuple):
    """The mean of the active workers, on the devices of this process's first worker or of all."""

    params: Any
    model_state: Any
    distance: float  # the consensus distance
    equals: tuple[int, ...] = ()  # the workers whose models are known to equal this one
    is_coded: bool = False  # whether the parameters were sent quantised, and so are an estimate


class Scores(NamedTuple):
    """The scores of the present workers and their mean on one set of examples."""

    by_metric: dict[str, np.ndarray]  # each [W]
    counts: np.ndarray | None = None  # [W]: what each was averaged over, if their data differ
    of_mean: dict[str, float] | None = None
    timesheets: Sequence[list[float]] = ()  # each process's `Timesheet.totals`, which travel with them


class WorkerLoss(NamedTuple):
    """A worker's loss on its own batches since the last validation."""

    total: str = "0"  # as text, since JSON has no infinity
    steps: str = "0"
    largest: str = "0"

    def mean_and_largest(self) -> tuple[float, float]:
        """Returns the mean and the largest loss of a step; NaN if the worker took none."""
        total, steps, largest = map(float, self)
        return (total / steps, largest) if steps else (math.nan, math.nan)


class EpochLoss(NamedTuple):
    """The training loss of the epoch that was trained last."""

    sums: tuple[str, ...] = ()  # of each of the W workers; as text, since JSON has no infinity
    steps: int = 0  # in these sums
    measurements: dict[str, tuple[str, ...]] | None = None  # like `sums`, by recorded name
    of_workers: tuple[WorkerLoss, ...] = ()  # of all W; also over earlier epochs without a validation

    @property
    def mean(self) -> float:
        """The mean over workers and steps."""
        return self._mean(self.sums)

    @property
    def means(self) -> dict[str, float]:
        """The mean of each measurement over workers and steps."""
        return {name: self._mean(sums) for name, sums in (self.measurements or {}).items()}

    def _mean(self, sums: tuple[str, ...]) -> float:
        return sum(map(float, sums)) / (self.steps or math.nan)


class Progress(NamedTuple):
    """The state of a run between two steps."""

    state: Any  # a stacked WorkerState, [W, ...]; None if workers on Ray have not sent theirs
    epoch: int  # the number of complete epochs
    traffic: traffic.Traffic
    seconds: float  # of training, without compilation and evaluation
    isolated: Mapping[int, int]  # maps each isolated or lost worker to the first step without it
    metrics: EpochMetrics | None = None  # of the latest validation
    mean: MeanReplica | None = None  # of this state; held at the run's end, or with several processes
    offset: int = 0  # the steps trained since the last complete epoch
    scores: Scores | None = None  # of this state on the validation set
    loss: EpochLoss = EpochLoss()
    exchange: ExchangeState = None  # the pending exchange of --overlap
    shares: Shares | None = None  # of --balance
    before_end: Progress | None = None
    """If the run's end completed a pending exchange, the state before that. Training resumes there."""
    diverged: bool = False
    """Whether an active worker held NaN or infinity at the last pause; see `--on-nan continue`."""
    readings: Readings = MappingProxyType({})
    """The digests of what each worker has read from a user's source or stream."""
    examples: int | None = 0
    """The examples that all workers have trained on. None if an earlier release began the run."""
    units: float | None = 0.0
    """The sum of the task's `count` over those examples. None if an earlier release began the run."""

    @property
    def resumable(self) -> Progress:
        """The state from which training continues."""
        return self.before_end or self

    @property
    def position(self) -> Position:
        """How far the run has trained."""
        return Position(self.epoch, self.offset)

    @property
    def workers(self) -> list[int]:
        """The workers that are neither isolated nor lost."""
        return [worker for worker in range(len(self.traffic.bytes_sent)) if worker not in self.isolated]


def common[T](values: Iterable[T]) -> T:
    """Returns the value that all runs of a group have, given that of each run."""
    first, *others = values
    assert all(other == first for other in others), "the runs of a group differ"
    return first


def position_of(runs: Iterable[Progress]) -> Position:
    """Returns how far a group has trained. Its runs take each step together."""
    return common(progress.position for progress in runs)


class Epoch(NamedTuple):
    """A run's state and metrics after an epoch, or at a pause within one."""

    progress: Progress
    metrics: EpochMetrics | None  # None if the epoch was not validated


MEAN_SHARE = 0.1
"""The fraction of the protocol's bytes up to which validations form the mean replica."""


@dataclasses.dataclass
class OtherBytes:
    """The bytes of evaluations, of checkpoints and of workers that join. It is equal in all processes.

    Attributes:
      num_workers: W, with the lost workers.
      total: the bytes of all processes since the run began; None if it has always been on one host.
    """

    num_workers: int
    total: float | None

    @property
    def per_worker(self) -> float | None:
        """The mean over workers."""
        return None if self.total is None else self.total / self.num_workers

    def add(self, size: float) -> None:
        """Counts bytes that were sent."""
        self.total = (self.total or 0.0) + size

    def can_afford(self, size: float, protocol: traffic.Traffic) -> bool:
        """Returns whether `size` more bytes stay within `MEAN_SHARE` of the protocol's."""
        return (self.total or 0.0) + size <= MEAN_SHARE * float(protocol.bytes_sent.sum())


def bytes_of_mean(
    state: WorkerState, num_workers: int, num_processes: int, is_coded: bool = False
) -> int:
    """Returns the bytes that all processes send to form the mean of states like one worker's `state`.

    The parameters take a ring all-reduce, in float32 or wider. If `is_coded`, those that can be
    quantised are sent that way. The model states take an all-gather.
    """

    def reduced_bytes(leaf: jax.ShapeDtypeStruct) -> int:
        if is_coded and _lattice.is_coded(leaf):
            return _lattice_mean.num_bytes(leaf)
        return leaf.size * max(leaf.dtype.itemsize, 4)

    all_reduce = 2 * sum(reduced_bytes(leaf) for leaf in jax.tree.leaves(state.params))
    all_gather = num_workers * num_bytes(state.model_state)
    return (num_processes - 1) * (all_reduce + all_gather)
