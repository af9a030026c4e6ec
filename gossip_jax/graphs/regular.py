"""Regular graphs with equal weights: rings, tori, hypercubes and exponential graphs."""

import functools
from collections.abc import Sequence

import numpy as np
from jaxtyping import Int

from gossip_jax._base import checks, limits
from gossip_jax.graphs._graph import Graph


@functools.cache
def ring(num_workers: int) -> Graph:
    """A ring: worker i receives from i - 1 and i + 1, modulo W, on one route for each direction.

    All weights are 1/3, including a worker's own. With two workers they are ½. A single worker has no
    route.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.

    Raises:
      ValueError: W is out of range.

    Examples:
      >>> ring(4).sources.tolist()
      [[3, 0, 1, 2], [1, 2, 3, 0]]
    """
    num_workers = limits.checked_workers("ring", num_workers)
    return _with_equal_weights(f"ring({num_workers})", _shifts(np.arange(num_workers)), num_workers)


@functools.cache
def torus(rows: int, columns: int) -> Graph:
    """A two-dimensional grid that wraps around in both directions. Worker i is in row i // columns.

    It has four routes, and all weights are 1/5. A side of two gives one neighbour in that direction,
    and a side of one gives none. In general the weights are 1 / (1 + neighbours).

    Args:
      rows: the number of rows, 1 or more.
      columns: the number of columns, 1 or more.

    Raises:
      ValueError: a side is out of range, or there are more than `limits.MAX_WORKERS` workers.

    Examples:
      >>> torus(3, 4)
      Graph(torus(3, 4): 12 workers, 4 routes)
    """
    rows = checks.at_least_one("torus", "rows", rows)
    columns = checks.at_least_one("torus", "columns", columns)
    limits.check("torus", "rows times columns", rows * columns, limits.MAX_WORKERS)
    grid = np.arange(rows * columns).reshape(rows, columns)
    shifts = [shift.ravel() for axis in (0, 1) for shift in _shifts(grid, axis)]
    return _with_equal_weights(f"torus({rows}, {columns})", shifts, rows * columns)


@functools.cache
def hypercube(num_workers: int) -> Graph:
    """A hypercube: worker i swaps with i xor 2^b for each bit b, on log2 W routes.

    With `schedules.static`, all weights are 1 / (1 + log2 W). With `schedules.round_robin` they are ½,
    and the mean is exact after log2 W rounds.

    Args:
      num_workers: W, a power of two up to `limits.MAX_WORKERS`.

    Raises:
      ValueError: W is out of range, or not a power of two.

    Examples:
      >>> hypercube(4).sources.tolist()
      [[1, 0, 3, 2], [2, 3, 0, 1]]
    """
    num_workers = limits.checked_workers("hypercube", num_workers)
    num_bits = num_workers.bit_length() - 1
    if num_workers != 1 << num_bits:
        raise ValueError(f"hypercube: num_workers must be a power of two; got {num_workers}")
    workers = np.arange(num_workers)
    return _with_equal_weights(
        f"hypercube({num_workers})", [workers ^ (1 << bit) for bit in range(num_bits)], num_workers
    )


@functools.cache
def exponential(num_workers: int) -> Graph:
    """A directed graph of ⌈log2 W⌉ routes: worker i receives from i + 2^b modulo W, for b < log2 W.

    With `schedules.static` it is the *static* exponential graph, with weights 1 / (1 + ⌈log2 W⌉). With
    `schedules.round_robin` it is the *one-peer* exponential graph, with weight ½. That reaches the
    exact mean after log2 W rounds if W is a power of two, and approaches it geometrically otherwise.

    Args:
      num_workers: W, from 1 to `limits.MAX_WORKERS`.

    Raises:
      ValueError: W is out of range.

    Examples:
      >>> exponential(5).sources.tolist()
      [[1, 2, 3, 4, 0], [2, 3, 4, 0, 1], [4, 0, 1, 2, 3]]

    References:
      Ying, Yuan, Chen, Hu, Pan, Yin, *Exponential Graph is Provably Efficient for Decentralized Deep
      Training*, 2021 (https://arxiv.org/abs/2110.13363)
    """
    num_workers = limits.checked_workers("exponential", num_workers)
    workers = np.arange(num_workers)
    hops = [1 << bit for bit in range((num_workers - 1).bit_length())]
    return _with_equal_weights(
        f"exponential({num_workers})", [(workers + hop) % num_workers for hop in hops], num_workers
    )


def _with_equal_weights(name: str, shifts: Sequence[Int[np.ndarray, " W"]], num_workers: int) -> Graph:
    """A graph with these rows of sources, and equal weights for a worker and all its sources."""
    sources = np.array(shifts, np.int64).reshape(len(shifts), num_workers)
    return Graph(name, sources, np.full(sources.shape, 1 / (1 + len(shifts))))


def _shifts(grid: np.ndarray, axis: int = 0) -> list[np.ndarray]:
    """Every worker's neighbours along an axis, as distinct shifts of the grid."""
    size = grid.shape[axis]
    if size == 1:
        return []
    if size == 2:  # both directions lead to the same neighbour
        return [np.roll(grid, 1, axis)]
    return [np.roll(grid, 1, axis), np.roll(grid, -1, axis)]
