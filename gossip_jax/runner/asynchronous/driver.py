"""Collects the reports of asynchronous workers into epochs.

An epoch ends when the steps of all workers add up to the steps of a synchronous epoch. Each worker
then copies its state at its own next step boundary and continues: there is no barrier. The driver
stacks these copies, so that evaluation, checkpoints and export treat them like the state of a
synchronous run. Workers on Ray score themselves, and send their copy only if a checkpoint is due.

To *poll* a worker, the driver sends it an `Order`, and gets back a `Status` with its new reports.
"""

import collections
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path

import jax
import numpy as np

from gossip_jax.asynchronous import Event, EventFile
from gossip_jax.runner.asynchronous.pool import RayPool, ThreadPool
from gossip_jax.runner.asynchronous.worker import Order, Report, Status, combined
from gossip_jax.runner.storage import states
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.tasks.data import number_of
from gossip_jax.runner.trainer import evaluation, loop
from gossip_jax.runner.trainer.data.read_digests import Reading
from gossip_jax.runner.trainer.devices.capacity import num_bytes
from gossip_jax.runner.trainer.progress.results import COMPUTING
from gossip_jax.runner.trainer.progress.state import Epoch, EpochLoss, Progress
from gossip_jax.runner.trainer.progress.timesheet import Work
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.update.step import Column
from gossip_jax.runner.util.messages import log
from gossip_jax.schedules.traffic import Traffic

COUNTERS = "worker_counters"
"""The key, in a run's provenance, of each worker's steps, exchanges, failures, bytes and staleness."""

_LEAD = 2  # the most epochs that may be trained but not yet collected; each holds a copy of all states
_GRACE_SECONDS = 0.5  # the wait for a missing report, once another worker has ended the next epoch too
_MAX_FRUITLESS_STARTS = 3  # how often in a row a worker may die without making a step
_MAX_DRAWN_EVENTS = 20_000  # the timeline shows only the latest events


def epochs(
    journal: Journal,
    progress: Progress,
    out: Path,
    is_saved: Callable[[int], bool],
    enter: Callable[[str], object],
) -> Generator[list[Epoch]]:
    """Trains epoch by epoch, like `loop.epochs`. Also writes `events.jsonl` and `timeline.png`.

    Args:
      journal: the run's journal. Its last provenance entry gets the workers' counters.
      progress: the state to start from.
      out: the run directory.
      is_saved: says whether an epoch gets a checkpoint.
      enter: called with the name of each phase.

    Raises:
      Diverged: a worker became NaN or infinite, and --on-nan is stop.
      OSError: a worker failed, or the Ray head node was lost.
    """
    setup = journal.setup
    events = EventFile(out / "events.jsonl")
    stored_counters = [entry[COUNTERS] for entry in journal.provenance if COUNTERS in entry]
    counters = stored_counters[-1] if stored_counters else [{} for _ in setup.engine.workers]
    journal.provenance[-1][COUNTERS] = counters
    settings = setup.config.training
    if progress.epoch == settings.epochs:  # The run was stopped between its checkpoint and its result.
        return
    enter("compiling")
    is_on_ray = setup.config.asynchrony.ray is not None
    pool = RayPool(setup) if is_on_ray else ThreadPool(setup)
    with _Driver(setup, pool, _first_reports(setup, progress, counters), events) as driver:
        driver.release()
        seconds_before = progress.seconds
        unvalidated = _Unvalidated(setup, progress.epoch)
        for epoch in range(progress.epoch + 1, settings.epochs + 1):
            enter("training")
            setup.engine.timesheet.enter(COMPUTING)
            reports = driver.collect(epoch)
            enter("scoring")
            setup.engine.timesheet.enter("scoring")
            needs_mean = settings.evaluate_mean == "always" and setup.engine.is_validated(epoch)
            if is_on_ray and (is_saved(epoch) or needs_mean or epoch == settings.epochs):
                reports = driver.with_states(epoch, reports)
            evaluated_epoch = _evaluate(setup, progress, reports, seconds_before, unvalidated)
            counters = [report.counters for report in reports]
            journal.provenance[-1][COUNTERS] = counters
            progress = evaluated_epoch.progress
            setup.engine.timesheet.enter("saving")
            yield [evaluated_epoch]
    # These imports are late, since matplotlib takes a second to import.
    from gossip_jax.runner.asynchronous.timeline import timeline
    from gossip_jax.runner.storage import pictures

    pictures.save(timeline(list(driver.latest_events)), out / "timeline.png")
    for name in ("steps", "exchanges", "failures"):
        counts = " ".join(str(worker_counters.get(name, 0)) for worker_counters in counters)
        log.info(f"{name} of each worker: {counts}")


