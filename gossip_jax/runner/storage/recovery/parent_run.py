"""Finds the checkpoint that `--init-from` names, and the place in the data at which it was saved.

The parts of that checkpoint may be in several folders, and on the disks of several processes. All
processes must call these functions. They never change the source.

A source that still trains deletes its older checkpoints. So the chosen one is **held**: linked or
copied into a folder of the new run or of its table, which then stands for the source.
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

_HELD = "source.json"  # in a folder that holds a checkpoint: the source's folder and workers
_ATTEMPTS = 10  # to hold a checkpoint before its run deletes it


class _Offer(NamedTuple):
    """What one process was given, and what it has found there."""

    given: Sequence[str]  # with the source's name in place of a folder that holds its checkpoint
    parts: list[tuple[Part, int]]  # each with its step


class Source:
    """A complete checkpoint of a stored run.

    Args:
      config: the settings of the new run. With an `origin`, the checkpoint must be that one.
      group: the processes of the new run.

    Attributes:
      folder: the run's folder, as the first process names it.
      run: see `Origin`.
      start: see `Origin`.
      step: the steps that the run had trained.
      notes: those of the checkpoint.
      config: the settings of the stored run.

    Raises:
      ValueError: there is no such checkpoint, or the folders hold different runs.
      OSError: a file cannot be read.
    """

    def __init__(self, config: Resolved, group: ProcessGroup = SINGLE_PROCESS):
        self._group = group
        self._process = group.processes[group.rank]
        self._held = dict[Part, tuple[Checkpoints, dict[str, Any]]]()  # with their notes
        given = config["init_folders"] or config["init_from"]
        own = [found for folder in split_step(given)[0] for found in self._parts_in(Path(folder))]
        given = [_about_held(Path(one)).get("folder", one) for one in given]
        offers = group.gather(_Offer(given, own), _Offer, "the checkpoints to start from")
        folders, step = split_step([text for offer in offers for text in offer.given])
        steps = dict(found for offer in offers for found in offer.parts)
        try:
            self._state = _choose(steps, list(dict.fromkeys(folders)), step, config["origin"])
        except ValueError as error:
            agreement.refuse(group, f"{flag('init_from')}: {error}", ())
        first = self._state.parts[0]
        notes = {}
        self.folder = folders[0]
        self.run = first.run
        self.step = steps[first]
        self.start = self._state.history[-1].start
        if first.process == self._process:
            notes = self._held[first][1]
        holder = group.processes.index(first.process)
        self.notes = group.gather(notes, dict[str, Any], "the history of the source")[holder]
        self.config = from_stored(self.notes["settings"])

    @property
    def active(self) -> list[int]:
        """The workers that were neither lost nor isolated."""
        members = self._state.parts[0].members
        return [worker for worker in members if str(worker) not in self.notes["isolated"]]

    def read(self, homes: Mapping[int, int]) -> Iterator[tuple[int, int, leaves.Arrays | None]]:
        """Yields each active worker, the rank of the process that reads it, and there its state.

        The process of the rank in `homes` reads a worker if it can. Raises like `Checkpoints.open`.
        """
        processes = self._group.processes
        read = dict[int, leaves.Arrays]()
        for worker in self.active:
            holding = [part for part in self._state.parts if worker in part.workers]
            home = processes[homes.get(worker, 0)]
            part = next((one for one in holding if one.process == home), holding[0])
            if part.process == self._process and worker not in read:
                try:
                    opened = self._held[part][0].open(self._state.position, part.name or WHOLE)
                except DamagedCheckpointError as error:  # which names the folder that holds it
                    raise ValueError(f"step {self.step} of {self.folder}: {error}") from error
                stored = opened.arrays("")
                arrays = {name: one for name, one in stored.items() if not name.startswith(BEFORE_END)}
                read = states.split(arrays, part.workers) if part.name == WHOLE else {worker: arrays}
            is_here = part.process == self._process
            yield worker, processes.index(part.process), read[worker] if is_here else None

    def hold(self, folder: Path, workers: Collection[int]) -> bool:
        """Fills a folder with the parts that this process may read, if it trains these `workers`.

        Returns False if the source has deleted one of them meanwhile. Raises OSError.
        """
        shutil.rmtree(folder, ignore_errors=True)
        about = {"folder": self.folder, "workers": self.config["workers"]}
        write_atomically(folder / _HELD, json.dumps(about).encode())
        first = {part.workers: part for part in reversed(self._state.parts)}
        for part in self._held.keys() & set(self._state.parts):
            checkpoints = self._held[part][0]
            place = (self._state.position, part.name or WHOLE)
            if part != first[part.workers] and not set(part.workers) & set(workers):
                continue
            try:
                checkpoints.link(*place, RunDirectory(folder).checkpoints)
            except OSError as error:
                if place in checkpoints.contents():
                    raise OSError(f"the source cannot be copied to {folder}: {brief(error)}") from error
            if place not in checkpoints.contents():
                return False
        return True

    def _parts_in(self, folder: Path) -> Iterator[tuple[Part, int]]:
        """Yields the workers' parts of all checkpoints in a folder, each with its step."""
        directory = RunDirectory(folder)
        total = _about_held(folder).get("workers")
        if self._group.size > 1 and not (total or directory.has_config):  # it had no part in that run
            return
        with prefixed(flag("init_from")):
            total = total or directory.read_config().training.workers
        found = history.on_disk(
            checkpoints := directory.checkpoints,
            self._process,
            total,
            range(total),
            lambda error: log.warning(f"{brief(error)}; it is skipped"),
        )
        for part in (part for part in found if part.workers and part.history):
            (epoch, offset) = history.end_of(part.history)
            notes = found[part]
            step = epoch * _steps_per_epoch(notes) + offset
            if step:  # else it is of an earlier release, and from before its first validation
                self._held[part] = checkpoints, notes
                yield part, min(step, notes["settings"].get("steps") or step)


