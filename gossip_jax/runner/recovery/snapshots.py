"""A run's state in the memory of each supervisor, from which it continues after a process is lost.

At every pause, each process takes a snapshot of its own workers. It is written to disk only if the run
cannot save a checkpoint in the usual way.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from gossip_jax.runner.elastic import packing
from gossip_jax.runner.elastic.snapshots import SnapshotStore
from gossip_jax.runner.storage import leaves, parts, states
from gossip_jax.runner.storage.checkpoints import WHOLE, Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer.state import Progress
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.position import Position

_PATIENCE = 5.0  # seconds; a preemption notice may give only 30


def take(journal: Journal, progress: Progress) -> None:
    """Saves this process's part of the run in memory, if it has a supervisor."""
    if not (snapshots := journal.setup.group.snapshots):
        return
    own = states.to_host(journal.setup, progress.resumable.state)
    arrays = [leaves.to_host(state) for state in own.values()]
    notes = journal.notes(progress)
    if journal.setup.config.spec.survives_process_loss:  # else a loss leads back to a checkpoint
        notes["confirmed"] = max([journal.confirmed, *snapshots.positions()])
    about = {"notes": notes, "workers": [*own], "layout": packing.layout(arrays[0])}
    snapshots.write(progress.position, about, (leaf for one in arrays for leaf in one.values()))


def _read(
    snapshots: SnapshotStore, position: Position
) -> tuple[dict[int, leaves.Arrays], dict[str, Any]]:
    """Returns the arrays of each worker, and the notes."""
    about = snapshots.read(position, [])
    found = {worker: np.empty(packing.size(about["layout"]), np.uint8) for worker in about["workers"]}
    snapshots.read(position, [*found.values()])
    return {worker: packing.split(found[worker], about["layout"]) for worker in found}, about["notes"]


def read(journal: Journal, position: Position) -> tuple[states.States, dict[str, Any]]:
    """Returns the states and the notes in this process's snapshot of a position."""
    snapshots, like = journal.setup.group.snapshots, journal.setup.worker_state
    assert snapshots is not None
    found, notes = _read(snapshots, position)
    return {worker: leaves.to_tree(arrays, like) for worker, arrays in found.items()}, notes


def read_notes(journal: Journal, position: Position) -> dict[str, Any]:
    """Like `read`, without the states."""
    assert journal.setup.group.snapshots is not None
    return journal.setup.group.snapshots.read(position, [])["notes"]


def save(snapshots: SnapshotStore, checkpoints: Checkpoints, say: Callable[[str], object]) -> None:
    """Saves both snapshots as parts of checkpoints: another process may lack the later one.

    It needs no other process and no device, deletes nothing, and only warns if it fails.
    """
    written = list[Position]()
    try:
        for position in sorted(filter(None, snapshots.positions()), reverse=True):
            names = [*map(parts.of_worker, snapshots.read(position, [])["workers"])]
            if WHOLE in (saved := checkpoints.parts(position)) or {*names} <= {*saved}:
                break  # a checkpoint begins only when all processes have its snapshot
            found, notes = _read(snapshots, position)
            checkpoints.start_save_parts(position, dict(zip(names, found.values(), strict=True)), notes)
            checkpoints.finish()
            written.append(position)
    except OSError as error:
        say(f"warning: {error}")
    if written:
        say(f"saved this machine's workers at {written[0]} in {checkpoints.path.parent}")


@contextlib.contextmanager
def saved_if_stuck(
    journal: Journal, interrupts: Interrupts | None, say: Callable[[str], object]
) -> Iterator[contextlib.AbstractContextManager[bool]]:
    """Saves the snapshots if training does not pause soon after a signal, as when its data stalls.

    Yields:
      A lock to hold while snapshots or checkpoints are written.
    """
    lock, has_ended, snapshots = threading.Lock(), threading.Event(), journal.setup.group.snapshots
    if interrupts is None or snapshots is None:
        yield lock
        return

    def watch() -> None:
        while not (interrupts.received or has_ended.wait(_PATIENCE / 10)):
            pass
        has_ended.wait(_PATIENCE)
        with lock:
            while journal.checkpoints.is_writing and not has_ended.wait(_PATIENCE / 10):
                pass
            if not has_ended.is_set():  # with another handle, so that the run still sees a failed save
                save(snapshots, Checkpoints(journal.checkpoints.path), say)

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    try:
        yield lock
    finally:
        has_ended.set()
        thread.join()
