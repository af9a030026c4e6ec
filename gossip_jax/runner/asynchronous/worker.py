"""One asynchronous worker: its local step, and its loop in a thread, which the driver polls.

The *driver* (`driver.py`) collects the workers' reports into epochs. In a *poll*, it sends a worker an
`Order`, and gets back a `Status`.
"""

import collections
import dataclasses
import functools
import itertools
import math
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from gossip_jax._base import keys
from gossip_jax._base.keys import Purpose
from gossip_jax._training.training import WorkerState
from gossip_jax.asynchronous import Event, Group, Peer
from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.leaves import host_copy
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.tasks import data
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer.data import read_digests
from gossip_jax.runner.trainer.data.read_digests import Reading
from gossip_jax.runner.trainer.engine import Engine
from gossip_jax.runner.trainer.progress.results import ACTIVITIES, COMPUTING, DATA, PEERS
from gossip_jax.runner.trainer.progress.timesheet import UNRECORDED
from gossip_jax.runner.trainer.setup import RunSpec
from gossip_jax.runner.trainer.update.step import FROZEN, Column
from gossip_jax.runner.util import xla
from gossip_jax.runner.util.awake_clock import Stopwatch
from gossip_jax.runner.util.files import brief
from gossip_jax.schedules.rounds import silent_round

_POLL_SECONDS = 0.05  # the longest that a poll waits for news


class LocalTraining:
    """The task as a worker sees it. The workers of one process share it."""

    def __init__(self, setup: RunSpec):
        self.setup = setup
        self.config = setup.config
        program = setup.engine.program
        self._trainer_step = dataclasses.replace(
            program.step, config=setup.config, learner=program.learner
        )
        options = xla.compiler_options(jax.default_backend())
        self.step = jax.jit(self._step, donate_argnums=0, compiler_options=options)

    def _step(
        self,
        state: WorkerState,
        frozen: Any,
        batch: Any,
        worker: Array,
        local_step: Array,
        schedule_step: Array,
    ) -> tuple[WorkerState, Array]:
        """Takes the synchronous trainer's step, `Step.on_batch`, in a round without communication.

        The optimizer's state therefore has the same structure, and checkpoints the same format.
        `local_step` counts this worker's steps. `schedule_step` is the mean of that count over all
        workers, and drives the schedules. Returns the new state and a row of measurements (`Column`).
        """
        key = self.setup.step_key
        traced = {**self.config.traced, FROZEN: frozen}
        silent = silent_round(1, schedule_step)
        model_key = keys.derive(key, Purpose.MODEL, local_step, worker)
        inputs = state, batch, silent, model_key
        step = functools.partial(self._trainer_step.on_batch, traced, key, *inputs)
        # The protocol needs a worker axis, even one of size 1.
        return jax.vmap(step, out_axes=None, axis_size=1, axis_name="workers")()

    def validate(self, state: WorkerState) -> tuple[dict[str, float], float]:
        """Returns the validation scores, and the count that they average over, such as examples."""
        scorer = self.setup.engine.program.scorer
        sums = scorer.of_one((state.params, state.model_state), self.setup.validation)
        return scorer.finished(sums, self.setup.engine.sums), float(sums[-1])

    def batches(self, worker: int, steps_done: int, reading: Reading) -> Iterator[tuple[Any, Reading]]:
        """Yields a worker's batches after `steps_done` steps, each with the digest of all data read.

        The data is read in *pieces*, each of which holds the batches of some consecutive steps.
        """
        batches = self.setup.batches
        for piece in itertools.count(int(batches.piece_of(steps_done + 1))):
            examples = batches.read_piece(worker, piece)
            steps = batches.steps_of(piece)
            if self.setup.identity.data.needs_readings:
                sample = read_digests.sketch_if_sampled(batches, piece, examples)
                reading = reading.with_piece(batches, piece, sample)
            for index in range(max(steps_done + 1 - steps.start, 0), len(steps)):
                yield data.take(examples, index), reading


_Step = Callable[[WorkerState], tuple[WorkerState, np.ndarray]]
"""`step(state)` trains on the next batch, and returns the new state and a row of measurements."""


