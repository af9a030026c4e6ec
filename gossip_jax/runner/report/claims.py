"""The thesis's five claims and a question of our own, and what decides each.

A claim holds where each of its requirements does, and does not hold where one does not. Else, and
where a row that is needed has not been run at the thesis's length, or with one seed only, it is
undecided. Where the workers of a run differ by more than worker 0 does over the seeds, a requirement
on worker 0 is one on the mean worker as well.

The bounds of the thesis's claims are from before the first run had ended (30 November 2026); that of
our own question is from 1 December, before any run of a pairing. Six rules became stricter since:

- 1 December, after 11 runs of the thesis's length: intervals rest on our own seeds, and not on the
  noise that the thesis published, and the mean worker counts where workers differ more than seeds.
  Claim 4 on MNIST had held, and became undecided.
- 20 December, after 27 runs: intervals are wider, since more seeds are run where a claim is undecided.
  No verdict changed.
- 21 December, after 27 runs: where a seed between others is missing, which may have diverged, they do
  not decide. No verdict changed.
- 21 December, after 28 runs: intervals are wider again, since a claim is looked at after each run, and
  not with three and five seeds only. No verdict changed.
- 24 December, after 46 runs: runs of a row that happen to have equal figures count as if they varied
  like those of the row that varies most. No verdict changed.

Claim 5 was measured three times on 30 November: 10.2, 8.6 and, once two workers sent to each other at
the same time, 13.6.
"""

import dataclasses

from gossip_jax.runner.report.requirements import (
    Apart,
    Difference,
    Finding,
    Requirement,
    ShareOfBytes,
    SlowLink,
    Verdict,
    judge,
)
from gossip_jax.runner.report.summary import Results

CONFIDENCE = 0.95
"""That all intervals of a claim together hold their true values (Bonferroni)."""

LOOKS = 3
"""At a claim: it is judged anew with each further run, from two seeds to five, and might hold by chance
at one of those. Three looks make up for it, since each has most of its runs in common with the next:
`tests/test_claims.py` tries it."""


@dataclasses.dataclass(frozen=True)
class Claim:
    """A claim, on one dataset."""

    number: int
    dataset: str
    text: str
    requirements: tuple[Requirement, ...]


_ABOUT = 0.0025  # a quarter of a percentage point: what the project calls "about the same" on MNIST
_ABOUT_CIFAR10 = 0.01
_SMALL_PART = 0.10
_AT_LEAST_AS_GOOD = 0.0005
_NO_MATTER = 0.001


def _gossip_reaches_all_reduce(table: str, margin: float) -> tuple[Requirement, ...]:
    difference = {"EG-4-0.031": 1.0, "AR-4": -1.0}
    return (
        Difference("EG-4-0.031 − AR-4, rank-0", table, difference, -margin),
        Difference("EG-4-0.031 − AR-4, aggregate", table, difference, -margin, "aggregate_accuracy"),
        ShareOfBytes("bytes of EG-4-0.031 / bytes of AR-4", table, "EG-4-0.031", _SMALL_PART),
    )


def _elastic_against_gossiping(table: str) -> tuple[Requirement, ...]:
    low, high = {"EG-4-0.002": 1.0, "GS-4-0.002": -1.0}, {"EG-4-0.031": 1.0, "GS-4-0.031": -1.0}
    return (
        Difference(
            "EG − GS, mean of p = 1/32 and p = 1/512",
            table,
            {label: c / 2 for label, c in (low | high).items()},
            -_AT_LEAST_AS_GOOD,
        ),
        Difference(
            "(EG − GS at p = 1/512) − (EG − GS at p = 1/32)",
            table,
            low | {label: -c for label, c in high.items()},
            0.0,
        ),
    )


def _best_alpha(prefix: str, other: str) -> Requirement:
    rows = {f"{prefix}-0.50": 1.0, f"{prefix}-{other}": -1.0}
    return Difference(f"{prefix}: α = 0.5 − α = {other}", "mnist_alpha", rows, 0.0)


