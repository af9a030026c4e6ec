"""The kinds of comparison that a hypothesis can require, and how runs decide them."""

import abc
import dataclasses
import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from experiments.links import records as link_records
from experiments.links.records import LinkRecord
from experiments.thesis.intervals import Interval, contrast
from gossip_jax.runner.config import resolve
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.tasks.images.classification import ACCURACY

_WORKER0, _WORKERS = "rank0_accuracy", "worker_accuracy"
SPEED_UP = 10


class Verdict(enum.Enum):
    """The outcome of a requirement, or of a hypothesis."""

    HOLDS = "holds"
    FAILS = "does not hold"
    UNDECIDED = "undecided"  # it was run, and the interval includes the bound
    NOT_RUN = "not run"


class Finding(NamedTuple):
    """The outcome of a requirement, as a line of the report."""

    verdict: Verdict
    basis: str  # the number of seeds, or the runs that are missing
    found: str = ""
    interval: str = ""
    text: str = ""
    required: str = ""


class Evidence(NamedTuple):
    """The records of the tables, and the measurements over slow links."""

    results: Results
    links: Sequence[LinkRecord]

    @classmethod
    def of(cls, results: Results) -> Evidence:
        """Adds the measurements over slow links that the same folder holds."""
        return cls(results, link_records.read_all(results.directory))

    def table(self, name: str) -> Table | None:
        """Returns the table of this name, or None. It comes before the copies of earlier versions."""
        return next((one for one in self.results.tables if one.name == name), None)

    def full(self, table_name: str, label: str) -> RowRuns | None:
        """Returns a row's runs at the thesis's length, or None."""
        table = self.table(table_name)
        rows = [row for row in table.rows if row.label == label] if table else []
        found = self.results.runs(table, rows[0]) if table and rows else []
        return next((runs for runs in found if runs.is_full), None)


@dataclass(frozen=True)
class Requirement(abc.ABC):
    """A comparison of rows of one table."""

    text: str
    table: str  # its name

    @property
    @abc.abstractmethod
    def labels(self) -> tuple[str, ...]:
        """The rows that it needs."""

    @property
    @abc.abstractmethod
    def required(self) -> str:
        """The bound, in words."""

    def judge(self, evidence: Evidence, confidence: float) -> Finding:
        """Decides it by the runs at the thesis's length."""
        runs = {label: found for label in self.labels if (found := evidence.full(self.table, label))}
        if missing := [label for label in self.labels if label not in runs]:
            finding = Finding(Verdict.NOT_RUN, f"no full-length run of {', '.join(missing)}")
        else:
            finding = self._decide(runs, evidence.links, confidence)
        return finding._replace(text=self.text, required=self.required)

    @abc.abstractmethod
    def _decide(
        self, runs: dict[str, RowRuns], links: Sequence[LinkRecord], confidence: float
    ) -> Finding: ...


@dataclass(frozen=True)
class Difference(Requirement):
    """`Σ c · accuracy > bound`. It is decided if the interval lies wholly on one side of the bound."""

    weights: dict[str, float]  # c, by label
    bound: float
    score: str = _WORKER0

    @property
    def labels(self) -> tuple[str, ...]:
        """The rows that have a weight."""
        return tuple(self.weights)

    @property
    def required(self) -> str:
        """The lower bound."""
        return f"> {ACCURACY.difference(self.bound)} points"

    def of_mean_worker(self, evidence: Evidence) -> Difference | None:
        """Returns the same requirement on the mean over workers, if worker 0 is not representative.

        That is so if the workers of a run vary more than worker 0 does over the seeds.
        """
        rows = [evidence.full(self.table, label) for label in self.labels]
        found = [runs for runs in rows if runs is not None and len(runs.records) > 1]
        if self.score != _WORKER0 or len(found) < len(rows):
            return None
        over_seeds = np.mean([runs.values(_WORKER0).var(ddof=1) for runs in found])
        workers = [one for runs in found if (one := runs.values(_WORKERS)).shape[1] > 1]
        if not workers or np.mean([one.var(axis=1, ddof=1).mean() for one in workers]) <= over_seeds:
            return None
        return dataclasses.replace(self, text=f"{self.text}, mean worker", score=_WORKERS)

    def _decide(
        self, runs: dict[str, RowRuns], links: Sequence[LinkRecord], confidence: float
    ) -> Finding:
        for label, row in runs.items():
            if row.diverged_seeds:
                seeds = ", ".join(map(str, row.diverged_seeds))
                return Finding(Verdict.UNDECIDED, f"diverged: {label} seed {seeds}")
            if row.missing_seeds:  # they may have diverged, which would bias the others
                seeds = ", ".join(map(str, row.missing_seeds))
                return Finding(Verdict.UNDECIDED, f"missing: {label} seed {seeds}")
        scores = {label: row.values(self.score) for label, row in runs.items()}
        by_run = {label: one.reshape(len(one), -1).mean(axis=1) for label, one in scores.items()}
        interval = contrast([(c, by_run[label]) for label, c in self.weights.items()], confidence)
        between = " to ".join(map(ACCURACY.difference, (interval.low, interval.high)))
        found = ACCURACY.difference(interval.estimate)
        return Finding(
            self._verdict(interval), interval.basis, found, between * math.isfinite(interval.low)
        )

    def _verdict(self, interval: Interval) -> Verdict:
        if interval.low > self.bound:
            return Verdict.HOLDS
        return Verdict.FAILS if interval.high < self.bound else Verdict.UNDECIDED


