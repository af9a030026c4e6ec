"""Finds the checkpoint that `--init-from` names, and the place in the data at which it was saved.

The parts of that checkpoint may be in several folders, and on the disks of several processes. All
processes must call these functions. They never change the parent run.

A parent run that still trains deletes its older checkpoints. So the chosen one is **held**: linked or
copied into a folder of the new run or of its table, which then stands for the parent run.

A run's setting `origin` records which checkpoint it started from. Messages call the parent run the
*source*.
"""

import contextlib
import dataclasses
import itertools
import json
import os
import secrets
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from gossip_jax._base.integers import divide_rounding_up
from gossip_jax.runner.config import Config, Resolved, outer, typed
from gossip_jax.runner.config.origin import Cursor, Origin, split_step
from gossip_jax.runner.storage import changes, leaves, parts, states
from gossip_jax.runner.storage.checkpoints import BEFORE_END, WHOLE, Checkpoints, DamagedCheckpointError
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.storage.recovery import agreement, history
from gossip_jax.runner.storage.recovery.history import Part
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.task import Stream
from gossip_jax.runner.trainer.checks.data_identity import OF_THE_ORDER
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.data.order import has_epochs
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.files import brief, exists, sync, write_atomically
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

_HELD = "source.json"  # beside a held checkpoint: the parent's folder and number of workers
_ATTEMPTS = 10  # the number of attempts to hold a checkpoint before its run deletes it


class _Offer(NamedTuple):
    """What one process was given, and what it has found there."""

    given: Sequence[str]  # the folders; the parent's folder replaces one that holds its checkpoint
    parts: list[tuple[Part, int | None]]  # each with its step, if that is known


