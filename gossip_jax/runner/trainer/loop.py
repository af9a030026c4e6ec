"""The synchronous training loop.

It trains from one pause to the next. At a pause all steps have ended, so the run can be checked for
NaN, validated and saved. Each epoch ends with a pause, and a signal or a due checkpoint can cause one
within an epoch. Where the loop pauses has no effect on the result.

Between two pauses, `Loop.prepare` draws the communication rounds and finds or compiles the steps. Then
`Loop._take_steps` gets blocks of batches from the feed, and launches the steps on them.

A *block* holds the batches of consecutive steps. The *carry* passes from one launch to the next: it
holds the workers' state, the step, and the *tally*, which adds up each worker's losses.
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
from gossip_jax.runner.trainer import drawn_rounds, evaluation, group_evaluation, run_groups
from gossip_jax.runner.trainer.compilation import peers
from gossip_jax.runner.trainer.compilation.compiler import Arguments, Compiler, stays_on_devices
from gossip_jax.runner.trainer.compilation.memory_budget import MemoryBudget
from gossip_jax.runner.trainer.devices import capacity, layout
from gossip_jax.runner.trainer.devices.process_group import PauseRequest, Polls
from gossip_jax.runner.trainer.drawn_rounds import GroupRounds
from gossip_jax.runner.trainer.engine import Engine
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
from gossip_jax.runner.trainer.progress.state import (
    Epoch,
    EpochLoss,
    Progress,
    WorkerLoss,
    common,
    position_of,
)
from gossip_jax.runner.trainer.progress.timesheet import Work
from gossip_jax.runner.trainer.run_groups import RunGroup
from gossip_jax.runner.trainer.setup import RunSpec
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
      first_nonfinite: the result, int32 with an entry for each worker that is not lost: the step at
        which that worker became non-finite, or 0.
    """

    muted: drawn_rounds.Muted | None = None
    first_nonfinite: np.ndarray | None = None


def epochs(
    group: RunGroup,
    runs: Sequence[Progress],
    recover: Callable[[Position, list[Progress]], list[Progress]] = lambda began, after: after,
    hooks: Hooks = NO_HOOKS,
) -> Generator[list[Epoch]]:
    """Trains, and yields the runs after each epoch and at each pause that the hooks ask for.

    Args:
      group: the runs.
      runs: their states, all after the same step. Their buffers are donated.
      recover: `recover(began, runs) -> runs`, called at each pause. It handles workers that became
        non-finite since the previous pause, whose position is `began`.
      hooks: follow the training, and pause it.

    Raises:
      ReadingStopped: a stop came before any step since the last pause, whose states are intact.
    """
    engine = group.engine
    loop = Loop(group, hooks, evaluates=True)
    while position_of(runs).epoch < engine.settings.epochs:
        began = position_of(runs)
        if _awaits_validation(engine, began):
            runs = [_closed(engine, progress) for progress in runs]
        else:
            until = _next_kept_checkpoint(group, engine.steps_done(began))
            runs = recover(began, loop.train(runs, until))
        if position_of(runs).offset:  # a pause within an epoch
            after = [Epoch(progress, None) for progress in runs]
        else:
            after = _end_epoch(group, runs, hooks)
        runs = [epoch.progress._replace(mean=None) for epoch in after]  # drops the mean replicas
        with engine.timesheet.during("saving"):
            yield after


def _next_kept_checkpoint(group: RunGroup, step: int) -> int | None:
    """Returns the next step at which any run saves a checkpoint for branches to start from, or None."""
    steps = [setup.config.next_kept(step) for setup in group.members]
    return min((kept for kept in steps if kept is not None), default=None)


def _end_epoch(group: RunGroup, runs: Sequence[Progress], hooks: Hooks) -> list[Epoch]:
    """Validates the runs after the last step of an epoch. After a stop, they remain in that epoch."""
    engine = group.engine
    hooks.on_phase("scoring")
    is_last = position_of(runs).epoch == engine.settings.epochs
    has_pending_exchange = any(progress.exchange is not None for progress in runs)
    try:
        # Within `stoppable`, a stop makes the reading of a source raise `ReadingStopped`.
        with engine.timesheet.during("scoring"), stoppable(hooks.must_stop, scored_at_once(engine)):
            if is_last and has_pending_exchange:  # left by --overlap, with which a run trains alone
                (progress,) = runs
                return [end(group.only, progress)]
            return _validate(group, runs)
    except ReadingStopped:
        return [Epoch(_reopened(engine, progress), None) for progress in runs]


