"""Elastic Gossip (S. Pramod, 2018, https://arxiv.org/abs/1812.02407).

θ_i ← θ_i + u_i - α Σ_{k ∈ K_i} (θ_i - θ_k),    K_i = {k : i selected k, or k selected i}
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from gossip_jax._base import axis, checks
from gossip_jax._base._typing import PyTree
from gossip_jax.exchange import _lattice
from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.measures import mixing_matrix_of
from gossip_jax.mixing import symmetrise
from gossip_jax.protocols._pairwise import mixing
from gossip_jax.schedules import traffic
from gossip_jax.schedules.contacts import EdgeWeights
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.spec import WIRE_DTYPE, Option, Spec, moving_rate
from gossip_jax.spec._protocol import Protocol, built_in


@built_in
def elastic_gossip(
    alpha: optax.ScalarOrSchedule,
    axis_name: str = "workers",
    wire_dtype: Any = None,
    wire_bits: int | None = None,
) -> Protocol:
    """Elastic Gossip: two workers in contact pull each other's parameters together.

    Worker i moves by `u_i - α Σ_{k ∈ K_i} (θ_i - θ_k)`. Here `u_i` is the local optimizer's update, θ
    are the parameters before it, and `K_i` holds the peer that i selected and all workers that selected
    i. Both sides move, whichever initiated the contact, so an exchange preserves the sum of the
    parameters over workers. With one peer, α = 0.5 is plain averaging. In `gossip_jax/functional.py`,
    `elastic_exchange` writes the same update out as a plain function.

    A worker with several peers gives its own parameters the weight `1 - α |K_i|`, which can be
    negative: -0.5 for α = 0.5 and three peers. That is the paper's rule. The schedule `pairing` avoids
    it, by giving each worker at most one peer. With `uniform_peers`, replicas converge if α < 4 / (4 +
    3p): 0.57 at p = 1, and 0.97 at p = 1/32. On a graph, the same workers have several peers again and
    again, and replicas diverge unless α is small enough: below 0.5 on a long ring. With the matchings
    of `graphs.matcha`, use the edge weight that it computes.

    Args:
      alpha: the moving rate α, in (0, 1], or an optax schedule of it, which counts steps from 0.
      axis_name: the worker axis.
      wire_dtype: "bfloat16" or "float16", the dtype in which parameters are sent. Default: their own.
        Each worker rounds its own parameters in the same way before it takes the difference, so two
        peers still move by opposite amounts, and equal replicas stay unchanged.
      wire_bits: 3 to 8. Peers estimate their difference from this many bits an entry, plus a quarter of
        a bit, in two messages. At 4 bits its relative error is about 0.23, however small it is. The sum
        is still preserved, and equal leaves stay equal. Leaves of under 4,096 entries are sent as they
        are. The graph's routes must be matchings, as with `uniform_peers` and `pairing`. It excludes
        `wire_dtype`, `delayed`, and derivatives through the exchange.

    Returns:
      A stateless protocol that goes after the optimizer. It needs a communication schedule.

    Raises:
      ValueError: α is out of range, or `wire_dtype` or `wire_bits` is not supported. In `update`:
        `params` or `round` is missing, the round is for another number of workers or on a directed
        graph, `wire_bits` does not suit the graph, or α is too large for it. The last is checked only
        if α and the number of routes in use are known at compile time, and not on a graph of two
        matchings such as `hypercube(4)`, where α must be below 0.5.
      TypeError: in `update`, a parameter is not floating point.

    Examples:
      >>> import jax.numpy as jnp
      >>> import gossip_jax as gj
      >>> schedule = gj.schedules.pairing(2, p=1.0)
      >>> optimizer = gj.decentralise(optax.sgd(0.5), gj.elastic_gossip(alpha=0.25), schedule)
      >>> def step(params, grads):
      ...     return gj.apply_gradients(optimizer, grads, optimizer.init(params), params)[0]
      >>> params, grads = jnp.array([0.0, 4.0]), jnp.array([0.0, 0.0])  # two workers
      >>> gj.place(2, "vmap").map(step)(params, grads).tolist()  # a quarter of the way
      [1.0, 3.0]

    References:
      S. Pramod, *Elastic Gossip: Distributing Neural Network Training Using Gossip-like
      Protocols*, 2018 (https://arxiv.org/abs/1812.02407)
    """
    return pulling("elastic_gossip", alpha, axis_name, wire_dtype, wire_bits)


def pulling(
    owner: str, alpha: optax.ScalarOrSchedule, axis_name: str, wire_dtype: Any, wire_bits: int | None
) -> Protocol:
    """Creates Elastic Gossip. Its error messages name the protocol `owner`."""
    alpha = checks.number_or_schedule(owner, "alpha", alpha, "(0, 1]")

    def weights(round: Round) -> tuple[Round, EdgeWeights]:
        symmetric_round = symmetrise(owner, round)  # both sides of a contact move
        graph = round.graph
        _check_matchings(owner, graph, wire_bits)
        # If two matchings are drawn independently, the rounds with both are compiled separately, and
        # look like those of a static schedule. So α cannot be checked on such a graph.
        is_ambiguous = graph.has_only_matchings and graph.num_routes == graph.num_turns == 2
        if isinstance(alpha, int | float) and not is_ambiguous:
            check_rate(alpha, round, owner=owner)
        rate = jnp.asarray(checks.at_step(alpha, round.step), float)
        # Each contact gets the α of its receiver.
        contact_weights = EdgeWeights(lambda edges: axis.of_workers(rate, edges.receiver, axis_name))
        return symmetric_round, contact_weights

    # `mixing` sends the parameters, and adds `weight * (θ_k - θ_i)` for each contact to the update.
    # That arithmetic is `move` in `exchange.mix`; the weight α makes it Elastic Gossip.
    protocol = mixing(owner, weights, axis_name, wire_dtype, wire_bits=wire_bits)
    protocol.allows_weights = True
    return protocol


def _check_matchings(owner: str, graph: Graph, wire_bits: int | None) -> None:
    if wire_bits is not None and not graph.has_only_matchings:
        raise ValueError(
            f"{owner}: wire_bits needs routes on which workers swap in pairs, and those of "
            f"{graph.name} are not. Use random peers, or graphs.from_edges with the same edges"
        )


def check_rate(
    alpha: float, round: Round, is_late: bool = False, owner: str = "elastic_gossip"
) -> None:
    """Raises ValueError if α makes replicas diverge on a graph that all rounds use in the same way.

    Args:
      alpha: α.
      round: a round as the schedule returns it, or its shapes.
      is_late: whether the protocol is `delayed`.
      owner: the protocol's public name.
    """
    highest = highest_rate(round, is_late)
    if alpha >= highest:
        raise ValueError(
            f"{owner}: alpha must be less than {highest:.3g} on {round.graph.name}, where a "
            f"worker has several peers at once: otherwise replicas diverge; got {alpha}. dpsgd "
            f"scales its weights by the number of peers"
        )


def highest_rate(round: Round, is_late: bool = False) -> float:
    """Returns the α from which replicas diverge, if all rounds are like this one; else infinity."""
    graph = round.graph
    route_counts = set(round.num_routes) - {0}  # how many routes a round uses, unless it is silent
    if round.peer is not None or not route_counts or graph.inverse is None:
        return math.inf
    turn_sizes = np.bincount(graph.turns)
    # The bound for a `delayed` protocol assumes an exchange at every step, and so no silent round.
    is_late = is_late and 0 not in round.num_routes
    if route_counts == {graph.num_routes}:  # every round uses the whole graph
        return _max_rate(graph, is_late=is_late)
    if route_counts == set(range(turn_sizes.min(), turn_sizes.max() + 1)):  # every round uses one turn
        return min(_max_rate(graph, turn, is_late) for turn in range(graph.num_turns))
    return math.inf


@functools.cache
def _max_rate(graph: Graph, turn: int | None = None, is_late: bool = False) -> float:
    """Returns the α from which replicas diverge on one turn, or on all routes if `turn` is None.

    Let A be the adjacency matrix of the routes in use, and D the diagonal matrix of the degrees. An
    exchange multiplies the disagreement by 1 - α λ, for each eigenvalue λ of the Laplacian D - A.

    If `is_late`, peers receive the parameters θ' of the previous step. Then θ becomes
    (1 - α D) θ + α A θ', and the replicas oscillate together with growing amplitude if α λ > 2 for an
    eigenvalue λ of D + A.
    """
    is_used = np.ones(graph.num_routes, bool) if turn is None else graph.turns == turn
    assert graph.inverse is not None
    adjacent = graph.receives & (is_used | is_used[graph.inverse])[:, None]
    has_disjoint_pairs = adjacent.sum(axis=0).max() <= 1
    # Disjoint pairs allow any α, except if the protocol is delayed and they form the whole graph.
    if has_disjoint_pairs and (turn is not None or not is_late):
        return math.inf  # even α = 1 merely swaps the replicas of a pair
    laplacian = np.eye(graph.num_workers) - mixing_matrix_of(graph, adjacent.astype(float))
    if is_late:
        laplacian = np.abs(laplacian)  # D + A
    return 2 / float(np.linalg.eigvalsh(laplacian)[-1]) - 1e-9


def _traffic(rounds: Round, params: PyTree, wire_dtype: Any, wire_bits: int | None = None) -> Traffic:
    bits = checks.wire_bits("elastic_gossip", wire_bits, wire_dtype)
    if bits is not None:
        params = [_lattice.messages(leaf, bits) for leaf in jax.tree.leaves(traffic.as_sent(params))]
    return traffic.point_to_point(symmetrise("elastic_gossip", rounds), params, wire_dtype)


def check_options(
    round: Round,
    alpha: float,
    delayed: bool = False,
    wire_bits: int | None = None,
    owner: str = "elastic_gossip",
    **_: Any,
) -> None:
    """Raises ValueError if the options do not suit the rounds. This is the protocol's `Spec.check`."""
    _check_matchings(owner, round.graph, wire_bits)
    check_rate(alpha, round, delayed, owner)


WIRE_BITS = Option(
    "wire_bits", int, "Exchange in this many bits an entry, 3 to 8; 4 sends 7.5 times fewer bytes."
)

SPEC = Spec(
    factory=elastic_gossip,
    label="Elastic Gossip",
    summary="two workers that communicate move towards each other",
    when="When the data is IID and the network is slow. Start with p = 1/32 and α = 0.5.",
    rounds="peers",
    traffic=_traffic,
    options=(moving_rate(0.5), WIRE_DTYPE, WIRE_BITS),
    check=check_options,
    can_be_late=True,
    can_overlap=True,
)
