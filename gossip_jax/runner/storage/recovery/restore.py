"""Starts, resumes or rejoins a run: gathers what the processes hold, and loads what `history` chooses.

A worker's state is read by its own process if that has it, and is sent to it otherwise. A worker whose
state no process has copies a peer's. All processes must call these functions, which change no file.

A *part* is a checkpoint's folder or, if its `name` is None, a process's snapshot in memory. Work is
*confirmed* once all processes are known to hold it. A *newcomer* is a process that joins a live run,
and a *culprit* is a process that a refusal blames.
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
    left_behind: list[Path]  # the checkpoints with work that the run does not continue
    has_snapshot: bool  # whether this process's snapshot holds `progress`


def one_run(journal: Journal, name: str | None, hint: Hint) -> Restored:
    """Continues a run from memory or from disk, or starts it.

    Args:
      journal: the run.
      name: the name of the run in this process's directory, if there is one.
      hint: gives the command that the message of a refusal suggests.

    Raises:
      OSError: a checkpoint cannot be read, so it is unknown whether it is intact.
      ValueError: the processes' runs or models differ; every way to continue gives up confirmed work;
        or the checkpoint has other settings, code or data, or a newer format.
    """
    survey = _Survey(journal, name)
    chosen = survey.choose(hint)
    progress = survey.resume(chosen)
    held = survey.local(survey.parts) + survey.cut_short
    left_behind = history.left_behind(journal.checkpoints, held, chosen.history)
    if survey.cut_short:
        log.info(
            "the run had ended between two evaluations, so its steps after step "
            f"{journal.setup.engine.steps_done(progress)} are taken again"
        )
    has_snapshot = any(part.name is None for part in survey.local(chosen.parts))
    return Restored(progress, left_behind, has_snapshot)


def latest(journals: Sequence[Journal]) -> list[Progress]:
    """Continues the runs of a group at their last common checkpoint, or starts them."""
    surveys = [_Survey(journal) for journal in journals]
    chosen = [survey.choose(plain_hint) for survey in surveys]
    # The positions differ if the process was stopped between the saves of two runs.
    while len({state.position for state in chosen}) > 1:
        furthest = max(state.position for state in chosen)
        chosen = [survey.before(furthest) for survey in surveys]
    return [survey.resume(state) for survey, state in zip(surveys, chosen, strict=True)]


def before(journal: Journal, position: Position) -> Progress:
    """Returns the run at its last complete state before a position, and leaves the journal as it is."""
    with redirected(log, lambda text: None):  # its warnings are about resuming
        survey = _Survey(journal)
        chosen = survey.before(position)
        if not chosen.parts:
            initial = initial_progress(journal.setup)
            if journal.setup.config["origin"] is None:  # the run did not start with --init-from
                return initial
            progress, _ = branching.start(journal.setup, initial)
            return progress
        return survey.load(chosen, journal.progress(chosen.position, survey.notes(chosen)))


class _Offer(NamedTuple):
    """What one process brings to the decision."""

    parts: list[Part]
    run: str | None
    abandoned: list[Mark]


class _Survey:
    """The states that the processes of a run hold.

    Attributes:
      parts: the parts of all processes, without those that were found damaged.
      cut_short: this process's parts from which a run with more `--steps` cannot continue, since they
        end a shorter run between two validations.
    """

    def __init__(self, journal: Journal, name: str | None = None):
        setup = journal.setup
        processes = setup.engine.processes
        self._journal = journal
        self._setup = setup
        self._processes = processes
        self._process = processes.ids[processes.rank]
        num_workers = setup.config.training.workers
        saved = history.on_disk(
            journal.checkpoints, self._process, num_workers, setup.engine.local_workers, self._warn
        )
        self.cut_short = extension.cut_short(setup, saved)
        local_parts = [part for part in saved if part not in self.cut_short]
        if processes.snapshots:
            local_parts += history.in_memory(processes.snapshots, self._process, num_workers)
        abandoned = [Mark.parse(text) for text in setup.config.output.abandon]
        offers = processes.gather(_Offer(local_parts, name, abandoned), _Offer, "the saved states")
        self.parts = [part for offer in offers for part in offer.parts]
        self._runs = {process: offer.run for process, offer in zip(processes.ids, offers, strict=True)}
        self._abandoned = {mark for offer in offers for mark in offer.abandoned}
        self._opened: dict[Part, Checkpoint] = {}

    def local(self, parts: Collection[Part]) -> list[Part]:
        """Returns those of the parts that this process holds."""
        return [part for part in parts if part.process == self._process]

    def choose(self, hint: Hint) -> State:
        """Returns the intact state from which the run continues, or raises ValueError."""
        processes = self._processes
        outcome = self._decide(processes.ids)
        while isinstance(outcome, State):
            if self._verify(outcome):
                return outcome
            outcome = self._decide(processes.ids)  # now without the damaged parts
        # A newcomer is a culprit if it alone keeps the settled processes from a decision.
        settled = set(processes.ids) - set(processes.newcomers)
        culprits = []
        for newcomer in processes.newcomers:
            if not isinstance(self._decide(settled | {newcomer}), State):
                culprits.append(newcomer)
        path = self._journal.checkpoints.path
        message = _refusal(self._setup, path, outcome, self._abandoned, hint)
        agreement.refuse(processes, message, culprits or processes.newcomers)

    def before(self, position: Position) -> State:
        """Returns the last intact and complete state before a position, or else the run's start."""
        for state in history.states_of(self.parts):
            is_complete = not state.missing & set(self._setup.engine.workers)
            if state.position < position and is_complete and self._verify(state):
                return state
        return State()

    def resume(self, chosen: State) -> Progress:
        """Continues the journal from a state, and returns the run there.

        A state without parts is the run's start. The run then begins, from `--init-from` if it has an
        "origin", and keeps the name that a directory or a part already gives it.
        """
        journal = self._journal
        for warning in _warnings(self._setup, chosen, self.parts):
            log.warning(warning)
        if not chosen.parts:
            names = [run for run in self._runs.values() if run]
            names += [part.run for part in self.parts if part.run]
            progress = journal.start(names[0] if names else None)
            self._require_same_model(progress)
            if self._setup.config["origin"] is not None:
                progress, note = branching.start(self._setup, progress)
                journal.provenance[0]["started_from"] = note
            return progress
        self._require_same_model(None)
        notes = self.notes(chosen)
        reason = extension.refusal(self._setup, notes["settings"])
        if reason:
            remedy = extension.how_to_branch(journal.checkpoints.path.parent)
            agreement.refuse(self._processes, f"{reason}: {remedy}", ())
        for message in notes.get("gaps", ()):  # one for each lost file of earlier metrics
            log.warning(message)
        progress = journal.resume(chosen.position, notes, self._accepted_changes(chosen, notes))
        parts_to_read = self._parts_to_read(chosen).values()
        num_on_disk = len([part for part in parts_to_read if part.name is not None])
        journal.is_unsaved = bool(chosen.position) and num_on_disk < len(self._setup.engine.workers)
        return self.load(chosen, progress)

    def notes(self, chosen: State) -> dict[str, Any]:
        """Returns the same notes in all processes; those of a checkpoint are checked."""
        processes = self._processes
        journal = self._journal
        part = chosen.parts[0]  # it has the latest notes
        notes = {}
        if part.process == self._process:
            if part.name is None:
                notes = snapshots.read_notes(journal)
            else:
                notes = journal.checkpoints.notes(chosen.position, part.name)
        holder = processes.ids.index(part.process)
        notes = processes.gather(notes, dict[str, Any], "the run's history")[holder]
        path = journal.checkpoints.path / folder_name(chosen.position)
        return notes if part.name is None else journal.checked(notes, path)

    def load(self, chosen: State, progress: Progress) -> Progress:
        """Returns the progress with the stacked state of the present workers, on their devices.

        A present worker that no part holds *joins*: it copies the state of a healthy one.
        """
        setup = self._setup
        parts_to_read = self._parts_to_read(chosen)
        like = setup.engine.worker_state
        local_states: states.States = {}
        loaded: states.States = {}  # the states in the part that was read last
        for worker, part in parts_to_read.items():
            sender = self._processes.ids.index(part.process)
            receiver = setup.engine.rank_of(worker)
            state = None
            if part.process == self._process:
                if worker not in loaded:
                    loaded = self._read(part, like)
                state = loaded[worker]
            if sender != receiver:
                outgoing = None if state is None else leaves.views(state)
                received = states.send(setup, outgoing, sender, receiver)
                state = None if received is None else leaves.to_tree(received, like)
            if state is not None:
                local_states[worker] = state
        joined = [worker for worker in setup.engine.workers if worker not in parts_to_read]
        healthy = [worker for worker in progress.workers if worker in parts_to_read]
        if not healthy:
            raise ValueError(f"all workers that were left after {chosen.position} are isolated")
        stacked = states.to_devices(
            setup.engine, states.restart_workers(setup, local_states, joined, healthy)
        )
        isolated = {worker: step for worker, step in progress.isolated.items() if worker not in joined}
        progress = progress._replace(state=stacked, isolated=isolated)
        # Corrected gossip's corrections must sum to zero over the workers, including those that join.
        return corrections.centred(setup, progress) if joined else progress

    def _accepted_changes(self, chosen: State, notes: dict[str, Any]) -> Changes:
        """Returns the changes of the code and the data. Raises ValueError unless they are accepted."""
        setup = self._setup
        processes = self._processes
        checkpoints = self._journal.checkpoints
        start_over = checkpoints.how_to_start_over
        if self._journal.has_directory:
            start_over = f"{extension.how_to_branch(checkpoints.path.parent)}; or {start_over}"
        # A process that still has a snapshot compares only digests. The others also read their data
        # again, and ask the controller and `finish` again.
        is_survivor = any(part.name is None for part in self.local(self.parts))
        starts = changes.starts_in(notes)
        local_changes = changes.since(
            starts, setup.identity, setup.engine.local_workers, replays=not is_survivor
        )
        if processes.has_restarted or any(part.name is None for part in chosen.parts):
            # A live run, which a process has left or joined, must not end over an uncertain change.
            local_changes = local_changes._replace(unknown=())
        answers = processes.gather(
            (local_changes, setup.config["accept_changes"]), tuple[Changes, bool], "the changes"
        )
        all_changes = Changes.of_all(differences for differences, _ in answers)
        culprits = [
            processes.ids[rank]
            for rank, (differences, is_accepted) in enumerate(answers)
            if differences and not is_accepted
        ]
        if culprits:
            message = all_changes.refusal(f"the run in {checkpoints.path.parent}", start_over)
            if "controller" in all_changes.changed and extension.is_extended(setup, notes["settings"]):
                message += (
                    ". A controller that reads the run's length decides otherwise in a longer run"
                )
            agreement.refuse(processes, message, culprits)
        # The stored validations show whether an accepted change has altered the length of an epoch.
        if all_changes and any(
            row["updates"] != setup.engine.steps_after(row["epoch"]) for row in notes["metrics"]
        ):
            agreement.refuse(
                processes, f"{all_changes}, and with it the length of an epoch: {start_over}", ()
            )
        if all_changes:
            log.warning(f"{all_changes}; the run continues, and records that")
        elif is_outdated(setup.config.settings(), starts):
            log.warning(f"{setup.config.spec.name} was changed since this run began; {start_over}")
        return all_changes

    def _decide(self, process_ids: Collection[int]) -> State | OtherRuns | Undecided:
        """Applies `history.choose` to what these processes hold."""
        # A single process may not replace missing states by copies. If its checkpoint lacks workers, it
        # was given only one machine's folder by mistake, and is not a machine that is behind.
        can_copy = self._processes.size > 1 and self._setup.config.spec.survives_process_loss
        return history.choose(
            [part for part in self.parts if part.process in process_ids],
            {process: self._runs[process] for process in process_ids},
            self._setup.engine.workers,
            can_copy,
            self._abandoned,
        )

    def _parts_to_read(self, state: State) -> dict[int, Part]:
        """Returns the part from which each present worker is read: if possible, in its own process."""
        by_worker = {}
        for worker in self._setup.engine.workers:
            home = self._processes.ids[self._setup.engine.rank_of(worker)]
            holding = [part for part in state.parts if worker in part.workers]
            if holding:
                home_parts = [part for part in holding if part.process == home]
                by_worker[worker] = home_parts[0] if home_parts else holding[0]
        return by_worker

    def _verify(self, state: State) -> bool:
        """Returns whether the folders that would be read are intact, and forgets those that are not."""
        folders = {
            part: part.name for part in self._parts_to_read(state).values() if part.name is not None
        }
        if not folders:
            return True
        failed_indices = []
        for part in self.local(folders):
            try:
                if part not in self._opened:
                    self._opened[part] = self._journal.checkpoints.open(state.position, folders[part])
            except DamagedCheckpointError as error:
                self._warn(error)
                failed_indices.append(self.parts.index(part))
        failed_by_rank = self._processes.barrier(f"the checksums of {state.position}", failed_indices)
        damaged = {index for indices in failed_by_rank for index in indices}
        self.parts = [part for index, part in enumerate(self.parts) if index not in damaged]
        return not damaged

    def _read(self, part: Part, like: WorkerState) -> states.States:
        """Returns the states in a verified part, by worker. `like` has the shapes of one state."""
        if part.name is None:
            return snapshots.read(self._journal)
        if part.name != WHOLE:
            return {part.workers[0]: self._opened[part].state(like)}
        num_workers = len(part.workers)
        stacked = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct((num_workers, *leaf.shape), leaf.dtype), like
        )
        return states.split(self._opened[part].state(stacked), part.workers)

    def _require_same_model(self, start: Progress | None) -> None:
        """Compares the processes' models. The parameters' values count only at the run's `start`."""
        if self._processes.size == 1:
            return
        engine = self._setup.engine
        params = engine.worker_state.params
        if start is not None:
            models = states.to_host(self._setup.engine, start.state._replace(opt_state=()))
            params = models[engine.local_workers[0]].params
        trees = {
            "the frozen parameter ": engine.program.local_frozen,
            "the initial parameter ": params,
            "the model's state ": engine.worker_state.model_state,
        }
        agreement.require_same_arrays(self._processes, trees)

    def _warn(self, error: DamagedCheckpointError) -> None:
        if self._processes.size == 1:
            consequence = "trying the one before it, or starting from epoch 0"
        else:
            consequence = "it is skipped"
        log.warning(f"{brief(error)}; {consequence}")