def scored_at_once(engine: Engine) -> int:
    """Returns the size of a batch that is read from a source for scoring."""
    return engine.program.learner(engine.program.frozen).eval_batch_size or 1


def _reopened(engine: Engine, progress: Progress) -> Progress:
    """Returns a run whose validation was stopped: it is within its epoch, with all steps taken."""
    epoch = progress.epoch - 1
    offset = engine.steps_done(progress) - engine.steps_after(epoch)
    return progress._replace(epoch=epoch, offset=offset)


def _awaits_validation(engine: Engine, position: Position) -> bool:
    """Returns whether all steps of an epoch are taken, but the epoch does not count as complete."""
    return position.offset > 0 and engine.steps_done(position) == engine.steps_after(position.epoch + 1)


def _closed(engine: Engine, progress: Progress) -> Progress:
    """Counts a run's epoch as complete if all its steps are taken. This inverts `_reopened`."""
    if _awaits_validation(engine, progress.position):
        return progress._replace(epoch=progress.epoch + 1, offset=0)
    return progress


def end(setup: RunSpec, progress: Progress) -> Epoch:
    """Ends a run after an epoch: completes its last exchange, and validates it."""
    with setup.engine.timesheet.waiting_for_peers():
        progress = exchanges.ended(setup, progress)
    (epoch,) = _validate(RunGroup([setup]), [progress])
    return epoch


def _validate(group: RunGroup, runs: Sequence[Progress]) -> list[Epoch]:
    """Scores the runs on their validation sets, if that is due after this epoch."""
    if not group.engine.is_validated(position_of(runs).epoch):
        return [Epoch(progress, None) for progress in runs]
    members = group.members
    # Under All-reduce, replicas that have come to differ get the first worker's parameters.
    runs = list(map(equal_replicas.restored, members, runs))
    evaluated = group_evaluation.evaluate(group, runs, [setup.validation for setup in members])
    return [
        evaluation.measure(setup, progress, progress.loss, known=known)
        for setup, progress, known in zip(members, runs, evaluated, strict=True)
    ]


def epochs_of_one(setup: RunSpec, progress: Progress) -> Iterator[Epoch]:
    """Trains a single run, and yields it after each epoch."""
    for (after,) in epochs(RunGroup([setup]), [progress]):
        yield after


def train_to(setup: RunSpec, progress: Progress, step: int) -> Progress:
    """Replays a run up to a step, without validating. --balance uses the shares in `progress`."""
    loop = Loop(RunGroup([setup]), is_replay=True)
    progress = _closed(setup.engine, progress)
    while setup.engine.steps_done(progress) < step:
        (progress,) = loop.train([progress], step)
    return progress


