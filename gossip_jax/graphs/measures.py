"""Properties of a graph: mixing matrices, spectral gap, rounds to consensus, and messages.

A graph has W workers and E routes. A *turn* is a set of routes that are used together, and a *cycle* is
one pass through all turns.
"""

import functools

import numpy as np
from jaxtyping import Float, Float64

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph


def mixing_matrices(graph: Graph, in_turn: bool = False) -> list[Float64[np.ndarray, "W W"]]:
    """The mixing matrices of one cycle, in order: float64 [W, W] each.

    There is one matrix if all routes are used at once, and otherwise one for each turn. A graph without
    routes, such as that of a single worker, has one matrix: the identity.

    Args:
      graph: the graph.
      in_turn: whether the turns are used one at a time, as by `schedules.round_robin`. A graph such as
        `base_k`, whose weights are only valid turn by turn, is always used that way.

    Raises:
      ValueError: the matrices would have more than `limits.MAX_MIXING_ENTRIES` entries.
    """
    is_by_turn = in_turn or not supports_all_routes(graph)
    if is_by_turn and graph.num_turns > 0:
        entries = graph.num_turns * graph.num_workers**2
        limits.check(graph.name, "turns times workers squared", entries, limits.MAX_MIXING_ENTRIES)
        turns = (graph.turn(number) for number in range(graph.num_turns))
        return [mixing_matrix_of(turn, turn.weights) for turn in turns]
    return [mixing_matrix_of(graph, graph.weights)]


def supports_all_routes(graph: Graph) -> bool:
    """Whether all routes can be used at once: every worker keeps a positive weight for itself."""
    return bool((graph.weights.sum(axis=0) < 1).all())


def mixing_matrix_of(graph: Graph, weights: Float[np.ndarray, "E W"]) -> Float64[np.ndarray, "W W"]:
    """The matrix that maps the workers' values [W] to their values after a round with these weights.

    Args:
      graph: the graph.
      weights: float [E, W], each worker's weight for its source on each route.
    """
    workers = np.arange(graph.num_workers)
    matrix = np.diag(1.0 - weights.sum(axis=0))
    for sources, weight in zip(graph.sources, weights, strict=True):
        np.add.at(matrix, (workers, sources), weight)
    return matrix


@functools.cache
def keeps_sum(graph: Graph, is_whole: bool, may_miss: bool) -> bool:
    """Whether mixing conserves the sum over workers: the mixing matrices are doubly stochastic.

    Args:
      graph: the graph.
      is_whole: whether each round uses all routes or none. If not, each turn must conserve the sum too.
      may_miss: whether workers may be inactive. If so, the matrices must be symmetric.
    """
    matrices = [(graph.sources, graph.weights)]  # each as its routes' sources and weights
    # A graph has two sets of weights. A round whose routes all belong to one turn mixes with the
    # `turn_weights`, and any other round with the `weights`. With a single turn, whole rounds are of
    # the first kind too.
    if not is_whole or graph.num_turns == 1:
        turn_starts = np.flatnonzero(np.diff(graph.turns)) + 1
        sources_by_turn = np.split(graph.sources, turn_starts)
        weights_by_turn = np.split(graph.turn_weights, turn_starts)
        matrices.extend(zip(sources_by_turn, weights_by_turn, strict=True))
    conserves_sum = _is_symmetric if may_miss else _is_doubly_stochastic
    return all(conserves_sum(sources, weights) for sources, weights in matrices)


def _is_doubly_stochastic(sources: np.ndarray, weights: np.ndarray) -> bool:
    """Whether the columns of the mixing matrix sum to 1, as its rows do. Both arguments are [E, W]."""
    weights_from_others = np.bincount(sources.ravel(), weights.ravel(), sources.shape[1])
    self_weights = 1 - weights.sum(axis=0)
    return np.allclose(self_weights + weights_from_others, 1)


def _is_symmetric(sources: np.ndarray, weights: np.ndarray) -> bool:
    """Whether each edge has the same weight in both directions. Both arguments are [E, W].

    It avoids building a [W, W] matrix for every turn.
    """
    workers = np.arange(sources.shape[1])[None]
    # Both directions of an edge get the same number: lower worker * W + higher worker.
    edges = np.minimum(sources, workers) * workers.size + np.maximum(sources, workers)
    _, edge_index = np.unique(edges.ravel(), return_inverse=True)
    downward_weights = np.bincount(edge_index, (weights * (sources > workers)).ravel())
    upward_weights = np.bincount(edge_index, (weights * (sources < workers)).ravel())
    return np.allclose(downward_weights, upward_weights)


