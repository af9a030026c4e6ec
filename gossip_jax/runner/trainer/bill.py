"""Counts the bytes that a run sends between hosts outside its protocol."""

import dataclasses
import math

import jax

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.schedules.traffic import Traffic

MEAN_SHARE = 0.1
"""The share of the protocol's bytes up to which validations form the mean replica."""


@dataclasses.dataclass
class Bill:
    """The bytes of evaluations, of checkpoints and of workers that join. All processes count alike.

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

    def can_afford(self, size: float, protocol: Traffic) -> bool:
        """Returns whether so many more bytes stay within `MEAN_SHARE` of the protocol's."""
        return (self.total or 0.0) + size <= MEAN_SHARE * float(protocol.bytes_sent.sum())


def of_mean(
    state: WorkerState, num_workers: int, num_processes: int, are_params_equal: bool = False
) -> int:
    """Returns the bytes that all processes send to form the mean of states like one worker's `state`.

    The parameters take a ring all-reduce in float32 or wider, and the model states an all-gather.
    """
    wide = sum(
        math.prod(one.shape) * max(one.dtype.itemsize, 4) for one in jax.tree.leaves(state.params)
    )
    summed = 0 if are_params_equal else 2 * wide
    return (num_processes - 1) * (summed + num_workers * num_bytes(state.model_state))