class Loop:
    """Trains a group of runs. All processes must make the same calls.

    Attributes:
      feed: the inputs of the steps.
    """

    def __init__(
        self, group: RunGroup, hooks: Hooks = NO_HOOKS, is_replay: bool = False, evaluates: bool = False
    ):
        """Creates the loop. It compiles nothing until it trains.

        Args:
          group: the runs.
          hooks: follow the training, and pause it.
          is_replay: makes --balance keep the recorded shares instead of following the measured speeds.
          evaluates: includes validation in the check that the programs fit in memory.
        """
        engine = group.engine
        self._group = group
        self._engine = engine
        self._hooks = hooks
        self._is_replay = is_replay
        self.feed = Feed(group)
        self._polls = Polls(engine.processes, hooks.pause_request)  # the processes vote on pauses
        self._budget = _budget_with_evaluations(group) if evaluates else MemoryBudget(engine)
        self._compiler = Compiler(engine, self._budget, functools.partial(hooks.on_phase, "compiling"))
        self._has_prepared = False
        # Seconds in which examples were read and no step ran: before the steps, and after the last.
        self._read_before = 0.0
        self._read_after = 0.0

    @functools.cached_property
    def _balancer(self) -> balance.Balancer:
        return balance.Balancer(self._group.only, self._is_replay)

    def train(
        self, runs: Sequence[Progress], until: int | None = None, watch: Watch | None = None
    ) -> list[Progress]:
        """Trains to the end of the next epoch, to the step `until` or to a pause, whichever is first.

        Raises:
          ValueError: the task's source or stream failed, or the programs do not fit in memory.
          ReadingStopped: a stop came before the first of these steps, so the states are intact.
        """
        engine = self._engine
        runs = [progress.resumable for progress in runs]
        first_step = engine.steps_done(position_of(runs))
        last_step = engine.steps_after(position_of(runs).epoch + 1)
        if until:
            last_step = min(last_step, until)

        def must_stop_reading() -> bool:
            return self.feed.is_stoppable and self._hooks.must_stop()

        step = first_step
        request = PauseRequest.NONE
        while request is PauseRequest.NONE and step < last_step:
            # A run changes between two steps when a controller decides on p and α, and when a worker
            # leaves corrected gossip. So each pass applies what is due, and ends at the next change.
            ready: list[Progress] = []
            end = last_step
            for setup, progress in zip(self._group.members, runs, strict=True):
                progress = controller.after_decision(setup, progress)
                progress = corrections.after_departure(setup, progress)
                ready.append(progress)
                next_departure = corrections.next_departure(setup, progress)
                end = int(min(end, setup.log.control.next_decision(step), next_departure))
            try:
                with stoppable(must_stop_reading, engine.settings.local_batch):
                    runs, request = self._train_to(ready, end, watch)
            except ReadingStopped:  # The stop came while the steps were being prepared.
                if step == first_step:
                    raise
                break
            step = engine.steps_done(position_of(runs))
        return runs

    def _train_to(
        self, runs: Sequence[Progress], end: int, watch: Watch | None
    ) -> tuple[list[Progress], PauseRequest]:
        """Trains up to the step `end` of the current epoch, unless a pause is requested earlier.

        Returns:
          The runs, and whether the processes have requested a stop or a checkpoint.
        """
        engine = self._engine
        members = self._group.members
        hooks = self._hooks
        stopped = threading.Event()
        # Some protocols count their bytes themselves. Those counts replace the loop's at the end.
        traffic_before = list(map(reported_traffic.counts, members, runs))
        steps, carry, compiled = self.prepare(runs, watch)
        rounds = self.feed.rounds
        epoch_name = f"epoch {rounds.epoch}"
        with engine.processes.synchronised_epoch(compiled, rounds.of_runs, epoch_name):
            hooks.on_phase("training")
            engine.timesheet.enter(COMPUTING)
            began = awake_clock.seconds()
            take_steps = functools.partial(self._take_steps, steps, carry, end, stopped)
            carry, steps_ended, request = self.feed.serve(take_steps, end, stopped, hooks.must_stop)
            ended = awake_clock.seconds()
            engine.timesheet.enter(COMPUTING)
            self._read_after = ended - steps_ended
            seconds = self._read_before + ended - began
            # The totals travel as text, since JSON has no infinity.
            local_totals = _local_totals(engine, carry).astype(str).tolist()
            collect = engine.processes.post([local_totals, seconds], f"the losses of {epoch_name}")
        # The vote after the last step counts too. A stop outranks a checkpoint.
        request = max(request, PauseRequest.agreed(self._polls.read()))
        # Freed memory is returned to the system here. Small allocations split freed buffers, so the
        # heap grows by a buffer every few steps.
        engine.trim(engine.program.temporary_bytes)
        totals_by_process, seconds_by_process = zip(*collect(), strict=True)
        totals = np.array([row for rows in totals_by_process for row in rows], np.float32)
        if watch is not None:  # a worker that was non-finite earlier keeps that step
            stacked = engine.program.from_steps(carry.tally.first_nonfinite)
            latest = engine.program.placement.gather(stacked)
            earlier = latest if watch.first_nonfinite is None else watch.first_nonfinite
            watch.first_nonfinite = np.where(earlier > 0, earlier, latest)
        # The run's time is the slowest process's, including the time in which that one only reads.
        after = _progress_of(self._group, runs, rounds, carry, totals, max(seconds_by_process))
        for run, data_digests in enumerate(self.feed.readings(carry)):
            trained = after[run]._replace(readings=data_digests)
            after[run] = reported_traffic.corrected(
                members[run], runs[run], trained, traffic_before[run]
            )
        return after, request

    def prepare(
        self, runs: Sequence[Progress], watch: Watch | None = None
    ) -> tuple[Steps, Carry, Compiled]:
        """Draws the epoch's rounds, reads its first batches, and finds or compiles its steps.

        Returns:
          The steps with the wrappers of the run's options, the initial carry, and the unwrapped steps.
        """
        engine = self._engine
        # `Program.steps` caches the compiled steps, and so is empty before the first compilation.
        self._hooks.on_phase("training" if engine.program.steps else "compiling")
        engine.trim()
        muted = None if watch is None else watch.muted
        rounds = drawn_rounds.of_next_epoch(engine, self._group.members, runs, muted)
        waited_before = engine.timesheet.spent[DATA]
        with engine.timesheet.during(DATA):
            self.feed.seek(rounds, runs)
        prepared = self._with_options(_carry_of(self._group, runs, is_watched=watch is not None))
        # The first shuffle of arrays is mostly compilation, so its time does not count as reading.
        if self._has_prepared or not engine.is_in_memory:
            self._read_before = engine.timesheet.spent[DATA] - waited_before
        self._has_prepared = True
        return prepared

    def _with_options(self, carry: Carry) -> tuple[Steps, Carry, Compiled]:
        """Compiles the steps, and wraps them for options such as --overlap. Returns as `prepare` does.

        The steps run on the placement `program.stepping`, which may hold only this process's workers.
        `for_steps` views the arrays of all workers on it, and `from_steps` views them back.
        """
        engine = self._engine
        settings = engine.settings
        program = engine.program
        feed = self.feed
        rounds = feed.rounds
        state = carry.state
        separate_exchanges = None
        if settings.has_separate_exchanges:  # exchanges run in a program of their own
            replicas, protocol_state = program.from_steps(exchanges.split(program, state))
            separate_exchanges = exchanges.Exchanges(
                self._group.only, rounds.only, replicas, protocol_state, carry.shares
            )
            # `opt_state` is a pair of the local optimizer's state and the protocol's. The steps need
            # the latter only if it corrects every step, as in corrected gossip; else `drift` is None.
            opt_state = (state.opt_state[0], program.for_steps(replicas.drift))
            carry = carry._replace(state=state._replace(opt_state=opt_state))
        # With --share-statistics, the model states are averaged whenever a periodic protocol acts.
        # `turns` is None for other protocols.
        averager = None
        if (
            settings.share_statistics
            and program.step.turns
            and statistics.has_shared_arrays(state.model_state)
        ):
            averager = statistics.Averager(program, program.from_steps(state.model_state))

        exchange_memory = None if separate_exchanges is None else separate_exchanges.memory
        compiled = peers.until_matched(lambda: self._compile(carry, exchange_memory))
        steps: Steps = compiled
        if engine.processes.size > 1:
            steps = Observed(compiled, engine.timesheet)  # measures their waiting for peers
        if settings.participation < 1:
            steps = participation.Sampling(steps, program.cohorts, feed.for_cohort)
        has_absences = any(run_rounds.absent is not None for run_rounds in rounds.of_runs)
        if compiled.may_skip and (has_absences or carry.shares is not None):
            steps = balance.Skipping(steps)  # launches no step in which this process has no work
        is_timed = engine.processes.size > 1 or carry.shares is not None
        if is_timed:
            steps = balance.Timed(steps, self._balancer, self._polls)  # measures this process's speed
        if separate_exchanges is not None:
            steps = exchanges.Exchanging(
                steps, engine, rounds.only, self._exchanging, separate_exchanges
            )
        if averager is not None:
            steps = exchanges.Sharing(steps, self._group, rounds, self._exchanging, averager)
        if is_timed:
            steps = balance.Balancing(steps, self._balancer, self._polls, feed)  # may change the shares
        return steps, carry, compiled

    def _compile(self, carry: Carry, exchange: capacity.Exchange | None) -> Compiled:
        """Returns the fastest steps that fit in memory, and gives the feed's blocks their layout."""
        engine = self._engine
        feed = self.feed
        for launch in self._compiler.candidates(feed.batch, feed.rounds):
            if not feed.set_layout(launch.blocks):  # the training set cannot stay on the devices
                continue
            shapes = jax.tree.map(jax.ShapeDtypeStruct.like, self._arguments(carry))
            steps = self._compiler.compile(launch, feed.batch, shapes, exchange)
            if steps is None:  # they do not fit in memory
                feed.release()
                continue
            is_single = engine.runs_at_once == 1  # `group_evaluation` places the sets of a group
            if not self._has_prepared and is_single and stays_on_devices(engine.settings):
                self._budget.place_validation(self._group.only.validation)
            return steps
        raise AssertionError("the last plan has no fallback, so it is compiled or raises")

    def _arguments(self, carry: Carry) -> Arguments:
        """Returns the next launch's arguments.

        With --participation, they are for the first cohort: the subset of workers that trains at once.
        """
        block = self.feed.next(carry)
        cohorts = self._engine.program.cohorts
        if block.inputs is not None:  # without --participation
            return carry.state, carry.tally, block.inputs
        rows, block = next(participation.divided(block, cohorts, self.feed.for_cohort))
        assert block.inputs is not None
        return *cohorts.take((carry.state, carry.tally), rows), block.inputs

    @contextlib.contextmanager
    def _exchanging(self) -> Iterator[None]:
        """Times an exchange that runs outside the steps, for --balance and for the record."""
        with self._polls.waiting(), self._engine.timesheet.waiting_for_peers():
            yield

    def _take_steps(
        self, steps: Steps, carry: Carry, end: int, stopped: threading.Event
    ) -> tuple[Carry, float, PauseRequest]:
        """Launches steps until the step `end`, a requested pause, or `stopped` is set.

        With a source or a stream, this runs in a second thread, while the calling thread reads.

        Returns:
          The last carry, the time at which the steps ended, and the request for a pause, if any.
        """
        polls = self._polls
        feed = self.feed
        request = PauseRequest.NONE
        report = _LossReport(self._engine, feed.rounds, carry, self._hooks.on_step)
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
            # At the step `polls.next`, the processes vote on a pause. A vote also reports how long the
            # steps took, so they must have ended.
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
        # The process now waits until the feed has finished the batches that it is reading.
        self._engine.timesheet.enter(DATA)
        return carry, awake_clock.seconds(), request


