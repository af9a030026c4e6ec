"""A run's state in the memory of each supervisor, from which it continues after a process is lost.

After every epoch, each process takes a snapshot of its own workers. After a restart, the survivors
restore theirs, and the workers of a joining process copy the state of another worker.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np

from gossip_jax.runner.elastic import packing
from gossip_jax.runner.elastic.snapshots import SnapshotStore
from gossip_jax.runner.storage import leaves, parts, states
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.run import Progress


def take(journal: Journal, progress: Progress) -> None:
    """Saves this process's part of the run in memory, unless the run stops when a process is lost."""
    if not (snapshots := journal.setup.group.snapshots):
        return
    own = states.to_host(journal.setup, progress.state)
    arrays = [leaves.to_host(state) for state in own.values()]
    about = {"notes": journal.notes(progress), "workers": [*own], "layout": packing.layout(arrays[0])}
    snapshots.write(progress.epoch, about, (leaf for one in arrays for leaf in one.values()))


def _read(snapshots: SnapshotStore, epoch: int) -> tuple[dict[int, leaves.Arrays], dict[str, Any]]:
    """Returns the arrays of each worker, and the notes."""
    about = snapshots.read(epoch, [])
    found = {worker: np.empty(packing.size(about["layout"]), np.uint8) for worker in about["workers"]}
    snapshots.read(epoch, [*found.values()])
    return {worker: packing.split(found[worker], about["layout"]) for worker in found}, about["notes"]


def read(journal: Journal, epoch: int) -> tuple[states.States, dict[str, Any]]:
    """Returns the states and the notes in this process's snapshot of an epoch."""
    snapshots, like = journal.setup.group.snapshots, journal.setup.worker_state
    assert snapshots is not None
    found, notes = _read(snapshots, epoch)
    return {worker: leaves.to_tree(arrays, like) for worker, arrays in found.items()}, notes


def restore(journal: Journal) -> Progress:
    """Returns the run as it was after the last epoch of which all surviving processes have a snapshot.

    Raises:
      ValueError: all surviving workers are isolated.
    """
    setup, group = journal.setup, journal.setup.group
    assert group.recovery is not None
    epoch, has_snapshot, joining = group.recovery
    own, notes = read(journal, epoch) if has_snapshot else ({}, {})
    joined = group.workers(setup.config.training.workers, joining)
    if joined:
        source = setup.rank_of(next(worker for worker in setup.workers if worker not in joined))
        notes = json.loads(group.broadcast(json.dumps(notes), "the run's history", source))
    progress = journal.resume(epoch, notes)
    isolated = {worker: step for worker, step in progress.isolated.items() if worker not in joined}
    healthy = [worker for worker in setup.workers if worker not in {*isolated, *joined}]
    if not healthy:
        raise ValueError(f"all workers that were left after epoch {epoch} are isolated")
    state = states.to_devices(setup, states.restarted(setup, own, joined, healthy))
    return progress._replace(state=state, isolated=isolated)


def save(snapshots: SnapshotStore, out: Path) -> int | None:
    """Saves both snapshots as parts of checkpoints: another survivor may lack the later one.

    It needs no other process, and deletes nothing.

    Returns:
      The later epoch, or None if no epoch has been trained.

    Raises:
      OSError: a part cannot be written.
    """
    checkpoints, epochs = RunDirectory(out).checkpoints, sorted(filter(None, snapshots.epochs()))
    for epoch in epochs:
        found, notes = _read(snapshots, epoch)
        checkpoints.start_save_parts(epoch, {parts.of_worker(one): found[one] for one in found}, notes)
        checkpoints.finish()
    return max(epochs, default=None)
