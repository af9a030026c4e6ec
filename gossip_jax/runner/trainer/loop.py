"""The synchronous training loop.

It trains from one pause to the next. At a pause all steps have ended, so the run can be checked for
NaN, validated and saved. Each epoch ends with a pause, and a signal or a due checkpoint can cause one
within an epoch. Where the loop pauses has no effect on the result.

Between two pauses, `Loop.prepare` draws the communication rounds and finds or compiles the steps. Then
`Loop._take_steps` gets blocks of batches from the feed, and launches the steps on them.
"""

import contextlib
import dataclasses
import functools
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import NamedTuple

import jax
import numpy as np

from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.tasks.user.indexed import ReadingStopped, stoppable
from gossip_jax.runner.trainer import drawn_rounds, evaluation, run_groups
from gossip_jax.runner.trainer.compilation.compiler import Arguments, Compiler, stays_on_devices
from gossip_jax.runner.trainer.compilation.memory_budget import MemoryBudget
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.process_group import PauseRequest, Polls
from gossip_jax.runner.trainer.feed import Feed, stack
from gossip_jax.runner.trainer.options import (
    balance,
    controller,
    corrections,
    equal_replicas,
    exchanges,
    reported_traffic,
)
from gossip_jax.runner.trainer.programs import participation, statistics
from gossip_jax.runner.trainer.progress.exchange_state import InFlight
from gossip_jax.runner.trainer.progress.results import COMPUTING, DATA
from gossip_jax.runner.trainer.progress.state import Epoch, EpochLoss, Progress, WorkerLoss
from gossip_jax.runner.trainer.progress.timesheet import Work
from gossip_jax.runner.trainer.setup import Setup, infinite
from gossip_jax.runner.trainer.steps.compiled import Compiled
from gossip_jax.runner.trainer.steps.interface import Carry, Steps
from gossip_jax.runner.trainer.steps.observed import Observed
from gossip_jax.runner.trainer.update.step import Column, Tally
from gossip_jax.runner.util import awake_clock
from gossip_jax.runner.util.position import Position

_SECONDS_BETWEEN_REPORTS = 0.5


class Hooks(NamedTuple):
    """Callbacks that follow and pause the training. All but `on_phase` may run in another thread."""

    on_phase: Callable[[str], object] = lambda phase: None
    """Gets "compiling", "training", "scoring" or "saving"."""
    on_step: Callable[[int, Sequence[float]], object] = lambda step, losses: None
    """Gets the steps done, and for each run the recent mean loss of this process's workers."""
    pause_request: Callable[[], PauseRequest] = lambda: PauseRequest.NONE
    """Returns whether this process requests a checkpoint or a stop. The loop polls it."""

    def must_stop(self) -> bool:
        """Returns whether this process requests a stop."""
        return self.pause_request() is PauseRequest.STOP


NO_HOOKS = Hooks()


@dataclasses.dataclass
class Watch:
    """Asks the loop to check a single run for NaN after every step, to find where it diverged.

    Attributes:
      muted: workers to exclude from one step's exchange, which shows whether they diverge alone.
      first_nonfinite: the result, int32 [W]: the step at which each worker became non-finite, or 0.
    """

    muted: drawn_rounds.Muted | None = None
    first_nonfinite: np.ndarray | None = None


