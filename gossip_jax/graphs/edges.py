"""Graphs from a list of edges, from networkx or from a mixing matrix; chains and stars."""

import functools
import numbers
import operator
from collections.abc import Iterable
from typing import Any

import numpy as np

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph

_Arcs = dict[tuple[int, int], object]  # weights, by (source, receiver)
_ROUNDING = 5e-3  # of a row's sum, if its entries were written with three decimals


def from_edges(num_workers: int, edges: Any) -> Graph:
    """An undirected graph with these edges. Its routes are at most (largest degree + 1) matchings.

    Neighbours i and k give each other the weight 1 / (1 + max(d_i, d_k)), with d the degree
    (Metropolis-Hastings). These weights are symmetric, so mixing conserves the sum over workers.

    A networkx graph keeps its directions and weights. On an edge from k to i, worker i receives, and
    gives k the edge's `weight`, unless all are 1. In a directed graph without weights, it weights
    its sources and itself equally. That may not conserve the sum, which `push_sum` does not need.
    A loop holds a worker's weight for itself, which must be what its other weights leave of 1.
    The parallel edges of a multigraph count as one, and their weights are added.

    A matrix is read like such a graph: its entry [i, k], unless it is 0, is the weight that i gives k.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.
      edges: at most `limits.MAX_EDGES` pairs of workers, in either order; a networkx graph with the
        nodes 0 to W - 1; or a mixing or adjacency matrix [W, W].

    Raises:
      ValueError: W is out of range, there are too many edges, or an edge does not join two workers.
        A weight is missing or not positive, or those of a worker add up to more than 1 or, if
        there are loops, to less.

    Examples:
      >>> from_edges(4, [(0, 1), (1, 2), (1, 3)]).weights.max(axis=0).tolist()
      [0.25, 0.25, 0.25, 0.25]
      >>> from_edges(2, np.array([[0.9, 0.1], [0.3, 0.7]])).weights.tolist()
      [[0.1, 0.3]]
    """
    num_workers = limits.checked_workers("from_edges", num_workers)
    edges, arcs = _edges_and_arcs(num_workers, edges)
    found = _checked_edges(num_workers, edges)
    graph = _of_edges(f"from_edges({num_workers}, {len(found)} edges)", num_workers, found)
    if arcs is None:
        return graph
    between = [(int(k), int(i)) for k, i in arcs if k != i]
    if len(between) < 2 * len(found):
        graph = _of_arcs(num_workers, between)
    return graph if all(one in (None, 1) for one in arcs.values()) else _weighted(graph, arcs)


def _edges_and_arcs(num_workers: int, given: Any) -> tuple[Iterable[object], _Arcs | None]:
    """Returns the unchecked edges, and also the arcs if what is given has directions and weights."""
    if hasattr(given, "is_directed"):
        loops = {(worker, worker) for worker in range(num_workers)}
        return (edge for edge in given.edges() if edge not in loops), _arcs_of_networkx(given)
    if hasattr(given, "edges"):
        return given.edges, None

    def is_row(value: object) -> bool:
        return isinstance(value, list | tuple) and len(value) == num_workers

    if not (hasattr(given, "ndim") or (is_row(given) and all(map(is_row, given)))):
        return given, None
    array = np.asarray(given.toarray() if hasattr(given, "toarray") else given)  # as scipy.sparse has
    is_whole = array.dtype.kind in "iuf" and bool((np.nan_to_num(array, nan=0.5) % 1 == 0).all())
    has_pairs = is_whole and array.shape[1:] == (2,)
    # Of two workers, the rows (0, 1) and (1, 0) are edges, although they form a square.
    if array.shape != (num_workers, num_workers) or (has_pairs and (array.sum(axis=1) == 1).all()):
        return (array.astype(int) if has_pairs else array).tolist(), None
    arcs = {(k, i): array.item(i, k) for k, i in np.argwhere(array.T).tolist()}
    return (arc for arc in arcs if arc[0] != arc[1]), arcs