class _LossReport:
    """Passes each run's mean loss since the last report to `Hooks.on_step`."""

    def __init__(
        self,
        engine: Engine,
        rounds: GroupRounds,
        carry: Carry,
        on_step: Callable[[int, Sequence[float]], object],
    ):
        self._engine = engine
        self._rounds = rounds
        self._on_step = on_step
        # The step, the sums of the losses and the time at the last report.
        self._step = carry.step
        self._loss = self._total(carry)
        self._sent_at = awake_clock.seconds()

    def send(self, carry: Carry, after: float = 0.0) -> None:
        """Reports the loss, unless the last report was less than `after` seconds ago.

        Nothing is reported either if, in some run, this process's workers have taken no step since.
        """
        if awake_clock.seconds() - self._sent_at < after:
            return
        engine = self._engine
        loss = self._total(carry)
        trains = drawn_rounds.trains(engine, self._rounds, carry.shares, self._step, carry.step)
        # `trains` is bool [runs, steps, workers]: who has taken which step since the last report.
        steps_by_run = trains[..., engine.rows(engine.local_workers)].sum(axis=(1, 2))
        if steps_by_run.all():
            with np.errstate(invalid="ignore"):  # a loss may be infinite
                losses = (loss - self._loss) / steps_by_run
            self._on_step(carry.step, losses.tolist())
        self._step = carry.step
        self._loss = loss
        self._sent_at = awake_clock.seconds()

    def _total(self, carry: Carry) -> np.ndarray:
        """Returns the sum of each run's losses: float64 [runs]."""
        with np.errstate(invalid="ignore"):
            return _local_totals(self._engine, carry)[..., Column.LOSS].sum(axis=0, dtype=np.float64)