def epochs(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    recover: Callable[[Position, list[Progress]], list[Progress]] = lambda began, after: after,
    hooks: Hooks = NO_HOOKS,
) -> Generator[list[Epoch]]:
    """Trains, and yields the runs after each epoch and at each pause that the hooks ask for.

    Args:
      setups: a run, or a group of runs that train in one program; see `run_groups`.
      runs: their states, all after the same step. Their buffers are donated.
      recover: handles workers that became non-finite since the pause at `began`.
      hooks: follow the training, and pause it.

    Raises:
      ReadingStopped: a stop came before any step since the last pause, whose states are intact.
    """
    timesheet = setups[0].timesheet
    setups = [setup._replace(timesheet=timesheet) for setup in setups]
    loop = Loop(setups, hooks, evaluates=True)
    last = setups[0].config.training.epochs
    while runs[0].epoch < last:
        checkpoints = (one.config.next_kept(one.steps_done(runs[0])) for one in setups)
        until = min(filter(None, checkpoints), default=None)
        closed = [_closed(setup, run) for setup, run in zip(setups, runs, strict=True)]
        if closed[0] is not runs[0]:
            runs = closed  # only the epoch's validation is left to do
        else:
            runs = recover(runs[0].position, loop.train(runs, until))
        if runs[0].offset:
            after = [Epoch(progress, None) for progress in runs]
        else:
            hooks.on_phase("scoring")
            is_open = runs[0].epoch == last and runs[0].exchange is not None
            try:
                with timesheet.during("scoring"), stoppable(hooks.must_stop, scored_at_once(setups[0])):
                    after = [end(setups[0], runs[0])] if is_open else _validate(setups, runs)
            except ReadingStopped:
                after = [Epoch(progress, None) for progress in map(_reopened, setups, runs)]
        runs = [epoch.progress._replace(mean=None) for epoch in after]
        with timesheet.during("saving"):
            yield after


def scored_at_once(setup: Setup) -> int:
    """Returns the size of a batch that is read from a source for scoring."""
    return setup.program.learner(setup.program.frozen).eval_batch_size or 1


def _reopened(setup: Setup, progress: Progress) -> Progress:
    """Returns a run whose validation was stopped: it is within its epoch, with all steps taken."""
    epoch = progress.epoch - 1
    return progress._replace(epoch=epoch, offset=setup.steps_done(progress) - setup.steps_after(epoch))


def _closed(setup: Setup, progress: Progress) -> Progress:
    """Counts a run's epoch as complete if all its steps are taken. This inverts `_reopened`."""
    is_open = progress.offset and setup.steps_done(progress) == setup.steps_after(progress.epoch + 1)
    return progress._replace(epoch=progress.epoch + 1, offset=0) if is_open else progress


def end(setup: Setup, progress: Progress) -> Epoch:
    """Ends a run after an epoch: completes its last exchange, and validates it."""
    with setup.timesheet.waiting_for_peers():
        progress = exchanges.ended(setup, progress)
    return _validate([setup], [progress])[0]


def _validate(setups: Sequence[Setup], runs: Sequence[Progress]) -> list[Epoch]:
    if not evaluation.is_due(setups[0], runs[0].epoch):
        return [Epoch(progress, None) for progress in runs]
    runs = [equal_replicas.restored(setup, run) for setup, run in zip(setups, runs, strict=True)]
    found = run_groups.evaluate(setups, runs, [setup.validation for setup in setups])
    return [
        evaluation.measure(setup, progress, progress.loss, known=known)
        for setup, progress, known in zip(setups, runs, found, strict=True)
    ]


def epochs_of_one(setup: Setup, progress: Progress) -> Iterator[Epoch]:
    """Trains a single run, and yields it after each epoch."""
    for (after,) in epochs([setup], [progress]):
        yield after


def train_to(setup: Setup, progress: Progress, step: int) -> Progress:
    """Replays a run up to a step, without validating. --balance uses the shares in `progress`."""
    loop = Loop([setup], is_replay=True)
    progress = _closed(setup, progress)
    while setup.steps_done(progress) < step:
        (progress,) = loop.train([progress], step)
    return progress


