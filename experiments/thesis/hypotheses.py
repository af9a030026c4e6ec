"""The hypotheses that the report tests: the thesis's five claims, and a question of our own.

The bounds were fixed before the runs. `history.md` lists every later change of the rules.
"""

import dataclasses
from collections.abc import Sequence

from experiments.thesis.requirements import (
    Difference,
    Evidence,
    Finding,
    NonZero,
    Requirement,
    ShareOfBytes,
    SlowLink,
    Verdict,
)

CONFIDENCE = 0.95
"""The joint confidence of all intervals of a hypothesis (Bonferroni)."""

LOOKS = 3
"""The correction for judging a hypothesis again after each run, from two seeds to five.

Three looks suffice because successive ones share most of their runs; a test simulates it.
"""


@dataclasses.dataclass(frozen=True)
class Hypothesis:
    """A hypothesis about one dataset."""

    number: int
    dataset: str
    text: str
    requirements: tuple[Requirement, ...]
    effect: str = ""
    """A sentence with a field for the measured value of each requirement, in their order."""


_ABOUT = 0.0025  # "about the same accuracy" on MNIST: a quarter of a percentage point
_ABOUT_CIFAR10 = 0.01
_SMALL_SHARE = 0.10
_AT_LEAST_AS_GOOD = 0.0005
_NEGLIGIBLE = 0.001

_AGAINST_ALL_REDUCE = (
    "Elastic Gossip differs from All-reduce by {} for worker 0, and by {} for the mean replica."
)
_AGAINST_GOSSIPING = (
    "Elastic Gossip's lead over Gossiping SGD is {}, and changes by {} from p = 1/32 to p = 1/512."
)


def _gossip_reaches_all_reduce(table: str, margin: float) -> tuple[Requirement, ...]:
    difference = {"EG-4-0.031": 1.0, "AR-4": -1.0}
    return (
        Difference("EG-4-0.031 − AR-4, worker 0", table, difference, -margin),
        Difference("EG-4-0.031 − AR-4, mean replica", table, difference, -margin, "aggregate_accuracy"),
        ShareOfBytes("bytes of EG-4-0.031 / bytes of AR-4", table, "EG-4-0.031", _SMALL_SHARE),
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


HYPOTHESES = (
    Hypothesis(
        1,
        "MNIST",
        "Gossip reaches about the accuracy of All-reduce SGD with a small share of its communication.",
        _gossip_reaches_all_reduce("mnist_protocols", _ABOUT),
        _AGAINST_ALL_REDUCE,
    ),
    Hypothesis(
        1,
        "CIFAR-10",
        "Gossip reaches about the accuracy of All-reduce SGD with a small share of its communication.",
        _gossip_reaches_all_reduce("cifar10_protocols", _ABOUT_CIFAR10),
        _AGAINST_ALL_REDUCE,
    ),
    Hypothesis(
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
        "With four workers, the leads of α = 0.5 over 0.05 and 0.95 are {} and {} at p = 1/32, and {} "
        "and {} at p = 1/2048.",
    ),
    Hypothesis(
        3,
        "MNIST",
        "Elastic Gossip is at least as good as Gossiping SGD, most clearly at low probabilities.",
        _elastic_against_gossiping("mnist_protocols"),
        _AGAINST_GOSSIPING,
    ),
    Hypothesis(
        3,
        "CIFAR-10",
        "Elastic Gossip is at least as good as Gossiping SGD, most clearly at low probabilities.",
        _elastic_against_gossiping("cifar10_protocols"),
        _AGAINST_GOSSIPING,
    ),
    Hypothesis(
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
        "The lead of p = 1/8 over p = 1/512 is {}, and that of four workers over eight is {}.",
    ),
    Hypothesis(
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
        "The lead of p = 1/8 over p = 1/512 is {}.",
    ),
    Hypothesis(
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
    Hypothesis(
        6,
        "MNIST",
        "A pairing differs from independent peers, at equal traffic. (A question of our own.)",
        tuple(
            NonZero(
                f"EG-4-{p}: pairing − independent peers",
                "mnist_pairing",
                {f"EG-4-{p}-pairing": 1.0, f"EG-4-{p}": -1.0},
                _NEGLIGIBLE,
            )
            for p in ("0.031", "0.002")
        ),
        "A pairing changes the accuracy by {} at p = 1/32, and by {} at p = 1/512.",
    ),
)


def findings(hypothesis: Hypothesis, evidence: Evidence) -> list[Finding]:
    """Judges each requirement of a hypothesis, and if needed its version for the mean worker."""
    required: list[Requirement] = []
    for requirement in hypothesis.requirements:
        required.append(requirement)
        if isinstance(requirement, Difference) and (more := requirement.of_mean_worker(evidence)):
            required.append(more)
    confidence = 1 - (1 - CONFIDENCE) / (LOOKS * len(required))
    return [requirement.judge(evidence, confidence) for requirement in required]


def verdict(found: Sequence[Finding]) -> Verdict:
    """Returns the verdict on a hypothesis: it holds only if all of its requirements hold."""
    verdicts = {finding.verdict for finding in found}
    by_precedence = (Verdict.FAILS, Verdict.UNDECIDED, Verdict.NOT_RUN, Verdict.HOLDS)
    return next(one for one in by_precedence if one in verdicts)