def _budget_with_evaluations(group: RunGroup) -> MemoryBudget:
    """Returns a memory budget that includes the validation and the test of each run."""
    scored_sets = []
    for setup in group.members:
        scored_sets += [examples for examples in (setup.validation, setup.test) if examples is not None]
    scores_initial = any(setup.scores_initial for setup in group.members)
    return MemoryBudget(group.engine, scored_sets, scores_initial)


def _carry_of(group: RunGroup, runs: Sequence[Progress], is_watched: bool) -> Carry:
    """Returns the first carry of a group. The steps will donate its runs' states."""
    engine = group.engine
    program = engine.program
    present = list(engine.workers)  # without the lost workers
    totals_by_run = [_totals(engine, _loss_before(engine, progress))[present] for progress in runs]
    tally = Tally(stack(totals_by_run, axis=1))
    if is_watched:
        never = np.zeros(tally.totals.shape[:-1], np.int32)
        tally = tally._replace(first_nonfinite=never, infinite=group.infinite())
    state = run_groups.stacked(engine, runs)
    state, tally = program.for_steps(program.placement.scatter((state, tally)))
    shares = common(progress.shares for progress in runs)
    exchange = common(progress.exchange for progress in runs)
    return Carry(state, tally, engine.steps_done(position_of(runs)), shares, exchange)


