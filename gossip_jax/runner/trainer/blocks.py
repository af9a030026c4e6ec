"""Puts the inputs of consecutive steps on the devices, a block at a time."""

from collections.abc import Sequence
from concurrent.futures import Executor, Future
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.shards import sizes_of
from gossip_jax.runner.trainer import capacity, layout, plan, resident
from gossip_jax.runner.trainer.batches import Batches, Reader
from gossip_jax.runner.trainer.capacity import num_bytes
from gossip_jax.runner.trainer.participation import sampled
from gossip_jax.runner.trainer.resident import Indexed, Rows
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.state import Progress, Shares
from gossip_jax.runner.trainer.step import FROZEN, WORKERS, Shared
from gossip_jax.runner.trainer.steps.interface import Block, Carry, Inputs
from gossip_jax.runner.util import xla


class Form(NamedTuple):
    """What blocks are like."""

    steps: int  # at most
    size: int  # the most bytes that are sent for one worker, unless a single step needs more
    is_resident: bool = False  # whether the examples stay on the devices


class Blocks:
    """The inputs of runs that differ only in their seed. Call `seek` and `use` first.

    Attributes:
      plans: of each run, for the present epoch.
      batch: one of that epoch's batches, or its shapes.
      reader: reads streams ahead.
    """

    def __init__(self, setups: Sequence[Setup]):
        self._setups, self._setup = setups, setups[0]
        setup, program, traced = setups[0], setups[0].program, setups[0].traced
        self.plans, self.batch, self.reader = list[plan.Plan](), setup.batch, Reader(setups)
        self._batches: Sequence[Batches] = self.reader.streams or [*map(Batches, setups)]
        self._local = np.array(setup.rows(setup.local_workers))
        self._is_sampled = setup.config.communication.participation < 1
        self._length, self._rows = 0, None
        self._block: Block | None = None
        self._next: Future[Block] | None = None
        self._shares: Shares | None = None
        workers = setup.workers if program.stepping is program.placement else setup.local_workers
        if len(workers) < setup.config.training.workers:
            traced[WORKERS] = np.array(workers, np.int32)
        if FROZEN in traced:
            traced[FROZEN] = layout.view(
                program.frozen, program.placement, program.stepping, is_stacked=False
            )
        self._constants = program.stepping.share((stack([one.key for one in setups]), traced))

    def seek(self, plans: Sequence[plan.Plan], progress: Progress) -> None:
        """Reads what each worker needs after a pause. Raises like `Streamed.seek`."""
        setup, step = self._setup, self._setup.steps_done(progress)
        self.plans, self._block, self._next = [*plans], None, None
        (done,) = plan.own_steps(setup, progress.shares, np.array([step]))[:, self._local].tolist()
        needed = dict(zip(setup.local_workers, done, strict=True))
        if self._is_sampled:
            steps = np.array(setup.steps_of(step // setup.updates_per_epoch + 1))
            takes_part = sampled(setup.config, setup.workers, np.append(steps, step + 1)).max(axis=0)
            takes_part[min(needed)] = True  # for the shapes of a batch
            needed = {worker: own for worker, own in needed.items() if takes_part[worker]}
        for batches in self._batches:
            self.batch = batches.seek(needed)

    def use(self, form: Form) -> bool:
        """Gives the next blocks a form. Returns False if the examples cannot stay on the devices."""
        self._rows, self._block = self._resident_rows() if form.is_resident else None, None
        each = 4 * number_of(self.batch) if form.is_resident else num_bytes(self.batch)
        self._length = min(form.steps, self._setup.updates_per_epoch, form.size // each or 1)
        return form.is_resident == (self._rows is not None)

    def release(self) -> None:
        """Frees all examples on the devices."""
        self._rows = self._block = None
        self._setup.resident.drop(*(one.shards for one in self._setups))

    def after(self, carry: Carry) -> Block:
        """Returns the block that holds the next step, and sends it if it is new."""
        if self._block is None or carry.step not in self._block.steps or carry.shares != self._shares:
            self._shares, self._block, sent, self._next = carry.shares, None, self._next, None
            self._block = sent.result() if sent else self._from(carry.step)
        return self._block

    def send_next(self, thread: Executor, end: int) -> None:
        """Has the block after the present one sent, unless it begins at the step `end` or later.

        That takes a thread, since a GPU runs a compiled loop in the thread that launches it. With
        shares, it is not known yet what the next block holds.
        """
        assert self._block is not None
        if self._next is None and self._shares is None and self._block.steps.stop < end:
            self._next = thread.submit(xla.as_here(self._from), self._block.steps.stop)

    def _from(self, step: int) -> Block:
        steps, part = range(step, self._end(step)), slice(1 + step - self.plans[0].first_step, None)
        communicates = np.any([one.communicates[part][: len(steps)] for one in self.plans], axis=0)
        trains = plan.trains(self._setup, self.plans, self._shares, steps.start, steps.stop)
        trains, rows = trains.max(axis=0)[:, self._local], np.arange(len(self._local))
        inputs = None if self._is_sampled else self.send(steps, rows, trains)
        return Block(steps, communicates, trains, inputs)

    def _end(self, step: int) -> int:
        setup = self._setup
        end = min(step + self._length, self.plans[0].last_step)
        if self._is_sampled:  # the next period has other cohorts
            end = min(end, (step // setup.config.sync_period + 1) * setup.config.sync_period)
        # A block ends before a slow worker's next epoch, which may still be being read.
        own_steps = plan.own_steps(setup, self._shares, np.arange(step, end + 1))
        epoch_ends = (own_steps[0] // setup.updates_per_epoch + 1) * setup.updates_per_epoch
        return step + int((own_steps[1:] <= epoch_ends).all(axis=1).sum())

    def send(self, steps: range, rows: np.ndarray, trains: np.ndarray) -> Inputs:
        """Puts the inputs of some of this process's workers on the devices. See `Block`."""
        setup, program, (key, traced) = self._setup, self._setup.program, self._constants
        numbers = np.minimum(steps.start + 1 + np.arange(self._length), steps.stop)
        at = numbers - self.plans[0].first_step
        planned = [(one.rounds, one.absent, one.alpha) for one in self.plans]
        rounds, absent, alpha = stack(jax.tree.map(lambda leaf: leaf[at], planned))
        reads = np.zeros((self._length, len(rows)), bool)
        reads[: len(steps)] = True
        if self._shares is not None or self._is_sampled:  # one seed, and a program for these workers
            reads[: len(steps)] = trains
            absent = ~reads
        workers = np.array(setup.local_workers, np.int32)[rows]
        own_steps = plan.own_steps(setup, self._shares, numbers)[:, self._local[rows]]
        batches = self._gather(workers, own_steps, reads)
        if self._is_sampled:
            batches = program.cohorts.placement.scatter(batches)
            traced = traced | {WORKERS: program.stepping.share(workers)}
        else:
            batches = self._scatter(batches)
        batches = batches if self._rows is None else Indexed(self._rows, batches)
        rounds, absent, alpha = program.stepping.share((rounds, absent, alpha))
        return Inputs(batches, Shared(rounds, absent, key, traced, alpha))

    def _gather(self, workers: np.ndarray, steps: np.ndarray, reads: np.ndarray) -> PyTree:
        """Returns the batches, or their indices, of the workers' own steps [K, workers]."""
        like = self.batch if self._rows is None else np.empty(number_of(self.batch), np.int32)
        (like, structure), seeds = jax.tree.flatten(like), len(self._batches)
        leaves = [np.zeros((len(workers), seeds, len(steps), *one.shape), one.dtype) for one in like]
        for row, worker in enumerate(workers.tolist()):
            at = np.flatnonzero(reads[:, row])
            for seed, batches in enumerate(self._batches if len(at) else ()):
                if self._rows is None:
                    batches.take(worker, steps[at, row], [leaf[row, seed] for leaf in leaves], at)
                else:
                    leaves[0][row, seed, at] = batches.indices(worker, steps[at, row])
        return structure.unflatten(leaves if seeds > 1 else [leaf[:, 0] for leaf in leaves])

    def _scatter(self, own: PyTree) -> PyTree:
        program = self._setup.program
        return layout.view(program.local.scatter(own), program.local, program.stepping)

    def _resident_rows(self) -> Rows | None:
        """Returns the shards of this process's workers on the devices, if they can stay there."""
        setup, local = self._setup, self._setup.program.local
        sets = [one.shards for one in self._setups]
        if (rows := setup.resident.get(*sets)) is not None:
            return rows
        if setup.is_streamed or self._is_sampled or setup.config.training.devices_per_worker > 1:
            return None
        length = max(int(sizes_of(shards).max()) for shards in sets)
        count = len(sets) * local.workers_per_device
        used = 2 * count * num_bytes(setup.worker_state) + num_bytes(setup.program.frozen)
        size = count * length * num_bytes(self.batch) // number_of(self.batch)
        if not resident.fits(size, capacity.free(local, setup.host, used)):
            return None
        own = slice(setup.local_workers[0], setup.local_workers[-1] + 1)

        def stacked(leaf: np.ndarray) -> np.ndarray:
            return resident.padded([*leaf[own]], length) if leaf.dtype == object else leaf[own]

        shards = stack([jax.tree.map(stacked, shards) for shards in sets], axis=1)
        rows = self._scatter(Rows.of(shards, 2 + (len(sets) > 1)))
        setup.resident.put(rows, *sets)
        return rows


def stack(trees: Sequence[PyTree], axis: int = 0) -> PyTree:
    """Stacks the values of several seeds along a new axis. A single seed's stay as they are."""

    def of_leaves(*leaves: PyTree) -> PyTree:
        return (np if isinstance(leaves[0], np.ndarray) else jnp).stack(leaves, axis)

    return trees[0] if len(trees) == 1 else jax.tree.map(of_leaves, *trees)