def _first_reports(setup: RunSpec, progress: Progress, counters: list[dict[str, int]]) -> list[Report]:
    """Splits a stacked state into the reports from which the workers start.

    A worker that was missing at the checkpoint gets the replica of another worker.
    """
    state_of = states.copy_to_host(setup.engine, progress.state)
    for worker in progress.isolated:
        state_of[worker] = state_of[worker]._replace(params=state_of[progress.workers[0]].params)
    reports: list[Report] = []
    for worker in setup.engine.workers:
        reading = progress.readings.get(worker, Reading())
        reports.append(Report(progress.epoch, state_of[worker], counters[worker], reading=reading))
    return reports


class _Unvalidated:
    """Sums each worker's measurements since the last validation.

    A report counts once, even if it stands for its worker in several epochs.
    """

    def __init__(self, setup: RunSpec, epoch: int):
        self._setup = setup
        # For each worker, this holds the epoch of its last report that was counted.
        self._epochs = [epoch] * len(setup.engine.workers)
        self._totals = [combined(setup.engine, [])] * len(setup.engine.workers)

    def add(self, reports: list[Report], before: Progress, after: Progress) -> None:
        """Adds the reports of the epoch from `before` to `after` to the sums.

        It also records the epoch's work for the run's speed, and the workers' times on the timesheet.
        """
        setup = self._setup
        new_totals: list[np.ndarray] = []
        if setup.engine.is_validated(before.epoch):
            self._totals = [combined(setup.engine, [])] * len(reports)
        for worker, report in enumerate(reports):
            if report.epoch > self._epochs[worker] and report.totals is not None:
                new_totals.append(report.totals)
                self._epochs[worker] = report.epoch
                self._totals[worker] = combined(setup.engine, [self._totals[worker], report.totals])
        totals = combined(setup.engine, new_totals)
        steps = setup.engine.steps_done(after) - setup.engine.steps_done(before)
        examples = int(totals[Column.STEPS]) * number_of(setup.batches.batch)
        work = Work(steps, examples, float(totals[Column.UNITS]), after.seconds - before.seconds)
        setup.log.speed.add(work)
        setup.engine.timesheet.of_workers = [report.spent for report in reports]

    def loss(self, present: list[Report]) -> EpochLoss:
        """Returns the mean loss of an epoch, and each worker's loss since the last validation.

        `present` holds the reports of the workers that have reached the epoch.
        """
        totals = np.array([report.totals for report in present if report.totals is not None])
        loss = loop.loss_of(self._setup.engine, totals, int(totals[:, Column.STEPS].sum()))
        # Only the workers' own losses are taken from this result, so its number of steps is left at 0.
        since_validation = loop.loss_of(self._setup.engine, np.array(self._totals), 0)
        return loss._replace(of_workers=since_validation.of_workers)


def _evaluate(
    setup: RunSpec,
    before: Progress,
    reports: list[Report],
    seconds_before: float,
    unvalidated: _Unvalidated,
) -> Epoch:
    """Stacks and evaluates the reports of the epoch that follows `before`.

    A worker whose report is from an earlier epoch counts as isolated in this one. If workers on Ray
    have not sent their states, the result has no state. `seconds_before` is the time that the run had
    trained when it was resumed; the reports count their seconds from there.
    """
    epoch = before.epoch + 1
    present = [report for report in reports if report.epoch >= epoch]
    state = None
    for worker, report in enumerate(reports):
        if not report.is_finite and setup.config.faults.on_nan == "stop":
            raise Diverged(f"worker {worker} diverged: its parameters are not finite in epoch {epoch}")
    if all(report.state is not None for report in reports):
        state = jax.tree.map(states.stack, *(report.state for report in reports))
        # The optimizer's state stays on the host, since it is only saved, and not evaluated.
        scatter = setup.engine.program.placement.scatter
        state = state._replace(params=scatter(state.params), model_state=scatter(state.model_state))
    # Both workers of an exchange count it.
    exchanges = sum(report.counters.get("exchanges", 0) for report in reports) // 2
    bytes_sent = np.array([report.counters.get("bytes_sent", 0) for report in reports], np.float64)
    total_steps = sum(report.counters.get("steps", 0) for report in reports)
    isolated_since: dict[int, int] = {}  # the first step that each isolated worker has not reported
    readings: dict[int, Reading] = {}
    for worker, report in enumerate(reports):
        if report.epoch < epoch:
            isolated_since[worker] = setup.engine.steps_after(report.epoch) + 1
        if report.reading.pieces:
            readings[worker] = report.reading
    progress = Progress(
        state,
        epoch,
        Traffic(exchanges, bytes_sent),
        seconds_before + float(np.median([report.seconds for report in present])),
        isolated_since,
        before.metrics,
        readings=readings,
        diverged=not all(report.is_finite for report in present),
        examples=total_steps * number_of(setup.batches.batch),
    )
    unvalidated.add(reports, before, progress)
    return evaluation.measure(
        setup, progress, unvalidated.loss(present), _reported_scores(reports, epoch)
    )


