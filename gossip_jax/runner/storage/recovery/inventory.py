"""Lists the states that one process holds, in memory and on disk, for the rule in `history`."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossip_jax.runner.storage import parts
from gossip_jax.runner.storage.checkpoints import (
    WHOLE,
    Checkpoints,
    DamagedCheckpointError,
    folder_name,
)
from gossip_jax.runner.storage.recovery.history import History, Mark, Part, end_of, has_passed
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import SnapshotStore


def in_memory(snapshots: SnapshotStore, process: int, num_workers: int) -> list[Part]:
    """Returns a process's snapshot, if it has one."""
    if (position := snapshots.position) is None:
        return []
    metadata = snapshots.metadata()
    return [_part(process, None, position, metadata["notes"], metadata["workers"], num_workers)]


def on_disk(
    checkpoints: Checkpoints,
    process: int,
    num_workers: int,
    own: Collection[int],
    on_damage: Callable[[DamagedCheckpointError], object],
) -> list[Part]:
    """Returns the parts of a process's `own` workers or, for the owner of a disk, all parts.

    Their arrays are not verified. It raises like `Checkpoints.open`, except for damage.
    """
    held = {parts.of_worker(worker): [worker] for worker in range(num_workers)}
    held[WHOLE] = [*range(num_workers)]
    found, previous = list[Part](), Position()
    for position in checkpoints.positions():
        for name in checkpoints.parts(position):
            workers = held.get(name, [])
            if not (checkpoints.is_owner or {*workers} & {*own}):
                continue
            try:
                # Without that note, each save has waited for the one before it.
                notes = {"confirmed": previous} | checkpoints.notes(position, name)
                if checkpoints.is_confirmed(position, name):
                    notes["confirmed"] = position
                found.append(_part(process, name, position, notes, workers, num_workers))
            except DamagedCheckpointError as error:
                on_damage(error)
            except (LookupError, TypeError, AttributeError) as error:
                path = checkpoints.path / folder_name(position, name)
                raise ValueError(f"the metadata of the checkpoint {path} lacks {error}") from error
        previous = position
    return found


def left_behind(checkpoints: Checkpoints, own: Iterable[Part], history: History) -> list[Path]:
    """Returns the folders of those parts that a history has not passed."""
    return [
        checkpoints.path / folder_name(end_of(part.history), part.name)
        for part in own
        if part.name is not None and not has_passed(history, part.history)
    ]


def _part(
    process: int,
    name: str | None,
    position: Position,
    notes: Mapping[str, Any],
    workers: Sequence[int],
    num_workers: int,
) -> Part:
    starts = notes["provenance"]
    return Part(
        process=process,
        name=name,
        run=parts.run_of(starts[0]),
        history=_history(starts, position),
        confirmed=min(Position(*notes["confirmed"]), position),
        workers=tuple(workers),
        members=tuple(one for one in range(num_workers) if str(one) not in notes.get("lost", {})),
        num_starts=len(starts),
    )


def _history(starts: Sequence[Mapping[str, Any]], position: Position) -> History:
    """Consecutive starts without a name count as one: a single process repeats the same training."""
    ends, last_named = dict[str, Position](), "start"
    for start, end in zip(starts, [*map(parts.began_at, starts[1:]), position], strict=True):
        if parts.began_at(start) < min(end, position):
            ends[start.get(parts.START_ID, f"after-{last_named}")] = min(end, position)
            last_named = start.get(parts.START_ID, last_named)
    return tuple(Mark(*pair) for pair in ends.items())
