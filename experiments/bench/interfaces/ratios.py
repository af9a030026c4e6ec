"""The medians of repeated timings, sorted by their ratio to plain code."""

import collections
import statistics
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from gossip_jax.runner.util.text_tables import Grid

Interface = Literal["functions", "optax", "peers", "runner", "commands"]
Size = Literal["small", "large"]

_SUMMARISED = 6  # cases of each interface


class Timing(NamedTuple):
    """The seconds that a case took, and those of its plain counterpart."""

    interface: Interface
    case: str
    size: str  # of the input, or the number of workers
    ours: float
    plain: float

    @property
    def ratio(self) -> float:
        """Above 1, we are slower."""
        return self.ours / self.plain


def medians(timings: Iterable[Timing]) -> list[Timing]:
    """Returns one timing for each case and size, with the worst ratio first."""
    repeats = collections.defaultdict(list)
    for interface, case, size, *seconds in timings:
        repeats[interface, case, size].append(seconds)
    rows = [
        Timing(*key, *map(statistics.median, zip(*seconds, strict=True)))
        for key, seconds in repeats.items()
    ]
    return sorted(rows, key=lambda row: -row.ratio)


def table(rows: Sequence[Timing], most: int | None = None) -> Grid:
    """A line for each case of `medians`, or only for the `most` worst cases of each interface."""
    cases, ratios = collections.defaultdict(dict), collections.defaultdict(list)
    for row in rows:
        cases[row.interface, row.case][row.size] = _time(row.ours), f"{row.ratio:.1f}"
        ratios[row.interface].append(row.ratio)
    sizes = sorted({row.size for row in rows}, reverse=True)
    lines, seen = [], collections.Counter[str]()
    for (interface, case), cells in cases.items():
        seen[interface] += 1
        if most is None or seen[interface] <= most:
            lines.append((f"{interface}: {case}", *(cell for size in sizes for cell in cells[size])))
    header = ("interface", *(name for size in sizes for name in (size, "x plain")))
    usual = ", ".join(f"{name} {statistics.median(found):.1f}" for name, found in ratios.items())
    return Grid("Interfaces", header, tuple(lines), f"The median ratio of all cases: {usual}.")


def summary(rows: Sequence[Timing]) -> str:
    """The Markdown table of results/studies/speed.md."""
    return table(rows, _SUMMARISED).markdown()


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 0.9995 else f"{seconds * 1e3:.3g} ms"
