"""The colours of a table's rows. They depend on the table alone, so they are the same in every plot.

A method has a hue. Rows of one method that differ in p, τ or α are darker the more they communicate.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from matplotlib.colors import to_hex, to_rgb

from gossip_jax.runner.config import Resolved, names_of, own
from gossip_jax.runner.report.charts import distinct_colors
from gossip_jax.runner.report.results import RowRuns
from gossip_jax.runner.sweep.table import Row, Table

AMOUNTS = ("p", "period", "global_period", "alpha")
"""The settings that say how much a method communicates."""

_PANELS = ("workers", "shards", "dirichlet_alpha")  # rows that differ in these are drawn apart
_PALETTE = [*distinct_colors(10), *distinct_colors(20)[::2]]
_SINGLE_WORKER = "#666666"
_SIMILAR = 0.15  # a distance in RGB below which two lines look alike
_MOST_WHITE, _MOST_BLACK = 0.48, 0.55


class Color(NamedTuple):
    """The colours of a row."""

    row: str  # where it is drawn by itself
    method: str  # of a line that connects it with other rows


def of(runs: RowRuns) -> Color:
    """Returns the colours of a row."""
    return _of_table(runs.table)[runs.row.label]


@functools.lru_cache(maxsize=32)
def _of_table(table: Table) -> dict[str, Color]:
    methods, found = _methods(table), dict[str, Color]()
    for rows, hue in zip(methods, _hues([rows[0].config for rows in methods]), strict=True):
        amounts = sorted({*map(_amount, rows)})
        reach = min(1.0, (len(amounts) - 1) / 2)
        darkness = dict(zip(amounts, np.linspace(-reach, reach, len(amounts)), strict=True))
        found |= {row.label: Color(_shade(hue, darkness[_amount(row)]), hue) for row in rows}
    return found


def _methods(table: Table) -> list[list[Row]]:
    """Groups the rows that differ only in `AMOUNTS`, in their panel and in tuned settings."""
    names = [name for name in names_of("result") if name not in (*AMOUNTS, *_PANELS, "on_nan")]
    kinds: dict[tuple[object, ...], list[Row]] = {}
    for row in table.rows:
        config, tuned = row.config, dict(row.grid)
        settings = (None if name in tuned else config[name] for name in names)
        is_periodic = config.spec.needs_schedule and config["period"] > 1
        kinds.setdefault((config["workers"] == 1, is_periodic, *settings), []).append(row)
    methods: dict[tuple[object, ...], list[Row]] = {}
    for kind, rows in kinds.items():
        # Shades show one setting: α if it varies, and then each frequency has its own hue.
        by_frequency, seen = len({row.config["alpha"] for row in rows}) > 1, Counter()
        for row in rows:
            frequency, *_ = amount = _amount(row)
            seen[place := (amount, *row.config.select(_PANELS).values())] += 1
            methods.setdefault((kind, frequency * by_frequency, seen[place]), []).append(row)
    return [*methods.values()]


def _hues(configs: list[Resolved]) -> list[str]:
    """Returns each protocol's usual colour or, if that is taken, the most distinct one left."""
    hues = dict[int, str]()
    for number, config in sorted(enumerate(configs), key=lambda item: own.is_own(item[1]["protocol"])):
        usual = _SINGLE_WORKER if config.training.workers == 1 else to_hex(config.spec.color)
        if _distance(usual, hues.values()) >= _SIMILAR:
            hues[number] = usual
    for number in range(len(configs)):
        if number not in hues:
            unused = [hue for hue in _PALETTE if hue not in hues.values()]
            repeated = _PALETTE[number % len(_PALETTE)]
            hues[number] = max(unused, key=lambda hue: _distance(hue, hues.values()), default=repeated)
    return [hues[number] for number in range(len(configs))]


def _amount(row: Row) -> tuple[float, float, float]:
    """A sort key by which rows that communicate more come later."""
    p, period, global_period, alpha = (row.config[name] or 0 for name in AMOUNTS)
    return p / period, alpha, -global_period


def _distance(color: str, others: Iterable[str]) -> float:
    return min((math.dist(to_rgb(color), to_rgb(other)) for other in others), default=math.inf)


def _shade(hue: str, darkness: float) -> str:
    """Mixes a colour with white at a darkness of -1, and with black at 1."""
    target, share = (0, _MOST_BLACK * darkness) if darkness > 0 else (1, -_MOST_WHITE * darkness)
    red, green, blue = ((1 - share) * part + share * target for part in to_rgb(hue))
    return to_hex((red, green, blue))