def _arcs_of_networkx(graph: Any) -> _Arcs:
    """Returns the arcs of a networkx graph. The weights of parallel edges are added."""
    found = list(graph.to_directed().edges(data="weight"))
    is_weighted = any(weight not in (None, 1) for *_, weight in found)
    arcs: _Arcs = {}
    for k, i, weight in found:
        if is_weighted and (k, i) in arcs:
            both = arcs[k, i], weight
            wrong = [one for one in both if not (isinstance(one, numbers.Real) and float(one) > 0)]
            weight = wrong[0] if wrong else arcs[k, i] + weight  # `_weighted` refuses a wrong one
        arcs[k, i] = weight
    return arcs


def _of_arcs(num_workers: int, arcs: list[tuple[int, int]]) -> Graph:
    """The directed graph of distinct (source, receiver) pairs."""
    colours = _edge_colouring(2 * num_workers, [(k, num_workers + i) for k, i in arcs])
    sources = np.full((max(colours) + 1, num_workers), -1)
    sources[colours, [i for _, i in arcs]] = [k for k, _ in arcs]
    receives = sources >= 0
    for row in sources:  # a route is a permutation, so each path is closed by a message that is ignored
        for last in np.setdiff1d(np.arange(num_workers), row):
            first = last
            while row[first] >= 0:
                first = row[first]
            row[first] = last
    name = f"from_edges({num_workers}, {len(arcs)} directed edges)"
    return Graph(name, sources, receives / (1 + receives.sum(axis=0)), receives=receives)


def _weighted(graph: Graph, arcs: _Arcs) -> Graph:
    """The graph with these weights."""
    weights = np.zeros(graph.sources.shape)
    remedy = "For an undirected graph without them, pass a list of its edges"
    for route, worker in np.argwhere(graph.receives).tolist():
        weight = arcs[arc := (int(graph.sources[route, worker]), worker)]
        if not (isinstance(weight, numbers.Real) and float(weight) > 0):
            raise ValueError(f"from_edges: weights must be positive; {arc} has {weight!r}. {remedy}")
        weights[route, worker] = weight
    totals = weights.sum(axis=0)
    if totals.max() > 1 + 1e-6:
        raise ValueError(
            f"from_edges: a worker's mixing weights must add up to at most 1; those of worker "
            f"{totals.argmax()} make {totals.max():g}. {remedy}"
        )
    loops = {i: weight for (k, i), weight in arcs.items() if k == i and weight is not None}
    if loops:
        for worker, total in enumerate(np.ravel(totals)):
            own = loops.get(worker, 0)
            if not (isinstance(own, numbers.Real) and abs(total + float(own) - 1) <= _ROUNDING):
                raise ValueError(
                    f"from_edges: a worker's mixing weights must add up to 1 with its own; worker "
                    f"{worker} gives {total:g} to others and {own} to itself. They stand in its row of "
                    f"a matrix, or on the edges that lead to it in a networkx graph"
                )
    return Graph(graph.name, graph.sources, weights, turn_weights=weights, receives=graph.receives)


@functools.cache
def chain(num_workers: int) -> Graph:
    """A path through workers 0 to W - 1: each swaps with its predecessor and its successor.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.

    Raises:
      ValueError: W is out of range.

    Examples:
      >>> chain(4).sources.tolist()
      [[1, 0, 3, 2], [0, 2, 1, 3]]
    """
    num_workers = limits.checked_workers("chain", num_workers)
    edges = [(i, i + 1) for i in (*range(0, num_workers - 1, 2), *range(1, num_workers - 1, 2))]
    return _of_edges(f"chain({num_workers})", num_workers, edges)


@functools.cache
def star(num_workers: int) -> Graph:
    """A star around worker 0, with weights 1 / W. It has W - 1 routes, one for each edge.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.

    Raises:
      ValueError: W is out of range.

    Examples:
      >>> star(3).sources.tolist()
      [[1, 0, 2], [2, 1, 0]]
    """
    num_workers = limits.checked_workers("star", num_workers)
    return _of_edges(f"star({num_workers})", num_workers, [(0, i) for i in range(1, num_workers)])


