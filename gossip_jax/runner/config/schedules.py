"""Graphs, communication schedules, and schedules of p and α, by the names that settings give them.

A route is a permutation of the workers. A turn is a set of routes that are used together: one phase of
a time-varying graph.
"""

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
    if routes:
        return routes
    return "in_turn" if graph == "base" else "every"


@functools.cache  # Equal settings give the same object, so its compiled program serves every seed.
def communication_schedule(
    num_workers: int,
    p: float,
    period: int,
    peers: str | None,
    graph: str | gj.Graph,
    routes: str | None,
) -> gj.CommunicationSchedule:
    """Returns the communication schedule of a run. Each argument holds the setting of its name."""
    if peers != "graph":
        factory = gj.pairing if peers == "pairing" else gj.uniform_peers
        return factory(num_workers, p, period, routes=routes if routes in OF_PEERS else "auto")
    if isinstance(graph, gj.Graph):
        if routes == "matcha" and graph.inverse is None:
            raise ValueError(
                f"{flag('routes', 'matcha')} needs an undirected {flag('graph')}; {graph.name} is "
                "directed"
            )
        topology = graph
    elif graph == "complete":
        # By default, a small complete graph would have a route for each pair of workers.
        topology = gj.graphs.complete(num_workers, "matchings")
    else:
        topology = make_graph(graph, num_workers)
    match routes_of(graph, routes):
        case "in_turn":
            return gj.schedules.round_robin(topology, period)
        case "at_random":
            return gj.schedules.random_turn(topology, p, period)
        case "matcha":
            matcha = gj.graphs.matcha(_as_matchings(topology), p)
            return gj.schedules.bernoulli(matcha.graph, matcha.probabilities, period)
        case _:
            return gj.schedules.static(topology, period)


@dataclasses.dataclass(frozen=True, eq=False)
class OwnSchedule:
    """A user's function `(key, step) -> Round`, as a communication schedule."""

    function: Callable[[Array, Array], object]
    name: str  # the setting and its value, for error messages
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
        """Returns NaN for each route, since the probabilities of a user's function are unknown."""
        return np.full(self.graph.num_routes, np.nan)

    def contact_probability(self) -> np.ndarray:
        """Returns NaN for each pair of workers, since the probabilities are unknown."""
        return np.full((self.num_workers, self.num_workers), np.nan)


def parse(name: str, text: str, num_steps: int | None) -> list[tuple[int, float]]:
    """Parses a schedule of p or α into pairs of a step and the value that holds from that step on.

    If `num_steps`, the length of the run, is None, the order of the steps is not checked, and
    percentages of the run become step 0.

    Raises:
      ValueError: the text is malformed, or its steps are not in order.

    Examples:
      >>> parse("p", "1/4,0.125@100,0@90%", num_steps=1000)
      [(0, 0.25), (100, 0.125), (900, 0.0)]
    """
    changes: list[tuple[int, float]] = []
    try:
        for entry in text.split(","):
            value, separator, start = entry.strip().partition("@")
            share = 0
            step = 0
            if start.endswith("%"):
                share = _number(start.removesuffix("%")) / 100
                step = math.ceil(share * (num_steps or 0))
            elif separator:
                step = int(start)
            if step < 0 or not 0 <= share < 1:
                raise ValueError

            if not changes:
                if step or share:  # the first value must hold from the start
                    raise ValueError
            else:
                previous_step, _ = changes[-1]
                if not separator or (num_steps and step < previous_step):
                    raise ValueError
            changes.append((step, float(_number(value))))
    except ValueError, ArithmeticError:
        raise ValueError(
            f"train: {flag(name)} must be a number, FILE.py:NAME, or a first value followed by values "
            f"at rising steps or shares of the run, as in 1/4,1/16@100,0@90%; got {text}"
        ) from None
    return changes


def _number(text: str) -> Fraction:
    """Parses a fraction or a decimal number."""
    if "/" in text:
        return Fraction(text)
    # Through `float`, since `Fraction` alone would compute a huge power of ten in full.
    return Fraction(str(float(text)))


