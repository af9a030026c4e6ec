"""A communication graph (topology): its routes, and the mixing weights on them."""

import functools
import zlib
from collections.abc import Sequence

import numpy as np
from jaxtyping import Bool, Float64, Int, Int32

from gossip_jax._base import limits
from gossip_jax._base._typing import Values


class Graph:
    """A communication graph of W workers, stored as E permutations of them. Static and hashable.

    A *route* is one permutation, and one call of `jax.lax.ppermute`: every worker receives from its
    *source* on that route. A worker that is its own source neither sends nor receives. A compiled
    program has one branch for each route, so compile time grows with E.

    A *turn* is a set of routes that are used together when a schedule cycles through the graph: one
    phase of a time-varying topology.

    For the usual topologies, use `complete`, `ring`, `chain`, `star`, `torus`, `hypercube`,
    `exponential`, `base_k` or `from_edges`.

    Args:
      name: the graph's name, such as "ring(8)".
      sources: integers [E, W]. `sources[e, i]` is the worker that worker i receives from on route e.
        Each row is a permutation of the workers.
      weights: floats [E, W]: the weight that worker i gives to its source on route e if all routes are
        used at once. Its weight for itself is 1 minus their sum.
      turns: integers [E]: the turn of each route, ascending from 0 without gaps. Default: each route is
        a turn of its own.
      turn_weights: floats [E, W]: the weights if only one turn is in use. Default: 1 / (1 + the number
        of routes in the turn), or `weights` if there is a single turn.
      receives: booleans [E, W]: which workers accept what arrives on each route. Default: all whose
        source is another worker.

    Raises:
      ValueError: a row of `sources` is not a permutation, an argument has the wrong shape, or the graph
        is larger than `limits.MAX_WORKERS` or `limits.MAX_GRAPH_ENTRIES`.
    """

    name: str
    sources: Int32[np.ndarray, "E W"]
    weights: Float64[np.ndarray, "E W"]
    turns: Int32[np.ndarray, " E"]
    turn_weights: Float64[np.ndarray, "E W"]
    receives: Bool[np.ndarray, "E W"]

    def __init__(
        self,
        name: str,
        sources: Values,
        weights: Values,
        turns: Values | None = None,
        turn_weights: Values | None = None,
        receives: Values | None = None,
    ):
        """Validates the arrays, and stores read-only copies."""
        self.name = name
        shape = np.shape(sources)
        if len(shape) == 2:
            check_size(name, *shape)
        # int32, like rounds, so that the two can be compared under jax_enable_x64.
        self.sources = read_only(np.array(sources, np.int32))
        if self.sources.ndim != 2 or self.sources.shape[1] == 0:
            raise ValueError(
                f"Graph: sources must have shape [E, W], with W of 1 or more; got {self.sources.shape}"
            )
        num_routes, num_workers = self.sources.shape
        is_permutation = (np.sort(self.sources, axis=1) == np.arange(num_workers)).all(axis=1)
        if not is_permutation.all():
            wrong_row = int(np.argmin(is_permutation))
            raise ValueError(
                f"Graph: each row of sources must be a permutation of the {num_workers} workers; row "
                f"{wrong_row} is {self.sources[wrong_row].tolist()}"
            )
        self.turns = read_only(np.array(range(num_routes) if turns is None else turns, np.int32))
        increments = np.diff(self.turns.ravel(), prepend=-1)  # the first is 1 if the turns start at 0
        is_ascending = np.isin(increments, (0, 1)).all() and 0 not in increments[:1]
        if self.turns.shape != (num_routes,) or not is_ascending:
            raise ValueError(
                f"Graph: turns must be {num_routes} numbers that go up from 0, one for each route; "
                f"got {np.array(turns).tolist()}"
            )
        accepts = self.sources != np.arange(num_workers)
        if receives is not None:
            accepts = accepts & np.array(receives, bool)
        self.receives = read_only(accepts)
        self.weights = self._checked("weights", weights)
        if turn_weights is None:
            if self.num_turns == 1:
                turn_weights = weights
            else:
                # For each route, this is the number of routes in its turn: int [E, 1].
                turn_sizes = np.bincount(self.turns)[self.turns, None]
                turn_weights = np.broadcast_to(1 / (1 + turn_sizes), shape)
        self.turn_weights = self._checked("turn_weights", turn_weights)
        # Unlike Python's hash, this one is equal in all processes, so it stays valid in a pickle.
        self._hash = zlib.crc32(name.encode())
        for array in self._arrays:
            self._hash = zlib.crc32(array.tobytes(), self._hash)

    def _checked(self, name: str, weights: Values) -> Float64[np.ndarray, "E W"]:
        """Validates weights, and sets them to 0 on routes on which a worker receives nothing."""
        array = np.asarray(weights, np.float64)
        if array.shape != self.sources.shape or not np.isfinite(array).all():
            raise ValueError(
                f"Graph: {name} must be finite, of shape [E, W] = {self.sources.shape}; got {array}"
            )
        return read_only(np.where(self.receives, array, 0.0))

    @property
    def _arrays(self) -> tuple[np.ndarray, ...]:
        return self.sources, self.turns, self.weights, self.turn_weights, self.receives

    @property
    def num_workers(self) -> int:
        """W, the number of workers."""
        return self.sources.shape[1]

    @property
    def num_routes(self) -> int:
        """E, the number of routes."""
        return self.sources.shape[0]

    @property
    def num_turns(self) -> int:
        """The number of turns in one cycle through all routes."""
        return int(self.turns.max(initial=-1)) + 1

    @functools.cached_property
    def first_route_mask(self) -> Bool[np.ndarray, "E W"]:
        """Whether route e is the first on which worker i receives from that source: bool [E, W]."""
        # Entry [i, k] says whether an earlier route carries worker k's values to worker i.
        is_carried = np.zeros((self.num_workers, self.num_workers), bool)
        is_first = np.zeros(self.sources.shape, bool)
        workers = np.arange(self.num_workers)
        for route, sources in enumerate(self.sources):
            is_first[route] = self.receives[route] & ~is_carried[workers, sources]
            is_carried[workers, sources] |= self.receives[route]
        return read_only(is_first)

    @functools.cached_property
    def inverse(self) -> Int[np.ndarray, " E"] | None:
        """For each route, the route in the opposite direction: int [E]. None if any route has none.

        A graph with inverses is undirected. A matching is its own inverse. Equal routes get distinct
        inverses.
        """
        # Routes are compared by the bytes of their rows of `sources` and `receives`.
        equal_routes: dict[tuple[bytes, bytes], list[int]] = {}
        for route, (sources, receives) in enumerate(zip(self.sources, self.receives, strict=True)):
            equal_routes.setdefault((sources.tobytes(), receives.tobytes()), []).append(route)
        inverse = np.zeros(self.num_routes, np.int64)
        for routes in equal_routes.values():
            # On the way back, a worker receives from the one that it sent to, if that one accepted.
            sources_back = np.argsort(self.sources[routes[0]]).astype(np.int32)
            receives_back = self.receives[routes[0]][sources_back]
            routes_back = equal_routes.get((sources_back.tobytes(), receives_back.tobytes()), [])
            if len(routes_back) != len(routes):
                return None
            inverse[routes] = routes_back
        return read_only(inverse)

    @property
    def has_only_matchings(self) -> bool:
        """Whether every route is its own inverse, so that workers swap in pairs."""
        return self.inverse is not None and bool((self.inverse == np.arange(self.num_routes)).all())

    @functools.cached_property
    def has_full_routes(self) -> bool:
        """Whether more than half of the workers receive on an average route."""
        return bool(2 * self.receives.sum() > self.receives.size)

    @functools.cached_property
    def is_connected(self) -> bool:
        """Whether the values of worker 0 can reach all workers."""
        is_reached = np.arange(self.num_workers) == 0
        while True:
            is_next = (self.receives & is_reached[self.sources]).any(axis=0) & ~is_reached
            if not is_next.any():
                return bool(is_reached.all())
            is_reached |= is_next

    def turn(self, number: int) -> Graph:
        """The graph of one turn's routes, with that turn's weights."""
        if not 0 <= number < self.num_turns:
            raise ValueError(f"Graph: {self.name} has turns 0 to {self.num_turns - 1}; got {number}")
        is_in_turn = self.turns == number
        weights = self.turn_weights[is_in_turn]
        turns = np.zeros(len(weights), int)
        name = f"{self.name}, turn {number}"
        return Graph(name, self.sources[is_in_turn], weights, turns, receives=self.receives[is_in_turn])

    def subgraph(self, workers: Sequence[int]) -> Graph:
        """The graph restricted to some of its workers, which are renumbered from 0.

        All routes and weights are kept. A worker whose source was removed receives nothing on that
        route.

        Args:
          workers: the remaining workers, in ascending order.
        """
        return _subgraph(self, tuple(workers))

    def pairs(self, route: int) -> list[tuple[int, int]]:
        """The (source, receiver) pairs of a route, ordered by receiver."""
        sources = self.sources[route].tolist()
        return [(source, receiver) for receiver, source in enumerate(sources) if source != receiver]

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        if self is other:
            return True
        if not isinstance(other, Graph) or self._hash != other._hash:
            return False
        array_pairs = zip(self._arrays, other._arrays, strict=True)
        return self.name == other.name and all(np.array_equal(a, b) for a, b in array_pairs)

    def __repr__(self) -> str:
        return f"Graph({self.name}: {self.num_workers} workers, {self.num_routes} routes)"


