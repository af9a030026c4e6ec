"""The states that processes hold, and `choose`, the pure rule for the one from which a run continues.

Each start of the trainers has a random name. A state's history lists the starts that trained it, so two
states either lie on one history or have forked. Each state also says how much of its history is
*confirmed*: known to be held by all processes. A run never gives up confirmed work, unless the user
names it with `--abandon`. A state is stored in *parts*: folders of checkpoints, and *snapshots* in
memory.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gossip_jax.runner.storage import parts
from gossip_jax.runner.storage.checkpoints import (
    WHOLE,
    Checkpoints,
    DamagedCheckpointError,
    folder_name,
)
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import SnapshotStore


class Mark(NamedTuple):
    """A position that one start has reached."""

    start: str
    position: Position

    @property
    def text(self) -> str:
        """The form that `--abandon` takes."""
        epoch, offset = self.position
        if offset:
            return f"{self.start}@{epoch}+{offset}"
        return f"{self.start}@{epoch}"

    @classmethod
    def parse(cls, text: str) -> Mark:
        """Reads the form that `--abandon` takes, or raises ValueError."""
        match = re.fullmatch(r"([\w-]+)@([0-9]{1,18})(?:\+([0-9]{1,18}))?", text)
        if not match:
            raise ValueError(
                f"{flag('abandon')} takes START@EPOCH, as a refused run prints it; got {text!r}"
            )
        return cls(match[1], Position(int(match[2]), int(match[3] or 0)))


History = tuple[Mark, ...]
"""The starts that trained a state, each with the position at which it ended. Empty before step 1."""


class Part(NamedTuple):
    """A snapshot or a checkpoint's folder, as one process can read it."""

    process: int
    name: str | None  # such as "worker-3", or `WHOLE` for all workers; None for a snapshot
    run: str  # the run's name
    history: History
    confirmed: Position  # up to here, all processes were known to hold the history
    workers: tuple[int, ...]  # the workers whose states it holds
    members: tuple[int, ...]  # the workers that were not lost
    num_starts: int  # the starts in its notes, including those that have not trained yet


class State(NamedTuple):
    """All parts with one history. `State()` is the start of a run, which needs none."""

    history: History = ()
    parts: tuple[Part, ...] = ()  # those with the latest notes first, and snapshots before folders

    @property
    def position(self) -> Position:
        """How far it has trained."""
        return end_of(self.history)

    @property
    def workers(self) -> set[int]:
        """The workers whose states some process holds."""
        return {worker for part in self.parts for worker in part.workers}

    @property
    def missing(self) -> set[int]:
        """The workers that trained it, and whose states no process holds."""
        if not self.parts:
            return set()
        return set(self.parts[0].members) - self.workers

    @property
    def confirmed(self) -> History:
        """The part of its history that must not be given up: all of it, if the state is complete."""
        if not self.missing:
            return self.history
        limit = max(part.confirmed for part in self.parts)
        if not limit:
            return ()
        earlier = tuple(mark for mark in self.history if mark.position < limit)
        last = self.history[len(earlier)]._replace(position=limit)
        return (*earlier, last)


class OtherRuns(NamedTuple):
    """The processes hold different runs."""

    processes: dict[str, list[int]]  # by run


class Undecided(NamedTuple):
    """Every way to continue gives up confirmed work, so the user must choose."""

    options: list[tuple[State, list[Mark]]]  # each state, with the marks for `--abandon` that select it
    incomplete: State | None = None  # the newest state, if it lacks workers; None if histories forked


