"""MATCHA (Wang et al., 2019, https://arxiv.org/abs/1905.09435): sampling a graph's matchings."""

import functools
from typing import NamedTuple

import numpy as np
from jaxtyping import Float64

from gossip_jax._base import checks, limits
from gossip_jax.graphs._graph import Graph, read_only

_STEPS = 500  # more steps of the ascent do not change the result noticeably


class Matcha(NamedTuple):
    """The result of `matcha`: a graph, and the probability with which to use each matching."""

    graph: Graph  # the given routes, with MATCHA's weight
    probabilities: Float64[np.ndarray, " E"]
    norm: float  # ρ: the worst-case factor by which a round shrinks the expected squared disagreement

    @property
    def gap(self) -> float:
        """1 - √ρ, the rate of consensus per round. It is comparable to `spectral_gap`."""
        return 1 - self.norm**0.5


@functools.cache
def matcha(graph: Graph, budget: float) -> Matcha:
    """Chooses how often to use each matching of a graph, given a communication budget.

    Matching e, one of E, has the Laplacian L_e and is used with probability p_e.
    The expected Laplacian of a round is `Σ p_e L_e`. The probabilities maximise its second smallest
    eigenvalue subject to `Σ p_e = budget · E`, so edges that hold the graph together are used more
    often. One weight for all edges then minimises `ρ = ‖E[WᵀW] - 11ᵀ/W‖₂`. Only NumPy is needed: the
    first problem is concave and solved by supergradient ascent, and the second is convex in one
    variable.

    Args:
      graph: an undirected graph whose routes are matchings, as `from_edges`, `chain` and
        `complete(W, "matchings")` return, with at most `limits.MAX_MATCHA_WORKERS` workers.
      budget: the expected fraction of the matchings in use, in (0, 1]. If matchings differ in size, the
        fraction of the edges can be somewhat larger.

    Returns:
      The reweighted graph, the probabilities for `schedules.bernoulli`, and ρ.

    Raises:
      ValueError: a route is not a matching, the graph is too large, or the budget is out of range.

    Examples:
      >>> from gossip_jax.graphs import chain
      >>> found = matcha(chain(4), budget=0.5)
      >>> [round(p, 2) for p in found.probabilities.tolist()]
      [0.5, 0.5]

    References:
      Wang, Sahu, Yang, Joshi, Kar, *MATCHA: Speeding Up Decentralized SGD via Matching Decomposition
      Sampling*, 2019 (https://arxiv.org/abs/1905.09435)
    """
    budget = checks.in_range("matcha", "budget", budget, "(0, 1]")
    if not graph.has_only_matchings:
        raise ValueError(
            f"matcha: every route must be a matching, in which workers swap in pairs; those of "
            f"{graph.name} are not. Use graphs.from_edges with the same edges"
        )
    limits.check("matcha", "the number of workers", graph.num_workers, limits.MAX_MATCHA_WORKERS)
    entries = graph.num_routes * graph.num_workers**2
    limits.check("matcha", "routes times workers squared", entries, limits.MAX_MATCHA_WORKERS**3)
    sources = np.where(graph.receives, graph.sources, np.arange(graph.num_workers))
    identity = np.eye(graph.num_workers)
    laplacians = identity - identity[sources]  # [E, W, W]
    if not len(laplacians):  # nothing mixes, so ρ is 1; a single worker has no disagreement, and ρ = 0
        return Matcha(graph, np.zeros(0), float(graph.num_workers > 1))
    probabilities = _maximise_connectivity(laplacians, budget * len(laplacians))
    weight, norm = _best_weight(laplacians, probabilities)
    weights = np.full(graph.sources.shape, weight)
    name = f"matcha({graph.name}, {budget:g})"
    weighted = Graph(name, sources, weights, graph.turns, weights)
    return Matcha(weighted, read_only(probabilities), norm)


def _maximise_connectivity(laplacians: np.ndarray, total: float) -> np.ndarray:
    """Returns probabilities [E] with the sum `total`, for matchings with these Laplacians [E, W, W].

    They are the best that supergradient ascent finds for the connectivity: the second smallest
    eigenvalue of the expected Laplacian.
    """
    probabilities = np.full(len(laplacians), total / len(laplacians))
    best = probabilities
    best_connectivity = -np.inf
    for step in range(1, _STEPS + 1):
        values, vectors = np.linalg.eigh(np.tensordot(probabilities, laplacians, 1))
        if values[1] > best_connectivity:
            best = probabilities
            best_connectivity = values[1]
        # Average over the vectors of coinciding eigenvalues: following one would lower the others.
        lowest_vectors = vectors[:, 1:][:, values[1:] <= values[1] + 1 / step]
        slope = (
            np.einsum("eij,ij->e", laplacians, lowest_vectors @ lowest_vectors.T)
            / lowest_vectors.shape[1]
        )
        ascended = probabilities + slope / (np.linalg.norm(slope) + 1e-12) / np.sqrt(step)
        probabilities = _projected(ascended, total)
    return best


def _projected(point: np.ndarray, total: float) -> np.ndarray:
    """Returns the probabilities [E] with the sum `total` that are closest to a point [E].

    They have the form `clip(point - shift, 0, 1)`, and bisection finds the shift.
    """
    low = point.min() - 1
    high = point.max()
    for _ in range(60):
        middle = (low + high) / 2
        if np.clip(point - middle, 0, 1).sum() > total:
            low = middle
        else:
            high = middle
    return np.clip(point - high, 0, 1)


def _best_weight(laplacians: np.ndarray, probabilities: np.ndarray) -> tuple[float, float]:
    """Returns the edge weight that minimises ρ, and that ρ, for Laplacians [E, W, W]."""
    mean = np.tensordot(probabilities, laplacians, 1)
    spread = np.tensordot(probabilities * (1 - probabilities), laplacians, 1)
    centring = np.eye(len(mean)) - 1 / len(mean)

    def norm(weight: float) -> float:
        # This is E[MᵀM] - 11ᵀ/W for the mixing matrix M = I - weight · L of a round's Laplacian L.
        # Matchings are drawn independently, and each has L_e² = 2 L_e, so E[L²] = mean² + 2 spread.
        matrix = centring - 2 * weight * mean + weight**2 * (mean @ mean + 2 * spread)
        return float(np.linalg.norm(matrix, 2))

    low = 0.0
    high = 1.0
    for _ in range(60):  # ternary search on a convex function
        first = low + (high - low) / 3
        second = high - (high - low) / 3
        if norm(first) <= norm(second):
            high = second
        else:
            low = first
    best = (low + high) / 2
    return best, norm(best)
