"""How fast mixing alone reaches consensus on the graphs of a table. It is computed, not trained."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Float64

import gossip_jax as gj
from gossip_jax.graphs import measures
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.report.document import COLORS, MARKERS, Axis, Figure, Panel, Series, chart
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.text_tables import Grid

_MIN_GRAPHS = 3  # a table with fewer is not about graphs
_MAX_WORKERS = 128  # the mixing matrices are dense, and a graph can have W of them
_VECTORS = 100
_ROUNDS, _ROUNDS_SHOWN = 1_000, 40
_EXACT = 1e-12  # a smaller disagreement is rounding error
_EARLY = 9  # rounds after which Base-2 is exact for 25 workers


class Mixing(NamedTuple):
    """The effect of a graph's rounds on random vectors, one for each worker."""

    name: str
    left: Float64[np.ndarray, " T+1"]  # ‖x_t − x̄‖ / ‖x_0 − x̄‖ after t rounds
    bound: float  # the worst-case factor a round, from the spectral gap; 0 if the mean is exact
    period: int  # rounds after which the schedule repeats
    messages: float  # sent by the busiest worker in a round

    @property
    def exact_after(self) -> int | None:
        """The rounds until the exact mean; None if it is only approached."""
        return int(np.argmax(self.left < _EXACT)) if self.bound == 0 else None

    @property
    def measured(self) -> float:
        """The factor a round over the second half of the rounds before rounding error dominates."""
        end = int(np.argmax(self.left < _EXACT)) or len(self.left)
        periods = max((end - 1) // self.period, 1)
        first, last = (periods // 2) * self.period, periods * self.period
        return float((self.left[last] / self.left[first]) ** (1 / (last - first)))


def of_table(table: Table) -> list[Mixing]:
    """Returns the mixing of each deterministic graph of a table, or nothing if it has few."""
    graphs = {_key(row.config): row.config for row in table.rows if _has_fixed_graph(row.config)}
    return [*map(_simulate, graphs.values())] if len(graphs) >= _MIN_GRAPHS else []


def figure(graphs: Sequence[Mixing]) -> Figure:
    """Plots the disagreement over the first rounds."""
    rounds, series = np.arange(_ROUNDS_SHOWN + 1), []
    for number, graph in enumerate(graphs, 1):
        color, marker = COLORS[number % len(COLORS)], MARKERS[number % len(MARKERS)]
        name = graph.name + f" (exact after {graph.exact_after})" * bool(graph.exact_after)
        series.append(Series(name, rounds, np.maximum(graph.left[rounds], _EXACT), color, "-", marker))
        if graph.bound:
            series.append(Series("", rounds, graph.bound**rounds, color, "--"))
    y = Axis("‖x − x̄‖, relative to the start (log scale)", is_log=True, limits=(1e-8, 2))
    return Figure(
        chart(Axis("rounds"), y, [Panel("", series)], "dashed: bound from the spectral gap"),
        "Disagreement of random vectors under mixing alone; dashed, the bound from the spectral gap",
    )


def grid(graphs: Sequence[Mixing]) -> Grid:
    """Returns the cost and the effect of a round on each graph."""
    lines = tuple(
        (
            graph.name,
            f"{graph.messages:.3g}",
            f"{graph.bound:.3f}",
            "" if graph.exact_after else f"{graph.measured:.3f}",
            "0" if graph.left[_EARLY] < _EXACT else f"{graph.left[_EARLY]:.2g}",
            str(graph.exact_after or "never"),
        )
        for graph in graphs
    )
    return Grid(
        "Mixing alone",
        ("graph", "messages", "factor: bound", "measured", f"left after {_EARLY}", "exact after"),
        lines,
        f"{_VECTORS} random vectors, mixed at every round. Messages: replicas that the busiest worker "
        "sends in a round. Factor: by which a round shrinks the disagreement. Its bound is 1 minus the "
        "spectral gap (for a time-varying graph, the geometric mean over a period); it is measured "
        f"over the late rounds. Left: the share of the disagreement after {_EARLY} rounds. Exact: the "
        "rounds after which all vectors agree up to rounding.",
    )


def _has_fixed_graph(config: Resolved) -> bool:
    if config.has_own_graph:  # a report runs none of a user's code
        return False
    is_on_graph = config.spec.needs_schedule and config.communication.peers == "graph"
    return is_on_graph and 1 < config.training.workers <= _MAX_WORKERS and not config.depends_on_p


def _key(config: Resolved) -> tuple[str, int, bool]:
    return config.communication.graph, config.training.workers, config.communication.routes == "in_turn"


def _simulate(config: Resolved) -> Mixing:
    graph = config.draw.graph
    in_turn = config.communication.routes == "in_turn"
    matrices = measures.mixing_matrices(graph, in_turn)
    x = np.random.default_rng(0).normal(size=(config.training.workers, _VECTORS))
    x -= x.mean(axis=0)
    norms = [np.linalg.norm(x)]
    for number in range(_ROUNDS):
        x = matrices[number % len(matrices)] @ x
        norms.append(np.linalg.norm(x))
    worst = 1 - gj.graphs.spectral_gap(graph, in_turn)
    return Mixing(
        name=graph.name + (", in turn" if in_turn and measures.supports_all_routes(graph) else ""),
        left=np.array(norms) / norms[0],
        bound=0.0 if worst < _EXACT else worst ** (1 / len(matrices)),
        period=len(matrices),
        messages=gj.graphs.messages_per_worker(graph, in_turn),
    )