def _about_held(folder: Path) -> dict[str, Any]:
    return strict_json.read(folder / _HELD) if exists(folder / _HELD) else {}


def _hold(config: Resolved, folder: Path, group: ProcessGroup = SINGLE_PROCESS) -> Source:
    """Chooses the checkpoint to start from, and holds it in a folder. Raises like `Source`."""
    for _ in range(_ATTEMPTS):
        source = Source(config, group)
        is_held = source.hold(folder, group.local_workers(config.training.workers))
        if all(group.barrier("the copy of the source", is_held)):
            return source
    raise OSError(
        f"{flag('init_from')}: the run deletes its checkpoints before they can be copied; name a step "
        f"that it keeps, as RUN@STEP"
    )


def held_for_table(config: Resolved, given: tuple[str, ...], shelf: Path) -> tuple[str, ...]:
    """Returns the `init_folders` with which all runs of a table start from the same checkpoint.

    The first process that asks holds that checkpoint below `shelf`, also for other processes and for
    later commands, by which time the source may have been deleted. An unusable source is returned as it
    is given, for each run to report.

    Raises:
      OSError: the checkpoint cannot be copied.
    """
    config = Resolved.unchecked(config, init_folders=given)
    partial = shelf / f".{secrets.token_hex(8)}"
    try:
        names, step = _named(given)
    except ValueError, OSError:
        return given
    if not names:
        return _held_of_deleted(config, given, shelf) or given
    name = _name_on_shelf(names, step)
    if not all(map(parts.is_unique, names)):  # a table's model of an earlier release
        paths = [os.path.realpath(path) for path in split_step(given)[0]]
        name = f"{name}-{_name_on_shelf(paths, step)}"
    folder = shelf.absolute() / name
    try:
        if not exists(folder):
            _hold(config, partial)
            sync(partial)
            partial.rename(folder)
        elif step is None:
            then = Source(Resolved.unchecked(config, init_folders=(str(folder),))).step
            now = Source(config).step
            if now != then:
                log.warning(
                    f"the table's runs start from step {then} of {given[0]}, as they first did. To "
                    f'start them from its last checkpoint, write init_from = "{given[0]}@{now}"'
                )
    except (ValueError, OSError) as error:
        if isinstance(error, OSError) and not exists(folder):  # else another process was faster
            raise
    finally:
        shutil.rmtree(partial, ignore_errors=True)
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
        with contextlib.suppress(ValueError, OSError):  # a damaged one may be of another row
            source = Source(Resolved.unchecked(config, init_folders=held))
            is_of_step = note.parent.name.startswith(_name_on_shelf([source.run], step))
            if is_of_step and os.path.realpath(source.folder) in wanted:
                return held
    return ()


