"""Graphs, communication schedules, and schedules of p and α, by the names that settings give them."""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.typing import ArrayLike

import gossip_jax as gj
from gossip_jax.graphs.complete import Routes
from gossip_jax.runner.tasks.user.loading import user_code
from gossip_jax.runner.util import retracing
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import drawn_by

GraphName = Literal["complete", "ring", "chain", "star", "torus", "hypercube", "exponential", "base"]
PeersName = Literal["uniform", "pairing", "graph"]
RoutesName = Literal["every", "in_turn", "at_random", "matcha", "pairs", "matchings"]
OF_PEERS: tuple[Routes, ...] = ("pairs", "matchings")
"""The values of `--routes` for peers other than a graph."""


def routes_of(graph: str | gj.Graph, routes: str | None) -> str:
    """Returns `--routes`, or its default for this graph."""
    return routes or ("in_turn" if graph == "base" else "every")


@functools.cache  # so that a program compiled for a schedule serves every seed
def communication_schedule(
    num_workers: int,
    p: float,
    period: int,
    peers: str | None,
    graph: str | gj.Graph,
    routes: str | None,
) -> gj.CommunicationSchedule:
    """Returns the schedule that the settings of these names describe."""
    if peers != "graph":
        draw = gj.pairing if peers == "pairing" else gj.uniform_peers
        return draw(num_workers, p, period, routes=routes if routes in OF_PEERS else "auto")
    if isinstance(graph, gj.Graph):
        if routes == "matcha" and graph.inverse is None:
            raise ValueError(
                f"{flag('routes', 'matcha')} needs an undirected {flag('graph')}; {graph.name} is "
                "directed"
            )
        made = graph
    elif graph == "complete":
        made = gj.graphs.complete(num_workers, "matchings")  # by default, small ones have pairs
    else:
        made = make_graph(graph, num_workers)
    match routes_of(graph, routes):
        case "in_turn":
            return gj.schedules.round_robin(made, period)
        case "at_random":
            return gj.schedules.random_turn(made, p, period)
        case "matcha":
            found = gj.graphs.matcha(_as_matchings(made), p)
            return gj.schedules.bernoulli(found.graph, found.probabilities, period)
        case _:
            return gj.schedules.static(made, period)


@dataclasses.dataclass(frozen=True, eq=False)
class OwnSchedule:
    """A user's function `(key, step) -> Round`, as a communication schedule."""

    function: Callable[[Array, Array], object]
    name: str  # of its setting
    num_workers: int
    period: int = 1

    def __call__(self, key: Array, step: ArrayLike) -> gj.Round:
        """Draws a round, or raises ValueError."""
        with user_code(self.name), retracing.anew():
            return drawn_by("train", self.function, key, jnp.asarray(step, jnp.int32), self.num_workers)

    @property
    def graph(self) -> gj.Graph:
        """The graph of its rounds."""
        return jax.eval_shape(self, gj.keys.run_key(0), 1).graph

    def route_probability(self) -> np.ndarray:
        """NaN, since only its rounds tell."""
        return np.full(self.graph.num_routes, np.nan)

    def contact_probability(self) -> np.ndarray:
        """Likewise."""
        return np.full((self.num_workers,) * 2, np.nan)


def parse(name: str, text: str, num_steps: int | None) -> list[tuple[int, float]]:
    """Returns each value of a spelled p or α after the number of steps from which it holds.

    Without the length of the run, the steps are not compared, and those of shares are 0.

    Raises:
      ValueError: the text is malformed, or its steps are not in order.

    Examples:
      >>> parse("p", "1/4,0.125@100,0@90%", num_steps=1000)
      [(0, 0.25), (100, 0.125), (900, 0.0)]
    """
    found = list[tuple[int, float]]()
    try:
        for value, at, start in (one.strip().partition("@") for one in text.split(",")):
            share = _number(start[:-1]) / 100 if start.endswith("%") else None
            step = int(start if at else 0) if share is None else math.ceil(share * (num_steps or 0))
            is_in_order = (
                (at and not (num_steps and step < found[-1][0])) if found else not (step or share)
            )
            if not (is_in_order and step >= 0 and 0 <= (share or 0) < 1):
                raise ValueError
            found.append((step, float(_number(value))))
    except ValueError, ArithmeticError:
        raise ValueError(
            f"train: {flag(name)} must be a number, FILE.py:NAME, or a first value followed by values "
            f"at rising steps or shares of the run, as in 1/4,1/16@100,0@90%; got {text}"
        ) from None
    return found


