"""What a run goes on from where a process is lost: the state that its processes have in memory.

Each notes the state of its own workers after every epoch. Those that are left take theirs up again; one
that comes anew begins with the replica of another.
"""

import json
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from gossip_jax.runner.elastic import processes
from gossip_jax.runner.elastic.supervisor import Generation
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer import run
from gossip_jax.runner.trainer.replicas import copied, donor_of
from gossip_jax.runner.trainer.run import Progress, Setup


def note(journal: Journal, progress: Progress) -> None:
    """Has this process hold in memory where the run is, if the others go on when one is lost."""
    if generation := processes.generation():
        own = map(_own, jax.tree.leaves(progress.state))  # one at a time takes memory
        generation.memory.write(progress.epoch, journal.notes(progress), own)


def take_up(journal: Journal, generation: Generation) -> Progress:
    """The run as it was after the last epoch that all processes have noted."""
    setup, epoch = journal.setup, generation.epoch
    assert epoch is not None
    # Who comes anew keeps this of what each worker has for itself.
    begun, structure = jax.tree.flatten(run.start(setup).state)
    own = [np.array(_own(leaf)) for leaf in begun]
    is_new = generation.process in generation.new
    notes = {} if is_new else generation.memory.read(epoch, own)
    if generation.new:
        notes = _from_one_that_has_them(notes, generation)
    rows = _rows(setup, generation)
    leaves = [_whole(leaf.shape, of, rows) for leaf, of in zip(begun, own, strict=True)]
    state = setup.program.placement.scatter(structure.unflatten(leaves))
    progress = journal.take_up(epoch, notes, state)
    share = rows.stop - rows.start
    came = [process * share + i for process in generation.new for i in range(share)]
    isolated = {worker: at for worker, at in progress.isolated.items() if worker not in came}
    well = [worker for worker in setup.workers if worker not in {*isolated, *came}]
    if not well:
        raise ValueError(f"all workers that were left after epoch {epoch} are isolated")
    for worker in came:
        donor, row = setup.rows([donor_of(worker, well), worker])
        state = copied(state, donor, row, setup.config.spec.kept_at_restart)
    return progress._replace(state=state, isolated=isolated)


def _from_one_that_has_them(notes: dict[str, Any], generation: Generation) -> dict[str, Any]:
    """The notes of the first process that has been there, in all."""
    text = json.dumps(notes).encode()
    length = processes.most(len(text), "the notes")
    sent = multihost_utils.broadcast_one_to_all(
        np.frombuffer(text.ljust(length), np.uint8), is_source=generation.process == generation.first
    )
    return json.loads(np.asarray(sent).tobytes())


def _own(leaf: jax.Array) -> np.ndarray:
    """The rows of this process's workers, in order."""
    parts = {part.index[0].start or 0: part.data for part in leaf.addressable_shards}
    return np.concatenate([np.asarray(parts[start]) for start in sorted(parts)])


def _rows(setup: Setup, generation: Generation) -> slice:
    """Where this process's workers are among those that there are."""
    share = len(setup.workers) // len(generation.processes)
    first = generation.processes.index(generation.process) * share
    return slice(first, first + share)


def _whole(shape: tuple[int, ...], own: np.ndarray, rows: slice) -> np.ndarray:
    """An array of all workers of which only the own rows take memory: no others are looked at."""
    whole = np.zeros(shape, own.dtype)
    whole[rows] = own
    return whole
