"""The trainer's input: puts the batches of consecutive steps on the devices, a block at a time.

A block holds what some consecutive steps read: each worker's batches, and the communication rounds.
While the steps use one block, a thread sends the next to the devices. Arrays are indexed directly.
A source or a stream is read in pieces by `ReadAhead`, and blocks are cut from those pieces.
"""

import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.user import indexed
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer import drawn_rounds
from gossip_jax.runner.trainer.data.read_ahead import PieceKey, ReadAhead
from gossip_jax.runner.trainer.data.read_digests import Reading, Readings
from gossip_jax.runner.trainer.devices import capacity, layout, resident
from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.trainer.devices.resident import Indexed, Rows
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.progress.results import DATA
from gossip_jax.runner.trainer.progress.state import Progress, Shares
from gossip_jax.runner.trainer.setup import Setup
from gossip_jax.runner.trainer.steps.interface import Block, BlockLayout, Carry, Inputs
from gossip_jax.runner.trainer.update import optimizer
from gossip_jax.runner.trainer.update.step import FROZEN, WORKERS, Shared, Traced
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.flag_names import flag

_BLOCKS_AHEAD = 3  # blocks for which a source or a stream is read, including the present one
_FIRST_STEPS = 8  # steps in the first block of a source or a stream


class Feed:
    """Provides the blocks of a run, or of a group of runs. Call `seek` and `use` first.

    Attributes:
      plans: each run's rounds in the present epoch.
      batch: the shapes of that epoch's batches.
      is_stoppable: whether the steps can end without their next block. They cannot if other processes
        wait for them, or if an option asks for batches in the middle of a launch.
    """

    def __init__(self, setups: Sequence[Setup]):
        self._setups = setups
        self._setup = setups[0]
        setup = setups[0]
        program = setups[0].program
        common = Traced()
        self.plans = list[drawn_rounds.Plan]()
        self.batch = setup.batches.batch
        self._batches = list(dict.fromkeys(one.batches for one in setups))  # runs may share arrays
        self._source_of_run = [self._batches.index(one.batches) for one in setups]
        is_read = not setup.batches.is_in_memory
        self._ahead = ReadAhead(self._batches, setup.identity.data.needs_readings) if is_read else None
        self._local = np.array(setup.rows(setup.local_workers))
        self._is_sampled = setup.config.communication.participation < 1
        is_balanced = setup.config.communication.balance
        self.is_stoppable = setup.group.size == 1 and not (self._is_sampled or is_balanced)
        self._length = 0
        self._rows = None
        self._first_step: int | None = None
        self._block: Block | None = None
        self._next: Future[Block] | None = None
        self._sender: tuple[Executor, int] | None = None  # with the step at which it stops
        self._shares: Shares | None = None
        workers = setup.workers if program.stepping is program.placement else setup.local_workers
        if len(workers) < setup.config.training.workers:
            common[WORKERS] = np.array(workers, np.int32)
        if program.frozen is not None:
            common[FROZEN] = layout.view(
                program.frozen, program.placement, program.stepping, is_stacked=False
            )
        own = stack([(one.step_key, optimizer.as_arguments(one.config.traced)) for one in setups])
        self._constants = program.stepping.share((*own, common))

    def seek(self, plans: Sequence[drawn_rounds.Plan], runs: Sequence[Progress]) -> None:
        """Moves to the runs' next step after a pause, and shuffles or reads the data for that step.

        Raises:
          ValueError: the task's source or stream failed.
        """
        step = self._setup.steps_done(runs[0])
        shares = runs[0].shares
        self.plans = list(plans)
        self._block = None
        self._next = None
        self._first_step = step if self._first_step is None else self._first_step
        done = self._steps_done(step, shares)
        if self._ahead is None:
            for batches in self._batches:
                epochs = {worker: batches.order.epoch_of(own + 1) for worker, own in done.items()}
                for epoch in set(epochs.values()):
                    batches.order.shuffle((one for one in epochs if epochs[one] == epoch), epoch)
            return
        self._ahead.readings = [progress.readings for progress in runs]
        self._read_ahead(step, shares)
        pieces = [self._ahead.get(key) for key in self._pieces(step, step + 1, shares)]
        if pieces and self._batches[0].is_streamed:  # a stream may pad each epoch differently
            self.batch = data.batch_shapes(data.take(pieces[0], 0), number_of(self.batch))

    def serve[T](
        self,
        take_steps: Callable[[], T],
        end: int,
        stopped: threading.Event,
        must_stop: Callable[[], bool],
    ) -> T:
        """Returns the result of `take_steps`, and meanwhile prepares the blocks up to the step `end`.

        `ReadAhead.serve` explains the other arguments. Blocks are sent to the devices from a further
        thread, since a GPU blocks the thread that launches a compiled loop.
        """
        with ThreadPoolExecutor(1) as sender:
            self._sender, ahead = (sender, end), self._ahead
            try:
                return ahead.serve(take_steps, stopped, must_stop) if ahead else take_steps()
            finally:
                self._sender = None

    def readings(self, carry: Carry) -> list[Readings]:
        """Returns each run's digests of what all workers have read. All processes must call it."""
        if self._ahead is None or not self._setup.identity.is_own:
            return [{} for _ in self._setups]
        self._read_ahead(carry.step, carry.shares)
        local = self._setup.local_workers
        group = self._setup.group
        found = [dict(of_run) for of_run in self._ahead.readings]  # a lost worker keeps its own
        for of_run in found:
            own = [(worker, of_run[worker]) for worker in local if worker in of_run]
            for of_process in group.gather(own, list[tuple[int, Reading]], "the digests of the data"):
                of_run.update(of_process)
        return list(found)

    def use(self, blocks: BlockLayout) -> bool:
        """Sets the layout of the next blocks. Returns False if resident shards do not fit."""
        self._rows = self._resident_rows() if blocks.is_resident else None
        self._block = None
        each = 4 * number_of(self.batch) if blocks.is_resident else num_bytes(self.batch)
        each *= len(self._setups)
        fitting = blocks.max_bytes // each or 1
        self._length = min(blocks.max_steps, self._setup.updates_per_epoch, fitting)
        return blocks.is_resident == (self._rows is not None)

    def release(self) -> None:
        """Frees all examples on the devices."""
        self._rows = self._block = None
        self._setup.resident.drop(*self._batches)

    def next(self, carry: Carry) -> Block:
        """Returns the block that holds the next step, and starts to prepare the block after it."""
        if self._block is None or carry.step not in self._block.steps or carry.shares != self._shares:
            self._shares, self._block, sent, self._next = carry.shares, None, self._next, None
            with self._setup.timesheet.during(DATA):
                block = sent and sent.result()
                self._read_ahead(carry.step, carry.shares)
                self._block = block or self._from(carry.step)
        # With --balance the shares may change before the next block, so it cannot be sent ahead.
        if self._sender and self._next is None and self._shares is None:
            sender, end = self._sender
            if self._block.steps.stop < end:
                self._next = sender.submit(xla.as_here(self._from), self._block.steps.stop)
        return self._block

    def for_cohort(self, steps: range, rows: np.ndarray, trains: np.ndarray) -> Inputs:
        """Returns the inputs of the workers that train together under --participation. See `Block`."""
        with self._setup.timesheet.during(DATA):
            return self._send(steps, rows, trains)

    def _steps_done(self, step: int, shares: Shares | None) -> dict[int, int]:
        """Returns how many of the run's first steps each local worker takes: fewer, with --balance."""
        (done,) = drawn_rounds.own_steps(self._setup, shares, np.array([step]))[:, self._local].tolist()
        return dict(zip(self._setup.local_workers, done, strict=True))

    def _read_ahead(self, step: int, shares: Shares | None) -> None:
        if self._ahead is not None:
            stop = step + _BLOCKS_AHEAD * max(self._length, 1)
            self._ahead.advance(self._steps_done(step, shares), self._pieces(step, stop, shares))

    def _pieces(self, start: int, stop: int, shares: Shares | None) -> Iterator[PieceKey]:
        """Yields the pieces that the steps from `start` to `stop` read, in the order of those steps."""
        setup = self._setup
        workers = self._setup.local_workers
        steps = np.arange(start, min(stop, setup.batches.num_steps) + 1)
        own = drawn_rounds.own_steps(setup, shares, steps)[:, self._local]
        reads = np.diff(own, axis=0) > 0
        if self._is_sampled:
            reads &= sampled(setup.config, setup.workers, steps[1:])[:, list(workers)]
        rows = np.nonzero(reads)[1]
        count = len(workers)
        found = list[tuple[int, PieceKey]]()
        for run, batches in enumerate(self._batches):
            numbers = batches.piece_of(own[1:][reads]) * count + rows
            named, firsts = np.unique(numbers, return_index=True)
            keys = (PieceKey(run, workers[one % count], one // count) for one in named.tolist())
            found += zip(firsts.tolist(), keys, strict=True)
        return (key for _, key in sorted(found))

    def _from(self, step: int) -> Block:
        """Returns the block that begins after a number of steps."""
        steps = range(step, self._end(step))
        part = slice(1 + step - self.plans[0].first_step, None)
        communicates = np.any([one.communicates[part][: len(steps)] for one in self.plans], axis=0)
        trains = drawn_rounds.trains(self._setup, self.plans, self._shares, steps.start, steps.stop)
        trains = trains.max(axis=0)[:, self._local]
        rows = np.arange(len(self._local))
        inputs = None if self._is_sampled else self._send(steps, rows, trains)
        return Block(steps, communicates, trains, inputs)

    def _end(self, step: int) -> int:
        """Returns the last step of the block that begins after a number of steps."""
        setup = self._setup
        end = min(step + self._length, self.plans[0].last_step)
        if self._ahead is not None:  # blocks grow, so that the first steps need not wait for a long one
            grows = self.is_stoppable or setup.batches.is_streamed  # or a signal would wait for one
            taken = step - (self._first_step or 0) if grows else 0
            end = min(end, step + max(taken, _FIRST_STEPS))
        if self._is_sampled:  # the next period has other cohorts
            end = min(end, (step // setup.config.sync_period + 1) * setup.config.sync_period)
        # A block ends before a slow worker's next epoch, which shuffles its shard anew.
        own_steps = drawn_rounds.own_steps(setup, self._shares, np.arange(step, end + 1))
        epoch_ends = (own_steps[0] // setup.updates_per_epoch + 1) * setup.updates_per_epoch
        return step + int((own_steps[1:] <= epoch_ends).all(axis=1).sum())

    def _send(self, steps: range, rows: np.ndarray, trains: np.ndarray) -> Inputs:
        """Puts the inputs of some of this process's workers on the devices. See `Block`."""
        setup = self._setup
        program = self._setup.program
        (key, settings, common) = self._constants
        numbers = np.minimum(steps.start + 1 + np.arange(self._length), steps.stop)
        at = numbers - self.plans[0].first_step
        planned = [(one.rounds, one.absent, one.varying) for one in self.plans]
        rounds, absent, varying = stack(jax.tree.map(lambda leaf: leaf[at], planned))
        reads = np.zeros((self._length, len(rows)), bool)
        reads[: len(steps)] = True
        if self._shares is not None or self._is_sampled:  # one run, and a program for these workers
            reads[: len(steps)] = trains
            absent = ~reads
        workers = np.array(setup.local_workers, np.int32)[rows]
        own_steps = drawn_rounds.own_steps(setup, self._shares, numbers)[:, self._local[rows]]
        batches = self._gather(workers, own_steps, reads)
        if self._is_sampled:
            batches = program.cohorts.placement.scatter(batches)
            common = common | {WORKERS: program.stepping.share(workers)}
        else:
            batches = self._scatter(batches)
        batches = batches if self._rows is None else Indexed(self._rows, batches)
        rounds, absent, varying = program.stepping.share((rounds, absent, varying))
        shared = Shared(rounds, absent, key, settings=settings, common=common, varying=varying)
        return Inputs(batches, shared)

    def _gather(self, workers: np.ndarray, steps: np.ndarray, reads: np.ndarray) -> PyTree:
        """Returns the batches, or their indices, of the workers' own steps [K, workers]."""
        like = self.batch if self._rows is None else np.empty(number_of(self.batch), np.int32)
        like, structure = jax.tree.flatten(like)
        shape = len(workers), len(self._batches), len(steps)
        leaves = [np.zeros((*shape, *one.shape), one.dtype) for one in like]
        for row, worker in enumerate(workers.tolist()):
            at = np.flatnonzero(reads[:, row])
            for run, batches in enumerate(self._batches if len(at) else ()):
                if self._rows is not None:
                    places = batches.order.places(worker, steps[at, row])
                    leaves[0][row, run, at] = self._layout[worker][1][run][places]
                    continue
                for chosen, found in self._read(run, worker, steps[at, row]):
                    for leaf, values in zip(leaves, jax.tree.leaves(found), strict=True):
                        leaf[row, run, at[chosen]] = values
        if len(self._setups) == 1:
            return structure.unflatten(leaf[:, 0] for leaf in leaves)
        return structure.unflatten(leaf[:, self._source_of_run] for leaf in leaves)

    def _read(
        self, run: int, worker: int, steps: np.ndarray
    ) -> Iterator[tuple[np.ndarray | slice, PyTree]]:
        """Yields a worker's batches piece by piece, each with an index into `steps`."""
        batches = self._batches[run]
        if self._ahead is None:
            yield slice(None), batches.read(worker, steps)
            return
        pieces = batches.piece_of(steps)
        for piece in np.unique(pieces).tolist():
            found = self._ahead.get(PieceKey(run, worker, piece))
            chosen = pieces == piece
            _require_like(self.batch, found)
            yield chosen, data.take(found, steps[chosen] - batches.steps_of(piece).start)

    def _scatter(self, own: PyTree) -> PyTree:
        program = self._setup.program
        return layout.view(program.local.scatter(own), program.local, program.stepping)

    def _resident_rows(self) -> Rows | None:
        """Returns the shards of this process's workers on the devices, if they can stay there."""
        setup = self._setup
        local = self._setup.program.local
        rows = setup.resident.get(*self._batches)
        if rows is not None:
            return rows
        if self._ahead or self._is_sampled or setup.config.training.devices_per_worker > 1:
            return None
        length = max(len(examples) for examples, _ in self._layout.values())
        states = len(self._setups) * local.workers_per_device * num_bytes(setup.worker_state)
        used = 2 * states + num_bytes(setup.program.frozen)
        size = local.workers_per_device * length * num_bytes(self.batch) // number_of(self.batch)
        if not resident.fits(size, capacity.free(local, setup.host, used)):
            return None
        padded = np.stack([np.resize(examples, length) for examples, _ in self._layout.values()])
        rows = self._scatter(Rows.of(data.take(setup.batches.train, padded), 2))
        setup.resident.put(rows, *self._batches)
        return rows

    @functools.cached_property
    def _layout(self) -> dict[int, tuple[np.ndarray, list[np.ndarray]]]:
        """Each local worker's resident examples, and the places of each run's shard among them.

        An example is held once, however many runs read it.
        """
        found = {}
        for worker in self._setup.local_workers:
            shards = [one.shards[worker] for one in self._batches if one.shards is not None]
            examples = np.unique(np.concatenate(shards))
            found[worker] = examples, [np.searchsorted(examples, shard) for shard in shards]
        return found


def _require_like(batch: PyTree, batches: PyTree) -> None:
    """Raises ValueError unless each step's batch in `batches` has the shapes and dtypes of `batch`."""
    expected = jax.tree.leaves(batch)
    found = jax.tree.leaves(batches)
    if jax.tree.structure(batch) != jax.tree.structure(batches) or not all(
        one.shape == other.shape[1:]
        and (one.dtype == other.dtype or indexed.holds(one.dtype, other.dtype))
        for one, other in zip(expected, found, strict=True)
    ):
        first = ", ".join(f"{one.dtype}{list(one.shape)}" for one in expected)
        later = ", ".join(f"{one.dtype}{list(one.shape[1:])}" for one in found)
        raise UserCodeError(
            f"the task's stream gives batches of the shapes {first} and {later}: pad them to one shape "
            f"for all workers and all steps between two validations, and with {flag('balance', True)} "
            f"or {flag('shares')} for the whole run"
        )


def stack(trees: Sequence[PyTree], axis: int = 0) -> PyTree:
    """Stacks the values of several runs along a new axis. A single run's stay as they are."""

    def of_leaves(*leaves: PyTree) -> PyTree:
        return (jnp if isinstance(leaves[0], jax.Array) else np).stack(leaves, axis)

    return trees[0] if len(trees) == 1 else jax.tree.map(of_leaves, *trees)
