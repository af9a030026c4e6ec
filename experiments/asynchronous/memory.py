"""Peak memory of two workers on threads, over that of the same loops without exchanges."""

import resource
import time
from collections.abc import Iterator
from typing import Any

import jax

from experiments.asynchronous.padded import initial_params, step
from gossip_jax.asynchronous import LocalGroup

_EXCHANGES = 3


def measure(megabytes: int, wire_dtype: str | None) -> Iterator[dict[str, Any]]:
    """Yields the extra memory for each worker, in replicas. Call it once in a process.

    On CPU devices, host and device share the resident memory. The device's part is the size of the live
    JAX arrays, sampled after each step; there it includes snapshots that a GPU would have moved to the
    host.
    """
    group, size = LocalGroup(), megabytes * 10**6
    replicas = [step(initial_params(size // 4)) for _ in range(2)]
    peers = [group.join(params, p=1, wire_dtype=wire_dtype, timeout=600) for params in replicas]
    jax.block_until_ready(replicas)
    bare = _peak_resident_bytes()
    on_device = 0
    while min(peer.stats.exchanges for peer in peers) < _EXCHANGES:
        for worker, peer in enumerate(peers):
            replicas[worker] = peer.exchange(step(replicas[worker]))
            jax.block_until_ready(replicas[worker])
            on_device = max(on_device, _live_bytes())
        time.sleep(0.005)
    replicas = [peer.leave(params) for peer, params in zip(peers, replicas, strict=True)]
    yield {
        "replica_megabytes": megabytes,
        "wire_dtype": wire_dtype,
        "host_and_device": (_peak_resident_bytes() - bare) / size / 2,
        "device": on_device / size / 2 - 1,
    }


def _peak_resident_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024  # Linux reports KiB


def _live_bytes() -> int:
    return sum(array.nbytes for array in jax.live_arrays())