def _number(text: str) -> Fraction:
    """Reads a fraction or a decimal. `Fraction` alone would compute any power of ten in full."""
    return Fraction(text if "/" in text else str(float(text)))


def piecewise(changes: Sequence[tuple[int, float]], counts: np.ndarray) -> np.ndarray:
    """Returns the float32 values after so many steps, given changes like those of `parse`."""
    starts, values = zip(*changes, strict=True)
    return np.array(values, np.float32)[np.searchsorted(starts, counts, side="right") - 1]


def make_graph(name: str, num_workers: int) -> gj.Graph:
    """Returns the named graph, or raises ValueError. A torus is as square as W allows."""
    if name == "torus":
        rows = max(r for r in range(1, math.isqrt(num_workers) + 1) if num_workers % r == 0)
        return gj.graphs.torus(rows, num_workers // rows)
    return getattr(gj.graphs, name)(num_workers)


def _as_matchings(graph: gj.Graph) -> gj.Graph:
    """Returns the same edges, decomposed into matchings."""
    edges = {frozenset(pair) for route in range(graph.num_routes) for pair in graph.pairs(route)}
    return gj.graphs.from_edges(graph.num_workers, sorted(map(sorted, edges)))


def groups_in_turn(graph: gj.Graph, period: int, pace: Sequence[int]) -> list[tuple[int, ...]]:
    """Returns the strongly connected components under a round-robin schedule with slow workers.

    A slow worker may be present in the same phases every time, and so never use some of its edges.

    Args:
      graph: the graph whose phases follow each other.
      period: the communication period τ.
      pace: each worker takes every so many steps.
    """
    # Two workers are both present in every so many communication rounds.
    both = np.lcm(np.lcm.outer(pace, pace), period) // period
    reaches = np.eye(len(pace), dtype=bool)
    for sources, receives, turn in zip(graph.sources, graph.receives, graph.turns, strict=True):
        worker = np.flatnonzero(receives)
        source = sources[worker]
        # Modulo m, the multiples of n are those of gcd(n, m).
        reaches[worker, source] |= (turn + 1) % np.gcd(both[worker, source], graph.num_turns) == 0
    for _ in range(len(pace).bit_length()):  # transitive closure
        reaches = reaches @ reaches
    return sorted({tuple(np.flatnonzero(row).tolist()) for row in reaches & reaches.T})


@functools.cache
def without_one_way_edges(graph: gj.Graph, away: tuple[int, ...] = ()) -> gj.Graph:
    """Drops the directed edges that lie on no cycle.

    Lost or isolated workers can leave such edges. With `push_sum`, a worker that only sends would lose
    all its weight, and divide by zero.

    Args:
      graph: the graph of the present workers.
      away: those of them that neither send nor receive.
    """
    is_away = np.isin(np.arange(graph.num_workers), away)
    between_others = graph.receives & ~(is_away | is_away[graph.sources])
    group = np.zeros(graph.num_workers, int)
    left = _with_edges(graph, between_others)
    for number, workers in enumerate(groups_in_turn(left, 1, (1,) * graph.num_workers)):
        group[list(workers)] = number
    one_way = between_others & (group != group[graph.sources])
    return _with_edges(graph, graph.receives & ~one_way) if one_way.any() else graph


def _with_edges(graph: gj.Graph, receives: np.ndarray) -> gj.Graph:
    return gj.Graph(graph.name, graph.sources, graph.weights, graph.turns, graph.turn_weights, receives)
