"""A round as a list of directed edges, so that work on it grows with its contacts and not with W².

W is the number of workers, and E the number of routes. A peer round says which peer each worker
picked; a route round says which routes are in use. An edge's source is the worker that sends on it.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.typing import ArrayLike
from jaxtyping import Bool, Int32

from gossip_jax.graphs._graph import Graph
from gossip_jax.schedules.rounds import EVERY_ROUTE, Round, RouteIndex, first_routes, peer_or_self

Indices = Array | np.ndarray


class Edges(NamedTuple):
    """Directed edges of a graph, as three integer arrays of one shape."""

    route: Indices
    receiver: Indices
    source: Indices


@dataclasses.dataclass(frozen=True)
class EdgeWeights:
    """The weights that receivers give to their sources, computed only for the edges that are needed.

    Attributes:
      at: returns the weight of each edge. An exchange ignores the weights of edges that are not
        contacts, and of edges whose receiver is on another device.
    """

    at: Callable[[Edges], Array]


def look_up(table: np.ndarray, *indices: ArrayLike) -> Array:
    """Indexes a constant table. Constant indices are applied by NumPy, which spares XLA that work."""
    if any(isinstance(index, Array) for index in indices):
        return jnp.asarray(table)[indices]
    return jnp.asarray(table[tuple(np.asarray(index) for index in indices)])


def on_route(graph: Graph, route: RouteIndex = EVERY_ROUTE) -> Edges:
    """Returns the edge into every worker on one route, [W], or on each route, [E, W]."""
    workers = np.arange(graph.num_workers, dtype=np.int32)
    if isinstance(route, slice):
        routes = np.arange(graph.num_routes, dtype=np.int32)[route]
        return Edges(*np.broadcast_arrays(routes[:, None], workers, graph.sources[route]))
    sources = look_up(graph.sources, route)
    routes = jnp.broadcast_to(jnp.asarray(route, jnp.int32)[..., None], sources.shape)
    return Edges(routes, np.broadcast_to(workers, sources.shape), sources)


def candidates(round: Round) -> Edges:
    """Returns a vector of edges that holds, once, each edge on which a worker receives in a round.

    Its length is known at compile time, so it also holds edges for which `is_contact` is false. In a
    peer round, each contact has an edge in both directions, and all other edges lead from a worker to
    itself.
    """
    graph = round.graph
    if round.peer is not None:
        workers = jnp.arange(graph.num_workers, dtype=jnp.int32)
        peers = peer_or_self(round)
        # The first W edges lead from each worker's peer to the worker, and the other W lead back. If
        # two workers picked each other, the first W edges already hold both directions. So that they do
        # not count twice, their edges back become loops, from each worker to itself.
        is_mutual = peers[peers] == workers
        back_receiver = jnp.where(is_mutual, workers, peers)
        receiver = jnp.concatenate([workers, back_receiver])
        source = jnp.concatenate([peers, workers])
        route = look_up(first_routes(graph), receiver, source)
        # An edge from a worker to itself has no route. Its number E is clipped to a valid index.
        return Edges(jnp.minimum(route, graph.num_routes - 1), receiver, source)
    max_routes = max(round.num_routes)
    if max_routes * graph.num_workers < graph.receives.sum():
        # It is shorter to list the edges of the routes in use, which the sort puts first.
        used_routes = jnp.argsort(~round.routes, stable=True)[:max_routes]
        return Edges(*(jnp.ravel(indices) for indices in on_route(graph, used_routes)))
    return Edges(*(indices[graph.receives] for indices in on_route(graph)))


def is_contact(round: Round, edges: Edges) -> Bool[Array, "..."]:
    """Returns whether the receiver of each edge is in contact with its source, on the edge's route."""
    if round.peer is not None:
        return is_pulled(round, edges) | is_pushed(round, edges)
    is_received = jnp.asarray(round.routes)[edges.route]
    is_received &= look_up(round.graph.receives, edges.route, edges.receiver)
    if round.inactive is None:
        return is_received
    inactive = jnp.asarray(round.inactive)
    return is_received & ~inactive[edges.receiver] & ~inactive[edges.source]


def is_pulled(round: Round, edges: Edges) -> Bool[Array, "..."]:
    """Returns whether each receiver initiated the contact. In a route round, all contacts count."""
    if round.peer is None:
        return is_contact(round, edges)
    return (jnp.asarray(round.peer)[edges.receiver] == edges.source) & _is_on_first_route(
        round.graph, edges
    )


def is_pushed(round: Round, edges: Edges) -> Bool[Array, "..."]:
    """Returns whether each source initiated the contact. In a route round, all contacts count."""
    if round.peer is None:
        return is_contact(round, edges)
    return (jnp.asarray(round.peer)[edges.source] == edges.receiver) & _is_on_first_route(
        round.graph, edges
    )


def _is_on_first_route(graph: Graph, edges: Edges) -> Bool[Array, "..."]:
    """Whether each edge is on the first route that joins its workers, which a peer round uses."""
    return look_up(first_routes(graph), edges.receiver, edges.source) == edges.route


def degrees(ends: Indices, is_counted: Array | np.ndarray, size: int) -> Int32[Array, " size"]:
    """Returns how many counted edges each of `size` receivers, sources or routes has.

    `ends` holds the receiver, the source or the route of each edge.
    """
    return jnp.zeros(size, jnp.int32).at[ends].add(is_counted.astype(jnp.int32))
