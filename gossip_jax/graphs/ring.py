"""Rings and tori."""

import functools

import numpy as np

from gossip_jax._base import checks, limits
from gossip_jax.graphs._graph import Graph, with_equal_weights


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
    return with_equal_weights(f"ring({num_workers})", _shifts(np.arange(num_workers)), num_workers)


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
    return with_equal_weights(f"torus({rows}, {columns})", shifts, rows * columns)


def _shifts(grid: np.ndarray, axis: int = 0) -> list[np.ndarray]:
    """Every worker's neighbours along an axis, as distinct shifts of the grid."""
    size = grid.shape[axis]
    return [np.roll(grid, shift, axis) for shift in {1: (), 2: (1,)}.get(size, (1, -1))]