class ParentCheckpoint:
    """The complete checkpoint of a stored run from which a new run starts.

    Args:
      config: the settings of the new run. With an `origin`, the checkpoint must be that one.
      processes: the processes of the new run.

    Attributes:
      folder: the run's folder, as the first process names it.
      run: the name of the stored run.
      start: the name of the start or resumption that trained the checkpoint's last step.
      step: the steps that the run had trained.
      notes: the notes of the checkpoint.
      config: the settings of the stored run.

    Raises:
      ValueError: there is no such checkpoint, or the folders hold different runs.
      OSError: a file cannot be read.
    """

    def __init__(self, config: Resolved, processes: ProcessGroup = SINGLE_PROCESS):
        self._processes = processes
        self._process = processes.ids[processes.rank]
        # The parts that this process can read, each with its run's checkpoints and its notes.
        self._local_parts: dict[Part, tuple[Checkpoints, dict[str, Any]]] = {}
        # `init_folders` replaces `init_from` if that is a table's row, or once the checkpoint is held.
        given = config["init_folders"] or config["init_from"]
        local_folders, _ = split_step(given)
        local_parts: list[tuple[Part, int | None]] = []
        for folder in local_folders:
            local_parts.extend(self._parts_in(Path(folder)))
        names = [_about_held(Path(text)).get("folder", text) for text in given]
        offers = processes.gather(_Offer(names, local_parts), _Offer, "the checkpoints to start from")
        folders, step = split_step([text for offer in offers for text in offer.given])
        steps: dict[Part, int | None] = {}
        for offer in offers:
            steps.update(offer.parts)
        known_steps = {part: number for part, number in steps.items() if number is not None}
        if steps and not known_steps:
            message = (
                f"{flag('init_from')}: an earlier release saved {folders[0]} before its first "
                f"validation, and did not record the length of its epochs. Continue that run with "
                f"{flag('resume')} until it has saved another checkpoint"
            )
            agreement.refuse(processes, message, ())
        try:
            self._state = _choose(known_steps, list(dict.fromkeys(folders)), step, config["origin"])
        except ValueError as error:
            agreement.refuse(processes, f"{flag('init_from')}: {error}", ())
        first = self._state.parts[0]  # it has the latest notes
        self.folder = folders[0]
        self.run = first.run
        self.step = known_steps[first]
        self.start = self._state.history[-1].start
        notes = {}
        if first.process == self._process:
            _, notes = self._local_parts[first]
        holder = processes.ids.index(first.process)
        self.notes = processes.gather(notes, dict[str, Any], "the history of the source")[holder]
        self.config = from_stored(self.notes["settings"])

    @property
    def active(self) -> list[int]:
        """The workers that were neither lost nor isolated."""
        members = self._state.parts[0].members
        return [worker for worker in members if str(worker) not in self.notes["isolated"]]

    def read(self, homes: Mapping[int, int]) -> Iterator[tuple[int, int, leaves.Arrays | None]]:
        """Yields each active worker, the rank of the process that reads it, and its state.

        The state is None in all other processes. The process whose rank `homes` gives for a worker
        reads that worker if it can; the default is rank 0. Raises like `Checkpoints.open`.
        """
        process_ids = self._processes.ids
        loaded: dict[int, leaves.Arrays] = {}  # the states in the part that was read last
        for worker in self.active:
            holding = [part for part in self._state.parts if worker in part.workers]
            home = process_ids[homes.get(worker, 0)]
            home_parts = [part for part in holding if part.process == home]
            part = home_parts[0] if home_parts else holding[0]
            is_here = part.process == self._process
            if is_here and worker not in loaded:
                checkpoints, _ = self._local_parts[part]
                try:
                    opened = checkpoints.open(self._state.position, part.name or WHOLE)
                except DamagedCheckpointError as error:  # which names the folder that holds it
                    raise ValueError(f"step {self.step} of {self.folder}: {error}") from error
                stored = opened.arrays("")  # the empty prefix selects all
                # A finished run may also hold the parameters from before its last exchange, for
                # resuming. A branch takes the final ones.
                arrays = {
                    name: leaf for name, leaf in stored.items() if not name.startswith(BEFORE_END)
                }
                loaded = states.split(arrays, part.workers) if part.name == WHOLE else {worker: arrays}
            yield worker, process_ids.index(part.process), loaded[worker] if is_here else None

    def hold(self, folder: Path, workers: Collection[int]) -> bool:
        """Fills a folder with the parts that this process may read, if it trains these `workers`.

        Returns False if the parent run has deleted one of them meanwhile. Raises OSError.
        """
        shutil.rmtree(folder, ignore_errors=True)
        about = {"folder": self.folder, "workers": self.config["workers"]}
        write_atomically(folder / _HELD, json.dumps(about).encode())
        first_copies: dict[tuple[int, ...], Part] = {}  # what is read if a worker's process has no copy
        for part in self._state.parts:
            first_copies.setdefault(part.workers, part)
        for part in self._local_parts.keys() & set(self._state.parts):
            checkpoints, _ = self._local_parts[part]
            place = (self._state.position, part.name or WHOLE)
            if part != first_copies[part.workers] and set(part.workers).isdisjoint(workers):
                continue
            try:
                checkpoints.link(*place, RunDirectory(folder).checkpoints)
            except OSError as error:
                if place in checkpoints.contents():
                    raise OSError(f"the source cannot be copied to {folder}: {brief(error)}") from error
            if place not in checkpoints.contents():
                return False
        return True

    def _parts_in(self, folder: Path) -> Iterator[tuple[Part, int | None]]:
        """Yields the workers' parts of all checkpoints in a folder, each with its step.

        The step is None if the length of an epoch is unknown. No run can start from such a part, since
        the place in the data depends on that length.
        """
        directory = RunDirectory(folder)
        num_workers = _about_held(folder).get("workers")
        if not num_workers:
            if self._processes.size > 1 and not directory.has_config:
                return  # this host had no part in that run
            with prefixed(flag("init_from")):
                num_workers = directory.read_config().training.workers
        checkpoints = directory.checkpoints
        notes_by_part = history.on_disk(
            checkpoints,
            self._process,
            num_workers,
            range(num_workers),
            lambda error: log.warning(f"{brief(error)}; it is skipped"),
        )
        for part, notes in notes_by_part.items():
            if not part.workers or not part.history:
                continue
            epoch, offset = history.end_of(part.history)
            if not (epoch or offset):
                continue
            epoch_steps = _steps_per_epoch(notes)
            if not epoch_steps:
                yield part, None
                continue
            step = epoch * epoch_steps + offset
            self._local_parts[part] = checkpoints, notes
            total_steps = notes["settings"].get("steps")
            if total_steps:  # the last interval may be shorter
                step = min(step, total_steps)
            yield part, step


