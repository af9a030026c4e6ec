"""Records some totals that a task's `finish` got, and its answers, so that it can be asked again."""

import base64
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

Finish = Callable[[np.ndarray], dict[str, float]]
"""Maps totals, laid end to end, to the scores."""

Recorded = Sequence[Mapping[str, Any]]

_MOST_KEPT, _MOST_NUMBERS = 4, 2**16  # of totals; but the latest are kept, whatever their size
_ROUNDING = 1e-6  # relative


class Totals:
    """The first totals of a run, whose model is still poor, and the latest few."""

    def __init__(self) -> None:
        self._kept = list[tuple[np.ndarray, dict[str, float]]]()

    def add(self, totals: np.ndarray, scores: dict[str, float]) -> None:
        """Notes a call of `finish`."""
        self._kept.append((totals, scores))
        if len(self._kept) > min(_MOST_KEPT, max(_MOST_NUMBERS // totals.size, 1)):
            del self._kept[int(len(self._kept) > 2)]

    @property
    def recorded(self) -> Recorded:
        """The calls, as JSON values."""
        return [_entry(*one) for one in self._kept]


def asked_again(recorded: Recorded, finish: Finish) -> Recorded:
    """Returns the recorded calls with the answers that `finish` gives now. Raises what that raises."""
    packed = (zlib.decompress(base64.b64decode(one["totals"])) for one in recorded)
    every = (np.frombuffer(one, "<f8") for one in packed)
    return [_entry(totals, finish(totals)) for totals in every]


def are_close(before: Recorded, now: Recorded) -> bool:
    """Returns whether the answers to the same totals are equal, up to rounding."""
    pairs = [(one["scores"], other["scores"]) for one, other in zip(before, now, strict=True)]
    return all(
        one.keys() == other.keys()
        and all(np.isclose(float(one[x]), float(other[x]), _ROUNDING, 0, equal_nan=True) for x in one)
        for one, other in pairs
    )


def _entry(totals: np.ndarray, scores: Mapping[str, float]) -> dict[str, Any]:
    packed = base64.b64encode(zlib.compress(totals.astype("<f8").tobytes(), 1)).decode()
    return {"totals": packed, "scores": {name: str(score) for name, score in scores.items()}}