class Loop:
    """Trains a run, or a group of runs. All processes must make the same calls.

    Attributes:
      feed: the inputs of the steps.
    """

    def __init__(
        self,
        setups: Sequence[Setup],
        hooks: Hooks = NO_HOOKS,
        is_replay: bool = False,
        evaluates: bool = False,
    ):
        """Creates the loop. It compiles nothing until it trains.

        Args:
          setups: the runs.
          hooks: follow the training, and pause it.
          is_replay: makes --balance keep the recorded shares instead of following the measured speeds.
          evaluates: includes validation in the check that the programs fit in memory.
        """
        self._setups = setups
        self._setup = setups[0]
        self._hooks = hooks
        self.feed, self._polls = Feed(setups), Polls(self._setup.group, hooks.pause_request)
        on_compile = functools.partial(hooks.on_phase, "compiling")
        self._budget = MemoryBudget(self._setup, evaluates)
        self._compiler = Compiler(self._setup, len(setups), self._budget, on_compile)
        self._balancer = balance.Balancer(self._setup, is_replay)
        self._has_prepared = False
        # Seconds in which examples were read and no step ran: before the steps, and after the last.
        self._read_before = self._read_after = 0.0

    def train(
        self, runs: Sequence[Progress], until: int | None = None, watch: Watch | None = None
    ) -> list[Progress]:
        """Trains to the end of the next epoch, to the step `until` or to a pause, whichever is first.

        Raises:
          ValueError: the task's source or stream failed, or the programs do not fit in memory.
          ReadingStopped: see `epochs`.
        """
        setup = self._setup
        runs = [progress.resumable for progress in runs]
        last = setup.steps_after(runs[0].epoch + 1)
        last = min(last, until or last)
        request = PauseRequest.NONE
        first = setup.steps_done(runs[0])
        size = setup.config.training.local_batch
        while request is PauseRequest.NONE and (step := setup.steps_done(runs[0])) < last:
            ready = [
                corrections.after_departure(one, controller.after_decision(one, run))
                for one, run in zip(self._setups, runs, strict=True)
            ]
            departures = map(corrections.next_departure, self._setups, ready)
            end = min(last, setup.control.next_decision(step), *departures)
            try:
                with stoppable(lambda: self.feed.is_stoppable and self._hooks.must_stop(), size):
                    runs, request = self._train_to(ready, int(end), watch)
            except ReadingStopped:  # while the steps were prepared
                if step == first:
                    raise
                break
        return runs

    def _train_to(
        self, runs: Sequence[Progress], end: int, watch: Watch | None
    ) -> tuple[list[Progress], PauseRequest]:
        """Trains up to the step `end` of the current epoch, unless a pause is requested earlier.

        Returns:
          The runs, and whether the processes have requested a stop or a checkpoint.
        """
        setup = self._setup
        hooks = self._hooks
        stopped = threading.Event()
        counts = list(map(reported_traffic.counts, self._setups, runs))
        steps, carry, compiled = self.prepare(runs, watch)
        plans = self.feed.plans
        epoch = f"epoch {plans[0].epoch}"
        with setup.group.synchronised_epoch(compiled, plans, epoch):
            hooks.on_phase("training")
            setup.timesheet.enter(COMPUTING)
            began = awake_clock.seconds()
            take_steps = functools.partial(self._take_steps, steps, carry, end, stopped)
            carry, stepped, request = self.feed.serve(take_steps, end, stopped, hooks.must_stop)
            ended = awake_clock.seconds()
            setup.timesheet.enter(COMPUTING)
            self._read_after, seconds = ended - stepped, self._read_before + ended - began
            own = _local_totals(setup, carry).astype(str).tolist()
            collect = setup.group.post([own, seconds], f"the losses of {epoch}")
        request = max(request, PauseRequest.agreed(self._polls.read()))
        # Small allocations split freed buffers, so the heap grows by a buffer every few steps.
        setup.trim(setup.program.temporary_bytes)
        rows, times = zip(*collect(), strict=True)
        totals = np.array([row for of_process in rows for row in of_process], np.float32)
        if watch is not None:
            stacked = setup.program.from_steps(carry.tally.first_nonfinite)
            found = setup.program.placement.gather(stacked)
            earlier = found if watch.first_nonfinite is None else watch.first_nonfinite
            watch.first_nonfinite = np.where(earlier > 0, earlier, found)
        # The run's time is the slowest process's, including the time in which that one only reads.
        after = _progress_of(self._setups, runs, plans, carry, totals=totals, seconds=max(times))
        for run, read in enumerate(self.feed.readings(carry)):
            trained = after[run]._replace(readings=read)
            after[run] = reported_traffic.corrected(self._setups[run], runs[run], trained, counts[run])
        return after, request

    def prepare(
        self, runs: Sequence[Progress], watch: Watch | None = None
    ) -> tuple[Steps, Carry, Compiled]:
        """Draws the epoch's rounds, reads its first batches, and finds or compiles its steps.

        Returns:
          The steps with the wrappers of the run's options, the initial carry, and the unwrapped steps.
        """
        setup = self._setup
        self._hooks.on_phase("training" if setup.program.steps else "compiling")
        setup.trim()
        plans = drawn_rounds.of_next_epoch(self._setups, runs, watch and watch.muted)
        before = setup.timesheet.spent[DATA]
        with setup.timesheet.during(DATA):
            self.feed.seek(plans, runs)
        prepared = self._with_options(_carry_of(self._setups, runs, is_watched=watch is not None))
        if self._has_prepared or not setup.batches.is_in_memory:  # the first shuffle mostly compiles
            self._read_before = setup.timesheet.spent[DATA] - before
        self._has_prepared = True
        return prepared

    def _with_options(self, carry: Carry) -> tuple[Steps, Carry, Compiled]:
        """Compiles the steps, and adds a wrapper for each option, such as --overlap. See `prepare`."""
        setup = self._setup
        program = self._setup.program
        feed = self.feed
        polls = self._polls
        config = setup.config
        planned = feed.plans[0]
        state = carry.state
        separate = averager = None
        if config.exchanges_apart:
            replicas, held = program.from_steps(exchanges.split(setup, state))
            separate = exchanges.Exchanges(setup, planned, replicas, held, carry.shares)
            opt_state = state.opt_state[0], program.for_steps(replicas.drift)
            carry = carry._replace(state=state._replace(opt_state=opt_state))
        shares_statistics = config.communication.share_statistics and setup.turns
        if shares_statistics and statistics.has_any(state.model_state):
            averager = statistics.Averager(program, program.from_steps(state.model_state))

        steps = compiled = self._compile(carry, separate and separate.memory)
        if setup.group.size > 1:
            steps = Observed(compiled, setup.timesheet)
        if config.communication.participation < 1:
            steps = participation.Sampling(steps, program.cohorts, feed.for_cohort)
        if compiled.may_skip and (planned.absent is not None or carry.shares is not None):
            steps = balance.Skipping(steps)
        is_timed = setup.group.size > 1 or carry.shares is not None
        if is_timed:
            steps = balance.Timed(steps, self._balancer, polls)
        if separate is not None:
            steps = exchanges.Exchanging(steps, setup, planned, self._exchanging, separate)
        if averager is not None:
            steps = exchanges.Sharing(steps, setup, planned, self._exchanging, averager)
        if is_timed:
            steps = balance.Balancing(steps, self._balancer, polls, feed)
        return steps, carry, compiled

    def _compile(self, carry: Carry, exchange: capacity.Exchange | None) -> Compiled:
        """Returns the fastest steps that fit in memory, and gives the feed's blocks their layout."""
        feed = self.feed
        compiler = self._compiler
        settings = self._setup.config.training
        for launch in compiler.candidates(feed.batch, feed.plans[0].rounds):
            if not feed.use(launch.blocks):
                continue
            shapes = jax.tree.map(jax.ShapeDtypeStruct.like, self._arguments(carry))
            steps = compiler.compile(launch, feed.batch, shapes, exchange)
            if steps:
                if not self._has_prepared and len(self._setups) == 1 and stays_on_devices(settings):
                    self._budget.place_validation()
                return steps
            feed.release()
        raise AssertionError("the last plan is taken or refused")

    def _arguments(self, carry: Carry) -> Arguments:
        """Returns what the next launch gets. With --participation, that is the first cohort's part."""
        block = self.feed.next(carry)
        cohorts = self._setup.program.cohorts
        if block.inputs is not None:
            return carry.state, carry.tally, block.inputs
        rows, block = next(participation.divided(block, cohorts, self.feed.for_cohort))
        assert block.inputs is not None
        return *cohorts.take((carry.state, carry.tally), rows), block.inputs

    @contextlib.contextmanager
    def _exchanging(self) -> Iterator[None]:
        """Times an exchange that runs outside the steps, for --balance and for the record."""
        with self._polls.waiting(), self._setup.timesheet.waiting_for_peers():
            yield

    def _take_steps(
        self, steps: Steps, carry: Carry, end: int, stopped: threading.Event
    ) -> tuple[Carry, float, PauseRequest]:
        """Launches steps until the step `end`, a requested pause, or `stopped` is set.

        With a source or a stream, this runs in a second thread: see `ReadAhead`.

        Returns:
          The last carry, the time at which the steps ended, and the request for a pause, if any.
        """
        polls = self._polls
        feed = self.feed
        request = PauseRequest.NONE
        report = _LossReport(self._setup, feed.plans, carry, self._hooks.on_step)
        polls.begin(carry.step, self._read_after + self._read_before)
        while carry.step < end and not stopped.is_set():
            try:
                block = feed.next(carry)
            except ReadingStopped:
                request = PauseRequest.STOP
                break
            carry = steps.take(carry, block, int(min(end, polls.next)))
            steps.wait(carry)
            report.send(carry, after=_SECONDS_BETWEEN_REPORTS)
            if carry.step == polls.next:
                jax.block_until_ready(carry.state)
            request = max(request, polls.poll(carry.step))
            if request is PauseRequest.STOP:
                stopped.set()
            elif request is PauseRequest.CHECKPOINT and not isinstance(carry.exchange, InFlight):
                break  # with an exchange in flight, the checkpoint would have to wait for it
        report.send(carry)
        with polls.waiting():
            jax.block_until_ready(carry.state)
        with self._exchanging():
            carry = steps.close(carry)
        polls.vote(carry.step)
        self._setup.timesheet.enter(DATA)  # until the feed has finished the piece that it is reading
        return carry, awake_clock.seconds(), request