class Report(NamedTuple):
    """A worker's state and scores, taken at its first step boundary after the end of an epoch."""

    epoch: int
    state: Any  # a WorkerState on the host; None if the worker keeps it until it is asked
    counters: dict[str, int]  # the sums of `asynchronous.Stats` since the start of the run
    totals: np.ndarray | None = None  # its measurements since its previous report, from `combined`
    seconds: float = 0.0  # since the driver released the workers, without pauses for evaluation
    is_finite: bool = True  # whether its parameters are finite
    validation: tuple[dict[str, float], float] | None = None  # from `LocalTraining.validate`
    reading: Reading = Reading()  # the digest of what it has read from a user's source or stream
    spent: tuple[float, ...] = (0.0,) * len(ACTIVITIES)  # seconds in each activity, since the start


def combined(engine: Engine, measured: Sequence[np.ndarray]) -> np.ndarray:
    """Combines rows of measurements into one row, in the form of `Tally.totals`.

    Each row is from one step, or is an earlier result of this function. All columns are summed, except
    the largest loss, whose maximum is taken.
    """
    rows = np.array(measured, float).reshape(-1, len(Column) + len(engine.program.measured))
    totals = rows.sum(axis=0)
    if totals[Column.STEPS]:
        totals[Column.LARGEST_LOSS] = rows[rows[:, Column.STEPS] > 0, Column.LARGEST_LOSS].max()
    return totals


class Order(NamedTuple):
    """What the driver tells a worker at each poll."""

    steps: list[int]  # each worker's steps; threads share the list, so that they see the total at once
    last_epoch: int  # the worker trains up to this epoch and then waits; 0 before the run starts
    seconds: float  # the run's clock, for a worker that starts late
    must_fetch: bool  # whether the others started without this worker
    received: int  # the epoch of the last report that has arrived
    collected: int = 0  # the epoch that the driver is at; it will not ask for earlier states
    wanted: int = 0  # the epoch of a report whose state to send; 0 for none


class Status(NamedTuple):
    """A worker's answer to a poll."""

    is_ready: bool  # whether the worker has compiled its step and joined the group
    steps: int
    reports: list[Report]
    events: list[Event]
    error: Exception | None
    wanted: Report | None = None  # the report that the order asked for, with its state


