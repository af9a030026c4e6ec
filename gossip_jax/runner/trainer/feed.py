"""The trainer's input: puts the batches of consecutive steps on the devices, a block at a time.

A block holds what some consecutive steps read: each worker's batches, and the communication rounds.
While the steps use one block, a thread sends the next to the devices. Arrays are indexed directly.
A source or a stream is read in pieces by `ReadAhead`, and blocks are cut from those pieces.
If a worker's shard is *resident*, it stays on the device, and a block holds only indices into it.

A `step` argument is the number of steps that the run has done. Under --balance a slow worker skips some
of the run's steps, so its batches are numbered by its *own steps*: those that it takes, from 1.
"""

import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import NamedTuple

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
from gossip_jax.runner.trainer.drawn_rounds import GroupRounds
from gossip_jax.runner.trainer.programs.participation import sampled
from gossip_jax.runner.trainer.progress.results import DATA
from gossip_jax.runner.trainer.progress.state import Progress, Shares, common, position_of
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.steps.interface import Block, BlockLayout, Carry, Inputs
from gossip_jax.runner.trainer.update import optimizer
from gossip_jax.runner.trainer.update.step import FROZEN, WORKERS, Shared, Traced
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.flag_names import flag

_BLOCKS_AHEAD = 3  # blocks for which a source or a stream is read, including the present one
_FIRST_STEPS = 8  # steps in the first block of a source or a stream
_INDEX_BYTES = 4  # an index into resident examples is an int32


class _ResidentShards(NamedTuple):
    """The examples that one worker reads in any run of a group. Each is held once."""

    examples: np.ndarray  # their sorted indices in the training set
    places: list[np.ndarray]  # for each distinct `Batches`, its shard's indices into `examples`