def _about_held(folder: Path) -> dict[str, Any]:
    """Returns what `hold` has recorded in a folder about the parent run; empty in any other folder."""
    return strict_json.read(folder / _HELD) if exists(folder / _HELD) else {}


def _hold(config: Resolved, folder: Path, processes: ProcessGroup = SINGLE_PROCESS) -> ParentCheckpoint:
    """Chooses the parent's checkpoint, and holds it in a folder. Raises like `ParentCheckpoint`."""
    for _ in range(_ATTEMPTS):
        parent = ParentCheckpoint(config, processes)
        is_held = parent.hold(folder, processes.local_workers(config.training.workers))
        if all(processes.barrier("the copy of the source", is_held)):
            return parent
    raise OSError(
        f"{flag('init_from')}: the run deletes its checkpoints before they can be copied; name a step "
        f"that it keeps, as RUN@STEP"
    )


def held_for_table(config: Resolved, given: tuple[str, ...], shelf: Path) -> tuple[str, ...]:
    """Returns the `init_folders` with which all runs of a table start from the same checkpoint.

    `given` has the folders that `init_from` stands for, and `shelf` is the table's folder of held
    checkpoints. The first process that asks holds the checkpoint there, also for other processes and
    for later commands, by which time the parent run may have been deleted. If the parent run is
    unusable, `given` is returned, so that each run reports the error.

    Raises:
      OSError: the checkpoint cannot be copied.
    """
    config = Resolved.unchecked(config, init_folders=given)
    staging = shelf / f".{secrets.token_hex(8)}"
    try:
        names, step = _named(given)
    except ValueError, OSError:
        return given
    if not names:  # the folders hold no run, but the shelf may have its checkpoint from earlier
        return _held_of_deleted(config, given, shelf) or given
    name = _name_on_shelf(names, step)
    if not all(parts.is_unique(run) for run in names):  # a table's model of an earlier release
        # That run is named by a time, which other runs may share, so its path tells them apart.
        paths = [os.path.realpath(path) for path in split_step(given)[0]]
        name = f"{name}-{_name_on_shelf(paths, step)}"
    folder = shelf.absolute() / name
    try:
        if not exists(folder):
            _hold(config, staging)
            sync(staging)
            staging.rename(folder)
        elif step is None:
            held_step = ParentCheckpoint(Resolved.unchecked(config, init_folders=(str(folder),))).step
            latest = ParentCheckpoint(config).step
            if latest != held_step:
                log.warning(
                    f"the table's runs start from step {held_step} of {given[0]}, as they first did. "
                    f'To start them from its last checkpoint, write init_from = "{given[0]}@{latest}"'
                )
    except (ValueError, OSError) as error:
        # Each run reports a ValueError itself. If the folder exists, another process was faster.
        if isinstance(error, OSError) and not exists(folder):
            raise
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return (str(folder),) if exists(folder) else given


def _name_on_shelf(runs: Collection[str], step: int | None) -> str:
    return xxhash.xxh64_hexdigest(json.dumps([sorted(runs), step]).encode())


def _held_of_deleted(config: Resolved, given: tuple[str, ...], shelf: Path) -> tuple[str, ...]:
    """Returns the folder below `shelf` that was last filled from a deleted run, if there is one."""
    folders, step = split_step(given)
    wanted = {os.path.realpath(folder) for folder in folders}
    notes = shelf.absolute().glob(f"[!.]*/{_HELD}")  # a hidden folder is still being filled
    for note in sorted(notes, key=os.path.getmtime, reverse=True):
        held = (str(note.parent),)
        with contextlib.suppress(ValueError, OSError):  # a damaged folder may belong to another row
            parent = ParentCheckpoint(Resolved.unchecked(config, init_folders=held))
            is_of_step = note.parent.name.startswith(_name_on_shelf([parent.run], step))
            if is_of_step and os.path.realpath(parent.folder) in wanted:
                return held
    return ()


def _steps_per_epoch(notes: Mapping[str, Any]) -> int:
    """Returns the length of an epoch, which earlier releases recorded only with their metrics.

    It is 0 if such a release saved the notes before the run's first validation.
    """
    metrics = notes["metrics"]
    length = notes.get("steps_per_epoch") or notes["settings"].get("eval_every")
    if length:
        return length
    if not metrics:
        return 0
    return metrics[0]["updates"] // metrics[0]["epoch"]


