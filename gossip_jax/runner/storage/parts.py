"""The parts of a checkpoint of several processes: who writes them, and what a directory holds.

| part | content | written by |
| --- | --- | --- |
| `worker-N` | the state of worker N | its process, or with `--checkpoints gathered`, process 0 |
| `mean` | the mean replica, if the epoch's validation formed it | one process of each disk |
| `replica-N` | worker N's model, in the last and the best checkpoint of a finished run | process 0 |

Each part also holds the notes, the checkpoint's JSON metadata. A process that has all workers writes
one *whole* checkpoint instead, with their stacked states. A *start* is a run's first start or one of
its resumptions; the provenance in the notes has an entry for each.
"""

import dataclasses
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.storage import leaves, states
from gossip_jax.runner.storage.checkpoints import (
    BEFORE_END,
    WHOLE,
    Checkpoint,
    Checkpoints,
    DamagedCheckpointError,
)
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.util.packing import digest
from gossip_jax.runner.util.position import Position

MEAN = "mean"
PARAMS, MODEL_STATE = ".params", ".model_state"  # the fields of `WorkerState` that make up a model
MODEL = PARAMS, MODEL_STATE
START_ID = "start_id"
"""The key, in a provenance entry, of a random name that the processes of one start have in common."""
RUN_ID = "run_id"
"""The key, in the first provenance entry, that names a table's run, or a run that began again."""


def run_of(first: Mapping[str, Any]) -> str:
    """Returns a run's name, from its first provenance entry. An unnamed run goes by its start time."""
    return str(first.get(RUN_ID) or first.get(START_ID) or first.get("began", ""))


def is_unique(run: str) -> bool:
    """Returns whether a name from `run_of` is random, and not a time that other runs may share."""
    return run.isalnum()  # a random name is hexadecimal, and a time has dashes and colons


def of_worker(worker: int) -> str:
    """Returns the name of the part with a worker's state."""
    return f"worker-{worker}"


def worker_in(part: str) -> int:
    """Returns the worker of a part `worker-N` or `replica-N`."""
    return int(part.rpartition("-")[2])


def began_at(start: Mapping[str, Any]) -> Position:
    """Returns the position at which the start that a provenance entry describes began."""
    return Position(start.get("from_epoch", 0), start.get("from_offset", 0))


def origin(checkpoint: Checkpoint) -> str:
    """Returns the `START_ID` of the start that trained a part's last step, or "" if it has none.

    Only parts of one origin belong together: an epoch is trained twice if a run goes back to an earlier
    one, as it does when a process is lost. This is unrelated to the setting `origin` of `--init-from`.
    """
    starts = checkpoint.notes.get("provenance", [])
    earlier = [start for start in starts if began_at(start) < checkpoint.position]
    return earlier[-1].get(START_ID, "") if earlier else ""


def start_save(
    setup: RunSpec,
    checkpoints: Checkpoints,
    progress: Progress,
    notes: dict[str, Any],
    spared: Collection[Position],
) -> None:
    """Starts to save this process's parts of a checkpoint. All processes must call it.

    The save deletes all earlier checkpoints but the previous one and the `spared` ones.
    """
    engine = setup.engine
    stacked = local_arrays(setup, progress)
    if len(engine.local_workers) == setup.config.training.workers:
        checkpoints.start_save_parts(progress.position, {WHOLE: stacked}, notes, spared)
        return
    by_worker = states.split(stacked, engine.local_workers)
    parts: dict[str, leaves.Arrays] = {}
    if setup.config.output.checkpoints == "gathered":
        for worker in engine.workers:
            received = states.send(setup, by_worker.get(worker), engine.rank_of(worker), 0)
            if received is not None:
                parts[of_worker(worker)] = received
    else:
        for worker, arrays in by_worker.items():
            parts[of_worker(worker)] = arrays
    mean = progress.mean
    if mean is not None and checkpoints.is_owner:  # each disk has one owner
        # If a local replica equals the mean, its arrays are already on the host.
        equal_states = [by_worker[worker] for worker in mean.equals if worker in by_worker]
        if equal_states and equal_states[0]:
            parts[MEAN] = {
                name: leaf for name, leaf in equal_states[0].items() if name.startswith(MODEL)
            }
        else:
            parts[MEAN] = leaves.views(WorkerState(mean.params, (), mean.model_state))
    # Gathering the states may have sent bytes since the notes were made, so that count is renewed.
    checkpoints.start_save_parts(
        progress.position, parts, notes | {"other_bytes": setup.log.other_bytes.total}, spared
    )


def local_arrays(setup: RunSpec, progress: Progress) -> leaves.Arrays:
    """Returns the stacked state of this process's workers, in memory that no step overwrites."""
    snapshots = setup.engine.processes.snapshots
    if snapshots:  # the states were already copied to the host, for recovery
        assert snapshots.position == progress.position
        arrays = snapshots.arrays()
    else:
        fetched = states.local_leaves(setup.engine, progress.resumable.state)
        is_last = progress.epoch == setup.config.training.epochs  # no step follows, so views suffice
        arrays = {name: leaf if is_last else leaves.owned(leaf) for name, leaf in fetched}
    # If the run's end has completed a pending exchange, `arrays` hold the state from before that.
    if progress.before_end is not None:
        only_params = WorkerState(progress.state.params, (), ())
        for name, final in states.local_leaves(setup.engine, only_params):
            # The final parameters take the usual name; a longer run resumes from the earlier ones.
            arrays[f"{BEFORE_END}{name}"] = arrays[name]
            arrays[name] = final
    return arrays


