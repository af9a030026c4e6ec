"""`Metric`: a number by which replicas are evaluated."""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

_AUTOMATIC = ".4g"  # the `report_format` with which `in_report` chooses the digits


@dataclasses.dataclass(frozen=True, kw_only=True)
class Metric:
    """A number by which replicas are evaluated.

    Args:
      name: its key in the result of `score`, and in records, as in `rank0_accuracy`.
      label: its name in tables and plots. Default: `name`.
      is_higher_better: whether the best replica has the highest value. A task's first metric must say
        so, unless it is named "loss".
      is_mean: whether a built-in task's `score` returns a sum over examples, to be divided by their
        number. It makes no difference to a `Task`, whose `score` always returns means.
      is_share: whether it lies in [0, 1]; reports show it as a percentage.
      has_perplexity: whether it is a cross-entropy in nats, whose exponential is also shown.
      format: format specification for the terminal.
      report_format: format specification for reports, of the value or the percentage. The default gives
        a percentage two decimals, and any other value four significant digits.
      is_in_batch: whether it is defined within a batch, as a contrastive accuracy is. Its mean over
        batches of `eval_batch_size` examples is then recorded, though that depends on the batches.
    """

    name: str
    label: str = ""
    is_higher_better: bool | None = None
    is_mean: bool = False
    is_share: bool = False
    has_perplexity: bool = False
    format: str = ".4g"
    report_format: str = _AUTOMATIC
    # This field only waives a check, so it is not stored, and does not tell runs apart.
    is_in_batch: bool = dataclasses.field(default=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "label", self.label or self.name)

    @property
    def best(self) -> Callable[..., Any]:
        """`max` or `min`, whichever finds the best value."""
        return max if self.is_higher_better else min

    @property
    def worst(self) -> Callable[..., Any]:
        """`np.min` or `np.max`, whichever finds the worst value; NaN is the worst."""
        return np.min if self.is_higher_better else np.max

    def or_worst(self, score: float) -> float:
        """Returns the score, or the worst possible one if it is not finite."""
        return score if math.isfinite(score) else self.worst((-math.inf, math.inf))

    def worst_and_best(self, scores: np.ndarray) -> tuple[float, float]:
        """Returns the worst score, and the best one that is not NaN."""
        return self.worst(scores), self.best(scores[~np.isnan(scores)], default=np.nan)

    def on_terminal(self, value: float) -> str:
        """Formats a value for the terminal."""
        return f"{value:{self.format}}"

    def in_report(self, value: float, like: float | None = None) -> str:
        """Formats a value for a report, without its unit.

        A deviation gets as many decimals as `like`, the value that it belongs to.
        """
        if self.report_format != _AUTOMATIC:
            return f"{self.scale * value:{self.report_format}}"
        if self.is_share:
            return f"{self.scale * value:.2f}"
        if not like:
            return significant(value, 4)
        reference = significant(like, 4)
        if "e" in reference:
            return f"{value:.1e}"
        decimals = len(reference.partition(".")[2])
        return f"{value:.{decimals}f}"

    def difference(self, value: float) -> str:
        """Formats a difference for a report, with its sign."""
        text = self.in_report(value)
        if not text.startswith("-"):
            text = f"+{text}"
        return text.replace("-", "−")

    @property
    def scale(self) -> int:
        """The factor by which reports multiply a value."""
        return 100 if self.is_share else 1

    @property
    def heading(self) -> str:
        """The label with its unit, for an axis or a column."""
        return f"{self.label} (%)" if self.is_share else self.label


def with_directions(metrics: Sequence[Metric]) -> tuple[Metric, ...]:
    """Returns a task's metrics as a run stores them: each says whether higher is better.

    Raises:
      ValueError: the first metric does not say so, and is not the loss.
    """
    first = metrics[0]
    if first.is_higher_better is None and first.name != "loss":
        raise ValueError(
            f"the task's first metric selects the best model and tuned values, so say which way is "
            f"better: Metric(name={first.name!r}, is_higher_better=True), or False"
        )
    return tuple(
        dataclasses.replace(metric, is_higher_better=bool(metric.is_higher_better))
        for metric in metrics
    )


def significant(value: float, digits: int) -> str:
    """Formats a number with `digits` significant digits, including trailing zeros."""
    return f"{value:#.{digits}g}".removesuffix(".") if value else "0"