def piecewise(changes: Sequence[tuple[int, float]], counts: np.ndarray) -> np.ndarray:
    """Returns the float32 value that holds after each of `counts` steps. `changes` is from `parse`."""
    starts, values = zip(*changes, strict=True)
    latest_change = np.searchsorted(starts, counts, side="right") - 1
    return np.array(values, np.float32)[latest_change]


def make_graph(name: str, num_workers: int) -> gj.Graph:
    """Returns the named graph, or raises ValueError. A torus is as square as W allows."""
    if name == "torus":
        rows = max(r for r in range(1, math.isqrt(num_workers) + 1) if num_workers % r == 0)
        return gj.graphs.torus(rows, num_workers // rows)
    return getattr(gj.graphs, name)(num_workers)


def _as_matchings(graph: gj.Graph) -> gj.Graph:
    """Returns the same edges, decomposed into matchings."""
    edges = {frozenset(pair) for route in range(graph.num_routes) for pair in graph.pairs(route)}
    return gj.graphs.from_edges(graph.num_workers, sorted(sorted(edge) for edge in edges))


def connected_components(graph: gj.Graph, period: int, pace: Sequence[int]) -> list[tuple[int, ...]]:
    """Returns the strongly connected components under a round-robin schedule with slow workers.

    A slow worker may be present in the same phases every time, and so never use some of its edges.

    Args:
      graph: the graph whose phases follow each other.
      period: the communication period τ.
      pace: for each worker, the interval between the steps that it takes; 1 if it skips none.
    """
    # [W, W]: the interval, in communication rounds, at which two workers are both present.
    meeting_interval = np.lcm(np.lcm.outer(pace, pace), period) // period
    reaches = np.eye(len(pace), dtype=bool)
    for sources, receives, turn in zip(graph.sources, graph.receives, graph.turns, strict=True):
        receivers = np.flatnonzero(receives)
        senders = sources[receivers]
        # An edge is used if its phase ever falls on a round in which both of its workers are present.
        # Round r, counted from 1, has the turn (r - 1) mod T, where T is the number of turns. So some
        # multiple of the meeting interval n must equal turn + 1 modulo T, and modulo T the multiples of
        # n are those of gcd(n, T).
        phase_interval = np.gcd(meeting_interval[receivers, senders], graph.num_turns)
        is_used = (turn + 1) % phase_interval == 0
        reaches[receivers, senders] |= is_used
    for _ in range(len(pace).bit_length()):  # the transitive closure, by repeated squaring
        reaches = reaches @ reaches
    reach_each_other = reaches & reaches.T
    components = {tuple(np.flatnonzero(row).tolist()) for row in reach_each_other}
    return sorted(components)


@functools.cache
def without_one_way_edges(graph: gj.Graph, away: tuple[int, ...] = ()) -> gj.Graph:
    """Drops the directed edges that lie on no cycle.

    Lost or isolated workers can leave such edges. With `push_sum`, a worker that only sends would lose
    all its weight, and divide by zero.

    Args:
      graph: the graph of the present workers.
      away: the workers of the graph that neither send nor receive. Their edges stay in the result, but
        close no cycle.
    """
    is_away = np.isin(np.arange(graph.num_workers), away)
    is_live_edge = graph.receives & ~(is_away | is_away[graph.sources])
    live_graph = _with_edges(graph, is_live_edge)
    components = connected_components(live_graph, period=1, pace=(1,) * graph.num_workers)
    component_of = np.zeros(graph.num_workers, int)
    for number, workers in enumerate(components):
        component_of[list(workers)] = number
    # An edge lies on a cycle exactly if it stays within a strongly connected component.
    is_one_way = is_live_edge & (component_of != component_of[graph.sources])
    if not is_one_way.any():
        return graph
    return _with_edges(graph, graph.receives & ~is_one_way)


def _with_edges(graph: gj.Graph, receives: np.ndarray) -> gj.Graph:
    """Returns the graph with only the edges that `receives`, a bool [routes, W], marks."""
    return gj.Graph(graph.name, graph.sources, graph.weights, graph.turns, graph.turn_weights, receives)
