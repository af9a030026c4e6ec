"""Schedules in which workers choose random peers, independently or in pairs.

In shapes, W is the number of workers, and E the number of routes. A 1-factorisation divides all pairs
of workers into perfect matchings.
"""

import dataclasses
import functools
import math
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array
from jax.typing import ArrayLike
from jaxtyping import Bool, Float64, Int32, Key

from gossip_jax._base import checks, keys, limits
from gossip_jax._base._typing import Values
from gossip_jax.graphs._graph import Graph
from gossip_jax.graphs.complete import Routes, complete, matchings, of_peers
from gossip_jax.schedules.rounds import CommunicationSchedule, Round, as_int32, constant_p, p_at

_MAX_WORKERS_ALL_MATCHINGS = 8  # up to here, `pairing` draws from all perfect matchings by default


def uniform_peers(
    num_workers: int,
    p: optax.ScalarOrSchedule,
    period: int = 1,
    weights: Values | None = None,
    routes: Routes = "auto",
) -> CommunicationSchedule:
    """Each worker independently initiates contact with a random peer.

    At a step t with `t % period == 0`, each worker initiates with probability p. It draws its peer
    uniformly from the other W - 1 workers, or in proportion to `weights`. Several workers may pick the
    same peer, so a worker can take part in several exchanges in one round.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`. A single worker never communicates.
      p: the communication probability, in [0, 1], or an optax schedule of it, which counts from 0.
      period: the communication period τ, 1 or more.
      weights: float [W, W] or None. Row i holds worker i's weight for each peer. Weights must not be
        negative, and each row needs a positive one off the diagonal. The diagonal is ignored.
      routes: who sends when two workers are in contact. "pairs": only these two. "matchings": all pairs
        of the matching that contains them, which compiles faster. "auto": "pairs" for up to 16
        workers, otherwise "matchings".

    Returns:
      `schedule(key, step) -> Round`, which works under jit and vmap. `step` counts from 1.

    Raises:
      ValueError: an argument is out of range, or `weights` has the wrong shape.

    Examples:
      >>> schedule = uniform_peers(num_workers=4, p=1 / 32)
      >>> schedule(jax.random.key(0), step=1).peer
      Array([-1, -1, -1, -1], dtype=int32)

    References:
      S. Pramod, *Elastic Gossip*, 2018 (https://arxiv.org/abs/1812.02407)
    """
    num_workers, p, period = _checked("uniform_peers", num_workers, p, period)
    if weights is not None:
        weights = _normalised_weights(np.asarray(weights, np.float64), num_workers)
    return _UniformPeers(num_workers, p, period, of_peers(num_workers, routes), weights)


def pairing(
    num_workers: int,
    p: optax.ScalarOrSchedule,
    period: int = 1,
    routes: Routes = "auto",
    among: Literal["auto", "all", "compiled"] = "auto",
) -> CommunicationSchedule:
    """A random perfect matching, in which a pair communicates if either of its workers initiates.

    At a step t with `t % period == 0` the workers are paired at random. If W is odd, a uniformly chosen
    worker is left out. Each worker initiates contact with its partner with probability p. So a worker
    takes part in at most one exchange a round, and all pairs are equally likely.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`. A single worker never communicates.
      p: the communication probability, in [0, 1], or an optax schedule of it, which counts from 0.
      period: the communication period τ, 1 or more.
      routes: the routes of the complete graph, as in `uniform_peers`. With p = 1, "auto" takes
        "matchings" above 8 workers unless `among` is "all", since they then send no more.
      among: the matchings to draw from, uniformly. "all": every perfect matching, (W - 1)!! of them or
        W!! for an odd W; a round then uses as many routes as its pairs lie on. "compiled": the W - 1
        matchings (W for an odd W) of a 1-factorisation, which are the routes of
        `graphs.complete(W, "matchings")`, so that all pairs exchange at once. "auto": "all" for up to 8
        workers, otherwise "compiled".

    Returns:
      `schedule(key, step) -> Round`, which works under jit and vmap. `step` counts from 1.

    Raises:
      ValueError: an argument is out of range.

    Examples:
      >>> schedule = pairing(num_workers=4, p=1.0)
      >>> schedule(jax.random.key(0), step=1).peer
      Array([3, 2, 1, 0], dtype=int32)
    """
    num_workers, p, period = _checked("pairing", num_workers, p, period)
    if among not in ("auto", "all", "compiled"):
        raise ValueError(f"pairing: among must be 'auto', 'all' or 'compiled'; got {among!r}")
    is_large = num_workers > _MAX_WORKERS_ALL_MATCHINGS
    is_factorised = among == "compiled" or (among == "auto" and is_large)
    is_whole_matching = is_factorised and isinstance(p, int | float) and p == 1
    # These two differ only in the routes that "auto" chooses; see the argument `routes`.
    graph = complete(num_workers, routes) if is_whole_matching else of_peers(num_workers, routes)
    if is_factorised:
        return _FactorisedPairing(num_workers, p, period, graph)
    return _UniformPairing(num_workers, p, period, graph)