def _of_edges(name: str, num_workers: int, edges: list[tuple[int, int]]) -> Graph:
    """The graph of distinct edges."""
    degree = np.bincount(np.array(edges, np.int64).ravel(), minlength=num_workers)
    colours = _edge_colouring(num_workers, edges)
    num_routes = max(colours, default=-1) + 1
    sources = np.tile(np.arange(num_workers), (num_routes, 1))
    weights = np.zeros(sources.shape)
    for (one, other), colour in zip(edges, colours, strict=True):
        sources[colour, [one, other]] = other, one
        weights[colour, [one, other]] = 1 / (1 + max(degree[one], degree[other]))
    return Graph(name, sources, weights)


def _edge_colouring(num_workers: int, edges: list[tuple[int, int]]) -> list[int]:
    """Colours the edges so that those at a worker differ, with at most (largest degree + 1) colours.

    It tries the first colour that is free at both ends, and then the algorithm of Misra and Gries
    (1992).
    """
    at: list[dict[int, int]] = [{} for _ in range(num_workers)]  # by worker: colour -> neighbour
    degree = np.bincount(np.array(edges, np.int64).ravel(), minlength=num_workers)
    max_degree = int(degree.max(initial=0))
    taken = [0] * num_workers  # by worker: a bit for each colour in `at`

    def free(*workers: int) -> int:
        """Returns the lowest colour that none of the workers has."""
        bits = functools.reduce(operator.or_, (taken[worker] for worker in workers))
        return (~bits & (bits + 1)).bit_length() - 1

    def paint(one: int, other: int, colour: int) -> None:
        at[one][colour], at[other][colour] = other, one
        taken[one] |= 1 << colour
        taken[other] |= 1 << colour

    def erase(one: int, other: int, colour: int) -> None:
        for worker in (one, other):
            del at[worker][colour]
            taken[worker] &= ~(1 << colour)

    def flip_path(start: int, first: int, second: int) -> None:
        """Swaps two colours along the alternating path from a worker at which `first` is free."""
        path = []
        worker = start
        colour = second
        while colour in at[worker]:
            path.append((worker, at[worker][colour], colour))
            worker = at[worker][colour]
            colour = first + second - colour
        for one, other, colour in path:
            erase(one, other, colour)
        for one, other, colour in path:
            paint(one, other, first + second - colour)

    for one, other in edges:
        both_free = free(one, other)
        if both_free < max_degree:
            paint(one, other, both_free)
            continue
        fan = [other]
        while True:
            following = (
                worker
                for colour, worker in at[one].items()
                if worker not in fan and colour not in at[fan[-1]]
            )
            worker = next(following, None)
            if worker is None:
                break
            fan.append(worker)
        mine = free(one)
        last = free(fan[-1])
        if mine != last:
            flip_path(one, mine, last)
        colour_of = {worker: colour for colour, worker in at[one].items()}
        # The shortest prefix that is still a fan after the flip, and at whose end `last` is free.
        end = next(
            end
            for end in range(len(fan))
            if last not in at[fan[end]]
            and all(colour_of[fan[i + 1]] not in at[fan[i]] for i in range(end))
        )
        for i in range(end):  # rotates the fan
            colour = colour_of[fan[i + 1]]
            erase(one, fan[i + 1], colour)
            paint(one, fan[i], colour)
        paint(one, fan[end], last)
    colours = [{neighbour: colour for colour, neighbour in own.items()} for own in at]
    return [colours[one][other] for one, other in edges]


def _checked_edges(num_workers: int, edges: Iterable[Any]) -> list[tuple[int, int]]:
    """Validates the edges, and returns each once, with the lower worker first."""
    found = {}
    for edge in edges:
        try:
            one, other = sorted(operator.index(end) for end in edge)
        except TypeError, ValueError:
            one = other = -1
        if not 0 <= one < other < num_workers:
            raise ValueError(
                f"from_edges: an edge is a pair of two different workers, 0 to {num_workers - 1}; "
                f"got {edge!r}"
            )
        found[one, other] = None
        if len(found) > limits.MAX_EDGES:
            raise ValueError(f"from_edges: there can be at most {limits.MAX_EDGES} edges; got more")
    return list(found)
