"""Graphs and laws of rounds, by the names that settings give them."""

import functools
import math
from collections.abc import Sequence
from typing import Literal

import numpy as np

import gossip_jax as gj

GraphName = Literal["complete", "ring", "chain", "star", "torus", "hypercube", "exponential", "base"]
RoutesName = Literal["every", "in_turn", "at_random", "matcha", "pairs"]


def routes_of(graph: str, routes: str | None) -> str:
    """Which routes of a graph are in use when, where that may not have been given."""
    return routes or ("in_turn" if graph == "base" else "every")


@functools.cache  # so that what is compiled for a law of rounds serves every seed
def communication_schedule(
    num_workers: int, p: float, period: int, peers: str | None, graph: str, routes: str | None
) -> gj.Draw:
    """Who talks when, as the settings of these names say."""
    if peers != "graph":
        draw = gj.pairing if peers == "pairing" else gj.uniform_peers
        return draw(num_workers, p, period, routes="pairs" if routes == "pairs" else "auto")
    made, when = make_graph(graph, num_workers), routes_of(graph, routes)
    if graph == "complete":
        made = gj.graphs.complete(num_workers, "matchings")  # by itself, one of few workers has pairs
    match when:
        case "in_turn":
            return gj.in_turn(made, period)
        case "at_random":
            return gj.at_random(made, p, period)
        case "matcha":
            found = gj.graphs.matcha(_of_matchings(made), p)
            return gj.independently(found.graph, found.probabilities, period)
        case _:
            return gj.every(made, period)


def make_graph(name: str, num_workers: int) -> gj.Graph:
    """The graph of a name; a torus as square as W allows.

    Raises:
      ValueError: there is no such graph of W workers.
    """
    if name == "torus":
        rows = max(r for r in range(1, math.isqrt(num_workers) + 1) if num_workers % r == 0)
        return gj.graphs.torus(rows, num_workers // rows)
    return getattr(gj.graphs, name)(num_workers)


def _of_matchings(graph: gj.Graph) -> gj.Graph:
    """The same neighbours, with matchings as routes."""
    edges = {frozenset(pair) for route in range(graph.num_routes) for pair in graph.pairs(route)}
    return gj.graphs.from_edges(graph.num_workers, sorted(map(sorted, edges)))


def groups_in_turn(graph: gj.Graph, period: int, pace: Sequence[int]) -> list[tuple[int, ...]]:
    """The groups that hear of each other, where turns follow each other and some workers are slow.

    A slow worker can be there for the same turns each time, and never for those that lead elsewhere.

    Args:
      graph: whose turns follow each other.
      period: the communication period τ.
      pace: of each worker: it is there at every so many updates.

    Returns:
      The workers of each group; a single group where news gets from each to each.
    """
    # Two workers are both there for every so many of the rounds in which anybody may talk.
    both = np.lcm(np.lcm.outer(pace, pace), period) // period
    hears = np.eye(len(pace), dtype=bool)
    for sources, receives, turn in zip(graph.sources, graph.receives, graph.turns, strict=True):
        worker = np.flatnonzero(receives)
        source = sources[worker]
        # Modulo m, the multiples of n are those of the greatest common divisor of the two.
        hears[worker, source] |= (turn + 1) % np.gcd(both[worker, source], graph.num_turns) == 0
    for _ in range(len(pace).bit_length()):  # from ever further away
        hears = hears @ hears
    return sorted({tuple(np.flatnonzero(row).tolist()) for row in hears & hears.T})


@functools.cache
def answered(graph: gj.Graph, away: tuple[int, ...] = ()) -> gj.Graph:
    """The graph, in which nobody takes what it is sent if nothing can go back, over any others.

    Workers that are gone or away can leave such a way. With `push_sum`, who gives for ever and gets
    nothing would be left without weight, and divide by it.

    Args:
      graph: of the workers that are not gone.
      away: those of them that neither send nor receive.
    """
    is_away = np.isin(np.arange(graph.num_workers), away)
    between_others = graph.receives & ~(is_away | is_away[graph.sources])
    group = np.zeros(graph.num_workers, int)
    left = _with_links(graph, between_others)
    for number, workers in enumerate(groups_in_turn(left, 1, (1,) * graph.num_workers)):
        group[list(workers)] = number
    one_way = between_others & (group != group[graph.sources])
    return _with_links(graph, graph.receives & ~one_way) if one_way.any() else graph


def _with_links(graph: gj.Graph, receives: np.ndarray) -> gj.Graph:
    """The graph, with other values of `receives`."""
    return gj.Graph(graph.name, graph.sources, graph.weights, graph.turns, graph.turn_weights, receives)