def spectral_gap(graph: Graph, in_turn: bool = False) -> float:
    """The spectral gap 1 - ρ, which measures how fast mixing brings the workers to consensus.

    ρ is the second largest absolute eigenvalue of the mixing matrix: 0 for an exact mean, and 1 for a
    disconnected graph. With turns, the matrix is the product over one cycle, W_T … W_1. For randomly
    drawn matchings, use the `gap` of `matcha` instead.

    Args:
      graph: the graph, with at most `limits.MAX_ANALYSED_WORKERS` workers.
      in_turn: whether the turns are used one at a time, as by `schedules.round_robin`, which gives the
        one-peer graphs. `base_k` is always used that way.

    Returns:
      The gap, in [0, 1]. A single worker has a gap of 1.

    Raises:
      ValueError: the graph is too large.

    Examples:
      >>> from gossip_jax.graphs import exponential, ring
      >>> round(spectral_gap(ring(16)), 4)
      0.0507
      >>> spectral_gap(exponential(16), in_turn=True)  # the exact mean after four rounds
      1.0
    """
    limits.check(
        "spectral_gap", "the number of workers", graph.num_workers, limits.MAX_ANALYSED_WORKERS
    )
    matrices = mixing_matrices(graph, in_turn)
    disagreement = np.eye(graph.num_workers) - 1 / graph.num_workers
    for matrix in matrices:
        disagreement = matrix @ disagreement
    return float(np.clip(1 - np.abs(np.linalg.eigvals(disagreement)).max(), 0, 1))


def rounds_to_consensus(graph: Graph, share: float = 0.01, in_turn: bool = False) -> int | None:
    """The number of rounds after which, from any start, only a fraction of the disagreement is left.

    Args:
      graph: the graph, with at most `limits.MAX_ANALYSED_WORKERS` workers.
      share: the fraction of ‖x - x̄‖ that may be left, in (0, 1).
      in_turn: whether the turns are used one at a time, as by `schedules.round_robin`.

    Returns:
      The number of rounds, or None if the graph is disconnected.

    Raises:
      ValueError: `share` is out of range, or the graph is too large.
    """
    if not 0 < share < 1:
        raise ValueError(f"rounds_to_consensus: share must be in (0, 1); got {share!r}")
    if spectral_gap(graph, in_turn) < 1e-12:
        return None
    matrices = mixing_matrices(graph, in_turn)
    disagreement = np.eye(graph.num_workers) - 1 / graph.num_workers
    rounds = 0

    def is_too_large(remaining: np.ndarray) -> bool:
        return bool(np.linalg.norm(remaining - remaining.mean(axis=0), 2) > share)

    # A large ring takes some 100,000 rounds, so first search over whole cycles by repeated squaring.
    cycle = matrices[0]
    for matrix in matrices[1:]:
        cycle = matrix @ cycle
    powers = [cycle]  # entry i mixes for 2^i cycles
    while is_too_large(powers[-1] @ disagreement):
        powers.append(powers[-1] @ powers[-1])
    for exponent in reversed(range(len(powers))):
        remaining = powers[exponent] @ disagreement
        if is_too_large(remaining):
            disagreement = remaining
            rounds += len(matrices) * 2**exponent
    while is_too_large(disagreement):
        disagreement = matrices[rounds % len(matrices)] @ disagreement
        rounds += 1
    return rounds


def messages_per_worker(graph: Graph, in_turn: bool = False) -> float:
    """The number of replicas that the busiest worker sends in a round, averaged over a cycle.

    Args:
      graph: the graph.
      in_turn: whether the turns are used one at a time, as by `schedules.round_robin`.
    """
    num_sent = np.zeros(graph.num_workers)
    for sources, receives in zip(graph.sources, graph.receives, strict=True):
        num_sent += np.bincount(sources[receives], minlength=graph.num_workers)
    is_by_turn = in_turn or not supports_all_routes(graph)
    num_rounds = max(graph.num_turns, 1) if is_by_turn else 1
    return float(num_sent.max() / num_rounds)