@dataclass(frozen=True)
class NonZero(Difference):
    """`Σ c · accuracy ≠ 0`. It holds if the interval excludes 0, and fails if it is within ±bound."""

    @property
    def required(self) -> str:
        """The margin within which a difference does not matter."""
        return f"≠ 0 (± {ACCURACY.in_report(self.bound)} points)"

    def _verdict(self, interval: Interval) -> Verdict:
        if interval.low > 0 or interval.high < 0:
            return Verdict.HOLDS
        is_within = -self.bound < interval.low and interval.high < self.bound
        return Verdict.FAILS if is_within else Verdict.UNDECIDED


@dataclass(frozen=True)
class ShareOfBytes(Requirement):
    """A row sends at most a given share of All-reduce's bytes. These are counted, not estimated."""

    row: str
    at_most: float

    @property
    def labels(self) -> tuple[str, ...]:
        """The one row."""
        return (self.row,)

    @property
    def required(self) -> str:
        """The upper bound."""
        return f"≤ {self.at_most:.0%}"

    def _decide(
        self, runs: dict[str, RowRuns], links: Sequence[LinkRecord], confidence: float
    ) -> Finding:
        share = float(runs[self.row].values("share_of_all_reduce_bytes").mean())
        return Finding(
            Verdict.HOLDS if share <= self.at_most else Verdict.FAILS, "counted", f"{share:.1%}"
        )


@dataclass(frozen=True)
class SlowLink(Requirement):
    """At 100 Mbit/s, gossip makes at least ten times as many steps a second as All-reduce."""

    gossip: str
    all_reduce: str

    @property
    def labels(self) -> tuple[str, ...]:
        """Both rows."""
        return self.gossip, self.all_reduce

    @property
    def required(self) -> str:
        """The speed-up."""
        return f"≥ {SPEED_UP}, measured at 100 Mbit/s"

    def _decide(
        self, runs: dict[str, RowRuns], links: Sequence[LinkRecord], confidence: float
    ) -> Finding:
        rates = [_over_slow_link(runs[label], links) for label in self.labels]
        if not all(rates):
            return Finding(Verdict.NOT_RUN, "not measured")
        logs = [np.log([*by_seed.values()]) for by_seed in rates]
        interval = contrast(zip((1.0, -1.0), logs, strict=True), confidence)
        low, high = np.exp([interval.low, interval.high])
        gossip, all_reduce = (np.exp(one.mean()) for one in logs)
        found = f"{gossip / all_reduce:.1f} ({gossip:.3g} / {all_reduce:.3g})"
        if any(max(by_seed) - min(by_seed) >= len(by_seed) for by_seed in rates):
            return Finding(Verdict.UNDECIDED, "a seed is missing", found)
        if low >= SPEED_UP:
            verdict = Verdict.HOLDS
        else:
            verdict = Verdict.FAILS if high < SPEED_UP else Verdict.UNDECIDED
        return Finding(verdict, interval.basis, found, f"{low:.1f} to {high:.1f}" * math.isfinite(high))


def _over_slow_link(runs: RowRuns, links: Sequence[LinkRecord]) -> dict[int, float]:
    """Returns a row's steps a second by seed, at 100 Mbit/s and with workers of equal speed."""
    row = link_records.settings(resolve(runs.config), "100mbit", accuracy=0, straggler=1)
    for free in ("accuracy", "seed", "validation_examples"):
        del row[free]
    matching = (link for link in links if row.items() <= link.settings.items())
    return {link.settings["seed"]: link.updates_per_second for link in matching}