class Worker:
    """Trains one replica until the steps of all workers add up to the run's total."""

    def __init__(self, index: int, load: Callable[[], LocalTraining], group: Group):
        """Does nothing until `start`.

        Args:
          index: the worker's number.
          load: returns the task, whose setup has this worker. It is called in the worker's thread.
          group: the group to join.
        """
        self._index = index
        self._load = load
        self._group = group
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self._order = Order([], 0, 0.0, False, 0)  # this order allows no epoch, so the worker waits
        self._steps = 0
        self._is_ready = False
        self._is_stopped = False
        self._reading = Reading()
        self._stopwatch = Stopwatch(UNRECORDED)
        self._reports: list[Report] = []
        self._kept: dict[int, Report] = {}  # the reports whose states were not sent, by epoch
        self._events = collections.deque[Event]()
        self._error: Exception | None = None
        self._masks: list[bool] = []  # whether each parameter has held an infinity from the start

    def start(self, checkpoint: Report, steps: int) -> None:
        """Starts the loop from a checkpoint, with the batch that follows `steps` of its own steps."""
        if self._thread is None:
            self._steps = steps
            self._reading = checkpoint.reading
            self._stopwatch.spent.update(zip(ACTIVITIES, checkpoint.spent, strict=True))
            self._thread = threading.Thread(target=self._run, args=([checkpoint],), daemon=True)
            self._thread.start()

    def poll(self, order: Order) -> Status | None:
        """Takes an order and returns the status: at once if there is news, else after a short wait.

        A report is part of every status until an order confirms that it has arrived. Returns None if
        the worker has not been started, as after a restart of its process.
        """
        if self._thread is None:
            return None
        with self._changed:
            self._order = order
            self._reports = [report for report in self._reports if report.epoch > order.received]
            self._kept = {
                epoch: report for epoch, report in self._kept.items() if epoch >= order.collected
            }
            wanted = self._kept.get(order.wanted)
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._reports or self._error or wanted, _POLL_SECONDS)
            events = [self._events.popleft() for _ in range(len(self._events))]
            return Status(self._is_ready, self._steps, list(self._reports), events, self._error, wanted)

    def stop(self) -> None:
        """Ends the loop after its current step."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join()

    def _run(self, checkpoint: list[Report]) -> None:
        """Runs the worker's thread, and stores any error for the driver.

        The checkpoint comes in a list and is popped from it, so that the thread's arguments do not keep
        the host copy of the state alive.
        """
        try:
            local = self._load()
            engine = local.setup.engine
            placement = engine.program.placement
            (row,) = engine.rows([self._index])
            device = placement.devices[row // placement.workers_per_device]
            epoch = checkpoint[0].epoch
            counters = checkpoint[0].counters | {"steps": self._steps}
            state, frozen = jax.device_put((checkpoint.pop().state, engine.program.frozen), device)
            step = self._compile(local, state, frozen)
            with self._join(local.config, state.params) as peer:
                self._is_ready = True
                self._wait_for_permission(epoch)
                if not self._is_stopped:
                    self._train(local, step, peer, state, epoch, counters)
        except Exception as error:
            with self._changed:
                self._error = _for_driver(error, self._index)
                self._changed.notify_all()

    def _train(
        self,
        local: LocalTraining,
        step: _Step,
        peer: Peer,
        state: WorkerState,
        epoch: int,
        initial_counters: dict[str, int],
    ) -> None:
        """Trains from the end of `epoch` to the end of the run."""
        engine = local.setup.engine
        last_epoch = local.config["epochs"]
        workers = local.config["workers"]
        measurements: list[np.ndarray] = []
        # The origin of the run's clock moves forward by each pause, so that pauses do not count.
        clock_origin = time.monotonic() - self._order.seconds
        self._masks = [bool(jnp.isinf(leaf).any()) for leaf in jax.tree.leaves(state.params)]
        if self._order.must_fetch:
            state = state._replace(params=peer.fetch(state.params))
        while True:
            reached = epoch  # this becomes the last epoch that the steps of all workers complete
            while reached < last_epoch and self._total() >= workers * engine.steps_after(reached + 1):
                reached += 1
            if reached == last_epoch:
                with self._stopwatch.during(PEERS):
                    state = state._replace(params=peer.leave(state.params))
            if reached > epoch:
                report = Report(
                    reached,
                    state,
                    _total_counters(initial_counters, peer),
                    combined(engine, measurements),
                    time.monotonic() - clock_origin,
                    reading=self._reading,
                )
                clock_origin += self._send(local, report, epoch)
                del report  # It would keep this state's arrays alive.
                epoch = reached
                measurements = []
            if epoch == last_epoch:
                return
            clock_origin += self._wait_for_permission(epoch)
            if self._is_stopped:
                return
            state, measured = step(state)
            measurements.append(measured)
            self._stopwatch.enter(PEERS)
            state = state._replace(params=peer.exchange(state.params))
            self._stopwatch.enter(UNRECORDED)  # The driver times whatever makes a worker wait for it.

    def _compile(self, local: LocalTraining, example_state: WorkerState, frozen: Any) -> _Step:
        """Returns the function that makes and counts this worker's next step."""
        config = local.config
        index = self._index
        workers = config.training.workers
        # `--straggler` slows the last worker down by a factor.
        slowdown = config.asynchrony.straggler if index == workers - 1 else 1
        batches = local.batches(index, self._steps, self._reading)
        # The first pair of a batch and its digest gives the shapes, and is then put back.
        first_pair = next(batches)
        compiled = local.step.lower(example_state, frozen, first_pair[0], index, 1, 1).compile()
        batches = itertools.chain([first_pair], batches)

        def step(state: WorkerState) -> tuple[WorkerState, np.ndarray]:
            began = time.monotonic()
            local_step = self._steps + 1
            schedule_step = self._total() // workers + 1
            self._stopwatch.enter(DATA)
            batch, self._reading = next(batches)
            self._stopwatch.enter(COMPUTING)
            state, measured = compiled(state, frozen, batch, index, local_step, schedule_step)
            measured = np.array(measured)
            loss = float(measured[Column.LOSS])
            if not math.isfinite(loss) and config.faults.on_nan == "stop":
                raise Diverged(f"worker {index} diverged: its loss is {loss} at its step {local_step}")
            if slowdown > 1:
                time.sleep((slowdown - 1) * (time.monotonic() - began))
            # The shared list is written first, so that a status is never ahead of it.
            self._order.steps[index] = local_step
            self._steps = local_step
            return state, measured

        return step

    def _join(self, config: Resolved, params: Any) -> Peer:
        return self._group.join(
            params,
            config["p"],
            config["alpha"],
            wire_dtype=config["wire_dtype"],
            wire_bits=config["wire_bits"],
            seed=config.training.seed + self._steps,  # a resumed run draws new contacts
            timeout=config.asynchrony.exchange_timeout,
            name=f"worker-{self._index}",
            log=self._events.append,
        )

    def _total(self) -> int:
        """Returns the steps of all workers, as far as they are known here."""
        others = sum(steps for worker, steps in enumerate(self._order.steps) if worker != self._index)
        return self._steps + others

    def _wait_for_permission(self, epoch: int) -> float:
        """Waits until the driver allows the epoch after this one; returns the seconds that took."""
        began = time.monotonic()
        with self._changed:
            self._changed.wait_for(lambda: self._is_stopped or epoch < self._order.last_epoch)
        return time.monotonic() - began

    def _send(self, local: LocalTraining, report: Report, previous: int) -> float:
        """Queues a report for the next poll, and returns the seconds that its validation took.

        The one report stands for all epochs after `previous`, up to its own. A worker on Ray validates
        if any of those epochs is due for it. Except in the last epoch, it also holds the state back
        until the driver asks for it.
        """
        began = time.monotonic()
        settings = local.config.training
        validation = None
        is_last = report.epoch == settings.epochs
        interval_epochs = settings.validate_every
        is_on_ray = local.config.asynchrony.ray is not None  # otherwise the driver validates
        if is_on_ray and (is_last or report.epoch // interval_epochs > previous // interval_epochs):
            with self._stopwatch.during("scoring"):
                validation = local.validate(report.state)
        seconds = time.monotonic() - began
        state = jax.tree.map(host_copy, report.state)  # a view would not survive the next donation
        # A parameter that began with infinities, such as a mask, has diverged only if it holds NaN.
        is_finite = all(
            not np.isnan(leaf).any() if is_mask else np.isfinite(leaf).all()
            for leaf, is_mask in zip(jax.tree.leaves(state.params), self._masks, strict=True)
        )
        spent = tuple(self._stopwatch.spent[activity] for activity in ACTIVITIES)
        report = report._replace(state=state, is_finite=is_finite, validation=validation, spent=spent)
        with self._changed:
            if is_on_ray and not is_last:
                self._kept[report.epoch] = report
                report = report._replace(state=None)
            self._reports.append(report)
            self._changed.notify_all()
        return seconds


def _total_counters(before: dict[str, int], peer: Peer) -> dict[str, int]:
    """Adds a peer's counters to those from before the worker was started."""
    counters = dataclasses.asdict(peer.stats)
    del counters["max_staleness"]  # A maximum cannot be added up.
    return {name: before.get(name, 0) + count for name, count in counters.items()}


def _for_driver(error: Exception, worker: int) -> Exception:
    """Returns an error that can be pickled, and that the command reports like one of its own errors."""
    if isinstance(error, Diverged):
        return error
    if isinstance(error, MemoryError) or "RESOURCE_EXHAUSTED" in str(error):
        return MemoryError(f"worker {worker}: {brief(error)}")
    if isinstance(error, OSError | ValueError | UserCodeError):
        return OSError(f"worker {worker}: {error}")
    return RuntimeError(f"worker {worker} failed:\n{''.join(traceback.format_exception(error))}")
