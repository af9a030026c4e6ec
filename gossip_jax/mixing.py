"""Mixing weights: the weight that each worker gives to the replicas it receives in a round.

A *round of routes* says which of its graph's E routes are in use. A *round of peers* says which peer
each of the W workers has chosen. An *edge* is a route, a receiver, and that receiver's source.
"""

import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import Float, Num

from gossip_jax.graphs import measures
from gossip_jax.schedules import contacts
from gossip_jax.schedules.contacts import Edges, EdgeWeights
from gossip_jax.schedules.rounds import EVERY_ROUTE, Round, RouteIndex, over_stacked_rounds


@over_stacked_rounds
def mixing_matrix(round: Round) -> Float[Array, "... W W"]:
    """Returns the mixing matrix of a round: stacked parameters x become `mixing_matrix @ x`.

    Args:
      round: a round, or stacked rounds. In a round of peers, two workers in contact give each other
        the Metropolis-Hastings weight 1 / (1 + max(d_i, d_k)), where d is the number of contacts.

    Returns:
      float [..., W, W]; row i holds each worker's share in the new values of worker i. Rows sum to 1.

    Examples:
      >>> mixing_matrix(Round(peer=[1, -1, -1]))
      Array([[0.5, 0.5, 0. ],
             [0.5, 0.5, 0. ],
             [0. , 0. , 1. ]], dtype=float32)
    """
    weights = graph_weights(round)
    sources = round.graph.sources
    num_workers = round.num_workers
    receivers = np.broadcast_to(np.arange(num_workers), sources.shape)
    self_weights = jnp.diag(1 - weights.sum(axis=0))
    return self_weights.at[receivers, sources].add(weights)


def preserves_sum(round: Round, may_miss: bool) -> bool:
    """Whether mixing with the weights of a round's graph preserves the sum over workers.

    Args:
      round: the round, or its shapes.
      may_miss: whether workers may be inactive.
    """
    uses_all_routes_or_none = set(round.num_routes) <= {0, round.graph.num_routes}
    # The weights of a round of peers are symmetric, so such a round always preserves the sum.
    return round.peer is not None or measures.keeps_sum(round.graph, uses_all_routes_or_none, may_miss)


def graph_weights(round: Round, route: RouteIndex = EVERY_ROUTE) -> Float[Array, "... W"]:
    """Returns the weight that each worker gives to the replica it receives on each route: float [E, W].

    In a round of routes these are the graph's `turn_weights` if all routes in use belong to one turn,
    and its `weights` otherwise. In a round of peers they are the Metropolis-Hastings weights of the
    contacts. Given a `route`, it returns only that row, which costs O(W).
    """
    return edge_weights(round).at(contacts.on_route(round.graph, route))


def edge_weights(round: Round) -> EdgeWeights:
    """Returns `graph_weights` as a function of edges, which needs no table of all routes."""
    graph = round.graph

    def of_peers(edges: Edges) -> Array:
        candidates = contacts.candidates(round)
        degree = contacts.degrees(
            candidates.receiver, candidates.receiver != candidates.source, graph.num_workers
        )
        return 1 / (1 + jnp.maximum(degree[edges.receiver], degree[edges.source])).astype(float)

    def of_routes(edges: Edges) -> Array:
        # Here `degrees` counts how many routes of each turn are in use.
        num_used_turns = (contacts.degrees(graph.turns, round.routes, graph.num_turns) > 0).sum()
        in_one_turn = contacts.look_up(graph.turn_weights, edges.route, edges.receiver)
        in_whole_graph = contacts.look_up(graph.weights, edges.route, edges.receiver)
        return jnp.where(num_used_turns == 1, in_one_turn, in_whole_graph)

    weight = of_routes if round.peer is None else of_peers
    return EdgeWeights(lambda edges: jnp.where(contacts.is_contact(round, edges), weight(edges), 0))


def gather_by_route(round: Round, matrix: Num[Array, "W W"]) -> Num[Array, "E W"]:
    """Returns `matrix[i, k]` for each route and worker i, where k is its source on that route.

    If several routes lead from k to i, the first gets the entry, and the others get 0.
    """
    graph = round.graph
    receivers = np.broadcast_to(np.arange(graph.num_workers), graph.sources.shape)
    return jnp.where(
        graph.first_route_mask, matrix[receivers, graph.sources], jnp.zeros((), matrix.dtype)
    )


def symmetrise(owner: str, round: Round) -> Round:
    """Returns the round in which the inverse of each route in use is in use too.

    Raises:
      ValueError: the graph is directed.
    """
    inverse = round.graph.inverse
    if round.peer is not None:
        return round
    if inverse is None:
        raise ValueError(
            f"{owner}: two workers in contact both move, so every route needs one that goes the other "
            f"way; {round.graph.name} is directed. Use an undirected graph, or a protocol for directed "
            f"ones, such as dpsgd"
        )
    if round.graph.has_only_matchings:
        return round
    counts = round.num_routes  # the numbers of routes that can be in use
    num_routes = round.graph.num_routes
    if set(counts) - {0} != {num_routes}:  # the inverses can double the number of routes in use
        counts = range(min(counts), min(2 * max(counts), num_routes) + 1)
    return round.replace(routes=round.routes | round.routes[..., inverse], num_routes=counts)