@functools.cache
def _subgraph(graph: Graph, workers: tuple[int, ...]) -> Graph:
    if not workers or list(workers) != sorted(set(range(graph.num_workers)) & set(workers)):
        raise ValueError(
            f"Graph: subgraph takes some of the workers 0 to {graph.num_workers - 1}, in ascending "
            f"order; got {list(workers)}"
        )
    remains = np.isin(np.arange(graph.num_workers), workers)
    direct_sources = graph.sources[:, workers]
    sources = direct_sources
    # A route must stay a permutation, so it skips removed workers. What arrives that way is ignored.
    while not remains[sources].all():
        sources_of_sources = np.take_along_axis(graph.sources, sources, axis=1)
        sources = np.where(remains[sources], sources, sources_of_sources)
    return Graph(
        f"{graph.name} among {len(workers)}",
        np.searchsorted(workers, sources),
        graph.weights[:, workers],
        graph.turns,
        graph.turn_weights[:, workers],
        graph.receives[:, workers] & remains[direct_sources],
    )


def check_size(name: str, num_routes: int, num_workers: int) -> None:
    """Raises ValueError if a graph of this size is past the limits."""
    limits.check(name, "the number of workers", num_workers, limits.MAX_WORKERS)
    quantity = f"routes times workers ({num_routes} x {num_workers})"
    limits.check(name, quantity, num_routes * num_workers, limits.MAX_GRAPH_ENTRIES)


def read_only(array: np.ndarray) -> np.ndarray:
    """Makes an array read-only, and returns it."""
    array.setflags(write=False)
    return array
