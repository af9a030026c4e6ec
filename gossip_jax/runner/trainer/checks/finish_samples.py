"""Records some totals that a task's `finish` got, and its answers, so that it can be asked again."""

import base64
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

Finish = Callable[[np.ndarray], dict[str, float]]
"""Maps the concatenated totals to the scores."""

Recorded = Sequence[Mapping[str, Any]]

# These limit what is recorded, but the latest call is recorded whatever its size.
_MOST_CALLS = 4
_MOST_NUMBERS = 2**16
_ROUNDING = 1e-6  # relative


class Totals:
    """The first totals of a run, whose model is still poor, and the latest few."""

    def __init__(self) -> None:
        self._calls: list[tuple[np.ndarray, dict[str, float]]] = []

    def add(self, totals: np.ndarray, scores: dict[str, float]) -> None:
        """Notes a call of `finish`."""
        self._calls.append((totals, scores))
        limit = min(_MOST_CALLS, max(_MOST_NUMBERS // totals.size, 1))
        if len(self._calls) > limit:
            # The first call stays, unless there is room for only one.
            dropped = 1 if len(self._calls) > 2 else 0
            del self._calls[dropped]

    @property
    def recorded(self) -> Recorded:
        """The calls, as JSON values."""
        return [_entry(totals, scores) for totals, scores in self._calls]


def asked_again(recorded: Recorded, finish: Finish) -> Recorded:
    """Returns the recorded calls with the answers that `finish` gives now. Raises what that raises."""
    calls = []
    for call in recorded:
        totals = np.frombuffer(zlib.decompress(base64.b64decode(call["totals"])), "<f8")
        calls.append(_entry(totals, finish(totals)))
    return calls


def are_close(before: Recorded, now: Recorded) -> bool:
    """Returns whether the answers to the same totals are equal, up to rounding."""
    pairs = [(old["scores"], new["scores"]) for old, new in zip(before, now, strict=True)]
    for old_scores, new_scores in pairs:
        if old_scores.keys() != new_scores.keys():
            return False
        for name in old_scores:
            old_score = float(old_scores[name])
            new_score = float(new_scores[name])
            if not np.isclose(old_score, new_score, rtol=_ROUNDING, atol=0, equal_nan=True):
                return False
    return True


def _entry(totals: np.ndarray, scores: Mapping[str, float]) -> dict[str, Any]:
    packed = base64.b64encode(zlib.compress(totals.astype("<f8").tobytes(), 1)).decode()
    return {"totals": packed, "scores": {name: str(score) for name, score in scores.items()}}