class _LossReport:
    """Passes each run's mean loss since the last report to `Hooks.on_step`."""

    def __init__(
        self,
        setup: Setup,
        plans: Sequence[drawn_rounds.Plan],
        carry: Carry,
        on_step: Callable[[int, Sequence[float]], object],
    ):
        self._setup = setup
        self._plans = plans
        self._on_step = on_step
        self._step, self._loss, self._sent_at = carry.step, self._total(carry), awake_clock.seconds()

    def send(self, carry: Carry, after: float = 0.0) -> None:
        """Reports the loss, unless the last report was less than `after` seconds ago."""
        if awake_clock.seconds() - self._sent_at < after:
            return
        setup = self._setup
        loss = self._total(carry)
        trains = drawn_rounds.trains(setup, self._plans, carry.shares, self._step, carry.step)
        counts = trains[..., setup.rows(setup.local_workers)].sum(axis=(1, 2))
        if counts.all():
            with np.errstate(invalid="ignore"):  # a loss may be infinite
                losses = (loss - self._loss) / counts
            self._on_step(carry.step, losses.tolist())
        self._step = carry.step
        self._loss = loss
        self._sent_at = awake_clock.seconds()

    def _total(self, carry: Carry) -> np.ndarray:
        """Returns the sum of each run's losses: float64 [runs]."""
        with np.errstate(invalid="ignore"):
            return _local_totals(self._setup, carry)[..., Column.LOSS].sum(axis=0, dtype=np.float64)


