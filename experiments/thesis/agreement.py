"""Whether the thesis's published scores are consistent with the variation of our runs over seeds."""

import math
from collections.abc import Collection, Sequence

import numpy as np
from scipy import stats

from experiments.thesis.hypotheses import CONFIDENCE
from experiments.thesis.intervals import contrast
from gossip_jax.runner.report.results import SCORES, RowRuns


def between_two_runs(rows: Collection[Sequence[float]], confidence: float) -> tuple[float, float]:
    """Returns the pooled standard deviation of a run, and a bound on the difference of two runs.

    Args:
      rows: the scores of each row's runs, at least two a row.
      confidence: the probability that two runs with equal settings differ by less than the bound.
    """
    freedom = sum(len(x) - 1 for x in rows)
    deviation = (sum(np.var(x, ddof=1) * (len(x) - 1) for x in rows) / freedom) ** 0.5
    return float(deviation), float(stats.t.ppf((1 + confidence) / 2, freedom) * 2**0.5 * deviation)


def prediction_radius(x: np.ndarray, confidence: float) -> float:
    """Returns the half-width of the prediction interval of a new run; infinite if x does not vary."""
    # A new run's difference from the mean of n has 1 + 1/n times a run's variance, which is n + 1 times
    # the variance of the mean.
    interval = contrast([((len(x) + 1) ** 0.5, x)], confidence)
    return interval.high - interval.estimate


def seed_variation(full: Sequence[RowRuns]) -> str:
    """Returns a paragraph on how accuracies on MNIST vary over seeds."""
    ours = {  # a set, because tables share runs
        tuple(100 * runs.scores("rank0"))
        for runs in full
        if runs.table.group == "mnist" and len(runs.records) > 1
    }
    text = (
        "The thesis ran each row once. Its four single-worker runs on MNIST have a standard deviation "
        "of 0.045 percentage points."
    )
    if not ours:
        return text
    deviation, bound = between_two_runs(sorted(ours), 0.95)
    return (
        f"{text} Over our seeds, worker 0's accuracy has a standard deviation of {deviation:.2f}, so "
        f"one in twenty pairs of runs with equal settings differs by {bound:.2f} points or more."
    )


def worker_0_differences(full: Sequence[RowRuns]) -> str:
    """Returns a sentence on how far worker 0's accuracies on MNIST are from the published ones."""
    compared = {}  # by the scores, because tables share runs and published scores
    for runs in full:
        published, ours = runs.row.published.rank0, runs.scores("rank0")
        if runs.table.group == "mnist" and published is not None and len(ours):
            compared.setdefault(
                (published, *ours), (100 * abs(ours.mean() - published), runs.row.label)
            )
    if not compared:
        return ""
    largest, label = max(compared.values())
    median = np.median([difference for difference, _ in compared.values()])
    return (
        f"Over the rows on MNIST that were run in full ({len(compared)}), worker 0 differs from the "
        f"published accuracy by {median:.2f} points in the median, and by {largest:.2f} at most "
        f"({label})."
    )


def published_against_ours(full: Sequence[RowRuns]) -> str:
    """Returns a paragraph on which published scores lie within our prediction intervals."""
    compared = {}  # by the scores, because tables share runs and published scores
    for runs in full:
        for of, name in SCORES.items() if len(runs.records) > 1 else ():
            published, ours = getattr(runs.row.published, of), runs.scores(of)
            if published is not None and math.isfinite(prediction_radius(ours, CONFIDENCE)):
                difference = ours.mean() - published
                text = f"{runs.table.metric.difference(difference)} points ({runs.row.label}, {name})"
                compared[of, published, *ours] = abs(difference), text
    if not compared:
        return ""
    number, (_, largest) = len(compared), max(compared.values())
    of_each = 1 - (1 - CONFIDENCE) / number  # Bonferroni
    radii = [prediction_radius(np.array(ours), of_each) for _, _, *ours in compared]
    pairs = zip(compared.values(), radii, strict=True)
    outside = [text for (difference, text), radius in pairs if difference > radius]
    return (
        f"Where we have several seeds of a row, they give an interval in which one more run would "
        f"fall. Of the published scores of such rows ({number}), "
        f"{f'all but {len(outside)}' if outside else 'all'} lie within their intervals, which hold "
        f"together at {CONFIDENCE:.0%} confidence. The median interval is "
        f"± {100 * np.median(radii):.2f} points, and that of a row with two seeds is far wider. The "
        f"largest difference is {largest}."
        + f" Outside the interval: {', '.join(outside)}."
        * bool(outside)
    )