def choose(
    parts: Sequence[Part],
    runs: Mapping[int, str | None],
    workers: Collection[int],
    can_copy: bool,
    abandoned: Collection[Mark] = (),
) -> State | OtherRuns | Undecided:
    """Returns the state from which a start, a resume or a rejoin continues, or why there is none.

    Of the states that contain all confirmed work, it is the one that holds the most workers, and then
    the newest.

    Args:
      parts: what the present processes hold, in memory and on disk.
      runs: the run in each present process's directory; None if there is none yet.
      workers: the present workers.
      can_copy: whether a worker that is behind may copy another's state. A lost one always may.
      abandoned: the user gives up what these starts trained after these positions, and what follows.
    """
    # A run that began again may have saved before it has renamed itself in its directory.
    # So a process's directory counts only if the process holds no trained state.
    holdings = {(part.run, part.process) for part in parts if part.history}
    holders = {process for _, process in holdings}
    for process, run in runs.items():
        if run and process not in holders:
            holdings.add((run, process))
    processes_by_run: dict[str, list[int]] = {}
    for run, process in sorted(holdings):
        processes_by_run.setdefault(run, []).append(process)
    if len(processes_by_run) > 1:
        return OtherRuns(processes_by_run)
    present = set(workers)

    def is_candidate(part: Part) -> bool:
        """Returns whether a part belongs to the run, and holds no abandoned work."""
        if processes_by_run and part.run not in processes_by_run:
            return False
        ends = dict(part.history)
        return not any(ends.get(start, Position()) > after for start, after in abandoned)

    def is_usable(state: State) -> bool:
        """Returns whether every present worker can get a state: its own, a copy, or the initial one."""
        if not state.parts:
            return True
        if not state.workers & present:
            return False
        return can_copy or not state.missing & present

    states = states_of(part for part in parts if is_candidate(part))
    if not states:
        return State()
    confirmed_histories = _longest(state.confirmed for state in states)
    # A state is viable if it contains all confirmed work.
    viable = [state for state in states if not _beyond(state.history, confirmed_histories)]
    if not viable:  # the confirmed histories have forked, so the user must choose a branch
        heads: list[State] = []  # for each branch, the state with the most confirmed work
        for state in sorted(states, key=lambda state: end_of(state.confirmed), reverse=True):
            if not any(has_passed(head.history, state.confirmed) for head in heads):
                heads.append(state)
        return Undecided([(head, _beyond(head.history, confirmed_histories)) for head in heads])

    newest = viable[0]
    # If nothing is confirmed, the first save was interrupted, and the run may start again. That is
    # certain only if no disk or machine with the other parts of that save can be absent.
    is_everyone_here = len(runs) > 1 and all(runs.values()) and newest.missing <= present
    if not newest.history or (is_everyone_here and not confirmed_histories):
        viable.append(State())
    wanted_workers = present & set(newest.parts[0].members)

    def num_wanted_workers(state: State) -> int:
        if not state.parts:  # at the start, every worker has its initial state
            return len(wanted_workers)
        return len(wanted_workers & state.workers)

    usable = [state for state in viable if is_usable(state)]
    if usable:
        return max(usable, key=num_wanted_workers)  # a tie goes to the first, which is the newest
    # No viable state is usable, so the user is offered the newest one that is, or else the start.
    fallback = next((state for state in states if is_usable(state)), State())
    given_up = _beyond(fallback.history, [state.history for state in states])
    return Undecided([(fallback, given_up)], newest)


def _longest(histories: Iterable[History]) -> list[History]:
    """Drops empty histories, and those that another one continues within the same last start."""
    longest: dict[tuple[History, str], History] = {}
    for history in sorted(histories, key=end_of):
        if history:
            earlier_marks = history[:-1]
            last_start = history[-1].start
            longest[earlier_marks, last_start] = history  # replaces a shorter one
    return list(longest.values())


def states_of(parts: Iterable[Part]) -> list[State]:
    """Groups parts into states, the newest first."""

    def preference(part: Part) -> tuple[int, bool, int]:
        is_on_disk = part.name is not None
        return -part.num_starts, is_on_disk, part.process

    by_history: dict[History, list[Part]] = {}
    for part in sorted(parts, key=preference):
        by_history.setdefault(part.history, []).append(part)
    states = [State(history, tuple(state_parts)) for history, state_parts in by_history.items()]
    return sorted(states, key=lambda state: state.position, reverse=True)


def end_of(history: History) -> Position:
    """Returns the position that a history has reached."""
    return history[-1].position if history else Position()