@dataclasses.dataclass(frozen=True, eq=False)
class _PeerSchedule:
    """Each worker initiates with probability p. Subclasses choose the peers."""

    num_workers: int
    p: Any  # a number or an optax schedule
    period: int
    graph: Graph

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        step = as_int32("step", step)
        # The setting is fixed so that the rounds do not depend on the user's. This also works while a
        # jitted caller is traced: JAX records the setting with each operation.
        with jax.threefry_partitionable(True):
            coin_key, peer_key = jax.random.split(jax.random.fold_in(keys.pinned(key), step))
            peer = self._peers(peer_key)
            workers = jnp.arange(self.num_workers, dtype=peer.dtype)
            # float32 even with jax_enable_x64, so that the rounds are the same everywhere.
            coins = jax.random.uniform(coin_key, workers.shape, jnp.float32) < p_at(self.p, step)
        initiates = coins & (step % self.period == 0) & (peer != workers)
        return Round(jnp.where(initiates, peer, -1), step, self.graph)

    def _peers(self, key: Key[Array, ""]) -> Int32[Array, " W"]:
        """The peer that each worker contacts if it initiates; the worker itself if it has none."""
        raise NotImplementedError

    def route_probability(self) -> Float64[np.ndarray, " E"]:
        return self.probability_of_any(self.graph.receives)

    def probability_of_any(self, edges: Bool[np.ndarray, "E W"]) -> Float64[np.ndarray, " E"]:
        """Returns for each route the probability of a contact on any of the selected edges.

        `edges[e, i]` selects the edge on which worker i receives on route e. An edge must be selected
        in both of its directions or in neither.
        """
        raise NotImplementedError


@dataclasses.dataclass(frozen=True, eq=False)
class _UniformPeers(_PeerSchedule):
    """The schedule of `uniform_peers`."""

    weights: Float64[np.ndarray, "W W"] | None  # rows sum to 1

    def _peers(self, key: Key[Array, ""]) -> Int32[Array, " W"]:
        workers = jnp.arange(self.num_workers, dtype=jnp.int32)
        if self.num_workers == 1:
            return workers
        if self.weights is None:
            other = jax.random.randint(key, workers.shape, 0, self.num_workers - 1, jnp.int32)
            return other + (other >= workers).astype(other.dtype)  # skips the worker itself
        with np.errstate(divide="ignore"):  # a weight of 0 is a logit of -inf: never drawn
            logits = np.log(self.weights).astype(np.float32)
        return jax.random.categorical(key, jnp.asarray(logits), mode="low")

    def _pick_probability(self) -> np.ndarray:
        """The probability that worker i initiates contact with worker k: float64 [W, W]."""
        weights = _uniform(self.num_workers) if self.weights is None else self.weights
        return constant_p(self.p) * weights

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        picks = self._pick_probability()
        return picks + picks.T - picks * picks.T

    def probability_of_any(self, edges: Bool[np.ndarray, "E W"]) -> Float64[np.ndarray, " E"]:
        # Entry [e, i] is the probability that worker i picks its source on route e. The workers pick
        # independently.
        picks = self._pick_probability()[np.arange(self.num_workers), self.graph.sources]
        return 1 - np.prod(1 - picks, axis=1, where=edges)


class _Pairing(_PeerSchedule):
    """A random matching in which all pairs of workers are equally likely."""

    def __call__(self, key: Key[Array, ""], step: ArrayLike) -> Round:
        round = super().__call__(key, step)
        max_routes = min(self._max_routes, self.graph.num_routes)
        return round.replace(num_routes=range(max_routes + 1))

    @property
    def _max_routes(self) -> int:
        """The most routes that a round can use: one for each pair."""
        return self.num_workers // 2

    def contact_probability(self) -> Float64[np.ndarray, "W W"]:
        matched = _uniform(self.num_workers)
        if self.num_workers % 2 == 1:
            matched *= (self.num_workers - 1) / self.num_workers
        return matched * (1 - (1 - constant_p(self.p)) ** 2)


