"""Graphs from a list of edges, from networkx or from a mixing matrix; chains and stars.

An *edge* is an unordered pair of workers, and an *arc* is a directed pair (source, receiver). A `Graph`
stores routes, which are permutations of the workers, so the edges are coloured: edges of one colour
share no worker, and form one route.
"""

import functools
import numbers
import operator
from collections.abc import Iterable
from typing import Any

import numpy as np

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph

_Arcs = dict[tuple[int, int], Any]  # unchecked weights, by (source, receiver); None if an arc has none
_ROUNDING = 5e-3  # the tolerance for a row's sum, whose entries may be written with three decimals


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
    With two workers, rows of integers that are all (0, 1) or (1, 0) are edges. Floats are a matrix.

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
    distinct = _checked_edges(num_workers, edges)
    graph = _of_edges(f"from_edges({num_workers}, {len(distinct)} edges)", num_workers, distinct)
    if arcs is None:
        return graph
    proper_arcs = [(int(source), int(receiver)) for source, receiver in arcs if source != receiver]
    is_directed = len(proper_arcs) < 2 * len(distinct)
    if is_directed:
        graph = _of_arcs(num_workers, proper_arcs)
    if all(weight in (None, 1) for weight in arcs.values()):
        return graph
    return _weighted(graph, arcs)


def _edges_and_arcs(num_workers: int, description: Any) -> tuple[Iterable[object], _Arcs | None]:
    """Returns the unchecked edges and the arcs of `description`, the argument `edges` of `from_edges`.

    A networkx graph or a matrix [W, W] has arcs. They include its loops, which the edges leave out.
    Anything else is read as pairs of workers, which have no directions or weights: the arcs are None.
    """
    if hasattr(description, "is_directed"):  # a networkx graph
        loops = {(worker, worker) for worker in range(num_workers)}
        edges = (edge for edge in description.edges() if edge not in loops)
        return edges, _arcs_of_networkx(description)
    if hasattr(description, "edges"):
        return description.edges, None

    def is_row(value: object) -> bool:
        return isinstance(value, list | tuple) and len(value) == num_workers

    is_nested_square = is_row(description) and all(is_row(row) for row in description)
    if not hasattr(description, "ndim") and not is_nested_square:
        return description, None
    is_sparse = hasattr(description, "toarray")  # as in scipy.sparse
    array = np.asarray(description.toarray() if is_sparse else description)
    # NaN is replaced by 0.5, so that it does not pass for a whole number.
    is_whole = array.dtype.kind in "iuf" and bool((np.nan_to_num(array, nan=0.5) % 1 == 0).all())
    has_pairs = is_whole and array.shape[1:] == (2,)
    is_square = array.shape == (num_workers, num_workers)
    # With two workers, the integer rows (0, 1) and (1, 0) are edges, although they form a square.
    if not is_square or (has_pairs and array.dtype.kind != "f" and (array.sum(axis=1) == 1).all()):
        rows = array.astype(int) if has_pairs else array
        return rows.tolist(), None
    arcs: _Arcs = {}
    for source, receiver in np.argwhere(array.T).tolist():
        arcs[source, receiver] = array.item(receiver, source)
    return ((source, receiver) for source, receiver in arcs if source != receiver), arcs


def _arcs_of_networkx(graph: Any) -> _Arcs:
    """Returns the arcs of a networkx graph. The weights of parallel edges are added."""
    edges = list(graph.to_directed().edges(data="weight"))
    is_weighted = any(weight not in (None, 1) for _, _, weight in edges)
    arcs: _Arcs = {}
    for source, receiver, weight in edges:
        arc = source, receiver
        # An invalid weight takes the place of the sum, so that `_weighted` reports it.
        if not is_weighted or arc not in arcs:
            arcs[arc] = weight
        elif _is_positive(arcs[arc]):
            arcs[arc] = arcs[arc] + weight if _is_positive(weight) else weight
    return arcs


def _is_positive(weight: object) -> bool:
    return isinstance(weight, numbers.Real) and float(weight) > 0


