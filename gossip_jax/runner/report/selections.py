"""What several figures read off the rows that they show."""

from collections.abc import Callable, Iterable
from typing import Any

from gossip_jax.runner.config import Config, names_of
from gossip_jax.runner.report.summary import RowRuns
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util.grids import fraction


def metric_of(rows: list[RowRuns]) -> Metric:
    """The one that all rows of a table are scored by."""
    return rows[0].table.metric


def division(config: Config) -> str:
    """How the data are divided; empty where they are equal."""
    names = {
        "iid": "",
        "by_label": "by label",
        "dirichlet": f"Dirichlet {config.data.dirichlet_alpha:g}",
    }
    return names[config.data.shards]


def graph_of(config: Config) -> str:
    """The graph, and which of its routes are in use; empty where workers do not talk along one."""
    if not config.spec.draws_rounds or config.communication.peers != "graph":
        return ""
    routes = (
        ""
        if config.communication.routes in (None, "every")
        else f", {config.communication.routes.replace('_', ' ')}"
    )
    return config.communication.graph + routes


def joined(rows: list[RowRuns], kind: Callable[[Config], Any]) -> dict[Any, list[RowRuns]]:
    """The rows that a line may join, by their kind and all settings but W, how much workers talk, and
    what validation chose.
    """
    free = {"protocol", "workers", "p", "alpha", "period", "global_period", "on_nan"}
    names = sorted({*names_of("result")} - free)

    def key(runs: RowRuns) -> Any:
        chosen = {name for name, _ in runs.row.grid}
        others = (None if name in chosen else runs.row.config[name] for name in names)
        return kind(runs.row.config), tuple(others)

    return grouped(rows, key)


def values_of(rows: Iterable[RowRuns], name: str) -> set[Any]:
    """The values that a setting was given in these rows, where it has an effect."""
    return {
        runs.row.config[name]
        for runs in rows
        if name not in {*runs.row.config.unused, *(chosen for chosen, _ in runs.row.grid)}
    }


def how_often(config: Config) -> list[str]:
    """τ and p, as in "τ = 4" and "p = 1/32", where rounds depend on them."""
    period = [f"τ = {config['period']}"] if config["period"] > 1 else []
    return [*period, f"p = {fraction(config['p'])}"] if config.depends_on_p else period


def grouped(rows: Iterable[RowRuns], key: Callable[[RowRuns], Any]) -> dict[Any, list[RowRuns]]:
    """The rows by what `key` makes of them."""
    groups: dict[Any, list[RowRuns]] = {}
    for runs in rows:
        groups.setdefault(key(runs), []).append(runs)
    return groups


def number_of_seeds(rows: Iterable[RowRuns]) -> str:
    """How many runs the rows have, as in "n = 1 to 3"."""
    seeds = sorted({len(runs.records) for runs in rows})
    return f"n = {seeds[0]}" + (f" to {seeds[-1]}" if len(seeds) > 1 else "")