def has_passed(history: History, other: History) -> bool:
    """Returns whether a history contains all the work of another."""
    return not _beyond(history, [other])


def _beyond(history: History, others: Iterable[History]) -> list[Mark]:
    """Returns the marks after which the `others` hold work that `history` lacks."""
    ends = dict(history)
    forks: set[Mark] = set()
    for other in others:
        began = Position()
        for start, end in other:
            shared = ends.get(start, began)  # how far both histories have followed this start
            if end > shared:
                forks.add(Mark(start, shared))
                break
            began = end
    return sorted(forks)


def in_memory(snapshots: SnapshotStore, process: int, num_workers: int) -> list[Part]:
    """Returns a process's snapshot, if it has one."""
    position = snapshots.position
    if position is None:
        return []
    metadata = snapshots.metadata()
    return [_part(process, None, position, metadata["notes"], metadata["workers"], num_workers)]


def on_disk(
    checkpoints: Checkpoints,
    process: int,
    num_workers: int,
    own: Collection[int],
    on_damage: Callable[[DamagedCheckpointError], object],
) -> dict[Part, dict[str, Any]]:
    """Returns the parts of a process's `own` workers or, for the owner of a disk, all parts.

    Each part maps to its notes, without the earlier metrics. The arrays are not verified. A damaged
    part is reported to `on_damage`, and a part that its run deletes meanwhile is skipped. Other errors
    are those of `Checkpoints.open`.
    """
    workers_by_name = {parts.of_worker(worker): [worker] for worker in range(num_workers)}
    workers_by_name[WHOLE] = list(range(num_workers))
    notes_by_part: dict[Part, dict[str, Any]] = {}
    for position, name in checkpoints.contents():
        # The folders `mean` and `replica-N` hold only a model, and so no worker's whole state.
        workers = workers_by_name.get(name, [])
        if not (checkpoints.is_owner or set(workers) & set(own)):
            continue
        try:
            notes = checkpoints.own_notes(position, name)
            if checkpoints.is_confirmed(position, name):
                notes["confirmed"] = position
            notes_by_part[_part(process, name, position, notes, workers, num_workers)] = notes
        except DamagedCheckpointError as error:
            if name in checkpoints.parts(position):
                on_damage(error)
        except OSError:
            if name in checkpoints.parts(position):
                raise
        except (LookupError, TypeError, AttributeError) as error:
            path = checkpoints.path / folder_name(position, name)
            raise ValueError(f"the metadata of the checkpoint {path} lacks {error}") from error
    return notes_by_part


def left_behind(checkpoints: Checkpoints, own: Iterable[Part], history: History) -> list[Path]:
    """Returns the folders of those of a process's `own` parts that hold work which a history lacks."""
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
    """Describes a snapshot or a checkpoint's folder, from its notes."""
    starts = notes["provenance"]
    return Part(
        process=process,
        name=name,
        run=parts.run_of(starts[0]),
        history=_history(starts, position),
        confirmed=min(Position(*notes["confirmed"]), position),
        workers=tuple(workers),
        members=tuple(
            worker for worker in range(num_workers) if str(worker) not in notes.get("lost", {})
        ),
        num_starts=len(starts),
    )


def _history(starts: Sequence[Mapping[str, Any]], position: Position) -> History:
    """Returns the history of a state at a position, from the entries of its provenance.

    Consecutive starts without a name count as one, since a single process repeats the same training.
    Their mark is called `after-NAME`, by the last start with a name, or `after-start` if there is none.
    """
    stops = [parts.began_at(start) for start in starts[1:]]  # a start ends where the next one begins
    stops.append(position)
    ends: dict[str, Position] = {}
    last_named = "start"
    for start, stop in zip(starts, stops, strict=True):
        end = min(stop, position)
        if parts.began_at(start) >= end:  # this start trained nothing of the state
            continue
        if parts.START_ID in start:
            last_named = start[parts.START_ID]
            ends[last_named] = end
        else:
            ends[f"after-{last_named}"] = end
    return tuple(Mark(name, end) for name, end in ends.items())