class _UniformPairing(_Pairing):
    """Draws from all perfect matchings."""

    def _peers(self, key: Key[Array, ""]) -> Int32[Array, " W"]:
        order = jax.random.permutation(key, self.num_workers)
        neighbour = np.arange(self.num_workers) ^ 1  # positions 0-1, 2-3, ... are paired
        if self.num_workers % 2 == 1:
            neighbour[-1] = self.num_workers - 1  # the last position is left out
        return jnp.zeros_like(order).at[order].set(order[neighbour])

    def probability_of_any(self, edges: Bool[np.ndarray, "E W"]) -> Float64[np.ndarray, " E"]:
        """Applies inclusion-exclusion to the events that a selected pair is drawn and communicates."""
        communicates = 1 - (1 - constant_p(self.p)) ** 2
        max_pairs = self.num_workers // 2
        # `containing[j]` counts the matchings that contain j given pairs, which are the matchings of
        # the remaining workers. So `containing[0]` counts all.
        containing = [_num_matchings(self.num_workers - 2 * j) for j in range(max_pairs + 1)]

        @functools.cache
        def probability(num_pairs: int) -> float:
            return -sum(
                math.comb(num_pairs, j) * containing[j] / containing[0] * (-communicates) ** j
                for j in range(1, num_pairs + 1)
            )

        pairs_by_route = (edges.sum(axis=1) // 2).tolist()
        return np.array([probability(num_pairs) for num_pairs in pairs_by_route], float)


class _FactorisedPairing(_Pairing):
    """Draws from the matchings of a 1-factorisation."""

    def _peers(self, key: Key[Array, ""]) -> Int32[Array, " W"]:
        partners = matchings(self.num_workers)
        if len(partners) == 0:
            return jnp.arange(self.num_workers, dtype=jnp.int32)
        drawn = jax.random.randint(key, (), 0, len(partners), jnp.int32)
        return jnp.asarray(partners, jnp.int32)[drawn]

    @property
    def _max_routes(self) -> int:
        has_pair_routes = self.graph.num_routes > len(matchings(self.num_workers))
        if has_pair_routes:
            return super()._max_routes
        return 1  # the whole matching is one route

    def probability_of_any(self, edges: Bool[np.ndarray, "E W"]) -> Float64[np.ndarray, " E"]:
        # A route lies within one matching. That must be drawn, and at least one of the workers that
        # receive on the selected edges must initiate.
        silent_probability = (1 - constant_p(self.p)) ** edges.sum(axis=1)
        return (1 - silent_probability) / max(len(matchings(self.num_workers)), 1)


def remote_route_probability(
    schedule: CommunicationSchedule, device: Int32[np.ndarray, " W"]
) -> Float64[np.ndarray, " E"]:
    """Returns the probability that each route is in use, given the device of each worker.

    In a peer schedule, only a contact between two devices puts a route in use. Any other schedule
    selects whole routes, so the devices do not matter.
    """
    if not isinstance(schedule, _PeerSchedule):
        return schedule.route_probability()
    return schedule.probability_of_any(device[schedule.graph.sources] != device)


def _num_matchings(num_workers: int) -> int:
    """The number of perfect matchings; with an odd number of workers, one is left out."""
    largest_odd_factor = num_workers - 1 + num_workers % 2
    return math.prod(range(largest_odd_factor, 0, -2))


def _uniform(num_workers: int) -> np.ndarray:
    """Each worker's uniform distribution over its W - 1 peers: float64 [W, W]."""
    return (1 - np.eye(num_workers)) / max(num_workers - 1, 1)


def _checked(owner: str, num_workers: int, p: Any, period: int) -> tuple[int, Any, int]:
    return (
        limits.checked_workers(owner, num_workers),
        checks.number_or_schedule(owner, "p", p, "[0, 1]"),
        checks.at_least_one(owner, "period", period),
    )


def _normalised_weights(weights: np.ndarray, num_workers: int) -> np.ndarray:
    """Checks `weights`, clears the diagonal, and divides each row by its sum."""
    if weights.shape != (num_workers, num_workers):
        raise ValueError(
            f"uniform_peers: weights must have shape [W, W] = {(num_workers, num_workers)}; "
            f"got {weights.shape}"
        )
    if not (np.isfinite(weights).all() and (weights >= 0).all()):
        raise ValueError("uniform_peers: weights must be finite and not negative; got " + str(weights))
    weights = weights * (1 - np.eye(num_workers))
    # Scale each row so that its sum cannot overflow. A power of two changes no ratio.
    weights = np.ldexp(weights, -np.frexp(weights.max(axis=1, keepdims=True))[1])
    total = weights.sum(axis=1, keepdims=True)
    if num_workers > 1 and (total == 0).any():
        raise ValueError(
            f"uniform_peers: each row of weights needs a positive entry for another worker; "
            f"row {int(np.argmin(total))} has none"
        )
    return weights / np.where(total == 0, 1, total)
