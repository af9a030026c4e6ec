"""Hypercubes, in which neighbours' indices differ in one bit."""

import functools

import numpy as np

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph, with_equal_weights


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
    return with_equal_weights(
        f"hypercube({num_workers})", [workers ^ (1 << bit) for bit in range(num_bits)], num_workers
    )
