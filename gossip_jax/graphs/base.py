"""Base-(k+1) graphs (Takezawa et al., 2023, https://arxiv.org/abs/2305.11420)."""

import functools
from collections.abc import Iterator, Sequence

import numpy as np

from gossip_jax._base import checks, limits
from gossip_jax.graphs._graph import Graph, check_size
from gossip_jax.graphs.complete import matchings

_Group = list[int]  # worker indices
_Turn = list[tuple[_Group, float]]  # fully connected groups, each with the weight of its edges


@functools.cache
def base_k(num_workers: int, k: int = 1) -> Graph:
    """The Base-(k+1) graph: exact consensus in finite time for any W, with at most k peers a turn.

    Use it with `schedules.round_robin`. After one cycle through its turns all workers hold the exact
    mean, if nothing else changed the parameters meanwhile. With k = 1 a turn is a matching with a
    weight for each pair, and a cycle has about 2 log2 W turns: 1, 3, 2, 5, 4, 5, 3 for W = 2 to 8.
    Weights can exceed ½ and workers can be idle, so the consensus distance falls unevenly within a
    cycle.

    W is written in base k + 1, which gives blocks of decreasing size. Each block averages internally,
    as a hypercube with sides of at most k + 1. The largest block then exchanges with each worker of the
    later blocks, with a weight that makes its own mean the global mean; the next block does the same,
    and so on. Finally each block averages again. If W has factors of at most k + 1, it may be shorter
    to do this for the remaining factor and use a hypercube across the copies.

    For k > 1 the paper has a block's workers exchange with k others at once, and here with one. That is
    also exact, but sometimes takes more turns.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.
      k: the most peers that a worker has in a turn, 1 or more.

    Raises:
      ValueError: an argument is out of range, or the graph is larger than `limits.MAX_GRAPH_ENTRIES`.

    Examples:
      >>> base_k(6).num_turns
      4

    References:
      Takezawa, Sato, Bao, Niwa, Yamada, *Beyond Exponential Graph: Communication-Efficient Topologies
      for Decentralized Learning via Finite-time Convergence*, 2023 (https://arxiv.org/abs/2305.11420)
    """
    num_workers = limits.checked_workers("base_k", num_workers)
    k = checks.at_least_one("base_k", "k", k)
    name = f"base({num_workers})" if k == 1 else f"base({num_workers}, k={k})"
    turns = _turns(num_workers, k)
    sizes = [max((len(matchings(len(group))) for group, _ in turn), default=0) for turn in turns]
    check_size(name, sum(sizes), num_workers)
    routes = [(i, *route) for i, turn in enumerate(turns) for route in _routes(turn, num_workers)]
    shape = len(routes), num_workers
    sources = np.array([sources for _, sources, _ in routes], np.int64).reshape(shape)
    weights = np.array([weights for _, _, weights in routes]).reshape(shape)
    return Graph(name, sources, weights, [turn for turn, _, _ in routes], weights)


def _turns(num_workers: int, k: int) -> list[_Turn]:
    """The shorter of the two constructions."""
    rest = num_workers  # without its factors of at most k + 1
    while factor := next((f for f in range(2, min(k + 1, rest) + 1) if rest % f == 0), None):
        rest //= factor
    simple = _simple(range(num_workers), k)
    within = [_simple(range(start, start + rest), k) for start in range(0, num_workers, rest)]
    across = [_hypercube(range(start, num_workers, rest), k) for start in range(rest)]
    divided = [*_side_by_side(within), *_side_by_side(across)]
    return divided if rest < num_workers and len(divided) < len(simple) else simple


def _simple(workers: Sequence[int], k: int) -> list[_Turn]:
    """The construction by blocks, whose sizes come from the digits of the count in base k + 1."""
    blocks: list[Sequence[int]] = []
    start = 0
    while start < len(workers):
        power = 1
        while power * (k + 1) <= len(workers) - start:
            power *= k + 1
        size = (len(workers) - start) // power * power
        blocks.append(workers[start : start + size])
        start += size
    cubes = [_hypercube(block, k) for block in blocks]
    first = len(cubes[0])
    turns: list[_Turn] = []

    def put(turn: int, groups: _Turn) -> None:
        turns.extend([] for _ in range(turn + 1 - len(turns)))
        turns[turn] += groups

    for number, cube in enumerate(cubes):
        for turn, groups in enumerate(cube):
            put(turn, groups)
            if len(blocks) > 1:  # again, after the block's exchange with the later ones
                put(first + min(number + 1, len(blocks) - 1) + turn, groups)
    for number, block in enumerate(blocks[:-1]):
        later = [worker for other in blocks[number + 1 :] for worker in other]
        weight = len(block) / (len(block) + len(later))
        put(first + number, [([one, other], weight) for one, other in zip(block, later, strict=False)])
    return turns


def _hypercube(workers: Sequence[int], k: int) -> list[_Turn]:
    """Averages along one side after another. The count must factor into sides of at most k + 1."""
    sides = []
    rest = len(workers)
    while rest > 1:  # greedily from the largest
        sides.append(next(side for side in range(min(k + 1, rest), 1, -1) if rest % side == 0))
        rest //= sides[-1]
    grid = np.array(workers).reshape(sides)
    lines = (np.moveaxis(grid, axis, -1).reshape(-1, side) for axis, side in enumerate(sides))
    return [[(line.tolist(), 1 / len(line)) for line in along] for along in lines]


def _side_by_side(several: Sequence[list[_Turn]]) -> Iterator[_Turn]:
    """Merges equally long lists of turns on disjoint workers, turn by turn."""
    for turns in zip(*several, strict=True):
        yield [group for turn in turns for group in turn]


def _routes(turn: _Turn, num_workers: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """The sources and weights of the routes in which all members of each group swap pairwise."""
    meetings = [(np.array(group), matchings(len(group)), weight) for group, weight in turn]
    for number in range(max((len(rows) for _, rows, _ in meetings), default=0)):
        sources = np.arange(num_workers)
        weights = np.zeros(num_workers)
        for group, rows, weight in meetings:
            if number < len(rows):
                sources[group] = group[rows[number]]
                weights[group] = weight
        yield sources, weights