class Feed:
    """Provides the blocks of a group of runs. Call `seek` and `set_layout` first.

    Attributes:
      rounds: the runs' rounds in the present epoch.
      batch: the shapes of that epoch's batches.
      is_stoppable: whether a signal may interrupt the reading of the next block, so that the steps end
        without it. It may not if other processes wait for these steps, or with --participation or
        --balance, which ask for batches in the middle of a launch.
    """

    rounds: GroupRounds

    def __init__(self, group: RunGroup):
        engine = group.engine
        settings = engine.settings
        program = engine.program
        members = group.members
        self._group = group
        self._engine = engine
        self.batch = engine.batch
        # Runs that read the same arrays share their `Batches`, so this list holds each only once. With
        # a source or a stream, nothing is shared, and an index into it is that of a run.
        self._batches = list(dict.fromkeys(setup.batches for setup in members))
        self._batches_index_of_run = [self._batches.index(setup.batches) for setup in members]
        self._ahead: ReadAhead | None = None  # reads a source or a stream; None for arrays
        if not engine.is_in_memory:
            needs_digests = any(setup.identity.data.needs_readings for setup in members)
            self._ahead = ReadAhead(self._batches, needs_digests)
        self._local_rows = np.array(engine.rows(engine.local_workers))  # in stacked arrays
        self._is_sampled = settings.participation < 1  # whether only some workers train in a period
        self.is_stoppable = engine.processes.size == 1 and not (self._is_sampled or settings.balance)
        self._block_length = 0
        self._resident: Rows | None = None
        self._first_step: int | None = None  # the steps done at the first `seek`
        self._block: Block | None = None
        self._next_block: Future[Block] | None = None
        self._sender: tuple[Executor, int] | None = None  # in `serve`: its thread, and its `end`
        self._shares: Shares | None = None

        # These inputs are the same for every block, so they are put on the devices only once.
        # `program.stepping` is the placement on which steps run: that of all processes' workers or,
        # with --balance or --participation, that of this process's workers.
        of_all_runs = Traced()
        workers = engine.workers if program.stepping is program.placement else engine.local_workers
        if len(workers) < settings.num_workers:  # a row's number is then not its worker's ID
            of_all_runs[WORKERS] = np.array(workers, np.int32)
        if program.frozen is not None:
            of_all_runs[FROZEN] = layout.view(
                program.frozen, program.placement, program.stepping, is_stacked=False
            )
        step_keys = stack([setup.step_key for setup in members])
        # These settings, such as the learning rate, are arguments of the compiled steps.
        hyperparameters = stack([optimizer.as_arguments(setup.config.traced) for setup in members])
        self._constants = program.stepping.share((step_keys, hyperparameters, of_all_runs))

    def seek(self, rounds: GroupRounds, runs: Sequence[Progress]) -> None:
        """Moves to the runs' next step after a pause, and shuffles or reads the data for that step.

        Raises:
          ValueError: the task's source or stream failed.
        """
        step = self._engine.steps_done(position_of(runs))
        shares = common(progress.shares for progress in runs)
        self.rounds = rounds
        self._block = None
        self._next_block = None
        if self._first_step is None:
            self._first_step = step
        if self._ahead is None:
            self._shuffle(self._steps_done(step, shares))
            return
        self._ahead.readings = [progress.readings for progress in runs]  # digests of what was read
        self._advance_reader(step, shares)
        pieces = [self._ahead.get(key) for key in self._pieces(step, step + 1, shares)]
        if pieces and self._engine.is_streamed:  # a stream may pad each epoch differently
            # A piece is [steps, B, ...], so this takes the shapes of its first batch.
            self.batch = data.batch_shapes(data.take(pieces[0], 0), number_of(self.batch))

    def serve[T](
        self,
        take_steps: Callable[[], T],
        end: int,
        stopped: threading.Event,
        must_stop: Callable[[], bool],
    ) -> T:
        """Returns the result of `take_steps`, and meanwhile prepares the blocks up to the step `end`.

        Blocks are sent to the devices from a separate thread, since a GPU blocks the thread that
        launches a compiled loop. With a source or a stream, this thread reads and `take_steps` runs in
        another. It stops reading ahead once `stopped` is set or `must_stop` returns True.
        """
        with ThreadPoolExecutor(1) as sender:
            self._sender = (sender, end)
            try:
                if self._ahead is None:
                    return take_steps()
                return self._ahead.serve(take_steps, stopped, must_stop)
            finally:
                self._sender = None

    def readings(self, carry: Carry) -> list[Readings]:
        """Returns each run's digests of what all workers have read. All processes must call it.

        Only the source or stream of a user's task has digests.
        """
        members = self._group.members
        if self._ahead is None or not any(setup.identity.is_user_task for setup in members):
            return [{} for _ in members]
        self._advance_reader(carry.step, carry.shares)  # brings the digests up to this step
        engine = self._engine
        barrier_name = "the digests of the data"
        readings_by_run: list[Readings] = []
        for known in self._ahead.readings:
            # Only the local workers' digests are up to date here. The other processes send theirs.
            by_worker = dict(known)  # a lost worker keeps its earlier digests
            local = [(worker, known[worker]) for worker in engine.local_workers if worker in known]
            for gathered in engine.processes.gather(local, list[tuple[int, Reading]], barrier_name):
                by_worker.update(gathered)
            readings_by_run.append(by_worker)
        return readings_by_run

    def set_layout(self, blocks: BlockLayout) -> bool:
        """Sets the layout of the next blocks, and returns whether that layout is possible.

        It is impossible if it asks for resident shards, and they cannot stay on the devices.
        """
        self._resident = self._resident_rows() if blocks.is_resident else None
        self._block = None
        if blocks.is_resident:  # a batch consists of the indices of its examples
            batch_bytes = _INDEX_BYTES * number_of(self.batch)
        else:
            batch_bytes = num_bytes(self.batch)
        steps_that_fit = max(blocks.max_bytes // (batch_bytes * self._engine.runs_at_once), 1)
        self._block_length = min(blocks.max_steps, self._engine.updates_per_epoch, steps_that_fit)
        return not blocks.is_resident or self._resident is not None

    def release(self) -> None:
        """Frees the resident shards and the present block."""
        self._resident = None
        self._block = None
        self._engine.resident.drop(*self._batches)

    def next(self, carry: Carry) -> Block:
        """Returns the block that holds the next step, and starts to prepare the block after it."""
        if self._block is None or carry.step not in self._block.steps or carry.shares != self._shares:
            sent_ahead = self._next_block
            self._shares = carry.shares
            self._block = None  # frees the old block's memory before another is built
            self._next_block = None
            with self._engine.timesheet.during(DATA):
                block = None if sent_ahead is None else sent_ahead.result()
                self._advance_reader(carry.step, carry.shares)
                self._block = self._block_after(carry.step) if block is None else block
        # With --balance the shares may change before the next block, so it cannot be sent ahead.
        if self._sender and self._next_block is None and self._shares is None:
            sender, end = self._sender
            last_step = self._block.steps.stop
            if last_step < end:
                # `as_here` gives the sender's thread this thread's JAX settings.
                self._next_block = sender.submit(xla.as_here(self._block_after), last_step)
        return self._block

    def for_cohort(self, steps: range, rows: np.ndarray, trains: np.ndarray) -> Inputs:
        """Returns the inputs of a cohort: the workers that train together under --participation.

        The arguments are those of `_send`.
        """
        with self._engine.timesheet.during(DATA):
            return self._send(steps, rows, trains)

    def _steps_done(self, step: int, shares: Shares | None) -> dict[int, int]:
        """Returns the own steps that each local worker has taken after `step` steps of the run."""
        (own_steps,) = drawn_rounds.own_steps(self._engine, shares, np.array([step]))
        local_steps = own_steps[self._local_rows].tolist()
        return dict(zip(self._engine.local_workers, local_steps, strict=True))

    def _shuffle(self, steps_done: dict[int, int]) -> None:
        """Shuffles each worker's shard for the epoch of that worker's next step."""
        for batches in self._batches:
            epoch_of = {worker: batches.order.epoch_of(done + 1) for worker, done in steps_done.items()}
            for epoch in set(epoch_of.values()):
                workers = [worker for worker in epoch_of if epoch_of[worker] == epoch]
                batches.order.shuffle(workers, epoch)

    def _advance_reader(self, step: int, shares: Shares | None) -> None:
        """Tells `ReadAhead` how far the workers have come, and which pieces the next blocks need."""
        if self._ahead is not None:
            stop = step + _BLOCKS_AHEAD * max(self._block_length, 1)
            self._ahead.advance(self._steps_done(step, shares), self._pieces(step, stop, shares))

    def _pieces(self, start: int, stop: int, shares: Shares | None) -> Iterator[PieceKey]:
        """Returns the pieces that steps `start + 1` to `stop` read, in the order of first use."""
        engine = self._engine
        workers = engine.local_workers
        steps = np.arange(start, min(stop, engine.num_steps) + 1)
        own_steps = drawn_rounds.own_steps(engine, shares, steps)[:, self._local_rows]
        reads = np.diff(own_steps, axis=0) > 0  # bool [steps, workers]: who reads a batch in which step
        if self._is_sampled:
            reads &= sampled(self._group.only.config, engine.workers, steps[1:])[:, list(workers)]
        # Both of these have an entry for each batch that is read, in the order of the run's steps.
        _, row_of_read = np.nonzero(reads)
        own_step_of_read = own_steps[1:][reads]
        by_first_read: list[tuple[int, PieceKey]] = []
        for run, batches in enumerate(self._batches):
            # One number for each pair of a piece and a worker lets NumPy find the distinct pairs.
            pairs = batches.piece_of(own_step_of_read) * len(workers) + row_of_read
            distinct, first_reads = np.unique(pairs, return_index=True)
            for pair, first_read in zip(distinct.tolist(), first_reads.tolist(), strict=True):
                piece, row = divmod(pair, len(workers))
                by_first_read.append((first_read, PieceKey(run, workers[row], piece)))
        return (key for _, key in sorted(by_first_read))

    def _block_after(self, step: int) -> Block:
        """Returns the block that begins after a number of steps."""
        rounds = self.rounds
        steps = range(step, self._end_of_block(step))
        # The block's first step is `step + 1`, and index 0 of the rounds holds `rounds.first_step`.
        start = 1 + step - rounds.first_step
        part = slice(start, start + len(steps))
        communicates = np.any([of_run.communicates[part] for of_run in rounds.of_runs], axis=0)
        trains = drawn_rounds.trains(self._engine, rounds, self._shares, steps.start, steps.stop)
        trains_in_any_run = trains.max(axis=0)[:, self._local_rows]
        inputs = None  # with --participation, each cohort asks for its inputs
        if not self._is_sampled:
            inputs = self._send(steps, np.arange(len(self._local_rows)), trains_in_any_run)
        return Block(steps, communicates, trains_in_any_run, inputs)

    def _end_of_block(self, step: int) -> int:
        """Returns the last step of the block that begins after a number of steps."""
        engine = self._engine
        end = min(step + self._block_length, self.rounds.last_step)
        if self._ahead is not None:
            # The first block is short, so that training starts soon. A later block may be as long as
            # all before it together. But the blocks of a source stay short if a signal cannot interrupt
            # their reading, since a stop would have to wait for it.
            max_length = _FIRST_STEPS
            if self.is_stoppable or engine.is_streamed:
                steps_fed = step - (self._first_step or 0)
                max_length = max(steps_fed, _FIRST_STEPS)
            end = min(end, step + max_length)
        if self._is_sampled:  # the next period has other cohorts
            period = self._group.only.config.sync_period
            end = min(end, (step // period + 1) * period)
        # A slow worker's epochs end at other steps than the run's. A block ends before any worker
        # begins another epoch, since that worker's shard is then shuffled again.
        own_steps = drawn_rounds.own_steps(engine, self._shares, np.arange(step, end + 1))
        epoch_ends = (own_steps[0] // engine.updates_per_epoch + 1) * engine.updates_per_epoch
        is_within_epochs = (own_steps[1:] <= epoch_ends).all(axis=1)  # for each step up to `end`
        return step + int(is_within_epochs.sum())

    def _send(self, steps: range, rows: np.ndarray, trains: np.ndarray) -> Inputs:
        """Puts the inputs of some of this process's workers on the devices.

        Args:
          steps: the block's steps, each as the number of steps before it.
          rows: the workers, as indices into `Engine.local_workers`.
          trains: bool [steps, rows]: which of these workers takes which step.
        """
        engine = self._engine
        program = engine.program
        step_keys, hyperparameters, of_all_runs = self._constants
        # All blocks have one length, so a shorter one repeats its last step.
        padded_steps = np.minimum(steps.start + 1 + np.arange(self._block_length), steps.stop)
        indices = padded_steps - self.rounds.first_step
        # `absent` says who skips which step. `varying` holds the settings that change between steps.
        epoch_by_run = [(run.rounds, run.absent, run.varying) for run in self.rounds.of_runs]
        block_by_run = jax.tree.map(lambda leaf: leaf[indices], epoch_by_run)
        rounds, absent, varying = stack(block_by_run)
        reads = np.zeros((self._block_length, len(rows)), bool)  # nobody reads in the padding
        if self._shares is not None or self._is_sampled:
            # With --balance or --participation, the group has one run, and the program holds only the
            # workers of `rows`. So `absent` gets a column for each of them, and not for all workers.
            reads[: len(steps)] = trains
            absent = ~reads
        else:
            reads[: len(steps)] = True
        workers = np.array(engine.local_workers, np.int32)[rows]
        own_steps = drawn_rounds.own_steps(engine, self._shares, padded_steps)
        batches = self._host_batches(workers, own_steps[:, self._local_rows[rows]], reads)
        if self._is_sampled:
            batches = program.cohorts.placement.scatter(batches)
            of_all_runs = of_all_runs | {WORKERS: program.stepping.share(workers)}
        else:
            batches = self._scatter(batches)
        if self._resident is not None:
            batches = Indexed(self._resident, batches)
        rounds, absent, varying = program.stepping.share((rounds, absent, varying))
        shared = Shared(
            rounds, absent, step_keys, settings=hyperparameters, common=of_all_runs, varying=varying
        )
        return Inputs(batches, shared)

    def _host_batches(self, workers: np.ndarray, steps: np.ndarray, reads: np.ndarray) -> PyTree:
        """Returns the batches of a block of K steps. With resident shards, a batch holds indices.

        Args:
          workers: the IDs of the workers.
          steps: int [K, workers]: each worker's own step at each step of the block.
          reads: bool [K, workers]: where a batch is needed. The other batches are zeros.

        Returns:
          NumPy arrays [workers, K, B, ...], or for several runs [workers, runs, K, B, ...].
        """
        batch = self.batch if self._resident is None else np.empty(number_of(self.batch), np.int32)
        batch_leaves, structure = jax.tree.flatten(batch)
        shape = (len(workers), len(self._batches), len(steps))
        leaves = [np.zeros((*shape, *leaf.shape), leaf.dtype) for leaf in batch_leaves]
        for row, worker in enumerate(workers.tolist()):
            slots = np.flatnonzero(reads[:, row])  # the steps of the block in which the worker reads
            if not len(slots):
                continue
            own_steps = steps[slots, row]
            for batches_index, batches in enumerate(self._batches):
                if self._resident is not None:
                    (indices,) = leaves
                    shard_on_device = self._shards[worker].places[batches_index]
                    places_in_shard = batches.order.places(worker, own_steps)
                    indices[row, batches_index, slots] = shard_on_device[places_in_shard]
                    continue
                for chosen, examples in self._read(batches_index, worker, own_steps):
                    for leaf, values in zip(leaves, jax.tree.leaves(examples), strict=True):
                        leaf[row, batches_index, slots[chosen]] = values
        if self._engine.runs_at_once == 1:
            return structure.unflatten(leaf[:, 0] for leaf in leaves)
        return structure.unflatten(leaf[:, self._batches_index_of_run] for leaf in leaves)

    def _read(
        self, batches_index: int, worker: int, steps: np.ndarray
    ) -> Iterator[tuple[np.ndarray | slice, PyTree]]:
        """Reads a worker's batches for some of its own steps: arrays at once, and otherwise by pieces.

        Yields:
          A mask or a slice that selects some of `steps`, and the batches of the selected steps.
        """
        batches = self._batches[batches_index]
        if self._ahead is None:
            yield slice(None), batches.read(worker, steps)
            return
        pieces = batches.piece_of(steps)
        for piece in np.unique(pieces).tolist():
            examples = self._ahead.get(PieceKey(batches_index, worker, piece))
            chosen = pieces == piece
            _require_like(self.batch, examples)
            yield chosen, data.take(examples, steps[chosen] - batches.steps_of(piece).start)

    def _scatter(self, local_rows: PyTree) -> PyTree:
        """Puts each local worker's row on its devices, and returns arrays as the steps expect them."""
        program = self._engine.program
        return layout.view(program.local.scatter(local_rows), program.local, program.stepping)

    def _resident_rows(self) -> Rows | None:
        """Puts the shards of this process's workers on the devices, unless they are there already.

        Returns None if they cannot stay there.
        """
        engine = self._engine
        local = engine.program.local
        rows = engine.resident.get(*self._batches)
        if rows is not None:
            return rows
        if self._ahead or self._is_sampled or engine.settings.devices_per_worker > 1:
            return None
        # All sizes are for one device. Each shard is padded to the longest by repeating its examples.
        length = max(len(shards.examples) for shards in self._shards.values())
        state_bytes = engine.runs_at_once * local.workers_per_device * num_bytes(engine.worker_state)
        # This leaves room for a second copy of the state.
        reserved_bytes = 2 * state_bytes + num_bytes(engine.program.frozen)
        shard_bytes = local.workers_per_device * length * num_bytes(self.batch) // number_of(self.batch)
        if not resident.fits(shard_bytes, capacity.free(local, engine.host, reserved_bytes)):
            return None
        padded = np.stack([np.resize(shards.examples, length) for shards in self._shards.values()])
        rows = self._scatter(Rows.of(data.take(engine.train, padded), num_axes=2))
        engine.resident.put(rows, *self._batches)
        return rows

    @functools.cached_property
    def _shards(self) -> dict[int, _ResidentShards]:
        """The examples that each local worker holds on its device."""
        by_worker = {}
        for worker in self._engine.local_workers:
            shards = [batches.shards[worker] for batches in self._batches if batches.shards is not None]
            examples = np.unique(np.concatenate(shards))
            places = [np.searchsorted(examples, shard) for shard in shards]
            by_worker[worker] = _ResidentShards(examples, places)
        return by_worker


def _require_like(batch: PyTree, batches: PyTree) -> None:
    """Raises UserCodeError unless each step's batch in `batches` has the shapes of `batch`.

    Each dtype must be that of `batch`, or one that can be promoted to it.
    """
    expected = jax.tree.leaves(batch)
    actual = jax.tree.leaves(batches)

    def fits(wanted: jax.ShapeDtypeStruct, leaf: np.ndarray) -> bool:
        if wanted.shape != leaf.shape[1:]:
            return False
        return wanted.dtype == leaf.dtype or indexed.holds(wanted.dtype, leaf.dtype)

    has_structure = jax.tree.structure(batch) == jax.tree.structure(batches)
    if not (has_structure and all(map(fits, expected, actual))):
        first = ", ".join(f"{leaf.dtype}{list(leaf.shape)}" for leaf in expected)
        later = ", ".join(f"{leaf.dtype}{list(leaf.shape[1:])}" for leaf in actual)
        raise UserCodeError(
            f"the task's stream gives batches of the shapes {first} and {later}: pad them to one shape "
            f"for all workers and all steps between two validations, and with {flag('balance', True)} "
            f"or {flag('shares')} for the whole run"
        )


def stack(trees: Sequence[PyTree], axis: int = 0) -> PyTree:
    """Stacks the trees of several runs along a new axis. The tree of a single run gets no new axis."""
    if len(trees) == 1:
        return trees[0]

    def stack_leaves(*leaves: PyTree) -> PyTree:
        if isinstance(leaves[0], jax.Array):
            return jnp.stack(leaves, axis)
        return np.stack(leaves, axis)  # values on the host stay there

    return jax.tree.map(stack_leaves, *trees)
