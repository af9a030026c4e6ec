"""Exchanges for each step with real jitted steps, which JAX queues; a sleep would hide that."""

import threading
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp

from gossip_jax.asynchronous import LocalGroup, Stats

_PRODUCTS_BY_WORKER = (10, 10, 50)  # the last worker is five times slower


@jax.jit
def _step(params: jax.Array, products: int) -> jax.Array:
    return jax.lax.fori_loop(0, products, lambda _, x: jnp.tanh(x @ x), params)


def measure(p: float, steps: int, repeats: int) -> Iterator[dict[str, Any]]:
    """Yields the rates of the documented loop, and of one that waits for each of its steps."""
    for _ in range(repeats):
        for blocks in (True, False):
            *fast, slow = _run(p, steps, blocks)
            yield {
                "blocks_after_each_step": blocks,
                "exchanges_per_fast_step": sum(s.exchanges for s in fast) / sum(s.steps for s in fast),
                "exchanges_per_slow_step": slow.exchanges / slow.steps,
                "steps": [stats.steps for stats in (*fast, slow)],
                "failures": sum(stats.failures for stats in (*fast, slow)),
            }


def _run(p: float, steps: int, blocks: bool) -> list[Stats]:
    """Trains until a worker has made `steps` steps."""
    group, has_ended = LocalGroup(), threading.Event()
    all_joined = threading.Barrier(len(_PRODUCTS_BY_WORKER))

    def work(worker: int) -> Stats:
        products = _PRODUCTS_BY_WORKER[worker]
        params = _step(jnp.full((160, 160), 0.1 + worker), products)
        peer = group.join(params, p)
        all_joined.wait()
        while peer.stats.steps < steps and not has_ended.is_set():
            params = _step(params, products)
            params = peer.exchange(params.block_until_ready() if blocks else params)
        has_ended.set()
        peer.leave(params)
        return peer.stats

    return group.run(work, workers=len(_PRODUCTS_BY_WORKER))
