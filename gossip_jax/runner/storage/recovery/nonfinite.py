"""`--on-nan`: recovery from workers whose state becomes NaN or infinite.

The compiled steps do no work for this; all states are checked at each pause. If one is non-finite, the
run returns to the pause before, from its snapshot or by training again from its last checkpoint. It
then replays the steps and checks each one. Rounds are values, so the replay repeats the same
computation. A worker is excluded from its first non-finite step on, and keeps the state that it had
before that step, so that it affects nobody.

A *pause* is a point at which the loop returns to the host: the end of an epoch, a signal, or a
checkpoint that is due. A *snapshot* is the copy of the states that a run of several processes holds in
memory. A *donor* is the healthy worker whose state a restarted worker copies.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

import numpy as np

from gossip_jax._training.training import WorkerState
from gossip_jax.runner.storage import parts, states
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery import restore, snapshots
from gossip_jax.runner.storage.states import donor_of
from gossip_jax.runner.trainer import loop, run_groups
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.drawn_rounds import Muted
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.loop import Watch
from gossip_jax.runner.trainer.options import corrections
from gossip_jax.runner.trainer.progress.state import Progress, Shares
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec, infinite
from gossip_jax.runner.trainer.update import measurements
from gossip_jax.runner.util.interrupts import Stopped
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.position import Position


class Diverged(Stopped):
    """A worker became NaN or infinite. After a replay, the run is saved as at the pause before."""

    exit_code = 1

    def __init__(self, message: str, checkpoints: Path | None = None):
        """The folder of its `checkpoints` identifies the run among those that train together."""
        super().__init__(message)
        self.checkpoints = checkpoints


class Fault(NamedTuple):
    """A worker that became NaN or infinite. The field names are keys in stored runs."""

    worker: int
    update: int  # the step
    epoch: int
    action: str

    def __str__(self) -> str:
        return (
            f"worker {self.worker} became NaN or infinite at step {self.update}, in epoch "
            f"{self.epoch}: {self.action}"
        )


def recover(
    group: RunGroup, journals: Sequence[Journal], began: Position, after: list[Progress]
) -> list[Progress]:
    """Checks the runs at a pause, and repeats the steps since `began` without any diverged workers.

    The `journals` of the group's runs record the faults. With --on-nan continue, such workers stay.
    `Progress.diverged` then says so, and each validation records it. With --on-nan restart, they get a
    donor's state at the end of the epoch.

    Raises:
      Diverged: --on-nan is stop, or all workers of a run diverged.
      OSError: a checkpoint cannot be written.
    """
    # One check of the whole group spares that of each run. It is not enough after a fault, since a
    # worker may be waiting for its restart.
    has_faults = any(journal.faults for journal in journals)
    if len(after) > 1 and not has_faults and _are_all_healthy(group, after):
        return after
    runs = []
    for journal, progress in zip(journals, after, strict=True):
        recovered = _recover_run(journal, progress, began)
        runs.append(_restart_workers(journal, recovered))
    return runs


def _are_all_healthy(group: RunGroup, runs: Sequence[Progress]) -> bool:
    """Returns whether no worker of any run holds NaN, or an infinity that its initial state lacked."""
    state = run_groups.stacked(group.engine, runs)
    if not _unhealthy(group.engine, state, measurements.Infinite()):  # an empty set allows no infinity
        return True
    initially_infinite = group.infinite()
    return bool(initially_infinite) and not _unhealthy(group.engine, state, initially_infinite)


def _recover_run(journal: Journal, after: Progress, began: Position) -> Progress:
    """Applies `--on-nan` to one run, which has trained from `began` to `after`."""
    setup = journal.setup
    epoch = began.epoch + 1
    step = setup.engine.steps_done(after)
    diverged = _nonfinite_workers(setup, after)
    if diverged and setup.config.faults.on_nan != "continue":
        layout.release(after.state)  # the replay needs its memory
        before, is_unsaved = _at_last_pause(journal, began, after.shares)
        replay = _Replay(journal, before, is_unsaved, step)
        return replay.run(diverged)._replace(diverged=False)
    reported_workers = {fault["worker"] for fault in journal.faults if fault["action"] == "continued"}
    new_workers = sorted(set(diverged) - reported_workers)
    for worker in new_workers:
        # There is no replay to find the step, so the last one is recorded.
        journal.faults.append(Fault(worker, step, epoch, "continued")._asdict())
    if new_workers:
        first, *others = new_workers
        subject = f"worker {first} and {len(others):,} more are" if others else f"worker {first} is"
        _log_for_run(journal, f"{subject} NaN or infinite since epoch {epoch}")
    return after._replace(diverged=bool(diverged))


def _log_for_run(journal: Journal, text: str) -> None:
    """Logs a line. In a group, the line names its run by the last two folders of its checkpoints."""
    run = "/".join(journal.checkpoints.path.parts[-2:])
    log.info(f"{run}: {text}" if journal.setup.engine.runs_at_once > 1 else text)


def _at_last_pause(journal: Journal, began: Position, shares: Shares | None) -> tuple[Progress, bool]:
    """Returns the run as it was at its last pause, and whether that state still has to be saved.

    The run gets the `shares` of `--balance` recorded since then, so that a replay takes the same steps.

    Raises:
      Diverged: the run has had a start or a fault since the last intact checkpoint. The set of workers
        may have changed there, so a replay could differ.
    """
    setup = journal.setup
    epoch = began.epoch + 1
    if setup.engine.processes.snapshots:
        state = states.to_devices(setup.engine, snapshots.read(journal))
        notes = snapshots.read_notes(journal)
        # A snapshot is only in memory, so it has to be saved, unless the run had taken no step.
        return journal.progress(began, notes)._replace(state=state, shares=shares), bool(began)
    just_after = began._replace(offset=began.offset + 1)  # so that a checkpoint of `began` counts
    saved = restore.before(journal, just_after)._replace(shares=shares)
    saved_step = setup.engine.steps_done(saved)
    # The set of workers may have changed at each start, and at each fault since that checkpoint.
    change_positions = [parts.began_at(start) for start in journal.provenance]
    change_positions += [
        Position(fault["epoch"]) for fault in journal.faults if fault["update"] > saved_step
    ]
    last_change = max(change_positions)
    if saved.position < last_change:
        raise Diverged(
            f"a worker became NaN or infinite by epoch {epoch}; to find out which one, the run "
            f"needs its checkpoint of {last_change}, which is damaged or missing",
            journal.checkpoints.path,
        )
    if saved.position == began:
        return saved, False
    log.info(
        f"a worker became NaN or infinite: replaying epochs {saved.epoch + 1} to {epoch} to find "
        f"the worker and the step"
    )
    return loop.train_to(setup, saved, setup.engine.steps_done(began)), True


def watched_epoch(
    setup: RunSpec, progress: Progress, step: int | None = None, muted: Muted | None = None
) -> tuple[Progress, np.ndarray]:
    """Trains up to `step`, within one epoch, and checks the states after every step.

    `muted` names workers that do not communicate at one step.

    Returns:
      The run, and an int32 array with an entry for each present worker: the step at which it became NaN
      or infinite, or 0 if it did not.
    """
    watch = Watch(muted)
    (progress,) = loop.Loop(RunGroup([setup]), is_replay=True).train([progress], step, watch)
    assert watch.first_nonfinite is not None
    return progress, watch.first_nonfinite


def _nonfinite_workers(setup: RunSpec, progress: Progress) -> list[int]:
    """Returns the workers whose state is NaN or infinite, except those that are already isolated."""

    def unhealthy(expected: measurements.Infinite) -> list[int]:
        workers = _unhealthy(setup.engine, progress.state, expected)
        return [worker for worker in workers if worker not in progress.isolated]

    suspects = unhealthy(measurements.Infinite())
    if not suspects:
        return []
    # Only now is it worth finding out which infinities were there from the start.
    initially_infinite = infinite(setup)
    return unhealthy(initially_infinite) if initially_infinite else suspects


def _unhealthy(engine: Engine, state: WorkerState, expected: measurements.Infinite) -> list[int]:
    """Returns the workers whose part of a stacked state holds NaN or an unexpected infinity.

    `expected` is the set of the paths of the arrays that may hold infinities, such as masks. All
    processes must call this function: each checks its workers, and the barrier gathers the answers.
    """
    program = engine.program
    local = measurements.healthy_workers(program.local, program.to_local(state), expected, program.jit)
    is_healthy = np.concatenate(engine.processes.barrier("the check for NaN", local.tolist()))
    return [engine.workers[row] for row in np.flatnonzero(~is_healthy)]


class _Replay:
    """Repeats some steps until no other worker diverges, excluding those that do."""

    def __init__(self, journal: Journal, before: Progress, is_unsaved: bool, end: int):
        """Replays from `before` to the step `end`. A stop saves `before` if it `is_unsaved`."""
        self._journal = journal
        self._setup = journal.setup
        self._is_unsaved = is_unsaved
        self._end = end
        self._policy = journal.setup.config.faults.on_nan
        self._epoch = before.epoch + 1
        # A run can be resumed from a non-finite state that --on-nan continue has saved.
        self._nonfinite_before = _nonfinite_workers(self._setup, before)
        if self._setup.engine.processes.snapshots:
            self._states = snapshots.read(journal)
        else:
            self._states = states.copy_to_host(self._setup.engine, before.state)
        layout.release(before.state)
        self._before = before._replace(state=None)
        self._excluded: dict[int, int] = {}  # the first non-finite step, by worker

    def run(self, observed: Sequence[int]) -> Progress:
        """Returns the run after recovery. `observed` are the workers that diverged the first time."""
        first_step = self._setup.engine.steps_done(self._before) + 1
        if self._nonfinite_before:
            self._exclude(dict.fromkeys(self._nonfinite_before, first_step))
        while True:
            after, steps = self._train()
            if not steps:
                break
            layout.release(after.state)
            self._exclude(self._origins(steps))
        if not self._excluded:
            self._report_transient(observed)
        faults = self._report(after.workers)
        self._journal.faults += [fault._asdict() for fault in faults]
        return after

    def _train(self, muted: Muted | None = None) -> tuple[Progress, dict[int, int]]:
        """Returns the run, and the first non-finite step of each worker that newly diverged."""
        setup = self._setup
        isolated = {**self._before.isolated, **self._excluded}
        start = self._before._replace(
            state=states.to_devices(setup.engine, self._states), isolated=isolated
        )
        after, steps = watched_epoch(setup, start, self._end, muted)
        first_steps: dict[int, int] = {}
        for worker, step in zip(setup.engine.workers, steps, strict=True):
            if step and worker not in isolated:
                first_steps[worker] = int(step)
        return after, first_steps

    def _origins(self, steps: dict[int, int]) -> dict[int, int]:
        """Returns the workers that diverged first and by themselves, not through a peer's values.

        `steps` and the result give each worker's first non-finite step. If the protocol cannot leave
        workers out of an exchange, all that diverged first count.
        """
        first_step = min(steps.values())
        earliest = {worker: step for worker, step in steps.items() if step == first_step}
        if len(earliest) == 1 or not self._setup.config.spec.tolerates_dropout:
            return earliest
        # A value can be produced and sent in one step, so try that step without communication.
        _, steps_alone = self._train(Muted(earliest.keys(), first_step))
        origins = {worker: first_step for worker in earliest if steps_alone.get(worker) == first_step}
        return origins if origins else earliest

    def _exclude(self, steps: dict[int, int]) -> None:
        """Excludes each worker from its step on, or raises `Diverged` if the run must stop."""
        self._excluded |= steps
        healthy = [worker for worker in self._before.workers if worker not in self._excluded]
        if self._policy == "stop" or not healthy:
            self._stop(str(self._report(healthy)[-1]))

    def _report(self, healthy: Sequence[int]) -> list[Fault]:
        """Reports the faults. This comes last, because only then are the donors known."""
        faults = [
            Fault(worker, step, self._epoch, _action(self._policy, worker, healthy))
            for worker, step in self._excluded.items()
        ]
        for fault in faults:
            _log_for_run(self._journal, str(fault))
        return faults

    def _report_transient(self, observed: Sequence[int]) -> None:
        """Warns, or stops the run, because a divergence did not occur again in the replay."""
        noun = "workers" if len(observed) > 1 else "worker"
        who = f"{noun} {', '.join(map(str, observed))}"
        text = (
            f"{who} became NaN or infinite in epoch {self._epoch}, but not in its replay, which points "
            f"to non-deterministic operations or faulty hardware"
        )
        if self._policy == "stop":
            self._stop(text)
        log.warning(f"{text}; continuing from the replay")

    def _stop(self, reason: str) -> NoReturn:
        """Makes sure that the state from before the replay is saved, and raises `Diverged`."""
        if self._is_unsaved:
            journal = self._journal
            state = states.to_devices(self._setup.engine, self._states)
            shares = self._before.shares
            if shares:
                shares = shares.up_to(self._setup.engine.steps_done(self._before))
            journal.start_save(self._before._replace(state=state, shares=shares))
            journal.checkpoints.finish()
        message = f"{reason}; the run is as it was after {self._before.position}"
        raise Diverged(message, self._journal.checkpoints.path)


def _restart_workers(journal: Journal, progress: Progress) -> Progress:
    """Gives the workers that `--on-nan restart` has excluded the state of a donor.

    This happens only at the end of an epoch, because the other pauses depend on timing.
    """
    setup = journal.setup
    faults = [Fault(**fault) for fault in journal.faults if fault["epoch"] == progress.epoch]
    waiting = {fault.worker for fault in faults if fault.action.startswith("restarted")}
    waiting &= set(setup.engine.workers)
    if progress.offset or not waiting:
        return progress
    # If a worker was non-finite before this epoch, the protocol's state for it may be non-finite too.
    # So its state is left out, and `restart_workers` then gives it the protocol's initial state.
    nonfinite = waiting & set(_nonfinite_workers(setup, progress._replace(isolated={})))
    local_states = states.to_host(setup.engine, progress.state)
    finite_states = {worker: state for worker, state in local_states.items() if worker not in nonfinite}
    state = states.to_devices(
        setup.engine, states.restart_workers(setup, finite_states, waiting, progress.workers)
    )
    isolated = {worker: step for worker, step in progress.isolated.items() if worker not in waiting}
    # Corrected gossip's corrections must sum to zero over the workers, including the restarted ones.
    return corrections.centred(setup, progress._replace(state=state, isolated=isolated))


def _action(policy: str, worker: int, healthy: Sequence[int]) -> str:
    """Returns the `Fault.action` of a diverged worker under an `--on-nan` policy."""
    if not healthy:
        return "all workers diverged"
    return {
        "stop": "stopped",
        "isolate": "isolated",
        "restart": f"restarted from worker {donor_of(worker, healthy)}",
    }[policy]
