"""Kinds of requirements on rows of a table, and how their runs decide them."""

import dataclasses
import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from experiments.links import records as link_records
from experiments.links.records import LinkRecord
from gossip_jax.runner.report.intervals import Interval, contrast
from gossip_jax.runner.report.summary import Results, RowRuns
from gossip_jax.runner.tasks.images.classification import ACCURACY

_RANK0, _WORKERS = "rank0_accuracy", "worker_accuracy"


class Verdict(enum.Enum):
    """What becomes of a requirement, and of a claim."""

    HOLDS = "holds"
    FAILS = "does not hold"
    UNDECIDED = "undecided"


class Finding(NamedTuple):
    """What the runs say of a requirement, in words."""

    text: str
    asked: str
    found: str
    interval: str
    basis: str  # what the interval rests on
    verdict: Verdict


class Evidence(NamedTuple):
    """What a requirement is decided by."""

    runs: dict[str, RowRuns]  # of the rows that are needed, by their label
    links: Sequence[LinkRecord]  # what was measured over slow links
    confidence: float  # of the interval


Decision = tuple[str, str, str, Verdict]
"""What is found, its interval, what that rests on, and the verdict."""


@dataclass(frozen=True)
class Requirement:
    """Something asked of rows of one table."""

    text: str  # what is compared
    table: str  # the table's name

    @property
    def labels(self) -> tuple[str, ...]:
        """The rows that are needed, at the thesis's length."""
        raise NotImplementedError

    @property
    def asked(self) -> str:
        """The bound, in words."""
        raise NotImplementedError

    def decide(self, evidence: Evidence) -> Decision:
        """What is found, its interval, what that rests on, and the verdict."""
        raise NotImplementedError


@dataclass(frozen=True)
class Difference(Requirement):
    """`Σ c · accuracy > bound`: by an interval wholly above the bound, or wholly below."""

    weights: dict[str, float]  # label -> c
    bound: float
    figure: str = _RANK0

    def of_workers(self, results: Results) -> "Difference | None":
        """The same of the mean over workers, where worker 0 stands for them too little.

        That is where the workers of a run differ by more than worker 0 does over the seeds.
        """
        runs = [results.full(self.table, label) for label in self.labels]
        found = [of_row for of_row in runs if of_row is not None and len(of_row.records) > 1]
        if self.figure != _RANK0 or len(found) < len(runs):
            return None
        over_seeds = np.mean([of_row.figures(_RANK0).var(ddof=1) for of_row in found])
        several = [workers for workers in (r.figures(_WORKERS) for r in found) if workers.shape[1] > 1]
        if not several or np.mean([w.var(axis=1, ddof=1).mean() for w in several]) <= over_seeds:
            return None
        return dataclasses.replace(self, text=f"{self.text}, mean worker", figure=_WORKERS)

    @property
    def labels(self) -> tuple[str, ...]:
        """The rows that it weighs are needed."""
        return tuple(self.weights)

    @property
    def asked(self) -> str:
        """The sum is to lie above the bound."""
        return f"> {ACCURACY.difference(self.bound)} points"

    def decide(self, evidence: Evidence) -> Decision:
        """The interval over seeds decides; where one between them is missing, they do not."""
        for label, runs in evidence.runs.items():
            if runs.missing:
                which = ", ".join(map(str, runs.missing))
                return "", "", f"not run in full: {label} seed {which}", Verdict.UNDECIDED
        figures = {label: runs.figures(self.figure) for label, runs in evidence.runs.items()}
        # Of each run one figure: where there is one of each worker, their mean.
        terms = [
            (c, figures[label].reshape(len(figures[label]), -1).mean(axis=1))
            for label, c in self.weights.items()
        ]
        interval = contrast(terms, evidence.confidence)
        between = ""
        if math.isfinite(interval.low):
            between = f"{ACCURACY.difference(interval.low)} to {ACCURACY.difference(interval.high)}"
        found = ACCURACY.difference(interval.estimate)
        return found, between, interval.basis, self._verdict(interval)

    def _verdict(self, interval: Interval) -> Verdict:
        if interval.low > self.bound:
            return Verdict.HOLDS
        return Verdict.FAILS if interval.high < self.bound else Verdict.UNDECIDED