CLAIMS = (
    Claim(
        1,
        "MNIST",
        "Gossip reaches about the accuracy of All-reduce SGD at a small part of its communication.",
        _gossip_reaches_all_reduce("mnist_protocols", _ABOUT),
    ),
    Claim(
        1,
        "CIFAR-10",
        "Gossip reaches about the accuracy of All-reduce SGD at a small part of its communication.",
        _gossip_reaches_all_reduce("cifar10_protocols", _ABOUT_CIFAR10),
    ),
    Claim(
        2,
        "MNIST",
        "α near 0.5 is best; very low (0.05) or very high (0.95) values lose accuracy.",
        (
            _best_alpha("EG-4-0.0312", "0.05"),
            _best_alpha("EG-4-0.0312", "0.95"),
            _best_alpha("EG-4-0.0005", "0.05"),
            _best_alpha("EG-4-0.0005", "0.95"),
            _best_alpha("EG-8-0.0005", "0.05"),
        ),
    ),
    Claim(
        3,
        "MNIST",
        "Elastic Gossip is at least as good as Gossiping SGD, most clearly at low probabilities.",
        _elastic_against_gossiping("mnist_protocols"),
    ),
    Claim(
        3,
        "CIFAR-10",
        "Elastic Gossip is at least as good as Gossiping SGD, most clearly at low probabilities.",
        _elastic_against_gossiping("cifar10_protocols"),
    ),
    Claim(
        4,
        "MNIST",
        "Accuracy falls as p falls below about 1/8, and as W grows.",
        (
            Difference(
                "EG-4: p = 1/8 − p = 1/512",
                "mnist_protocols",
                {"EG-4-0.125": 1.0, "EG-4-0.002": -1.0},
                0.0,
            ),
            Difference(
                "EG at p = 1/32: W = 4 − W = 8",
                "mnist_protocols",
                {"EG-4-0.031": 1.0, "EG-8-0.031": -1.0},
                0.0,
            ),
        ),
    ),
    Claim(
        4,
        "CIFAR-10",
        "Accuracy falls as p falls below about 1/8. (The thesis has W = 4 only.)",
        (
            Difference(
                "EG-4: p = 1/8 − p = 1/512",
                "cifar10_protocols",
                {"EG-4-0.125": 1.0, "EG-4-0.002": -1.0},
                0.0,
            ),
        ),
    ),
    Claim(
        5,
        "MNIST",
        "The saving matters where the network is the bottleneck.",
        (
            SlowLink(
                "steps/s of EG-4-0.031 / steps/s of AR-4",
                "mnist_protocols",
                "EG-4-0.031",
                "AR-4",
            ),
        ),
    ),
    Claim(
        6,
        "MNIST",
        "A pairing differs from independent peers, at as many exchanges. (A question of our own.)",
        tuple(
            Apart(
                f"EG-4-{p}: pairing − independent peers",
                "mnist_pairing",
                {f"EG-4-{p}-pairing": 1.0, f"EG-4-{p}": -1.0},
                _NO_MATTER,
            )
            for p in ("0.031", "0.002")
        ),
    ),
)


def findings(claim: Claim, results: Results) -> list[Finding]:
    """What the runs say of each requirement of a claim."""
    asked: list[Requirement] = []
    for requirement in claim.requirements:
        asked.append(requirement)
        if isinstance(requirement, Difference) and (more := requirement.of_workers(results)):
            asked.append(more)
    confidence = 1 - (1 - CONFIDENCE) / (LOOKS * len(asked))
    return [judge(requirement, results, confidence) for requirement in asked]


def verdict(found: list[Finding]) -> Verdict:
    """Says what follows for the claim."""
    verdicts = {finding.verdict for finding in found}
    if Verdict.FAILS in verdicts:
        return Verdict.FAILS
    return Verdict.HOLDS if verdicts == {Verdict.HOLDS} else Verdict.UNDECIDED