def _steps_per_epoch(notes: Mapping[str, Any]) -> int:
    """Returns the length of an epoch, which earlier releases recorded only with their metrics."""
    validated = (one["updates"] // one["epoch"] for one in notes["metrics"])
    return notes.get("steps_per_epoch") or notes["settings"].get("eval_every") or next(validated, 0)


def _choose(
    steps: Mapping[Part, int], folders: Sequence[str], step: int | None, origin: Origin | None
) -> history.State:
    """Returns the complete checkpoint of the origin, of a step, or else the last. Raises ValueError."""
    where = " and ".join(folders) or "the folders of the present processes"
    if len({part.run for part in steps}) > 1:
        raise ValueError(f"{where} hold different runs; give the folders of one run")
    saved = history.states_of(steps)
    if not saved:
        raise ValueError(f"there is no checkpoint in {where}")
    wanted = saved
    if origin is not None:
        if saved[0].parts[0].run != origin.run:
            raise ValueError(f"{where} now holds another run than this one has started from")
        wanted = [one for one in saved if one.history[-1].start == origin.start]
        step = origin.step
    wanted = [one for one in wanted if step in (None, steps[one.parts[0]])]
    if not wanted:
        listed = ", ".join(map(str, sorted(set(steps.values()))))
        raise ValueError(
            f"{where} has no checkpoint of step {step} to start from, but of the steps {listed}. "
            f"{flag('keep_every')} makes a run keep more"
        )
    newest = f"the checkpoint of step {steps[wanted[0].parts[0]]} in {where}"
    lacking = f"{newest} lacks the workers {', '.join(map(str, sorted(wanted[0].missing)))}"
    complete = [one for one in wanted if not one.missing]
    if not complete:
        raise ValueError(f"{lacking}: let each host give its own folder, or give the folders of all")
    if complete[0].position != wanted[0].position:
        log.warning(f"{lacking}, so the run starts from an earlier one")
    return complete[0]


def with_origin(
    config: Resolved,
    dataset: Dataset,
    group: ProcessGroup = SINGLE_PROCESS,
    begun: Mapping[str, Any] | None = None,
    folder: Path | None = None,
) -> Resolved:
    """Returns the settings with the `origin` of a run that starts from another. Raises like `Source`.

    Args:
      config: the settings. Any one process may give `init_from`.
      dataset: the data that they name.
      group: the processes.
      begun: the stored settings, if this process knows that the run has begun. Its origin then stays.
      folder: where this process holds the checkpoint. The caller deletes it.
    """
    own = begun is not None, begun and begun["origin"], bool(config["init_from"])
    every = group.barrier("the run to start from", own)
    is_given = any(one for *_, one in every)
    stored = [origin for has_begun, origin, _ in every if has_begun]
    if stored:
        config = Resolved.unchecked(config, origin=typed("origin", stored[0]))
        if is_given:
            _refuse_other_sources(config, group)
        is_held = folder is not None and exists(folder)  # by a trainer that was killed
        return Resolved.unchecked(config, init_folders=(str(folder),)) if is_held else config
    if not is_given:
        if group.is_branch:
            left = f"the process that gave {flag('init_from')} has left before the run began"
            agreement.refuse(group, f"{left}: start all processes again", ())
        return config
    if folder is None:
        source = Source(config, group)
    else:
        source = _hold(config, folder, group)
        config = Resolved.unchecked(config, init_folders=(str(folder),))
    is_same = _has_same_data(source, config, dataset, group)
    cursor = _cursor(source, config, dataset) if is_same else None
    has_momentum = source.config["protocol"] == config["protocol"] and outer.has_momentum(source.config)
    origin = Origin(source.run, source.start, source.step, cursor, has_momentum)
    return Resolved.unchecked(config, origin=origin)


def _refuse_other_sources(config: Resolved, group: ProcessGroup) -> None:
    """Refuses the processes that join a run with an `init_from` that it has not started from."""
    is_survivor = group.snapshots is not None and group.snapshots.position is not None
    origin = config["origin"]
    is_other = False
    if config["init_from"] and config.output.resume is None and not is_survivor:
        names, step = _named(config["init_from"])  # a host may have had no part in the source
        is_other = origin is None or bool(names - {origin.run}) or step not in (None, origin.step)
    every = group.barrier("the sources of the processes", is_other)
    culprits = list(itertools.compress(group.processes, every))
    if culprits:
        began = f"from step {origin.step} of its source" if origin else "from a new model"
        message = (
            f"the run has already started {began}, and not from what {flag('init_from')} names in "
            f"process {culprits[0]}: leave that out to join, or start a new run with it"
        )
        agreement.refuse(group, message, culprits)


def _has_same_data(source: Source, config: Resolved, dataset: Dataset, group: ProcessGroup) -> bool:
    """Returns whether any process has the training data that the source's worker had there."""
    worker = min(group.local_workers(config.training.workers)[0], source.config.training.workers - 1)
    as_then = Resolved.unchecked(config, **source.config.select(OF_THE_ORDER))
    now = Identity(as_then, dataset, lambda: None)
    is_same = changes.has_same_training_data(changes.starts_in(source.notes), now, worker)
    return any(group.barrier("the data of the source", is_same))


def _cursor(source: Source, config: Resolved, dataset: Dataset) -> Cursor:
    """Returns the place in the source's order of the data at which a run with `config` goes on."""
    then = source.config
    first = then.cursor
    if first is None:
        length = _steps_per_epoch(source.notes)
        epoch = (length, length * then["batch_size"]) if has_epochs(then) else None
        first = Cursor(then["seed"], epoch=epoch, holds_out_tenth=then["holds_out_tenth"])
    steps = first.steps + source.step
    examples = first.examples + source.step * then["batch_size"]
    if isinstance(dataset.train, Stream):  # whether it counts steps or examples, it repeats none
        steps = max(steps, -(-examples // config["batch_size"]))
        examples = steps * config["batch_size"]
    held_out = then["validation_examples"] or first.validation_examples
    cursor = dataclasses.replace(first, validation_examples=held_out, steps=steps, examples=examples)
    are_iid = then["shards"] == config["shards"] == "iid" and not isinstance(dataset.train, Stream)
    if not are_iid or then["train_examples"] != config["train_examples"]:
        return dataclasses.replace(cursor, resized=None)
    if then["workers"] == config["workers"]:
        return cursor
    return dataclasses.replace(cursor, examples=0, epoch=None, resized=(then["workers"], cursor))


def _named(given: Sequence[str]) -> tuple[set[str], int | None]:
    """Returns the names of the runs in the folders of `--init-from`, and its step if it has one."""
    folders, step = split_step(given)
    return set(filter(None, (RunDirectory(Path(folder)).read_name() for folder in folders))), step


def is_origin_of(stored: Config, given: Sequence[str]) -> bool:
    """Returns whether `--init-from` names a stored run's source, which may be moved or deleted."""
    names, step = _named(given)
    origin = stored["origin"]
    if origin is None or not names:
        return tuple(given) == stored["init_from"]
    return names == {origin.run} and step in (None, origin.step)