def _choose(
    steps: Mapping[Part, int], folders: Sequence[str], step: int | None, origin: Origin | None
) -> history.State:
    """Returns the complete checkpoint of the `origin`, or of `step`, or else the latest one.

    `steps` gives the step of each part that was found in the `folders`. Raises ValueError.
    """
    folders_text = " and ".join(folders) or "the folders of the present processes"
    if len({part.run for part in steps}) > 1:
        raise ValueError(f"{folders_text} hold different runs; give the folders of one run")
    saved = history.states_of(steps)
    if not saved:
        raise ValueError(f"there is no checkpoint in {folders_text}")
    wanted = saved
    if origin is not None:
        if saved[0].parts[0].run != origin.run:
            raise ValueError(f"{folders_text} now holds another run than this one has started from")
        wanted = [state for state in saved if state.history[-1].start == origin.start]
        step = origin.step
    if step is not None:
        wanted = [state for state in wanted if steps[state.parts[0]] == step]
    if not wanted:
        listed = ", ".join(map(str, sorted(set(steps.values()))))
        raise ValueError(
            f"{folders_text} has no checkpoint of step {step} to start from, but of the steps "
            f"{listed}. {flag('keep_every')} makes a run keep more"
        )
    newest = f"the checkpoint of step {steps[wanted[0].parts[0]]} in {folders_text}"
    problem = f"{newest} lacks the workers {', '.join(map(str, sorted(wanted[0].missing)))}"
    complete = [state for state in wanted if not state.missing]
    if not complete:
        raise ValueError(f"{problem}: let each host give its own folder, or give the folders of all")
    if complete[0].position != wanted[0].position:
        log.warning(f"{problem}, so the run starts from an earlier one")
    return complete[0]


def with_origin(
    config: Resolved,
    dataset: Dataset,
    processes: ProcessGroup = SINGLE_PROCESS,
    begun: Mapping[str, Any] | None = None,
    folder: Path | None = None,
) -> Resolved:
    """Returns the settings with the `origin` of a run that starts from another.

    It raises like `ParentCheckpoint`.

    Args:
      config: the settings. Any one process may give `init_from`.
      dataset: the data that the settings name.
      processes: the processes.
      begun: the stored settings, if this process knows that the run has begun. Its origin then stays.
      folder: where this process holds the checkpoint. The caller deletes it.
    """
    stored_origin = begun["origin"] if begun else begun
    local_answer = begun is not None, stored_origin, bool(config["init_from"])
    answers = processes.barrier("the run to start from", local_answer)
    is_given = any(has_init_from for _, _, has_init_from in answers)
    stored = [origin for has_begun, origin, _ in answers if has_begun]
    if stored:
        config = Resolved.unchecked(config, origin=typed("origin", stored[0]))
        if is_given:
            _refuse_other_sources(config, processes)
        if folder is not None and exists(folder):  # a trainer that was killed has held the checkpoint
            return Resolved.unchecked(config, init_folders=(str(folder),))
        return config
    if not is_given:
        if processes.is_branch:  # some process gave --init-from, but none that is present
            problem = f"the process that gave {flag('init_from')} has left before the run began"
            agreement.refuse(processes, f"{problem}: start all processes again", ())
        return config
    if folder is None:
        parent = ParentCheckpoint(config, processes)
    else:
        parent = _hold(config, folder, processes)
        config = Resolved.unchecked(config, init_folders=(str(folder),))
    is_same = _has_same_data(parent, config, dataset, processes)
    cursor = _cursor(parent, config, dataset) if is_same else None
    has_momentum = parent.config["protocol"] == config["protocol"] and outer.has_momentum(parent.config)
    origin = Origin(parent.run, parent.start, parent.step, cursor, has_momentum)
    return Resolved.unchecked(config, origin=origin)


