"""What chance does: intervals of sums and differences of means over seeds, and of one more run."""

import math
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np
from scipy import stats

_ROUNDING = 1e-12  # of figures that are equal, or whose differences are


class Interval(NamedTuple):
    """An estimate and its confidence interval."""

    estimate: float
    low: float
    high: float
    basis: str  # what the interval rests on


def contrast(terms: Iterable[tuple[float, np.ndarray]], confidence: float) -> Interval:
    """A weighted sum of means over seeds, `Σ c_i mean(x_i)`, with a confidence interval.

    It rests on the variances of the x_i (Welch's interval). Where runs of one happen to agree to the
    last digit, they count as if they varied like those that vary most. It is infinite where all agree,
    and where one holds a single run, since nothing is then known of chance.

    Args:
      terms: pairs of a coefficient c_i and the runs' figures x_i, float [n_i].
      confidence: of the interval, such as 0.95.
    """
    terms = [(c, np.asarray(x, np.float64)) for c, x in terms]
    estimate = float(sum(c * x.mean() for c, x in terms))
    seeds = sorted({len(x) for _, x in terms})
    basis = f"{seeds[0]} to {seeds[-1]} seeds" if len(seeds) > 1 else f"{seeds[0]} seeds"
    if seeds[0] == 1:
        return Interval(estimate, -math.inf, math.inf, "one seed says nothing of chance")
    of_runs = [x.var(ddof=1) if np.ptp(x) > _ROUNDING else 0.0 for _, x in terms]
    widest = int(np.argmax(of_runs))
    if not of_runs[widest]:
        return Interval(estimate, -math.inf, math.inf, f"{basis}, which agree to the last digit")
    variances = [0.0] * len(terms)
    for i, (c, x) in enumerate(terms):
        known = i if of_runs[i] else widest
        variances[known] += c**2 * of_runs[known] / len(x)
    total = sum(variances)
    freedom = total**2 / sum(
        variance**2 / (len(x) - 1) for variance, (_, x) in zip(variances, terms, strict=True)
    )
    half = float(stats.t.ppf((1 + confidence) / 2, freedom)) * total**0.5
    return Interval(estimate, estimate - half, estimate + half, basis)


def between_two_runs(rows: Collection[Sequence[float]], confidence: float) -> tuple[float, float]:
    """What two runs of equal settings differ by, at most, where all rows vary alike over seeds.

    Args:
      rows: the figures of each row's runs, two or more.
      confidence: that two runs do not differ by more, such as 0.95.

    Returns:
      The standard deviation of a run, and the difference.
    """
    freedom = sum(len(x) - 1 for x in rows)
    deviation = (sum(np.var(x, ddof=1) * (len(x) - 1) for x in rows) / freedom) ** 0.5
    return float(deviation), float(stats.t.ppf((1 + confidence) / 2, freedom) * 2**0.5 * deviation)


def reach_of_one_more(x: np.ndarray, confidence: float) -> float:
    """How far one more run would lie from the mean of these, at most: a prediction interval's half.

    Args:
      x: the runs' figures, float [n]; where n is 1, and where all agree, the reach is infinite.
      confidence: of the interval, such as 0.95.
    """
    # One more run's difference from the mean of n has 1 + 1/n times a run's variance, which is n + 1
    # times that of the mean.
    around = contrast([((len(x) + 1) ** 0.5, x)], confidence)
    return around.high - around.estimate