@dataclass(frozen=True)
class Apart(Difference):
    """`Σ c · accuracy ≠ 0`: by an interval without 0; not so, by one with 0 and within the bound."""

    @property
    def asked(self) -> str:
        """The sum is not to be 0; beside it, what would be no difference to care about."""
        return f"≠ 0 (± {ACCURACY.in_report(self.bound)} points)"

    def _verdict(self, interval: Interval) -> Verdict:
        if interval.low > 0 or interval.high < 0:
            return Verdict.HOLDS
        within = -self.bound < interval.low and interval.high < self.bound
        return Verdict.FAILS if within else Verdict.UNDECIDED


@dataclass(frozen=True)
class ShareOfBytes(Requirement):
    """A row sends at most such a share of All-reduce's bytes. They are counted: no chance is in it."""

    row: str
    at_most: float

    @property
    def labels(self) -> tuple[str, ...]:
        """The one row is needed."""
        return (self.row,)

    @property
    def asked(self) -> str:
        """The share is to be no larger."""
        return f"≤ {self.at_most:.0%}"

    def decide(self, evidence: Evidence) -> Decision:
        """The bytes that were counted decide."""
        share = float(evidence.runs[self.row].figures("share_of_all_reduce_bytes").mean())
        verdict = Verdict.HOLDS if share <= self.at_most else Verdict.FAILS
        return f"{share:.1%}", "", "counted", verdict


@dataclass(frozen=True)
class SlowLink(Requirement):
    """Ten times All-reduce's updates a second, or more, where a link carries 100 Mbit/s."""

    gossip: str
    all_reduce: str

    @property
    def labels(self) -> tuple[str, ...]:
        """Both rows are needed."""
        return self.gossip, self.all_reduce

    @property
    def asked(self) -> str:
        """So many times the updates are asked for."""
        return f"≥ {_TIMES}, measured at 100 Mbit/s"

    def decide(self, evidence: Evidence) -> Decision:
        """What was measured over a slow link decides."""
        measured = [_over_a_slow_link(evidence.runs[label], evidence.links) for label in self.labels]
        if None in measured:
            return "", "", "not measured", Verdict.UNDECIDED
        gossip, all_reduce = (record.updates_per_second for record in measured if record)
        verdict = Verdict.HOLDS if gossip >= _TIMES * all_reduce else Verdict.FAILS
        found = f"{gossip / all_reduce:.1f} ({gossip:.3g} / {all_reduce:.3g})"
        return found, "", "one run of each", verdict


_TIMES = 10


def _over_a_slow_link(runs: RowRuns, links: Sequence[LinkRecord]) -> LinkRecord | None:
    """The measurement of a row's settings over links of 100 Mbit/s, with workers of equal speed."""
    row = link_records.settings(runs.row.config.checked(), "100mbit", accuracy=0, straggler=1)
    for free in ("accuracy", "seed", "validation_examples"):
        del row[free]
    return next((link for link in links if row.items() <= link.settings.items()), None)


def judge(requirement: Requirement, results: Results, confidence: float) -> Finding:
    """What the runs at the thesis's length say of a requirement."""
    rows = {label: results.full(requirement.table, label) for label in requirement.labels}
    runs = {label: found for label, found in rows.items() if found is not None}
    missing = [label for label in rows if label not in runs]
    if missing:
        found = "", "", f"not run in full: {', '.join(missing)}", Verdict.UNDECIDED
    else:
        found = requirement.decide(Evidence(runs, results.links, confidence))
    return Finding(requirement.text, requirement.asked, *found)
