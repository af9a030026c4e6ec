"""Records some calls of a task's `finish`, to find out later whether that function has changed.

`finish` turns *totals*, the sums of the task's `score` over an evaluation set, into scores such as F1.
It runs on the host, so it has no jaxpr to compare. Instead, the present `finish` is called with the
recorded totals, and must return the recorded scores.
"""

import base64
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

Finish = Callable[[np.ndarray], dict[str, float]]
"""Maps the concatenated totals to the scores."""

Recorded = Sequence[Mapping[str, Any]]
"""Calls of `finish` as JSON values, each with its "totals" and its "scores"."""

# These limit what is recorded, but the latest call is recorded whatever its size.
_MOST_CALLS = 4
_MOST_NUMBERS = 2**16  # in the totals of all recorded calls together

_RELATIVE_TOLERANCE = 1e-6


class FinishCalls:
    """Holds a run's first call of `finish`, and its latest few.

    The first call adds variety, since its totals come from a model that is still poor.
    """

    def __init__(self) -> None:
        self._calls: list[tuple[np.ndarray, dict[str, float]]] = []

    def add(self, totals: np.ndarray, scores: dict[str, float]) -> None:
        """Records a call of `finish`, and drops an earlier call if there are too many."""
        self._calls.append((totals, scores))
        calls_that_fit = max(_MOST_NUMBERS // totals.size, 1)
        limit = min(_MOST_CALLS, calls_that_fit)
        if len(self._calls) > limit:
            if len(self._calls) > 2:
                del self._calls[1]  # the oldest call after the first
            else:
                del self._calls[0]  # there is room only for the latest call

    @property
    def recorded(self) -> Recorded:
        """The calls, as JSON values."""
        return [_as_json(totals, scores) for totals, scores in self._calls]


def replay(recorded: Recorded, finish: Finish) -> Recorded:
    """Calls `finish` with the recorded totals, and returns these new calls. Its errors propagate."""
    calls = []
    for call in recorded:
        totals = np.frombuffer(zlib.decompress(base64.b64decode(call["totals"])), "<f8")
        calls.append(_as_json(totals, finish(totals)))
    return calls


def are_close(old_calls: Recorded, new_calls: Recorded) -> bool:
    """Returns whether two lists of calls with the same totals gave the same scores, up to rounding."""
    pairs = [(old["scores"], new["scores"]) for old, new in zip(old_calls, new_calls, strict=True)]
    for old_scores, new_scores in pairs:
        if old_scores.keys() != new_scores.keys():
            return False
        for name in old_scores:
            old_score = float(old_scores[name])
            new_score = float(new_scores[name])
            if not np.isclose(old_score, new_score, rtol=_RELATIVE_TOLERANCE, atol=0, equal_nan=True):
                return False
    return True


def _as_json(totals: np.ndarray, scores: Mapping[str, float]) -> dict[str, Any]:
    """Returns one call. The scores become strings, since JSON has no NaN and no infinity."""
    compressed = zlib.compress(totals.astype("<f8").tobytes(), level=1)
    packed = base64.b64encode(compressed).decode()
    return {"totals": packed, "scores": {name: str(score) for name, score in scores.items()}}