def _carry_of(setups: Sequence[Setup], runs: Sequence[Progress], is_watched: bool) -> Carry:
    """Returns the first carry of runs that train together. The steps will donate their states."""
    assert len({progress.position for progress in runs}) == 1
    setup = setups[0]
    program = setups[0].program
    first = runs[0]
    rows = list(setup.workers)
    totals = stack([_totals(setup, _loss_before(setup, one))[rows] for one in runs], axis=1)
    tally = Tally(totals)
    if is_watched:
        never = np.zeros(totals.shape[:-1], np.int32)
        tally = tally._replace(first_nonfinite=never, infinite=infinite(setup))
    state = run_groups.stacked(setup, runs)
    state, tally = program.for_steps(program.placement.scatter((state, tally)))
    return Carry(state, tally, setup.steps_done(first), first.shares, first.exchange)


def _local_totals(setup: Setup, carry: Carry) -> np.ndarray:
    """Waits for the steps, and returns this process's `Tally.totals`: [workers, runs, columns]."""
    program = setup.program
    found = program.local.gather(layout.view(carry.tally.totals, program.stepping, program.local))
    return found.reshape(len(found), -1, found.shape[-1])


def _progress_of(
    setups: Sequence[Setup],
    runs: Sequence[Progress],
    plans: Sequence[drawn_rounds.Plan],
    carry: Carry,
    totals: np.ndarray,
    seconds: float,
) -> list[Progress]:
    """Returns the runs after their steps, given the present workers' `_local_totals`."""
    program = setups[0].program
    after = list[Progress]()
    states = run_groups.unstacked(setups[0], program.from_steps(carry.state), len(runs))
    start = setups[0].steps_done(runs[0])
    taken = drawn_rounds.trains(setups[0], plans, carry.shares, start, carry.step).sum(axis=(1, 2))
    exchanged = range(start + 1, carry.step + 1) if carry.exchanged is None else carry.exchanged
    is_complete = carry.step == setups[0].steps_after(plans[0].epoch)
    for run, (setup, before) in enumerate(zip(setups, runs, strict=True)):
        earlier = _loss_before(setup, before)
        of_all = _totals(setup, earlier)  # a lost worker keeps its row
        of_all[list(setup.workers)] = totals[:, run]
        examples = int(taken[run]) * number_of(setup.batches.batch)
        units = float(of_all[:, Column.UNITS].sum())
        work = Work(carry.step - start, examples, units, seconds / len(runs))
        setup.timesheet.add(id(setup.config), work)
        after.append(
            before._replace(
                state=states[run],
                epoch=before.epoch + 1 if is_complete else before.epoch,
                offset=0 if is_complete else before.offset + carry.step - start,
                loss=loss_of(setup, of_all, earlier.steps + int(taken[run])),
                exchange=carry.exchange,
                shares=carry.shares,
                traffic=before.traffic + drawn_rounds.sent(setup, plans[run], exchanged),
                seconds=before.seconds + work.seconds,
                examples=None if before.examples is None else before.examples + examples,
                units=None if before.units is None else before.units + units,
                mean=None,
                scores=None,
            )
        )
    return after


