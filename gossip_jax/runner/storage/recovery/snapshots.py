"""A run's state in the memory of each supervisor, from which it continues after a process is lost.

At every pause, each process takes a snapshot of its own workers. Checkpoints are written from it: by
the trainer, or by the supervisor if the trainer cannot.

Each process of a cluster is a *supervisor* with one child, the *trainer*, which can be killed and
forked again. A *pause* is the end of an epoch, a signal, or a checkpoint that is due.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from gossip_jax.runner.storage import leaves, parts, states
from gossip_jax.runner.storage.checkpoints import WHOLE, Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import BARRIER, SnapshotStore, surviving_aborts

# The seconds that training has to pause after a signal. A preemption notice may give only 30 seconds.
_PATIENCE = 5.0


def take(journal: Journal, progress: Progress) -> None:
    """Replaces the snapshot of a supervised process at a pause. All processes must call it."""
    snapshots = journal.setup.engine.processes.snapshots
    if not snapshots:
        return
    metadata = _metadata(journal, progress, snapshots.position)
    # A save in progress reads its arrays from the snapshot, which is about to be overwritten.
    journal.checkpoints.wait_until_read()
    # JAX aborts all trainers as soon as one is lost, which must not cut this write short.
    with surviving_aborts():
        # No process gives up its old snapshot until all have reached the new position.
        journal.setup.engine.processes.barrier(BARRIER)
        snapshots.write(
            progress.position, metadata, states.local_leaves(journal.setup.engine, progress.state)
        )


def take_first(journal: Journal, progress: Progress, is_held: bool) -> None:
    """Takes the snapshot before a trainer's first step.

    If the snapshot already holds this state (`is_held`), only its notes are replaced.
    """
    snapshots = journal.setup.engine.processes.snapshots
    if not snapshots:
        return
    metadata = _metadata(journal, progress, None)
    if is_held:
        snapshots.replace_metadata(metadata)
    else:
        snapshots.write(
            progress.position, metadata, states.local_leaves(journal.setup.engine, progress.state)
        )


def _metadata(journal: Journal, progress: Progress, previous: Position | None) -> dict[str, Any]:
    """Returns the notes and the workers of a snapshot that replaces the one of position `previous`."""
    notes = journal.notes(progress)
    # All processes held the previous snapshot. That counts as confirmed only if the protocol survives
    # the loss of a process; with any other protocol, the run then goes back to a checkpoint.
    if previous and journal.setup.config.spec.survives_process_loss:
        notes["confirmed"] = max(journal.confirmed, previous)
    return {"notes": notes, "workers": journal.setup.engine.local_workers}


def read(journal: Journal) -> states.States:
    """Returns views of the states in this process's snapshot."""
    snapshots = journal.setup.engine.processes.snapshots
    like = journal.setup.engine.worker_state
    assert snapshots is not None
    by_worker = states.split(snapshots.arrays(), snapshots.metadata()["workers"])
    return {worker: leaves.to_tree(arrays, like) for worker, arrays in by_worker.items()}


def read_notes(journal: Journal) -> dict[str, Any]:
    """Returns the notes in this process's snapshot."""
    assert journal.setup.engine.processes.snapshots is not None
    return journal.setup.engine.processes.snapshots.metadata()["notes"]


def save(snapshots: SnapshotStore, checkpoints: Checkpoints) -> None:
    """Saves the snapshot as parts of a checkpoint, unless they exist.

    It needs no other process and no device, deletes nothing, and only warns if it fails.
    """
    position = snapshots.position
    if not position:  # there is no complete snapshot, or it is from before the first step
        return
    metadata = snapshots.metadata()
    by_worker = states.split(snapshots.arrays(), metadata["workers"])
    by_part = {parts.of_worker(worker): arrays for worker, arrays in by_worker.items()}
    try:
        saved = checkpoints.parts(position)
        if WHOLE not in saved and not set(by_part) <= set(saved):
            checkpoints.start_save_parts(position, by_part, metadata["notes"])
            checkpoints.finish()
            log.info(f"saved this machine's workers at {position} in {checkpoints.path.parent}")
    except OSError as error:
        log.warning(error)


@contextlib.contextmanager
def saved_if_stuck(
    journal: Journal, interrupts: Interrupts | None
) -> Iterator[contextlib.AbstractContextManager[bool]]:
    """Saves the snapshot if training does not pause soon after a signal, as when its data stalls.

    Yields:
      A lock to hold while snapshots or checkpoints are written.
    """
    lock = threading.Lock()
    has_ended = threading.Event()
    snapshots = journal.setup.engine.processes.snapshots
    if interrupts is None or snapshots is None:
        yield lock
        return

    def watch() -> None:
        while not interrupts.received:
            if has_ended.wait(_PATIENCE / 10):
                return
        has_ended.wait(_PATIENCE)
        with lock:
            while journal.checkpoints.is_writing:
                if has_ended.wait(_PATIENCE / 10):
                    return
            if not has_ended.is_set():
                # A new handle is used, so that the run's handle still reports a failed save.
                save(snapshots, Checkpoints(journal.checkpoints.path))

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield lock
    finally:
        has_ended.set()
        thread.join()
