"""Exponential graphs (Ying et al., 2021, https://arxiv.org/abs/2110.13363)."""

import functools

import numpy as np

from gossip_jax._base import limits
from gossip_jax.graphs._graph import Graph, with_equal_weights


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
    return with_equal_weights(
        f"exponential({num_workers})", [(workers + hop) % num_workers for hop in hops], num_workers
    )