def _loss_before(setup: Setup, progress: Progress) -> EpochLoss:
    """Returns the sums that the next steps add to. An epoch or a validation starts them again."""
    if progress.offset:
        return progress.loss
    of_workers = () if evaluation.is_due(setup, progress.epoch) else progress.loss.of_workers
    return EpochLoss(("0",) * setup.config.training.workers, of_workers=of_workers)


def _totals(setup: Setup, loss: EpochLoss) -> np.ndarray:
    """Returns the `Tally.totals` of all W workers, with the units at 0: float32 [W, columns].

    A measurement is NaN if the task was edited to add it within this epoch.
    """
    count = len(loss.sums)
    own = zip(*loss.of_workers or [WorkerLoss()] * count, strict=True)
    missing = ("nan" if loss.steps else "0",) * count
    measured = ((loss.measurements or {}).get(name, missing) for name in setup.program.measured)
    return np.array([loss.sums, ("0",) * count, *own, *measured], np.float32).T


def loss_of(setup: Setup, totals: np.ndarray, steps: int) -> EpochLoss:
    """Returns the loss in the `Tally.totals` of all W workers, who together took so many steps."""
    columns = [tuple(column) for column in totals.T.astype(str).tolist()]
    measured = dict(zip(setup.program.measured, columns[len(Column) :], strict=True))
    of_workers = map(WorkerLoss, *columns[Column.OWN_LOSS : len(Column)])
    return EpochLoss(columns[Column.LOSS], steps, measured or None, tuple(of_workers))