def _local_totals(engine: Engine, carry: Carry) -> np.ndarray:
    """Waits for the steps, and returns this process's `Tally.totals`: [workers, runs, columns]."""
    program = engine.program
    totals = program.local.gather(layout.view(carry.tally.totals, program.stepping, program.local))
    return totals.reshape(len(totals), -1, totals.shape[-1])


def _progress_of(
    group: RunGroup,
    runs: Sequence[Progress],
    rounds: GroupRounds,
    carry: Carry,
    totals: np.ndarray,
    seconds: float,
) -> list[Progress]:
    """Returns the runs after their steps, and adds that work to each run's `SpeedMeter`.

    `totals` joins the `_local_totals` of all processes. The runs divide the `seconds` equally.
    """
    engine = group.engine
    states = run_groups.unstacked(engine, engine.program.from_steps(carry.state))
    began = position_of(runs)
    start = engine.steps_done(began)
    if carry.step == engine.steps_after(rounds.epoch):
        reached = Position(began.epoch + 1)
    else:
        reached = Position(began.epoch, began.offset + carry.step - start)
    trains = drawn_rounds.trains(engine, rounds, carry.shares, start, carry.step)
    # If exchanges ran outside the steps, `carry.exchanged` lists their steps, and only those count as
    # traffic. Otherwise it is None, and every step counts.
    exchanged = range(start + 1, carry.step + 1) if carry.exchanged is None else carry.exchanged

    after: list[Progress] = []
    for run, (setup, before) in enumerate(zip(group.members, runs, strict=True)):
        earlier_loss = _loss_before(engine, before)
        all_totals = _totals(engine, earlier_loss)  # a lost worker keeps its row
        all_totals[list(engine.workers)] = totals[:, run]
        worker_steps = int(trains[run].sum())
        examples = worker_steps * number_of(engine.batch)
        units = float(all_totals[:, Column.UNITS].sum())
        work = Work(carry.step - start, examples, units, seconds / len(runs))
        setup.log.speed.add(work)
        after.append(
            before._replace(
                state=states[run],
                epoch=reached.epoch,
                offset=reached.offset,
                loss=loss_of(engine, all_totals, earlier_loss.steps + worker_steps),
                exchange=carry.exchange,
                shares=carry.shares,
                traffic=before.traffic + drawn_rounds.sent(setup, rounds.of_runs[run], exchanged),
                seconds=before.seconds + work.seconds,
                examples=None if before.examples is None else before.examples + examples,
                units=None if before.units is None else before.units + units,
                mean=None,
                scores=None,
            )
        )
    return after


def _loss_before(engine: Engine, progress: Progress) -> EpochLoss:
    """Returns the sums that the next steps add to.

    Each epoch starts them at 0, except for the workers' losses on their own batches (`of_workers`),
    which start again only after a validation. The sums are text, since JSON has no infinity.
    """
    if progress.offset:
        return progress.loss
    worker_losses = () if engine.is_validated(progress.epoch) else progress.loss.of_workers
    return EpochLoss(("0",) * engine.settings.num_workers, of_workers=worker_losses)


def _totals(engine: Engine, loss: EpochLoss) -> np.ndarray:
    """Returns the `Tally.totals` of all W workers, with the units at 0: float32 [W, columns].

    The columns are those of `Column`: the loss, the units of the task's `count`, and the three fields
    of `WorkerLoss`. Other measurements, such as gradient norms, follow. One of these is NaN if the task
    was edited to add it within this epoch.
    """
    num_workers = len(loss.sums)
    units = ("0",) * num_workers
    worker_losses = loss.of_workers or [WorkerLoss()] * num_workers
    worker_columns = zip(*worker_losses, strict=True)
    missing = ("nan" if loss.steps else "0",) * num_workers
    recorded = loss.measurements or {}
    measured = [recorded.get(name, missing) for name in engine.program.measured]
    return np.array([loss.sums, units, *worker_columns, *measured], np.float32).T


def loss_of(engine: Engine, totals: np.ndarray, steps: int) -> EpochLoss:
    """Inverts `_totals`: returns the loss of all W workers, who took `steps` steps in all."""
    columns = [tuple(column) for column in totals.T.astype(str).tolist()]
    measured = dict(zip(engine.program.measured, columns[len(Column) :], strict=True))
    worker_columns = columns[Column.OWN_LOSS : len(Column)]
    worker_losses = tuple(WorkerLoss(*row) for row in zip(*worker_columns, strict=True))
    return EpochLoss(columns[Column.LOSS], steps, measured or None, worker_losses)
