"""Schedules on a graph (topology): all its routes at once, in round-robin order, or at random.

A turn is a set of routes that are used together. τ is the communication period, W the number of
workers, and E the number of routes.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.typing import ArrayLike
from jaxtyping import Float64, Key

from gossip_jax._base import checks, keys
from gossip_jax._base._typing import Values
from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.measures import supports_all_routes
from gossip_jax.schedules.rounds import CommunicationSchedule, Round, as_int32, constant_p, p_at


@dataclasses.dataclass(frozen=True, eq=False)
class _RouteSchedule:
    """A schedule that selects routes of a graph at every τ-th step."""

    graph: Graph
    period: int

    @property
    def num_workers(self) -> int:
        return self.graph.num_workers

    @property
    def _route_counts(self) -> list[int]:
        """The number of routes in each possible round that is not silent."""
        return np.bincount(self.graph.turns, minlength=self.graph.num_turns).tolist()

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        raise NotImplementedError

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        # A round uses at most one turn, and all of its routes. So a turn has the probability of its
        # first route, and the probabilities of the turns add up.
        turns, first_routes = np.unique(self.graph.turns, return_index=True)
        turn_probabilities = self.route_probability()[first_routes]
        probabilities = np.zeros((self.num_workers, self.num_workers))
        for turn, probability in zip(turns, turn_probabilities, strict=True):
            probabilities[self._contacts(self.graph.turns == turn)] += probability
        return probabilities

    def _contacts(self, routes: Any) -> tuple[np.ndarray, np.ndarray]:
        """The pairs in contact over some routes, in both orders, as an index into [W, W].

        `routes` is a mask, a slice or a list of route numbers. A pair may be repeated, but NumPy's `+=`
        and `*=` still change its entry only once.
        """
        route, receiver = np.nonzero(self.graph.receives[routes])
        source = self.graph.sources[routes][route, receiver]
        return np.concatenate([receiver, source]), np.concatenate([source, receiver])

    def _round(self, routes: Array, step: Array, may_be_silent: bool = False) -> Round:
        """The round with these routes, or with none if the step is not a multiple of the period.

        It has static bounds on how many routes it can use. `may_be_silent` says that `routes` itself
        may select none.
        """
        min_routes = min(self._route_counts, default=0)
        max_routes = max(self._route_counts, default=0)
        if may_be_silent or self.period > 1:
            # If all rounds that are not silent have n routes, the only possible numbers are 0 and n.
            stride = min_routes if 0 < min_routes == max_routes else 1
            bounds = range(0, max_routes + 1, stride)
        else:
            bounds = range(min_routes, max_routes + 1)
        return Round.of_routes(self.graph, routes & (step % self.period == 0), step, bounds)


def static(graph: Graph, period: int = 1) -> CommunicationSchedule:
    """Uses all routes of a graph at every τ-th step: a static topology, as in D-PSGD.

    Args:
      graph: the graph.
      period: the communication period τ, 1 or more.

    Returns:
      `schedule(key, step) -> Round`. The key is not used.

    Raises:
      ValueError: the period is out of range, or the graph must be used turn by turn (`graphs.base_k`).

    Examples:
      >>> from gossip_jax import graphs
      >>> static(graphs.ring(4))(jax.random.key(0), step=1).routes
      Array([ True,  True], dtype=bool)
    """
    if not supports_all_routes(_checked_graph("static", graph)):
        raise ValueError(
            f"static: with all routes of {graph.name} at once, a worker would have no weight left for "
            f"itself; use schedules.round_robin (--routes in_turn)"
        )
    return _Static(graph, checks.at_least_one("static", "period", period))


class _Static(_RouteSchedule):
    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        return self._round(jnp.ones(self.graph.num_routes, bool), as_int32("step", step))

    @property
    def _route_counts(self) -> list[int]:
        return [self.graph.num_routes]

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        return np.ones(self.graph.num_routes)

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        probabilities = np.zeros((self.num_workers, self.num_workers))
        probabilities[self._contacts(slice(None))] = 1
        return probabilities


def round_robin(graph: Graph, period: int = 1) -> CommunicationSchedule:
    """Cycles through a graph's turns, one at every τ-th step.

    In most graphs a turn is a single route. With `graphs.exponential` and `graphs.hypercube` this gives
    the one-peer topologies. With `graphs.base_k` it gives the exact mean after one cycle.

    Args:
      graph: the graph.
      period: the communication period τ, 1 or more.

    Returns:
      `schedule(key, step) -> Round`. The key is not used. Step τ has the first turn.

    Raises:
      ValueError: the period is out of range.

    Examples:
      >>> from gossip_jax import graphs
      >>> round_robin(graphs.exponential(8))(jax.random.key(0), step=2).routes
      Array([False,  True, False], dtype=bool)
    """
    graph = _checked_graph("round_robin", graph)
    return _RoundRobin(graph, checks.at_least_one("round_robin", "period", period))


class _RoundRobin(_RouteSchedule):
    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        step = as_int32("step", step)
        turn = (step // self.period - 1) % max(self.graph.num_turns, 1)
        return self._round(self.graph.turns == turn, step)

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        return np.full(self.graph.num_routes, 1 / max(self.graph.num_turns, 1))


def random_turn(graph: Graph, p: optax.ScalarOrSchedule, period: int = 1) -> CommunicationSchedule:
    """With probability p at every τ-th step, uses one uniformly random turn.

    Args:
      graph: the graph.
      p: the probability that the workers communicate at all, in [0, 1], or an optax schedule of it.
      period: the communication period τ, 1 or more.

    Returns:
      `schedule(key, step) -> Round`, which works under jit and vmap. `step` counts from 1.

    Raises:
      ValueError: an argument is out of range.

    Examples:
      >>> from gossip_jax import graphs
      >>> int(random_turn(graphs.ring(4), p=1.0)(jax.random.key(0), step=1).routes.sum())
      1
    """
    return _RandomTurn(
        _checked_graph("random_turn", graph),
        checks.at_least_one("random_turn", "period", period),
        checks.number_or_schedule("random_turn", "p", p, "[0, 1]"),
    )


@dataclasses.dataclass(frozen=True, eq=False)
class _RandomTurn(_RouteSchedule):
    p: Any  # a number or an optax schedule

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        step = as_int32("step", step)
        with jax.threefry_partitionable(True):  # the same rounds whatever the user's setting is
            coin_key, turn_key = jax.random.split(jax.random.fold_in(keys.pinned(key), step))
            communicates = jax.random.uniform(coin_key, (), jnp.float32) < p_at(self.p, step)
            turn = jax.random.randint(turn_key, (), 0, max(self.graph.num_turns, 1), jnp.int32)
        return self._round((self.graph.turns == turn) & communicates, step, may_be_silent=True)

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        return np.full(self.graph.num_routes, constant_p(self.p) / max(self.graph.num_turns, 1))


def bernoulli(graph: Graph, probabilities: Values, period: int = 1) -> CommunicationSchedule:
    """At every τ-th step, uses each route with its own probability (MATCHA).

    Args:
      graph: the graph, such as the one that `graphs.matcha` returns. The weights of `graphs.base_k`
        are meant for one turn at a time: unless `matcha` replaces them, replicas diverge.
      probabilities: float [E], in [0, 1]: the probability that each route is in use.
      period: the communication period τ, 1 or more.

    Returns:
      `schedule(key, step) -> Round`, which works under jit and vmap. `step` counts from 1.

    Raises:
      ValueError: an argument is out of range, or there is not one probability for each route.

    Examples:
      >>> from gossip_jax import graphs
      >>> schedule = bernoulli(graphs.chain(3), [1.0, 0.0])
      >>> schedule(jax.random.key(0), step=1).routes
      Array([ True, False], dtype=bool)
    """
    values = np.array(probabilities, float)
    graph = _checked_graph("bernoulli", graph)
    if values.shape != (graph.num_routes,):
        raise ValueError(
            f"bernoulli: {graph.name} has {graph.num_routes} routes, so probabilities must have "
            f"shape {(graph.num_routes,)}; got {values.shape}"
        )
    for probability in values.tolist():
        checks.in_range("bernoulli", "each of probabilities", probability, "[0, 1]")
    period = checks.at_least_one("bernoulli", "period", period)
    return _Bernoulli(graph, period, tuple(values.tolist()))


@dataclasses.dataclass(frozen=True, eq=False)
class _Bernoulli(_RouteSchedule):
    probabilities: tuple[float, ...]

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        step = as_int32("step", step)
        with jax.threefry_partitionable(True):  # the same rounds whatever the user's setting is
            key = jax.random.fold_in(keys.pinned(key), step)
            coins = jax.random.uniform(key, (self.graph.num_routes,), jnp.float32)
        routes = (coins < jnp.asarray(self.probabilities, jnp.float32)) & (step % self.period == 0)
        return Round.of_routes(self.graph, routes, step)

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        return np.array(self.probabilities)

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        silent = np.ones((self.num_workers, self.num_workers))
        for route, probability in enumerate(self.probabilities):
            silent[self._contacts([route])] *= 1 - probability
        return 1 - silent


def _checked_graph(owner: str, graph: Any) -> Graph:
    if not isinstance(graph, Graph):
        raise ValueError(f"{owner}: graph must be a gossip_jax.Graph; got {type(graph).__name__}")
    return graph
