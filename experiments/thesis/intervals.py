"""Confidence intervals of weighted sums of means over seeds."""

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from scipy import stats

_ROUNDING = 1e-12  # scores that differ by less count as equal


class Interval(NamedTuple):
    """An estimate and its confidence interval."""

    estimate: float
    low: float
    high: float
    basis: str  # the number of seeds, in words


def contrast(terms: Iterable[tuple[float, np.ndarray]], confidence: float) -> Interval:
    """Returns `Σ c_i mean(x_i)` with Welch's confidence interval.

    A sample whose values happen to be equal is given the largest variance among the others. The
    interval is infinite if no variance is known: if a sample has one value, or if none varies.

    Args:
      terms: pairs of a coefficient c_i and a sample x_i, float [n_i].
      confidence: the confidence level, such as 0.95.
    """
    terms = [(c, np.asarray(x, np.float64)) for c, x in terms]
    estimate = float(sum(c * x.mean() for c, x in terms))
    seeds = sorted({len(x) for _, x in terms})
    basis = f"{seeds[0]} to {seeds[-1]} seeds" if len(seeds) > 1 else f"{seeds[0]} seeds"
    if seeds[0] == 1:
        return Interval(estimate, -math.inf, math.inf, "one seed, so no interval")
    sample_variances = [x.var(ddof=1) if np.ptp(x) > _ROUNDING else 0.0 for _, x in terms]
    widest = int(np.argmax(sample_variances))
    if not sample_variances[widest]:
        return Interval(estimate, -math.inf, math.inf, f"{basis}, all with the same score")
    variances = [0.0] * len(terms)
    for i, (c, x) in enumerate(terms):
        known = i if sample_variances[i] else widest
        variances[known] += c**2 * sample_variances[known] / len(x)
    total = sum(variances)
    freedom = total**2 / sum(
        variance**2 / (len(x) - 1) for variance, (_, x) in zip(variances, terms, strict=True)
    )
    half = float(stats.t.ppf((1 + confidence) / 2, freedom)) * total**0.5
    return Interval(estimate, estimate - half, estimate + half, basis)
