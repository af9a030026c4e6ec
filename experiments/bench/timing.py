"""Interleaved timing, so that other load on the machine affects all cases equally."""

import statistics
import sys
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, TypeVar

import jax

Key = TypeVar("Key", bound=Hashable)


def in_turn(name: str, cases: Mapping[Key, Callable[[], Any]], repeats: int) -> dict[Key, list[float]]:
    """Times each case `repeats` times, in the order A B C, A B C, ..., in seconds.

    A first, warm-up pass is not counted. The timing waits for each case's result. Progress goes to
    standard error, under `name`.
    """
    seconds: dict[Key, list[float]] = {key: [] for key in cases}
    for repeat in range(repeats + 1):
        print(f"{name}: pass {repeat + 1} of {repeats + 1}", end="\r", file=sys.stderr, flush=True)
        for key, case in cases.items():
            before = time.perf_counter()
            jax.block_until_ready(case())
            if repeat:
                seconds[key].append(time.perf_counter() - before)
    print(file=sys.stderr)
    return seconds


def ratio(seconds: Sequence[float], others: Sequence[float]) -> float:
    """The median of the ratios between times from the same pass."""
    return statistics.median(a / b for a, b in zip(seconds, others, strict=True))