def _refuse_other_sources(config: Resolved, processes: ProcessGroup) -> None:
    """Refuses the processes that join a run with an `init_from` that it has not started from."""
    is_survivor = processes.snapshots is not None and processes.snapshots.position is not None
    origin = config["origin"]
    is_other = False
    if config["init_from"] and config.output.resume is None and not is_survivor:
        names, step = _named(config["init_from"])  # a host may have had no part in the parent run
        is_other = origin is None or bool(names - {origin.run}) or step not in (None, origin.step)
    is_other_by_rank = processes.barrier("the sources of the processes", is_other)
    culprits = list(itertools.compress(processes.ids, is_other_by_rank))
    if culprits:
        began = f"from step {origin.step} of its source" if origin else "from a new model"
        message = (
            f"the run has already started {began}, and not from what {flag('init_from')} names in "
            f"process {culprits[0]}: leave that out to join, or start a new run with it"
        )
        agreement.refuse(processes, message, culprits)


def _has_same_data(
    parent: ParentCheckpoint, config: Resolved, dataset: Dataset, processes: ProcessGroup
) -> bool:
    """Returns whether any process has the training data that the parent run had.

    Each process compares the data of its first worker with that of the parent's worker of the same
    number, or of the parent's last worker if it had fewer.
    """
    first_local_worker = processes.local_workers(config.training.workers)[0]
    worker = min(first_local_worker, parent.config.training.workers - 1)
    # The digests depend on the order of the examples, so they are made with the parent's order.
    reordered_config = Resolved.unchecked(config, **parent.config.select(OF_THE_ORDER))
    identity = Identity(reordered_config, dataset, lambda: None)  # without frozen parameters
    is_same = changes.has_same_training_data(changes.starts_in(parent.notes), identity, worker)
    return any(processes.barrier("the data of the source", is_same))


def _cursor(parent: ParentCheckpoint, config: Resolved, dataset: Dataset) -> Cursor:
    """Returns the place in the parent's order of the data at which a run with `config` continues.

    A `Cursor` describes that order, and counts the steps and the examples that were read in it. Its
    `resized` is None, or the number of workers and the cursor from before that number last changed.
    """
    parent_config = parent.config
    initial_cursor = parent_config.cursor  # where the parent began, if it is itself a branch
    if initial_cursor is None:  # the parent run read its data from the start
        epoch_steps = _steps_per_epoch(parent.notes)
        # The length of the parent's epoch, in steps and in examples.
        epoch = (
            (epoch_steps, epoch_steps * parent_config["batch_size"])
            if has_epochs(parent_config)
            else None
        )
        initial_cursor = Cursor(
            parent_config["seed"], epoch=epoch, holds_out_tenth=parent_config["holds_out_tenth"]
        )
    steps = initial_cursor.steps + parent.step
    examples = initial_cursor.examples + parent.step * parent_config["batch_size"]
    if isinstance(dataset.train, Stream):
        # A stream may find its place by steps or by examples. Neither count may fall, or data repeats.
        steps_to_skip = divide_rounding_up(examples, config["batch_size"])
        steps = max(steps, steps_to_skip)
        examples = steps * config["batch_size"]
    held_out = parent_config["validation_examples"] or initial_cursor.validation_examples
    cursor = dataclasses.replace(
        initial_cursor, validation_examples=held_out, steps=steps, examples=examples
    )
    is_stream = isinstance(dataset.train, Stream)
    are_iid = parent_config["shards"] == config["shards"] == "iid" and not is_stream
    if not are_iid or parent_config["train_examples"] != config["train_examples"]:
        return dataclasses.replace(cursor, resized=None)
    if parent_config["workers"] == config["workers"]:
        return cursor
    # The IID shards are divided again among another number of workers, from the parent's cursor on.
    return dataclasses.replace(
        cursor, examples=0, epoch=None, resized=(parent_config["workers"], cursor)
    )


def _named(given: Sequence[str]) -> tuple[set[str], int | None]:
    """Returns the names of the runs in the folders of `--init-from`, and its step if it has one."""
    folders, step = split_step(given)
    names = [RunDirectory(Path(folder)).read_name() for folder in folders]
    return {name for name in names if name}, step


def is_origin_of(stored: Config, given: Sequence[str]) -> bool:
    """Returns whether `--init-from` names a stored run's parent, which may be moved or deleted.

    The runs are compared by name. If the folders hold no run, or `stored` has no origin, `given` must
    equal the stored `--init-from`.
    """
    names, step = _named(given)
    origin = stored["origin"]
    if origin is None or not names:
        return tuple(given) == stored["init_from"]
    return names == {origin.run} and step in (None, origin.step)