def _reported_scores(reports: list[Report], epoch: int) -> evaluation.Scores | None:
    """Returns the scores that the workers have computed themselves, or None if there are none.

    A worker whose report is from before `epoch` gets NaN.
    """
    if not any(report.validation for report in reports):
        return None
    validations = [report.validation or ({}, 0.0) for report in reports]
    by_metric = evaluation.by_name([scores for scores, _ in validations])
    is_outdated = [report.epoch < epoch for report in reports]
    for values in by_metric.values():
        values[is_outdated] = np.nan
    return evaluation.Scores(by_metric, np.array([count for _, count in validations]))


@dataclasses.dataclass
class _Link:
    """What the driver knows of one worker."""

    reports: list[Report]  # in order of their epochs; the first may be one that was evaluated
    last_full_report: Report  # the latest report that came with its state
    wanted: int = 0  # the epoch whose state the worker is asked for; 0 for none
    is_ready: bool = False
    must_fetch: bool = False  # whether the worker joins late, and must first copy a peer's replica


class _Driver:
    """Polls each worker from a separate thread, so that a frozen worker holds up nothing else."""

    def __init__(
        self,
        setup: RunSpec,
        pool: RayPool | ThreadPool,
        start: list[Report],
        record: Callable[[Event], object],
    ):
        self._pool = pool
        self._log = record
        self.latest_events = collections.deque[Event](maxlen=_MAX_DRAWN_EVENTS)
        self._timeout = setup.config.asynchrony.exchange_timeout
        self._links = [_Link([report], report) for report in start]
        self._steps = [report.counters.get("steps", 0) for report in start]
        self._arrived: dict[int, float] = {}  # the time at which each epoch's first report arrived
        # The next three values are sent in each `Order`.
        self._last_epoch = 0  # the last epoch that the workers may train; 0 before the start
        self._seconds = 0.0  # the run's clock: the latest time in any report
        self._collected = 0  # the epoch that is being collected or evaluated
        self._other_bytes = setup.log.other_bytes if setup.config.asynchrony.ray else None
        self._error: Exception | None = None
        self._changed = threading.Condition()
        self._closed = threading.Event()

    def __enter__(self) -> _Driver:
        for worker in range(len(self._links)):
            threading.Thread(target=self._poll, args=(worker,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._pool.close()

    def release(self) -> None:
        """Waits until all workers are ready, but for at most one timeout after the first is ready.

        The workers that are not ready by then join later, and first copy a peer's replica. No worker
        trains before the first `collect`.
        """
        with self._changed:
            self._wait_for(lambda: any(link.is_ready for link in self._links))
            self._wait_for(lambda: all(link.is_ready for link in self._links), self._timeout)
            for link in self._links:
                link.must_fetch = not link.is_ready

    def collect(self, epoch: int) -> list[Report]:
        """Returns each worker's first report from `epoch` on, or its latest if that does not come."""
        # These are the seconds to wait after the first report of this epoch, and of the next. The first
        # wait is two timeouts, because a worker's last report follows `Peer.leave`, which may take one.
        wait_seconds = {epoch: 2 * self._timeout, epoch + 1: _GRACE_SECONDS}

        def is_complete() -> bool:
            if epoch not in self._arrived:
                return False
            if all(link.reports[-1].epoch >= epoch for link in self._links if link.is_ready):
                return True
            return any(
                time.monotonic() - self._arrived.get(reported_epoch, math.inf) > seconds
                for reported_epoch, seconds in wait_seconds.items()
            )

        with self._changed:
            self._collected = epoch
            self._last_epoch = epoch + _LEAD - 1
            self._wait_for(is_complete)
            reports = []
            for link in self._links:
                recent = [report for report in link.reports if report.epoch >= epoch]
                link.reports = recent or link.reports[-1:]
                reports.append(link.reports[0])
            del self._arrived[epoch]
            return reports

    def with_states(self, epoch: int, reports: list[Report]) -> list[Report]:
        """Returns the reports that `collect` gave for `epoch`, with their states fetched.

        A worker that sends no state gets the latest one that it has sent. Its report then has the epoch
        of that state, so that it counts as outdated.

        Raises:
          OSError: no worker has sent its state.
        """
        with self._changed:
            for link, report in zip(self._links, reports, strict=True):
                link.wanted = report.epoch if report.state is None and report.epoch >= epoch else 0

            def is_complete() -> bool:
                return not any(link.wanted and link.is_ready for link in self._links)

            # The time limit for the other states starts only once the first state has arrived.
            self._wait_for(
                lambda: (
                    is_complete() or any(link.last_full_report.epoch >= epoch for link in self._links)
                )
            )
            self._wait_for(is_complete, 2 * self._timeout)
            completed = []
            for link, report in zip(self._links, reports, strict=True):
                latest = link.last_full_report if report.state is None else report
                link.wanted = 0
                completed.append(
                    report._replace(state=latest.state, epoch=min(report.epoch, latest.epoch))
                )
        if all(report.epoch < epoch for report in completed):
            raise OSError(f"all workers died before they had sent their state of epoch {epoch}")
        return completed

    def _count_bytes(self, report: Report) -> None:
        """Counts the bytes of a state that was sent to or from a worker on Ray."""
        if self._other_bytes is not None:
            with self._changed:
                self._other_bytes.add(num_bytes(report.state))

    def _wait_for(self, condition: Callable[[], bool], seconds: float = math.inf) -> None:
        """Waits until `condition()` holds or `seconds` have passed. The caller must hold `_changed`.

        Meanwhile it raises the error of any polling thread, or of the pool.
        """
        deadline = time.monotonic() + seconds
        while not condition() and time.monotonic() <= deadline:
            if self._error is not None:
                raise self._error
            self._pool.check()
            self._changed.wait(0.1)

    def _poll(self, worker: int) -> None:
        """Polls a worker until the run ends, and starts it whenever it is not running."""
        link = self._links[worker]
        fruitless_starts = 0  # the starts since the worker's last step, including one that is due now
        steps_at_start = -1  # the worker's steps when it was last started; -1 before its first start
        try:
            while not self._closed.is_set():
                order = Order(
                    self._steps,
                    self._last_epoch,
                    self._seconds,
                    link.must_fetch,
                    link.reports[-1].epoch,
                    self._collected,
                    link.wanted,
                )
                try:
                    status = self._pool.call(worker, "poll", order)
                    if status is not None:
                        self._receive(worker, status)
                        continue
                    # The worker has not been started yet, or its process was restarted.
                    if self._steps[worker] == steps_at_start:
                        fruitless_starts += 1
                    else:
                        fruitless_starts = 1
                    if fruitless_starts > _MAX_FRUITLESS_STARTS:
                        deaths = fruitless_starts - 1
                        raise OSError(f"worker {worker} died {deaths} times without making a step")
                    if steps_at_start >= 0:
                        log.info(f"worker {worker} was restarted")
                    link.is_ready = False
                    link.must_fetch = self._last_epoch > 0  # whether training has begun
                    steps_at_start = self._steps[worker]
                    # On Ray, the latest state that the driver has may be older than the latest report.
                    start = link.reports[-1]._replace(state=link.last_full_report.state)
                    link.wanted = 0
                    self._pool.call(worker, "start", start, steps_at_start)
                    self._count_bytes(start)
                except ConnectionError:  # Ray is restarting the worker, or its node is cut off
                    link.is_ready = False
                    self._closed.wait(0.5)
        except Exception as error:
            with self._changed:
                self._error = self._error or error
                self._changed.notify_all()

    def _receive(self, worker: int, status: Status) -> None:
        """Stores a worker's answer to a poll, and raises the worker's error if it has one."""
        link = self._links[worker]
        with self._changed:
            for event in status.events:
                self._log(event)
                self.latest_events.append(event)
            # A worker in a thread writes into this list itself, so it may be newer than `status`.
            if status.steps > self._steps[worker]:
                self._steps[worker] = status.steps
            link.is_ready = status.is_ready
            for report in status.reports:
                for epoch in range(link.reports[-1].epoch + 1, report.epoch + 1):
                    self._arrived.setdefault(epoch, time.monotonic())
                self._seconds = max(self._seconds, report.seconds)
                link.reports.append(report)
            for report in (status.wanted, *status.reports):
                if report is not None and report.state is not None:
                    self._count_bytes(report)
                    link.last_full_report = report
                    if report.epoch == link.wanted:
                        link.wanted = 0
            if status.reports or status.wanted:
                self._changed.notify_all()
        if status.error is not None:
            raise status.error
