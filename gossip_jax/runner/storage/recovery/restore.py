"""Starts, resumes or rejoins a run: gathers what the processes hold, and loads what `history` chooses.

A worker's state is read by its own process if that has it, and is sent to it otherwise. A worker whose
state nobody has copies that of another. All processes must call these functions, which change no file.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.storage import changes, leaves, states
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.checkpoints import WHOLE, Checkpoint, DamagedCheckpointError, folder_name
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.migrations.runs import is_outdated
from gossip_jax.runner.storage.recovery import agreement, branching, extension, history, snapshots
from gossip_jax.runner.storage.recovery.history import Mark, OtherRuns, Part, State, Undecided
from gossip_jax.runner.trainer.options import corrections
from gossip_jax.runner.trainer.progress.state import Progress
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress
from gossip_jax.runner.util.files import brief
from gossip_jax.runner.util.flag_names import either, flag
from gossip_jax.runner.util.messages import log, redirected
from gossip_jax.runner.util.position import Position

Hint = Callable[[tuple[str, ...]], str]
"""Returns how to resume the run with these values of `--abandon`."""


def plain_hint(marks: tuple[str, ...]) -> str:
    """The `Hint` for a process that has no run to resume yet."""
    return either(
        f"repeat the command with: --abandon {' '.join(marks)}",
        f"repeat the call with: abandon={list(marks)}",
    )


class Restored(NamedTuple):
    """A run that is ready to train, and what this process holds beside its history."""

    progress: Progress
    left_behind: list[Path]  # the checkpoints that the run has not passed
    has_snapshot: bool  # of `progress`


def one_run(journal: Journal, name: str | None, hint: Hint) -> Restored:
    """Continues a run from memory or from disk, or starts it.

    Args:
      journal: the run.
      name: of the run in this process's directory, if there is one.
      hint: for the message of a refusal.

    Raises:
      OSError: a checkpoint cannot be read, so it is unknown whether it is intact.
      ValueError: the processes' runs or models differ; every way to continue gives up confirmed work;
        or the checkpoint has other settings, code or data, or a newer format.
    """
    survey = _Survey(journal, name)
    chosen = survey.choose(hint)
    progress = survey.resume(chosen)
    held = [*survey.own(survey.parts), *survey.cut_short]
    left_behind = history.left_behind(journal.checkpoints, held, chosen.history)
    if survey.cut_short:
        log.info(
            "the run had ended between two evaluations, so its steps after step "
            f"{journal.setup.engine.steps_done(progress)} are taken again"
        )
    return Restored(progress, left_behind, any(part.name is None for part in survey.own(chosen.parts)))


def latest(journals: Sequence[Journal]) -> list[Progress]:
    """Like `one_run`, for runs that train together: they continue at their last common checkpoint."""
    surveys = [_Survey(journal) for journal in journals]
    chosen = [survey.choose(plain_hint) for survey in surveys]
    while len(positions := {state.position for state in chosen}) > 1:  # stopped between their saves
        chosen = [survey.before(max(positions)) for survey in surveys]
    return [survey.resume(state) for survey, state in zip(surveys, chosen, strict=True)]


def before(journal: Journal, position: Position) -> Progress:
    """Returns the run at its last complete state before a position, and leaves the journal as it is."""
    with redirected(log, lambda text: None):  # its warnings are about resuming
        survey = _Survey(journal)
        chosen = survey.before(position)
        if not chosen.parts:
            initial = initial_progress(journal.setup)
            has_origin = journal.setup.config["origin"] is not None
            return branching.start(journal.setup, initial)[0] if has_origin else initial
        return survey.load(chosen, journal.progress(chosen.position, survey.notes(chosen)))


class _Offer(NamedTuple):
    """What one process brings to the decision."""

    parts: list[Part]
    run: str | None
    abandoned: list[Mark]


class _Survey:
    """The states that the processes of a run hold.

    Attributes:
      parts: of all processes, without those that were found damaged.
      cut_short: this process's parts from which an extended run cannot continue.
    """

    def __init__(self, journal: Journal, name: str | None = None):
        setup = journal.setup
        group = journal.setup.engine.processes
        self._journal = journal
        self._setup = setup
        self._group = group
        self._process = group.processes[group.rank]
        total = setup.config.training.workers
        saved = history.on_disk(
            journal.checkpoints, self._process, total, setup.engine.local_workers, self._warn
        )
        self.cut_short = extension.cut_short(setup, saved)
        own = [part for part in saved if part not in self.cut_short]
        if group.snapshots:
            own += history.in_memory(group.snapshots, self._process, total)
        offer = _Offer(own, name, list(map(Mark.parse, setup.config.output.abandon)))
        offers = group.gather(offer, _Offer, "the saved states")
        self.parts = [part for offer in offers for part in offer.parts]
        self._runs = {one: offer.run for one, offer in zip(group.processes, offers, strict=True)}
        self._abandoned = {mark for offer in offers for mark in offer.abandoned}
        self._opened: dict[Part, Checkpoint] = {}

    def own(self, parts: Collection[Part]) -> list[Part]:
        """Returns those of the parts that this process holds."""
        return [part for part in parts if part.process == self._process]

    def choose(self, hint: Hint) -> State:
        """Returns the intact state from which the run continues, or raises ValueError."""
        group = self._group
        while isinstance(outcome := self._decide(group.processes), State):
            if self._verify(outcome):
                return outcome
        settled = set(group.processes) - set(group.newcomers)
        culprits = [
            one for one in group.newcomers if not isinstance(self._decide({*settled, one}), State)
        ]
        path = self._journal.checkpoints.path
        message = _refusal(self._setup, path, outcome, self._abandoned, hint)
        agreement.refuse(group, message, culprits or group.newcomers)

    def before(self, position: Position) -> State:
        """Returns the last intact and complete state before a position."""
        for state in history.states_of(self.parts):
            is_complete = not state.missing & set(self._setup.engine.workers)
            if state.position < position and is_complete and self._verify(state):
                return state
        return State()

    def resume(self, chosen: State) -> Progress:
        """Continues the journal from a state, and returns the run there."""
        journal = self._journal
        for warning in _warnings(self._setup, chosen, self.parts):
            log.warning(warning)
        if not chosen.parts:
            names = [*self._runs.values(), *(part.run for part in self.parts)]
            progress = journal.start(next(filter(None, names), None))
            self._require_same_model(progress)
            if self._setup.config["origin"] is not None:
                progress, journal.provenance[0]["started_from"] = branching.start(self._setup, progress)
            return progress
        self._require_same_model(None)
        notes = self.notes(chosen)
        reason = extension.refusal(self._setup, notes["settings"])
        if reason:
            remedy = extension.how_to_branch(journal.checkpoints.path.parent)
            agreement.refuse(self._group, f"{reason}: {remedy}", ())
        for gap in notes.get("gaps", ()):
            log.warning(gap)
        progress = journal.resume(chosen.position, notes, self._accepted_changes(chosen, notes))
        sources = self._sources(chosen).values()
        on_disk = sum(part.name is not None for part in sources)
        journal.is_unsaved = bool(chosen.position) and on_disk < len(self._setup.engine.workers)
        return self.load(chosen, progress)

    def notes(self, chosen: State) -> dict[str, Any]:
        """Returns the same notes in all processes; those of a checkpoint are checked."""
        group = self._group
        journal = self._journal
        part = chosen.parts[0]
        notes = {}
        if part.process == self._process and part.name is None:
            notes = snapshots.read_notes(journal)
        elif part.process == self._process and part.name is not None:
            notes = journal.checkpoints.notes(chosen.position, part.name)
        source = group.processes.index(part.process)
        notes = group.gather(notes, dict[str, Any], "the run's history")[source]
        path = journal.checkpoints.path / folder_name(chosen.position)
        return notes if part.name is None else journal.checked(notes, path)

    def load(self, chosen: State, progress: Progress) -> Progress:
        """Returns the progress with the stacked state of the present workers, on their devices."""
        setup = self._setup
        sources = self._sources(chosen)
        like = self._setup.engine.worker_state
        own = states.States()
        read = states.States()
        for worker, part in sources.items():
            source = self._group.processes.index(part.process)
            target = setup.engine.rank_of(worker)
            if part.process == self._process and worker not in read:
                read = self._read(part, like)
            state = read[worker] if part.process == self._process else None
            if source != target:
                given = None if state is None else leaves.views(state)
                arrays = states.send(setup, given, source, target)
                state = None if arrays is None else leaves.to_tree(arrays, like)
            if state is not None:
                own[worker] = state
        joined = [worker for worker in setup.engine.workers if worker not in sources]
        healthy = [worker for worker in progress.workers if worker in sources]
        if not healthy:
            raise ValueError(f"all workers that were left after {chosen.position} are isolated")
        progress = progress._replace(
            state=states.to_devices(setup, states.restarted(setup, own, joined, healthy)),
            isolated={
                worker: step for worker, step in progress.isolated.items() if worker not in joined
            },
        )
        return corrections.centred(setup, progress) if joined else progress

    def _accepted_changes(self, chosen: State, notes: dict[str, Any]) -> Changes:
        """Raises ValueError if the code or the data have changed, unless the user accepts that."""
        setup = self._setup
        group = self._group
        checkpoints = self._journal.checkpoints
        start_over = checkpoints.how_to_start_over
        if self._journal.has_directory:
            start_over = f"{extension.how_to_branch(checkpoints.path.parent)}; or {start_over}"
        is_survivor = any(part.name is None for part in self.own(self.parts))
        starts = changes.starts_in(notes)
        own = changes.since(starts, setup.identity, setup.engine.local_workers, replays=not is_survivor)
        if group.has_restarted or any(part.name is None for part in chosen.parts):
            own = own._replace(unknown=())  # the run has not stopped, and is not to end for a doubt
        every = group.gather((own, setup.config["accept_changes"]), tuple[Changes, bool], "the changes")
        found = Changes.of_all(one for one, _ in every)
        culprits = [
            group.processes[rank]
            for rank, (one, is_accepted) in enumerate(every)
            if one and not is_accepted
        ]
        if culprits:
            message = found.refusal(f"the run in {checkpoints.path.parent}", start_over)
            if "controller" in found.changed and extension.is_extended(setup, notes["settings"]):
                message += (
                    ". A controller that reads the run's length decides otherwise in a longer run"
                )
            agreement.refuse(group, message, culprits)
        if found and any(
            one["updates"] != setup.engine.steps_after(one["epoch"]) for one in notes["metrics"]
        ):
            agreement.refuse(group, f"{found}, and with it the length of an epoch: {start_over}", ())
        if found:
            log.warning(f"{found}; the run continues, and records that")
        elif is_outdated(setup.config.settings(), starts):
            log.warning(f"{setup.config.spec.name} was changed since this run began; {start_over}")
        return found

    def _decide(self, processes: Collection[int]) -> State | OtherRuns | Undecided:
        return history.choose(
            [part for part in self.parts if part.process in processes],
            {process: self._runs[process] for process in processes},
            self._setup.engine.workers,
            # A single process with one machine's folder is a mistake, not a machine that is behind.
            self._group.size > 1 and self._setup.config.spec.survives_process_loss,
            self._abandoned,
        )

    def _sources(self, state: State) -> dict[int, Part]:
        """Returns the part from which each present worker is read: if possible, in its own process."""
        sources = {}
        for worker in self._setup.engine.workers:
            home = self._group.processes[self._setup.engine.rank_of(worker)]
            holding = [part for part in state.parts if worker in part.workers]
            if holding:
                sources[worker] = next((part for part in holding if part.process == home), holding[0])
        return sources

    def _verify(self, state: State) -> bool:
        """Returns whether the folders that would be read are intact, and forgets those that are not."""
        folders = {part: part.name for part in self._sources(state).values() if part.name is not None}
        if not folders:
            return True
        failed = []
        for part in self.own(folders):
            try:
                if part not in self._opened:
                    self._opened[part] = self._journal.checkpoints.open(state.position, folders[part])
            except DamagedCheckpointError as error:
                self._warn(error)
                failed.append(self.parts.index(part))
        every = self._group.barrier(f"the checksums of {state.position}", failed)
        damaged = {index for indices in every for index in indices}
        self.parts = [part for index, part in enumerate(self.parts) if index not in damaged]
        return not damaged

    def _read(self, part: Part, like: WorkerState) -> states.States:
        if part.name is None:
            return snapshots.read(self._journal)
        if part.name != WHOLE:
            return {part.workers[0]: self._opened[part].state(like)}
        total = len(part.workers)
        stacked = jax.tree.map(lambda one: jax.ShapeDtypeStruct((total, *one.shape), one.dtype), like)
        return states.split(self._opened[part].state(stacked), part.workers)

    def _require_same_model(self, start: Progress | None) -> None:
        """Initial values matter only at the `start`."""
        setup = self._setup
        if self._group.size > 1:
            first = like = setup.engine.worker_state
            if start is not None:
                models = states.to_host(setup, start.state._replace(opt_state=()))
                first = models[setup.engine.local_workers[0]]
            trees = {"the frozen parameter ": setup.engine.program.local_frozen}
            trees |= {"the initial parameter ": first.params, "the model's state ": like.model_state}
            agreement.require_same_arrays(self._group, trees)

    def _warn(self, error: DamagedCheckpointError) -> None:
        is_alone = self._group.size == 1
        then = "trying the one before it, or starting from epoch 0" if is_alone else "it is skipped"
        log.warning(f"{brief(error)}; {then}")


def _refusal(
    setup: RunSpec, path: Path, outcome: OtherRuns | Undecided, abandoned: Collection[Mark], hint: Hint
) -> str:
    """Returns why a run does not continue, and the commands with which it does."""
    if isinstance(outcome, OtherRuns):
        if setup.engine.processes.size == 1:
            return f"{path} holds checkpoints of different runs: separate them. Nothing was changed"
        newcomers = set(setup.engine.processes.newcomers)
        first, other, *_ = sorted(outcome.processes.values(), key=lambda on: (set(on) <= newcomers, on))
        return (
            f"the directory of {_listed('process', other)} holds another run than that of "
            f"{_listed('process', first)}. Resume this run's directory, or join with the run's first "
            f"command and a new {flag('out')}. Nothing was changed"
        )
    if outcome.incomplete is None:
        problem = "the run was continued separately, and only one of its histories can continue"
    else:
        lacking = set(setup.engine.workers) - outcome.incomplete.workers
        problem = (
            f"the checkpoint of {_position(setup, outcome.incomplete)} in {path} lacks "
            f"{_listed('worker', lacking)}. Copy the run's folders from all machines together, or "
            f"resume on those machines"
        )
        if setup.config.spec.survives_process_loss:
            problem += "; name the processes that are gone with --without"
    lines = [f"{problem}. Nothing was changed."]
    for state, marks in outcome.options:
        lines.append(f"To continue from {_describe(setup, state)},")
        lines.append(f"  {hint(tuple(mark.text for mark in sorted({*abandoned, *marks})))}")
    lines.append(
        f"What you abandon is set aside, not deleted. One process with {flag('abandon')} is enough."
    )
    return "\n".join(lines)


def _warnings(setup: RunSpec, chosen: State, parts: Sequence[Part]) -> Iterator[str]:
    """Yields a line if the run goes back behind a checkpoint, and one if workers lose their state."""
    where = _position(setup, chosen)
    saved = history.states_of(one for one in parts if one.name is not None)
    if saved and (newest := saved[0]).position > chosen.position:
        why = f"lacks {_listed('worker', newest.missing)}" if newest.missing else "is not continued"
        yield f"the checkpoint of {_position(setup, newest)} {why}; resuming from {where}"
    if chosen.position and (behind := chosen.missing & set(setup.engine.workers)):
        yield f"no process holds {_listed('worker', behind)} at {where}: copying another worker's state"


def _describe(setup: RunSpec, state: State) -> str:
    if not state.parts:
        return "the start"
    workers = state.parts[0].members
    holders = {part.process for part in state.parts}
    held = f", held by {_listed('process', holders)}" * (setup.engine.processes.size > 1)
    return f"{_position(setup, state)} (trained by {_listed('worker', workers)}{held})"


def _position(setup: RunSpec, state: State) -> str:
    training = setup.config.training
    (epoch, offset) = state.position
    if training.steps is None or epoch > training.epochs:
        return str(state.position)
    return f"step {setup.engine.steps_after(epoch) + offset}"


def _listed(noun: str, numbers: Collection[int]) -> str:
    plural = "es" if noun.endswith("s") else "s"
    return f"{noun}{plural * (len(numbers) > 1)} {', '.join(map(str, sorted(numbers)))}"
