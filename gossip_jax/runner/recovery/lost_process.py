"""Recovery from a lost process, using the snapshots that the processes hold in memory.

After every epoch, each process takes a snapshot of its own workers. After a restart, the survivors
restore theirs, and the workers of a joining process copy the state of another worker.
"""

import json

import jax
import numpy as np

from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.replicas import copy_replica, donor_of
from gossip_jax.runner.trainer.run import Progress, Setup


def save_snapshot(journal: Journal, progress: Progress) -> None:
    """Saves this process's part of the run in memory, unless the run stops when a process is lost."""
    if snapshots := journal.setup.group.snapshots:
        rows = _local_rows(journal.setup)
        arrays = (_to_host(leaf, rows) for leaf in jax.tree.leaves(progress.state))  # one at a time
        snapshots.write(progress.epoch, journal.notes(progress), arrays)


def restore_snapshot(journal: Journal) -> Progress:
    """Returns the run as it was after the last epoch that all surviving processes have saved.

    Raises:
      ValueError: all surviving workers are isolated.
    """
    setup, group = journal.setup, journal.setup.group
    assert group.recovery is not None
    assert group.snapshots is not None
    epoch, has_snapshot, joining = group.recovery
    # A joining process keeps the initial values of what each worker holds for itself.
    initial, structure = jax.tree.flatten(run.start(setup).state)
    rows = _local_rows(setup)
    arrays = [_to_host(leaf, rows) for leaf in initial]
    notes = group.snapshots.read(epoch, arrays) if has_snapshot else {}
    if joining:
        notes = json.loads(group.broadcast(json.dumps(notes), "the run's history"))
    leaves = [_to_devices(array, rows, leaf) for array, leaf in zip(arrays, initial, strict=True)]
    state = setup.program.placement.scatter(structure.unflatten(leaves))
    progress = journal.restore_snapshot(epoch, notes, state)
    joined = group.workers(setup.config.training.workers, joining)
    isolated = {worker: step for worker, step in progress.isolated.items() if worker not in joined}
    healthy = [worker for worker in setup.workers if worker not in {*isolated, *joined}]
    if not healthy:
        raise ValueError(f"all workers that were left after epoch {epoch} are isolated")
    for worker in joined:
        donor, row = setup.rows([donor_of(worker, healthy), worker])
        state = copy_replica(state, donor, row, setup.config.spec.kept_at_restart)
    return progress._replace(state=state, isolated=isolated)


def _local_rows(setup: Setup) -> range:
    """Returns the rows of this process's workers in stacked values."""
    first, *rest = setup.rows(setup.group.local_workers(setup.config.training.workers))
    return range(first, first + 1 + len(rest))


def _local_index(index: tuple[slice, ...], rows: range, num_rows: int) -> tuple[slice, ...]:
    """Converts a shard's index into one into the local rows. A foreign shard is an error."""
    start, stop, _ = index[0].indices(num_rows)
    if not rows.start <= start <= stop <= rows.stop:
        raise RuntimeError(f"this process holds rows {range(start, stop)}, but its workers are {rows}")
    return slice(start - rows.start, stop - rows.start), *index[1:]


def _to_host(leaf: jax.Array, rows: range) -> np.ndarray:
    """Assembles the local rows of a stacked array from its shards."""
    local = np.empty((len(rows), *leaf.shape[1:]), leaf.dtype)
    for shard in leaf.addressable_shards:
        local[_local_index(shard.index, rows, leaf.shape[0])] = np.asarray(shard.data)
    return local


def _to_devices(local: np.ndarray, rows: range, like: jax.Array) -> jax.Array:
    """The inverse of `_to_host`: builds an array with the shape and the sharding of `like`."""

    def shard(index: tuple[slice, ...] | None) -> np.ndarray:
        assert index is not None
        return local[_local_index(index, rows, like.shape[0])]

    return jax.make_array_from_callback(like.shape, like.sharding, shard)