def _refusal(
    setup: RunSpec, path: Path, outcome: OtherRuns | Undecided, abandoned: Collection[Mark], hint: Hint
) -> str:
    """Returns why a run does not continue, and the commands with which it does."""
    if isinstance(outcome, OtherRuns):
        if setup.engine.processes.size == 1:
            return f"{path} holds checkpoints of different runs: separate them. Nothing was changed"
        newcomers = set(setup.engine.processes.newcomers)
        # A run that only newcomers hold comes last, so that the message blames them.
        first, other, *_ = sorted(
            outcome.processes.values(), key=lambda holders: (set(holders) <= newcomers, holders)
        )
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
            f"the checkpoint of {_describe_position(setup, outcome.incomplete)} in {path} lacks "
            f"{_listed('worker', lacking)}. Copy the run's folders from all machines together, or "
            f"resume on those machines"
        )
        if setup.config.spec.survives_process_loss:
            problem += "; name the processes that are gone with --without"
    lines = [f"{problem}. Nothing was changed."]
    for state, marks in outcome.options:
        lines.append(f"To continue from {_describe(setup, state)},")
        all_marks = sorted({*abandoned, *marks})
        command = hint(tuple(mark.text for mark in all_marks))
        lines.append(f"  {command}")
    lines.append(
        f"What you abandon is set aside, not deleted. One process with {flag('abandon')} is enough."
    )
    return "\n".join(lines)