def collect_replicas(setup: RunSpec, checkpoints: Checkpoints, epoch: int | None) -> None:
    """Copies the models in a checkpoint to process 0, one at a time. All processes must call it.

    A model is sent only if process 0 has neither that model nor an equal one of another worker.

    Args:
      setup: the run.
      checkpoints: the checkpoints of this process.
      epoch: the checkpoint's epoch, or None to collect nothing. Only process 0's argument is read.
    """
    engine = setup.engine
    processes = engine.processes
    saved = None
    request = None  # the epoch, its origin, and the workers whose models process 0 lacks
    if processes.is_first and epoch is not None:
        saved = _open_if_intact(checkpoints, epoch)
        if saved is not None:
            lost = saved.notes.get("lost", {})
            trained_workers = [worker for worker in engine.workers if str(worker) not in lost]
            request = (
                epoch,
                origin(saved),
                [worker for worker in trained_workers if not saved.holds(worker)],
            )
    request = processes.barrier("the replicas to collect", request)[0]  # all take process 0's
    if request is None:
        return
    epoch, wanted_origin, missing = request
    if not missing:
        return
    assert epoch is not None

    if saved is None:
        saved = _open_if_intact(checkpoints, epoch)
    part_by_worker: dict[int, Checkpoint] = {}
    if saved is not None and origin(saved) == wanted_origin:
        part_by_worker = saved.by_worker
    held_workers = [worker for worker in engine.local_workers if worker in part_by_worker]
    checksums = [[worker, digest(part_by_worker[worker].arrays(*MODEL))] for worker in held_workers]
    checksums_by_rank = processes.barrier("the checksums of the saved replicas", checksums)

    # The names of the parts that process 0 has, by their checksums. Every process keeps this table, so
    # that all agree on which models are sent.
    collected = {checksum: of_worker(worker) for worker, checksum in checksums_by_rank[0]}
    for worker, checksum in itertools.chain.from_iterable(checksums_by_rank[1:]):
        if worker not in missing:
            continue
        if checksum not in collected:
            model = part_by_worker[worker].arrays(*MODEL) if worker in held_workers else None
            model = states.send(setup, model, engine.rank_of(worker), 0)
            collected[checksum] = f"replica-{worker}"
        elif processes.is_first:  # it copies the equal model that it already has
            model = checkpoints.open(epoch, collected[checksum]).arrays(*MODEL)
        else:
            continue
        if model is not None and saved is not None:
            checkpoints.start_save_parts(epoch, {f"replica-{worker}": model}, saved.notes)
            checkpoints.finish()


def _open_if_intact(checkpoints: Checkpoints, epoch: int) -> Saved | None:
    try:
        return Saved.open(checkpoints, Position(epoch)) if epoch in checkpoints.epochs() else None
    except DamagedCheckpointError:
        return None


@dataclasses.dataclass(frozen=True)
class Saved(Checkpoint):
    """A whole checkpoint, or one of its parts, with the other parts that are in the same directory.

    Attributes:
      by_worker: the part with each worker's model; empty if the checkpoint is whole.
      mean: the part with the mean replica.
    """

    by_worker: dict[int, Checkpoint]
    mean: Checkpoint | None

    @classmethod
    def open(cls, checkpoints: Checkpoints, position: Position) -> Saved:
        """Verifies all parts, and keeps those of the latest origin. Raises like `Checkpoints.open`."""
        names = checkpoints.parts(position)
        if WHOLE in names or not names:
            return cls(**vars(checkpoints.open(position)), by_worker={}, mean=None)
        opened = {name: checkpoints.open(position, name) for name in names}
        latest = max(opened.values(), key=lambda part: len(part.notes["provenance"]))
        parts = {name: part for name, part in opened.items() if origin(part) == origin(latest)}
        mean = parts.pop(MEAN, None)
        by_worker = {worker_in(name): part for name, part in parts.items()}
        return cls(**vars(latest), by_worker=by_worker, mean=mean)

    def holds(self, worker: int) -> bool:
        """Returns whether a worker's model is here."""
        return self.is_whole or worker in self.by_worker

    def model(self, worker: int, total: int, prefixes: tuple[str, ...] = MODEL) -> leaves.Arrays:
        """Reads the model of one of the `total` workers: the leaves whose names have the `prefixes`.

        Raises:
          ValueError: the checkpoint has another number of replicas.
        """
        if not self.is_whole:
            return self.by_worker[worker].arrays(*prefixes)
        self._require_replicas(total)
        return self.arrays(*prefixes, row=worker)

    def models(
        self, workers: Sequence[int], total: int, prefixes: tuple[str, ...] = MODEL
    ) -> leaves.Arrays:
        """Reads the models of several workers, stacked. The arguments and errors are as in `model`."""
        if not self.is_whole:
            rows = [self.model(worker, total, prefixes) for worker in workers]
            return {name: np.stack([row.pop(name) for row in rows]) for name in list(rows[0])}
        self._require_replicas(total)
        stacked = self.arrays(*prefixes)

        def rows_of_workers(leaf: np.ndarray) -> np.ndarray:
            if leaves.is_broadcast(leaf):  # all rows are equal, so a slice spares a copy of each
                return leaf[: len(workers)]
            return leaf[list(workers)]

        return {name: rows_of_workers(stacked.pop(name)) for name in list(stacked)}

    def _require_replicas(self, total: int) -> None:
        shapes = self.shapes(*MODEL).values()
        if not shapes or any(shape[:1] != (total,) for shape in shapes):
            raise ValueError(f"the checkpoint {self.path} does not hold {total} replicas")
