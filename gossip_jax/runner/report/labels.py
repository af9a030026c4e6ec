"""Describes rows in words, and finds the settings in which they differ."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from gossip_jax.runner.config import Resolved, names_of, public
from gossip_jax.runner.report import colors
from gossip_jax.runner.report.results import RowRuns, grouped
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.grids import fraction

_CODE = re.compile(r"[A-Z]{2}(-.*)?")
_SYMBOLS = {"workers": "W", "period": "τ", "alpha": "α", "dirichlet_alpha": "Dirichlet α"}


def partition(config: Resolved) -> str:
    """Names a non-IID partition of the data; empty for an IID one."""
    if config.data.shards == "dirichlet":
        return f"Dirichlet {config.data.dirichlet_alpha:g}"
    if config.data.shards == "dirichlet_unequal":
        return f"Dirichlet {config.data.dirichlet_alpha:g}, unequal sizes"
    return "" if config.data.shards == "iid" else config.data.shards.replace("_", " ")


def topology(config: Resolved) -> str:
    """Names the graph and its schedule; empty if the protocol uses no graph."""
    if not config.spec.needs_schedule or config.communication.peers != "graph":
        return ""
    graph, routes = public(config.settings())["graph"], config.communication.routes
    return graph if routes in (None, "every") else f"{graph}, {routes.replace('_', ' ')}"


def frequency(config: Resolved) -> list[str]:
    """Returns "τ = 4" and "p = 1/32", or those of the two that affect the rounds."""
    period = [f"τ = {config['period']}"] if config["period"] > 1 else []
    return [*period, f"p = {fraction(config['p'])}"] if config.depends_on_p else period


def number_of_seeds(rows: Iterable[RowRuns]) -> str:
    """Returns the number of runs of the rows, such as "3" or "1 to 5"."""
    seeds = sorted({len(runs.records) for runs in rows})
    return f"{seeds[0]}" + (f" to {seeds[-1]}" if len(seeds) > 1 else "")


def abbreviations(table: Table) -> dict[str, str]:
    """Returns the protocol for each prefix if all labels are codes such as EG-4-0.031, else nothing."""
    if not all(_CODE.fullmatch(row.label) for row in table.rows):
        return {}
    pairs = {(row.label[:2], row.config.spec.label) for row in table.rows}
    found = dict(sorted(pairs))
    several = {row.label[:2] for row in table.rows if row.config.training.workers > 1}
    alone = dict.fromkeys(found.keys() - several, "a single worker")
    return found | alone if len(found) == len(pairs) else {}


def legend_names(rows: Sequence[RowRuns], omit: Collection[str] = ()) -> list[str]:
    """Returns the rows' labels or, in place of codes, their protocols and distinguishing settings.

    Args:
      rows: rows of one table.
      omit: settings that the title of the plot already gives.
    """
    table = rows[0].table
    if not abbreviations(table):
        return [runs.row.label for runs in rows]
    names = [_describe(runs, omit) for runs in rows]
    return [
        name if names.count(name) == 1 else f"{name} ({runs.row.label})"
        for name, runs in zip(names, rows, strict=True)
    ]


def _describe(runs: RowRuns, omit: Collection[str]) -> str:
    config, protocol = runs.config, runs.config.communication.protocol
    others = [row.config for row in runs.table.rows if row.config.communication.protocol == protocol]
    hidden = {*omit, *config.unused, *(name for name, _ in runs.row.grid)}
    parts = [config.spec.label]
    if any(topology(other) != topology(config) for other in others):
        parts.append(topology(config))
    if any(other.select(("p", "period")) != config.select(("p", "period")) for other in others):
        is_periodic = config["period"] > 1 and config["p"] == 1
        parts += frequency(config)[: 1 if is_periodic else 2]
    for name in names_of("result"):
        is_shown = name not in {*hidden, "graph", "routes", "p", "period", "task_info", "protocol_info"}
        if is_shown and any(other[name] != config[name] for other in others):
            words, value = _SYMBOLS.get(name, name.replace("_", " ")), public(config.settings())[name]
            parts.append(words * value if isinstance(value, bool) else f"{words} = {value}")
    return ", ".join(filter(None, parts))


def values_of(rows: Iterable[RowRuns], name: str) -> set[Any]:
    """Returns the values of a setting in the rows that use it and do not tune it."""
    return {
        runs.config[name]
        for runs in rows
        if name not in {*runs.config.unused, *(tuned for tuned, _ in runs.row.grid)}
    }


def lines_of(
    rows: Sequence[RowRuns], kind: Callable[[Resolved], Any]
) -> list[tuple[Any, list[RowRuns]]]:
    """Returns the groups of rows that a line may connect, each with its kind.

    Such rows differ only in the number of workers, in how much they communicate, and in tuned settings.
    """
    free = {"protocol", "workers", "on_nan", *colors.AMOUNTS}
    names = sorted({*names_of("result")} - free)

    def key(runs: RowRuns) -> Any:
        tuned = {name for name, _ in runs.row.grid}
        settings = tuple(None if name in tuned else runs.config[name] for name in names)
        return kind(runs.config), colors.of(runs).method, settings

    return [(of_line, line) for (of_line, *_), line in grouped(rows, key).items()]
