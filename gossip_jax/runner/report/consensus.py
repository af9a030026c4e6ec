"""How soon workers agree who only mix, on the graphs that a table compares: computed, not trained."""

from typing import NamedTuple

import numpy as np
from jaxtyping import Float64
from matplotlib.figure import Figure

import gossip_jax as gj
from gossip_jax.graphs import measures
from gossip_jax.runner.config import Config
from gossip_jax.runner.report.charts import distinct_colors
from gossip_jax.runner.sweep.rows import Table
from gossip_jax.runner.util.grids import Grid

CAPTION = (
    "What is left of the disagreement of random vectors that are only mixed; dashed, what the graph's "
    "spectral gap promises at worst"
)
_FEW = 2  # graphs that are in a table by the way
_VECTORS = 100
_ROUNDS = 1_000  # computed
_SHOWN = 40
_EXACT = 1e-12  # of disagreement: rounding, and no more
_EARLY = 9  # rounds: Base-2 is exact by then for 25 workers


class Mixing(NamedTuple):
    """What the rounds of a graph do to random vectors, one for each worker."""

    name: str
    left: Float64[np.ndarray, " T+1"]  # ‖x_t - x̄‖ / ‖x_0 - x̄‖ after t rounds
    promised: float  # the factor of a round at worst, by the spectral gap; 0 for an exact mean
    period: int  # rounds after which they begin anew
    messages: float  # of the busiest worker in a round

    @property
    def exact_after(self) -> int | None:
        """Rounds to the exact mean; None where it is only approached."""
        return int(np.argmax(self.left < _EXACT)) if self.promised == 0 else None

    @property
    def found(self) -> float:
        """The factor of a round in the second half of the rounds before rounding takes over."""
        last = int(np.argmax(self.left < _EXACT)) or len(self.left)
        periods = (last - 1) // self.period
        first, last = (periods // 2) * self.period, periods * self.period
        return float((self.left[last] / self.left[first]) ** (1 / (last - first)))


def compared(table: Table) -> list[Mixing]:
    """The graphs of a table that compares some, each once; none where it has few."""
    graphs = {_key(row.config): row.config for row in table.rows if _is_fixed(row.config)}
    return [_mixing(config) for config in graphs.values()] if len(graphs) > _FEW else []


def draw(graphs: list[Mixing]) -> Figure:
    """What is left over the first rounds, on a logarithmic scale."""
    figure = Figure(figsize=(9, 5), layout="constrained")
    axes = figure.subplots()
    rounds = np.arange(_SHOWN + 1)
    for color, graph in zip(distinct_colors(len(graphs)), graphs, strict=True):
        exact = f" (exact after {graph.exact_after})" if graph.exact_after else ""
        axes.plot(rounds, graph.left[: _SHOWN + 1], color=color, label=f"{graph.name}{exact}")
        if graph.promised:
            label = f"{graph.promised:.3f}ᵗ"
            axes.plot(rounds, graph.promised**rounds, "--", color=color, linewidth=0.9, label=label)
    axes.set(yscale="log", ylim=(1e-8, 2), xlabel="rounds", ylabel="‖x − x̄‖, as a share (log scale)")
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right upper", fontsize="small")
    return figure


def grid(graphs: list[Mixing]) -> Grid:
    """A line for each graph: what a round costs, and what it does."""
    lines = [
        (
            graph.name,
            f"{graph.messages:.3g}",
            f"{graph.promised:.3f}",
            "" if graph.exact_after else f"{graph.found:.3f}",
            "0" if graph.left[_EARLY] < _EXACT else f"{graph.left[_EARLY]:.2g}",
            str(graph.exact_after or "never"),
        )
        for graph in graphs
    ]
    return Grid(
        "Mixing alone",
        ("graph", "messages", "factor: theory", "found", f"left after {_EARLY}", "exact after"),
        tuple(lines),
        f"{_VECTORS} random vectors that are only mixed, at every round. Messages: replicas that the "
        "busiest worker sends in a round. Factor: by which a round multiplies disagreement at worst, "
        "1 less the spectral gap (of turns: the root, over a period); found: in the long run. Left: "
        f"the share after {_EARLY} rounds. Exact: after so many rounds all agree but for rounding.",
    )


def _is_fixed(config: Config) -> bool:
    """Whether its rounds are those of a graph, without chance."""
    is_on_graph = (
        config.spec.draws_rounds
        and config.communication.peers == "graph"
        and config.training.workers > 1
    )
    return is_on_graph and not config.depends_on_p


def _key(config: Config) -> tuple[str, int, bool]:
    return config.communication.graph, config.training.workers, config.communication.routes == "in_turn"


def _mixing(config: Config) -> Mixing:
    graph = config.draw.graph
    in_turn = config.communication.routes == "in_turn"
    matrices = measures.mixing_matrices(graph, in_turn)
    x = np.random.default_rng(0).normal(size=(config.training.workers, _VECTORS))
    x -= x.mean(axis=0)
    away = [np.linalg.norm(x)]
    for number in range(_ROUNDS):
        x = matrices[number % len(matrices)] @ x
        away.append(np.linalg.norm(x))
    worst = 1 - gj.graphs.spectral_gap(graph, in_turn)
    return Mixing(
        name=graph.name + (", in turn" if in_turn and measures.is_mixed_at_once(graph) else ""),
        left=np.array(away) / away[0],
        promised=0.0 if worst < _EXACT else worst ** (1 / len(matrices)),
        period=len(matrices),
        messages=gj.graphs.messages_per_worker(graph, in_turn),
    )
