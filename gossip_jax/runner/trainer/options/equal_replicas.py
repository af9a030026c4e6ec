"""Keeps the replicas of All-reduce equal on machines that round differently.

All workers get the same mean gradient, but each machine runs the optimizer with its own kernels. With
matrix products, as in Muon, the replicas would drift apart, and nothing else would bring them back.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree

from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util.packing import digest


def restored(setup: RunSpec, progress: Progress) -> Progress:
    """Gives all workers the first one's parameters, if they must be equal and are not.

    It does nothing once a worker has been isolated for being non-finite. All processes must call it.
    """
    processes = setup.engine.processes
    is_all_reduce = setup.config.communication.protocol == "all_reduce"
    if processes.size == 1 or not is_all_reduce or len(progress.workers) < len(setup.engine.workers):
        return progress
    params = progress.state.params
    checksum = digest([part for leaf in jax.tree.leaves(params) for part in _first_local_row(leaf)])
    if len(set(processes.barrier("the checksums of the parameters", checksum))) == 1:
        return progress
    if processes.spans_hosts:  # These are the bytes of a ring all-reduce.
        setup.log.other_bytes.add(
            2 * (processes.size - 1) * num_bytes(setup.engine.worker_state.params)
        )
    shardings = jax.tree.map(lambda leaf: leaf.sharding, params)
    repeat = setup.engine.program.jit(_first_row_for_all, donate_argnums=0, out_shardings=shardings)
    return progress._replace(state=progress.state._replace(params=repeat(params)))


def _first_local_row(stacked: Array) -> list[np.ndarray]:
    """Returns this process's first row, in the parts that its devices hold."""
    shards = stacked.addressable_shards
    first_row = min(shard.index[0].start or 0 for shard in shards)
    row_shards = [shard for shard in shards if (shard.index[0].start or 0) == first_row]
    return [np.asarray(shard.data)[0, ...] for shard in row_shards]


def _first_row_for_all(stacked: PyTree) -> PyTree:
    """Replaces every row of arrays [W, ...] by the first."""

    def repeated(leaf: Array) -> Array:
        # As a sum with zeros, it takes one all-reduce; indexing would gather all rows.
        is_first = np.arange(len(leaf)).reshape(-1, *[1] * (leaf.ndim - 1)) == 0
        return jnp.broadcast_to(jnp.where(is_first, leaf, 0).sum(axis=0, dtype=leaf.dtype), leaf.shape)

    return jax.tree.map(repeated, stacked)
