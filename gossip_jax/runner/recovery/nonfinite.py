"""Workers whose state turns NaN or infinite in training: `--on-nan`.

Nothing is done for it inside the compiled epochs. After each, all states are looked at once. A sick one
has the run go back to its last checkpoint and train the epoch once more, watched update by update:
rounds are values, so it takes the same course. A worker is out from the first update that made it sick,
and keeps the state that it had before, so that it infects nobody.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import jax
import numpy as np

from gossip_jax.health import finite_workers
from gossip_jax.runner.elastic.processes import most, wait_for_all
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.trainer import loop, run
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.trainer.replicas import copied, donor_of
from gossip_jax.runner.trainer.run import Progress, Setup
from gossip_jax.runner.util.interrupts import Stopped


class Diverged(Stopped):
    """A run was stopped because a worker turned NaN or infinite; it is saved as it was before."""

    exit_code = 1

    def __init__(self, message: str, seed: int | None = None):
        """The message is what the user sees; the seed tells the run from others that train with it."""
        super().__init__(message)
        self.seed = seed


class Fault(NamedTuple):
    """A worker that turned NaN or infinite, and what was done."""

    worker: int
    update: int
    epoch: int
    action: str

    def __str__(self) -> str:
        return (
            f"worker {self.worker} turned NaN or infinite at update {self.update}, in epoch "
            f"{self.epoch}: {self.action}"
        )


class Treatment:
    """Does with sick workers what --on-nan says, of runs that train together: `treat` of the loop."""

    def __init__(self, journals: Sequence[Journal], say: Callable[[str], object]):
        """Knows of no sick worker yet.

        Args:
          journals: of the runs, which the faults are noted in.
          say: is told of sick workers.
        """
        self._journals, self._say = journals, say

    def __call__(self, after: list[Epoch]) -> list[Epoch]:
        """Of each run the epoch as it was, or as it is without those that turned sick in it.

        Raises:
          Diverged: --on-nan is stop, or no worker of a run is well.
          OSError: a checkpoint cannot be written.
        """
        return [self._of(*one) for one in zip(self._journals, after, strict=True)]

    def _of(self, journal: Journal, epoch: Epoch) -> Epoch:
        setup, at = journal.setup, epoch.progress.epoch
        sick = _not_finite(setup, epoch.progress)
        if sick and setup.config.faults.on_nan != "continue":
            return _treat(journal, at, self._say)
        known = {fault["worker"] for fault in journal.faults if fault["action"] == "continued"}
        for worker in sorted(set(sick) - known):
            # At which update is not looked for: the last one of the epoch will do.
            journal.faults.append(Fault(worker, setup.steps_after(at), at, "continued")._asdict())
            self._say(f"worker {worker} is NaN or infinite since epoch {at}")
        return epoch


def _not_finite(setup: Setup, progress: Progress) -> list[int]:
    """The workers whose state is NaN or infinite, but for those that are out already."""
    finite = setup.program.placement.gather(finite_workers(progress.state))
    rows = np.flatnonzero(~np.asarray(finite))
    return [worker for row in rows if (worker := setup.workers[row]) not in progress.isolated]


def _treat(course: Journal, epoch: int, say: Callable[[str], object]) -> Epoch:
    """The run as it is without those that turned sick in the epoch just trained."""
    course.checkpoints.finish()
    wait_for_all(f"the checkpoints before epoch {epoch}")
    # Of several processes, all go back to one that each of them sees, as on a shared file system.
    newest = max((one for one in course.checkpoints.epochs() if one < epoch), default=0)
    saved = -most(-newest, f"the checkpoint before epoch {epoch}")
    if saved < (since := _last_change(course)):  # from further back, it would take another course
        raise Diverged(
            f"a worker turned NaN or infinite by epoch {epoch}; to find out which one, all processes "
            f"must see the checkpoint of epoch {since}: put the run on a file system that they share",
            course.setup.config.training.seed,
        )
    if epoch - 1 > saved:
        say(
            f"a worker turned NaN or infinite: training epochs {saved + 1} to {epoch} again, to find "
            f"out which one, and at which update"
        )
    return _watched(course, course.at(epoch - 1, saved), saved, say)


def _last_change(course: Journal) -> int:
    """The epoch since which the run has had the workers that it has."""
    began = [start.get("from_epoch", 0) for start in course.provenance]
    return max([*began, *(fault["epoch"] for fault in course.faults)])


def _watched(course: Journal, before: Progress, saved: int, say: Callable[[str], object]) -> Epoch:
    """An epoch once more, with those that turn sick out from then on; one before it is saved."""
    setup, policy, epoch = course.setup, course.setup.config.faults.on_nan, before.epoch + 1
    # A run may go on from a state that was sick already, with --on-nan continue.
    sick = dict.fromkeys(_not_finite(setup, before), setup.steps_after(before.epoch) + 1)
    were_sick = {*sick}
    # Copied: NumPy arrays may share memory with buffers that are then given up.
    held = jax.tree.map(np.array, setup.program.placement.gather(before.state))
    before = before._replace(state=held)
    out, fell = dict(before.isolated), dict[int, int]()

    def faults(well: Sequence[int]) -> list[Fault]:
        """Those that fell sick, and what is done: only at the end is it known who can help them."""
        found = [Fault(*one, epoch, _action(policy, one[0], well)) for one in fell.items()]
        for fault in found:
            say(str(fault))
        return found

    def watch(silent: Collection[int] = (), at: int = 0) -> tuple[Epoch, dict[int, int]]:
        """The epoch, and who turned sick when, if some workers talk to nobody at an update."""
        start = setup.program.placement.scatter(jax.tree.map(np.copy, before.state))
        progress = before._replace(state=start, isolated=out)
        after, sick_from = loop.watched_epoch(setup, progress, silent, at)
        found = zip(setup.workers, sick_from, strict=True)
        return after, {worker: int(since) for worker, since in found if since and worker not in out}

    while True:
        if not sick:
            after, sick = watch()
            if not sick:
                break
            # The others may have it from those that fell sick first.
            first = min(sick.values())
            sick = {worker: update for worker, update in sick.items() if update == first}
            if len(sick) > 1 and setup.config.spec.may_miss_workers:
                # And of these, some from others that sent what this update has made of them.
                _, alone = watch(sick.keys(), at=first)
                sick = {worker: first for worker in sick if alone.get(worker) == first} or sick
        fell |= sick
        out |= fell
        well = [worker for worker in before.workers if worker not in out]
        if policy == "stop" or not well:
            last = faults(well)[-1]
            if before.epoch > saved:
                course.begin_to_save(before)
                course.checkpoints.finish()
            stopped = f"{last}; the run is as it was after epoch {before.epoch}"
            raise Diverged(stopped, setup.config.training.seed)
        sick = {}
    progress = after.progress
    treated = faults(progress.workers)
    course.faults += [fault._asdict() for fault in treated]
    if policy == "restart":
        kept = setup.config.spec.kept_at_restart
        for fault in treated:
            donor = donor_of(fault.worker, progress.workers)
            donor, row = setup.rows([donor, fault.worker])
            # What a worker keeps for itself may be NaN, too, where it was sick before this epoch.
            own = run.start(setup).state if fault.worker in were_sick else None
            progress = progress._replace(state=copied(progress.state, donor, row, kept, own))
        progress = progress._replace(isolated=before.isolated)
    return after._replace(progress=progress)


def _action(policy: str, worker: int, well: Sequence[int]) -> str:
    if not well:
        return "no worker is well"
    return {
        "stop": "stopped",
        "isolate": "isolated",
        "restart": f"restarted from worker {donor_of(worker, well)}",
    }[policy]
