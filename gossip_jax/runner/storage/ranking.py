"""Ranks a run's validations, for `export --best` and for the checkpoint that is kept for it."""

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from gossip_jax.runner.storage.parts import began_at
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.util.position import Position

HeldOut = frozenset[str]
"""The checksums of the data of the machines that took part in a validation."""


@dataclasses.dataclass(frozen=True)
class Ranking:
    """Compares validations on the same held-out data, by the mean replica, which is what is exported.

    Attributes:
      metrics: one entry for each validation.
      provenance: one entry for the start and for each resumption.
      metric: the one that decides.
    """

    metrics: Sequence[EpochMetrics]
    provenance: Sequence[Mapping[str, Any]]
    metric: Metric

    def best(self, epochs: Iterable[int], held_out: HeldOut | None = None) -> int | None:
        """Returns the first of the best of some epochs; None if none has a score.

        Only those compete that were validated on `held_out`; by default, on what the latest was.
        """
        by_epoch = {one.epoch: one for one in self.metrics}
        if not (epochs := [epoch for epoch in epochs if epoch in by_epoch]):
            return None
        held_out = held_out or self.held_out(max(epochs))
        rivals = [by_epoch[epoch] for epoch in epochs if self.held_out(epoch) == held_out]
        winner = self._first_best(filter(self.has_mean, rivals), "aggregate")
        # The workers' scores stand in for a missing one of the mean, unless each has its own data.
        if winner is None or len(held_out) <= 1:
            rivals = [one for one in rivals if one is winner or not self.has_mean(one)]
            winner = self._first_best(rivals, "mean")
        return None if winner is None else winner.epoch

    def worth_keeping(self, epochs: Sequence[int]) -> set[int]:
        """Returns the best epoch, and the one that would be if absent machines came back."""
        fullest = max(map(self.held_out, reversed(epochs)), key=len, default=None)
        return {epoch for epoch in (self.best(epochs), self.best(epochs, fullest)) if epoch is not None}

    def has_mean(self, metrics: EpochMetrics) -> bool:
        """Returns whether a validation scored the mean replica. Across hosts, not all do."""
        return not metrics.mean_age and f"validation_{self.metric.name}_aggregate" in metrics.scores

    def held_out(self, epoch: int) -> HeldOut:
        """Returns what an epoch was validated on; nothing if all machines have the same data."""
        earlier = (data for began, data in reversed(self._starts) if began < Position(epoch))
        return next(earlier, frozenset())

    @functools.cached_property
    def _starts(self) -> list[tuple[Position, HeldOut]]:
        starts = [(began_at(start), _checksums(start)) for start in self.provenance]
        return starts if len({checksum for _, data in starts for checksum in data}) > 1 else []

    def _first_best(self, rivals: Iterable[EpochMetrics], of: str) -> EpochMetrics | None:
        key = f"validation_{self.metric.name}_{of}"
        return self.metric.best(
            rivals, key=lambda one: self.metric.or_worst(one.scores[key]), default=None
        )


def _checksums(start: Mapping[str, Any]) -> HeldOut:
    return frozenset(start.get("data", {}).get("by_worker", {}).values())
