"""Base-(k+1) graphs (Takezawa et al., 2023, https://arxiv.org/abs/2305.11420).

A *turn* is one phase of a time-varying topology. Here a turn is first described as disjoint cliques of
workers, and is then converted to routes, the permutations of the workers that a `Graph` stores.
"""

import functools
from collections.abc import Iterator, Sequence

import numpy as np

from gossip_jax._base import checks, limits
from gossip_jax.graphs._graph import Graph, check_size
from gossip_jax.graphs.complete import matchings

_Clique = list[int]  # workers that are all connected with each other
_Turn = list[tuple[_Clique, float]]  # disjoint cliques, each with the weight of its edges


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
    check_size(name, sum(_num_routes(turn) for turn in turns), num_workers)
    source_rows = []
    weight_rows = []
    turn_numbers = []
    for number, turn in enumerate(turns):
        for route_sources, route_weights in _routes(turn, num_workers):
            source_rows.append(route_sources)
            weight_rows.append(route_weights)
            turn_numbers.append(number)
    shape = len(turn_numbers), num_workers
    sources = np.array(source_rows, np.int64).reshape(shape)
    weights = np.array(weight_rows).reshape(shape)
    return Graph(name, sources, weights, turn_numbers, weights)


def _turns(num_workers: int, k: int) -> list[_Turn]:
    """Returns the turns of one cycle, from the shorter of two constructions.

    The first divides all workers into blocks. The second divides them into equally large *copies*,
    averages within each copy by blocks, and then averages across the copies by a hypercube.
    """
    copy_size = num_workers  # what remains of W after all factors of at most k + 1 are divided out
    for factor in range(2, min(k + 1, num_workers) + 1):
        while copy_size % factor == 0:
            copy_size //= factor
    undivided = _by_blocks(range(num_workers), k)
    copies = [
        _by_blocks(range(start, start + copy_size), k) for start in range(0, num_workers, copy_size)
    ]
    cubes = [_hypercube(range(start, num_workers, copy_size), k) for start in range(copy_size)]
    divided = [*_side_by_side(copies), *_side_by_side(cubes)]
    return divided if copy_size < num_workers and len(divided) < len(undivided) else undivided


def _by_blocks(workers: Sequence[int], k: int) -> list[_Turn]:
    """Returns turns that average any number of workers exactly, by dividing them into blocks.

    Each nonzero digit of that number in base k + 1 gives a block: for k = 1, six workers form blocks of
    four and two.
    """
    blocks: list[Sequence[int]] = []
    start = 0
    while start < len(workers):
        power = 1
        while power * (k + 1) <= len(workers) - start:
            power *= k + 1
        block_size = (len(workers) - start) // power * power
        blocks.append(workers[start : start + block_size])
        start += block_size
    cubes = [_hypercube(block, k) for block in blocks]
    first_exchange = len(cubes[0])  # the turn after the largest block has averaged internally
    turns: list[_Turn] = []

    def add_to_turn(turn: int, cliques: _Turn) -> None:
        while len(turns) <= turn:
            turns.append([])
        turns[turn].extend(cliques)

    for number, cube in enumerate(cubes):
        # A block averages at the start, and again after its last exchange with another block.
        second_start = first_exchange + min(number + 1, len(blocks) - 1)
        for turn, cliques in enumerate(cube):
            add_to_turn(turn, cliques)
            if len(blocks) > 1:
                add_to_turn(second_start + turn, cliques)
    for number, block in enumerate(blocks[:-1]):
        later_workers = [worker for other in blocks[number + 1 :] for worker in other]
        # Each later worker mixes with one worker of the block, which is larger than all later blocks
        # together. This weight moves the block's mean to the mean over it and the later workers.
        weight = len(block) / (len(block) + len(later_workers))
        pairs = zip(block, later_workers, strict=False)
        add_to_turn(first_exchange + number, [(list(pair), weight) for pair in pairs])
    return turns


def _hypercube(workers: Sequence[int], k: int) -> list[_Turn]:
    """Returns turns that arrange the workers in a grid, and average along one axis after another.

    The number of workers must factor into sides of at most k + 1.
    """
    sides = []
    rest = len(workers)
    while rest > 1:
        side = max(factor for factor in range(2, min(k + 1, rest) + 1) if rest % factor == 0)
        sides.append(side)
        rest //= side
    grid = np.array(workers).reshape(sides)
    turns: list[_Turn] = []
    for axis, side in enumerate(sides):
        lines = np.moveaxis(grid, axis, -1).reshape(-1, side)
        turns.append([(line.tolist(), 1 / side) for line in lines])
    return turns


def _side_by_side(sequences: Sequence[list[_Turn]]) -> Iterator[_Turn]:
    """Merges equally long lists of turns on disjoint workers, turn by turn."""
    for turns in zip(*sequences, strict=True):
        yield [clique for turn in turns for clique in turn]


def _num_routes(turn: _Turn) -> int:
    return max((len(matchings(len(clique))) for clique, _ in turn), default=0)


def _routes(turn: _Turn, num_workers: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields the sources [W] and weights [W] of each route of a turn. Clique members swap in pairs."""
    cliques = [(np.array(clique), matchings(len(clique)), weight) for clique, weight in turn]
    for number in range(_num_routes(turn)):
        sources = np.arange(num_workers)
        weights = np.zeros(num_workers)
        for clique, clique_matchings, weight in cliques:
            if number < len(clique_matchings):
                sources[clique] = clique[clique_matchings[number]]
                weights[clique] = weight
        yield sources, weights