def _warnings(setup: RunSpec, chosen: State, parts: Sequence[Part]) -> Iterator[str]:
    """Yields a line if the run skips a newer checkpoint, and one if workers lose their state."""
    where = _describe_position(setup, chosen)
    saved = history.states_of(part for part in parts if part.name is not None)
    if saved and saved[0].position > chosen.position:
        newest = saved[0]
        why = f"lacks {_listed('worker', newest.missing)}" if newest.missing else "is not continued"
        yield f"the checkpoint of {_describe_position(setup, newest)} {why}; resuming from {where}"
    absent = chosen.missing & set(setup.engine.workers)
    if chosen.position and absent:
        yield f"no process holds {_listed('worker', absent)} at {where}: copying another worker's state"


def _describe(setup: RunSpec, state: State) -> str:
    if not state.parts:
        return "the start"
    details = f"trained by {_listed('worker', state.parts[0].members)}"
    if setup.engine.processes.size > 1:
        holders = {part.process for part in state.parts}
        details += f", held by {_listed('process', holders)}"
    return f"{_describe_position(setup, state)} ({details})"


def _describe_position(setup: RunSpec, state: State) -> str:
    training = setup.config.training
    epoch, offset = state.position
    if training.steps is None or epoch > training.epochs:
        return str(state.position)
    return f"step {setup.engine.steps_after(epoch) + offset}"


def _listed(noun: str, numbers: Collection[int]) -> str:
    """Returns a text such as "worker 1" or "processes 0, 2"."""
    if len(numbers) > 1:
        noun += "es" if noun.endswith("s") else "s"
    return f"{noun} {', '.join(map(str, sorted(numbers)))}"
