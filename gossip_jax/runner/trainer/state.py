"""The state of a run between two steps."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from gossip_jax.runner.trainer.options.exchange_state import ExchangeState
from gossip_jax.runner.trainer.options.shares import Shares
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.util.position import Position
from gossip_jax.schedules import traffic


class MeanReplica(NamedTuple):
    """The mean of the active workers, on the devices of this process's first worker or of all."""

    params: Any
    model_state: Any
    distance: float  # the consensus distance
    equals: tuple[int, ...] = ()  # the workers whose models are the same


class Scores(NamedTuple):
    """The scores of the present workers and their mean on one set of examples."""

    by_metric: dict[str, np.ndarray]  # each [W]
    counts: np.ndarray | None = None  # [W]: what each was averaged over, if their data differ
    of_mean: dict[str, float] | None = None


class EpochLoss(NamedTuple):
    """The training loss of the epoch that was trained last."""

    sums: tuple[str, ...] = ()  # of each of the W workers; as text, since JSON has no infinity
    steps: int = 0  # in these sums
    measurements: dict[str, tuple[str, ...]] | None = None  # like `sums`, by recorded name

    @property
    def mean(self) -> float:
        """The mean over workers and steps."""
        return self._mean(self.sums)

    @property
    def means(self) -> dict[str, float]:
        """Likewise for the measurements."""
        return {name: self._mean(sums) for name, sums in (self.measurements or {}).items()}

    def _mean(self, sums: tuple[str, ...]) -> float:
        return sum(map(float, sums)) / (self.steps or math.nan)


class Progress(NamedTuple):
    """The state of a run between two steps."""

    state: Any  # a stacked WorkerState, [W, ...]; None if workers on Ray have not sent theirs
    epoch: int  # the number of complete epochs
    traffic: traffic.Traffic
    seconds: float  # of training, without compilation and evaluation
    isolated: Mapping[int, int]  # isolated or lost workers, and the step from which they are
    metrics: EpochMetrics | None = None  # of the latest validation
    mean: MeanReplica | None = None  # of this state, if several processes have formed it
    offset: int = 0  # the steps trained since the last complete epoch
    scores: Scores | None = None  # of this state on the validation set
    loss: EpochLoss = EpochLoss()
    exchange: ExchangeState = None  # of --overlap
    shares: Shares | None = None  # of --balance
    before_end: "Progress | None" = None  # if the run's end has completed an exchange

    @property
    def resumable(self) -> "Progress":
        """The state from which further steps continue."""
        return self.before_end or self

    @property
    def position(self) -> Position:
        """How far the run has trained."""
        return Position(self.epoch, self.offset)

    @property
    def workers(self) -> list[int]:
        """The workers that are neither isolated nor lost."""
        return [worker for worker in range(len(self.traffic.bytes_sent)) if worker not in self.isolated]


class Epoch(NamedTuple):
    """A run's state and metrics after an epoch."""

    progress: Progress
    metrics: EpochMetrics | None  # None if the epoch was not validated
