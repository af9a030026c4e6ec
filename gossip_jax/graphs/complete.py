"""The complete graph, in which any two workers can communicate."""

import functools
import math
from typing import Literal, get_args

import numpy as np
from jaxtyping import Int

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph, check_size, read_only

Routes = Literal["auto", "pairs", "matchings"]
"""The routes of a complete graph. auto means pairs for few workers, otherwise matchings."""

# The most workers for which "auto" means pairs, in `complete` and in `of_peers`. The compile time grows
# faster than the square of the number of routes.
_MAX_WORKERS_WITH_PAIRS = 8
_MAX_PEERS_WITH_PAIRS = 16


def complete(num_workers: int, routes: Routes = "auto") -> Graph:
    """The complete graph: any two workers can swap replicas.

    With a route for each *pair*, two workers communicate while the others send nothing. That suits a
    slow network, but all W (W - 1) / 2 routes are compiled. With a route for each of W - 1 *matchings*
    (W for an odd W), one contact makes its whole matching send, but the program is small. That suits
    many workers, and links that are not shared, as in a TPU.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`. With "pairs", at most 322.
      routes: "pairs" or "matchings". "auto" means pairs for up to 8 workers, otherwise matchings.

    Returns:
      The graph. If all routes are in use, every weight is 1 / W.

    Raises:
      ValueError: an argument is out of range.

    Examples:
      >>> complete(4)
      Graph(complete(4): 4 workers, 6 routes)
      >>> complete(4, "matchings").sources.tolist()
      [[3, 2, 1, 0], [2, 3, 0, 1], [1, 0, 3, 2]]
    """
    num_workers = limits.checked_workers("complete", num_workers)
    if routes not in get_args(Routes):
        raise ValueError(f"complete: routes must be one of {get_args(Routes)}; got {routes!r}")
    default = "pairs" if num_workers <= _MAX_WORKERS_WITH_PAIRS else "matchings"
    return _complete(num_workers, default if routes == "auto" else str(routes), default)


def of_peers(num_workers: int, routes: Routes = "auto") -> Graph:
    """The complete graph for rounds with few contacts: "auto" means pairs for up to 16 workers."""
    has_pairs = routes == "auto" and num_workers <= _MAX_PEERS_WITH_PAIRS
    return complete(num_workers, "pairs" if has_pairs else routes)


@functools.cache
def _complete(num_workers: int, routes: str, default: str) -> Graph:
    """Builds the graph. Its name mentions `routes` only if they differ from the `default`."""
    sources = matchings(num_workers)
    if routes == "pairs":
        check_size(f"complete({num_workers}, 'pairs')", math.comb(num_workers, 2), num_workers)
        workers = np.arange(num_workers)
        pairs = []
        for matching in sources:
            for worker, partner in enumerate(matching):
                if worker < partner:  # on this route, all other workers are their own source
                    pairs.append(np.where(np.isin(workers, (worker, partner)), matching, workers))
        sources = np.array(pairs, np.int64).reshape(len(pairs), num_workers)
    name = f"complete({num_workers})" if routes == default else f"complete({num_workers}, {routes!r})"
    return Graph(name, sources, np.broadcast_to(1 / num_workers, sources.shape))


@functools.cache
def matchings(num_workers: int) -> Int[np.ndarray, "E W"]:
    """Splits all pairs of workers into as few matchings as possible (a 1-factorisation of K_W).

    This is the circle method. Worker W - 1 stands in the middle of a circle of the others. Matching r
    pairs it with worker r, and every other worker with its mirror image. For an odd W the middle is
    empty, and worker r is left out.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.

    Returns:
      A read-only int [M, W]. Entry (m, i) is worker i's partner in matching m, or i if it is left out.
      Every pair of workers is in exactly one row. M is W - 1 for an even W, W for an odd W above 1, and
      0 for W = 1.
    """
    limits.check("matchings", "num_workers", num_workers, limits.MAX_WORKERS)
    if num_workers == 1:
        return read_only(np.zeros((0, 1), int))
    circle_size = num_workers - 1 if num_workers % 2 == 0 else num_workers
    rows = np.arange(circle_size)[:, None]
    workers = np.arange(circle_size)
    partner = (2 * rows - workers) % circle_size  # the mirror image of a worker in row r
    if circle_size < num_workers:
        middle = np.full((circle_size, 1), num_workers - 1)
        partner = np.where(partner == workers, middle, partner)
        partner = np.concatenate([partner, rows], axis=1)
    return read_only(partner)