def _of_arcs(num_workers: int, arcs: list[tuple[int, int]]) -> Graph:
    """Returns the directed graph of distinct (source, receiver) pairs."""
    # Each colour of the bipartite graph of sources and receivers becomes a route.
    bipartite_edges = [(source, num_workers + receiver) for source, receiver in arcs]
    colours = _edge_colouring(2 * num_workers, bipartite_edges)
    sources = np.full((max(colours) + 1, num_workers), -1)
    for (source, receiver), colour in zip(arcs, colours, strict=True):
        sources[colour, receiver] = source
    receives = sources >= 0  # -1 remains where no arc of that colour leads to the worker
    # The arcs of a colour form cycles and open paths. A route must be a permutation, so the last worker
    # of each path sends to the first, which ignores that message.
    for row in sources:
        for last in np.setdiff1d(np.arange(num_workers), row):  # the workers that send to nobody
            first = last
            while row[first] >= 0:
                first = row[first]
            row[first] = last
    name = f"from_edges({num_workers}, {len(arcs)} directed edges)"
    return Graph(name, sources, receives / (1 + receives.sum(axis=0)), receives=receives)


def _weighted(graph: Graph, arcs: _Arcs) -> Graph:
    """Returns the graph with the weights of the arcs. Raises ValueError if those are invalid."""
    weights = np.zeros(graph.sources.shape)
    remedy = "For an undirected graph without them, pass a list of its edges"
    for route, worker in np.argwhere(graph.receives).tolist():
        arc = int(graph.sources[route, worker]), worker
        weight = arcs[arc]
        if not _is_positive(weight):
            raise ValueError(f"from_edges: weights must be positive; {arc} has {weight!r}. {remedy}")
        weights[route, worker] = weight
    totals = weights.sum(axis=0)
    if totals.max() > 1 + 1e-6:
        raise ValueError(
            f"from_edges: a worker's mixing weights must add up to at most 1; those of worker "
            f"{totals.argmax()} make {totals.max():g}. {remedy}"
        )
    self_weights = {
        receiver: weight
        for (source, receiver), weight in arcs.items()
        if source == receiver and weight is not None
    }
    if self_weights:
        for worker, total in enumerate(np.ravel(totals)):
            self_weight = self_weights.get(worker, 0)
            is_number = isinstance(self_weight, numbers.Real)
            if not (is_number and abs(total + float(self_weight) - 1) <= _ROUNDING):
                raise ValueError(
                    f"from_edges: a worker's mixing weights must add up to 1 with its own; worker "
                    f"{worker} gives {total:g} to others and {self_weight} to itself. They stand in "
                    f"its row of a matrix, or on the edges that lead to it in a networkx graph"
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
    # The edges that start at even workers form the first route, and the others the second.
    starts = [*range(0, num_workers - 1, 2), *range(1, num_workers - 1, 2)]
    edges = [(start, start + 1) for start in starts]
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
    """Returns the undirected graph of distinct edges, with Metropolis-Hastings weights."""
    degree = np.bincount(np.array(edges, np.int64).ravel(), minlength=num_workers)
    colours = _edge_colouring(num_workers, edges)
    num_routes = max(colours, default=-1) + 1
    sources = np.tile(np.arange(num_workers), (num_routes, 1))
    weights = np.zeros(sources.shape)
    for (first, second), colour in zip(edges, colours, strict=True):
        sources[colour, [first, second]] = second, first
        weights[colour, [first, second]] = 1 / (1 + max(degree[first], degree[second]))
    return Graph(name, sources, weights)


def _edge_colouring(num_workers: int, edges: list[tuple[int, int]]) -> list[int]:
    """Colours the edges so that those at a worker differ, with at most (largest degree + 1) colours.

    It tries the first colour that is free at both ends, and then the algorithm of Misra and Gries
    (1992).
    """
    # `neighbours[worker][colour]` is the other end of the worker's edge of that colour.
    neighbours: list[dict[int, int]] = [{} for _ in range(num_workers)]
    colour_bits = [0] * num_workers  # bit c is set if the worker has an edge of colour c
    degree = np.bincount(np.array(edges, np.int64).ravel(), minlength=num_workers)
    max_degree = int(degree.max(initial=0))

    def lowest_free_colour(*workers: int) -> int:
        """Returns the lowest colour that none of the workers has."""
        bits = 0
        for worker in workers:
            bits |= colour_bits[worker]
        lowest_unset_bit = ~bits & (bits + 1)
        return lowest_unset_bit.bit_length() - 1

    def paint(worker: int, neighbour: int, colour: int) -> None:
        neighbours[worker][colour] = neighbour
        neighbours[neighbour][colour] = worker
        colour_bits[worker] |= 1 << colour
        colour_bits[neighbour] |= 1 << colour

    def erase(worker: int, neighbour: int, colour: int) -> None:
        for end in (worker, neighbour):
            del neighbours[end][colour]
            colour_bits[end] &= ~(1 << colour)

    def flip_path(start: int, first: int, second: int) -> None:
        """Swaps two colours along the alternating path from a worker at which `first` is free."""
        opposite = {first: second, second: first}
        path = []
        worker = start
        colour = second
        while colour in neighbours[worker]:
            neighbour = neighbours[worker][colour]
            path.append((worker, neighbour, colour))
            worker = neighbour
            colour = opposite[colour]
        for worker, neighbour, colour in path:
            erase(worker, neighbour, colour)
        for worker, neighbour, colour in path:
            paint(worker, neighbour, opposite[colour])

    def maximal_fan(centre: int, start: int) -> list[int]:
        """Lists neighbours of `centre`, each joined to it in a colour that the one before lacks."""
        fan = [start]
        while True:
            for colour, neighbour in neighbours[centre].items():
                if neighbour not in fan and colour not in neighbours[fan[-1]]:
                    fan.append(neighbour)
                    break
            else:
                return fan

    for centre, other in edges:
        free_at_both = lowest_free_colour(centre, other)
        if free_at_both < max_degree:
            paint(centre, other, free_at_both)
            continue
        fan = maximal_fan(centre, other)
        free_at_centre = lowest_free_colour(centre)
        free_at_end = lowest_free_colour(fan[-1])
        if free_at_centre != free_at_end:
            flip_path(centre, free_at_centre, free_at_end)
        colour_of = {neighbour: colour for colour, neighbour in neighbours[centre].items()}
        # The fan is cut at the first worker at which `free_at_end` is free. Misra and Gries prove
        # that there is one, and that the part up to it is still a fan after the flip.
        end = 0
        while free_at_end in neighbours[fan[end]]:
            end += 1
        # Each edge of the fan takes the colour of the next one, which leaves the last uncoloured.
        for i in range(end):
            colour = colour_of[fan[i + 1]]
            erase(centre, fan[i + 1], colour)
            paint(centre, fan[i], colour)
        paint(centre, fan[end], free_at_end)

    colours: dict[tuple[int, int], int] = {}
    for worker, neighbour_by_colour in enumerate(neighbours):
        for colour, neighbour in neighbour_by_colour.items():
            colours[worker, neighbour] = colour
    return [colours[edge] for edge in edges]


def _checked_edges(num_workers: int, edges: Iterable[Any]) -> list[tuple[int, int]]:
    """Validates the edges, and returns each once, with the lower worker first."""
    distinct: dict[tuple[int, int], None] = {}  # an ordered set
    for edge in edges:
        try:
            lower, higher = sorted(operator.index(end) for end in edge)
        except TypeError, ValueError:
            lower = higher = -1  # the check below then fails
        if not 0 <= lower < higher < num_workers:
            raise ValueError(
                f"from_edges: an edge is a pair of two different workers, 0 to {num_workers - 1}; "
                f"got {edge!r}"
            )
        distinct[lower, higher] = None
        if len(distinct) > limits.MAX_EDGES:
            raise ValueError(f"from_edges: there can be at most {limits.MAX_EDGES} edges; got more")
    return list(distinct)
