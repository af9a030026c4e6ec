"""The jobs of a command: their processes, and what becomes of one that fails.

The processes divide the runs by claims, as separate commands do. They are forked, which saves their
imports, so the parent must have no JAX backend and no thread.

An error does not tell whether the run or the device has caused it. So every job may try a failed run
once, and a job is retired only when others have finished runs that failed in it. Until that is
known, a job that keeps failing rests. All take the runs in one order, so its failed runs come next.
"""

import contextlib
import dataclasses
import functools
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import wait
from multiprocessing.context import ForkProcess
from pathlib import Path
from typing import Any

from rich.console import Console

from gossip_jax.runner.run.display import RunsProgress
from gossip_jax.runner.sweep.devices import Share
from gossip_jax.runner.sweep.outlook import (
    RESUME_HINT,
    Ended,
    Event,
    Failed,
    Failure,
    Note,
    Outlook,
    Report,
)
from gossip_jax.runner.util import children
from gossip_jax.runner.util.interrupts import SAVING, Interrupted, StopRequest, stop_signals
from gossip_jax.runner.util.messages import log, progress, redirected

FAILURES_IN_A_ROW = 3
"""After so many, a job rests."""

POLL_INTERVAL = 0.1  # seconds
_PROOFS = 2  # of its failed runs that others must finish; with one, it may have been chance


@dataclasses.dataclass(eq=False)
class Job:
    """Devices, on which one process after another trains runs. A process ends after a failure.

    Attributes:
      share: the devices.
      skipped: the records of the runs that it does not try again.
      streak: its failures since it last finished a run.
      is_done: whether it has seen all runs end, or the deadline pass.
      is_retired: whether it gets no more runs.
      trains_one_by_one: whether a process has died in a group, so that no run could be blamed.
    """

    share: Share
    skipped: set[Path] = dataclasses.field(default_factory=set)
    streak: list[Failure] = dataclasses.field(default_factory=list)
    is_done: bool = False
    is_retired: bool = False
    trains_one_by_one: bool = False
    _died_in: set[Path] = dataclasses.field(default_factory=set)

    def note_death(self, failure: Failure) -> None:
        """Notes that its process was killed. That may be chance, so it tries those runs once more."""
        records = {run.record for run in failure.runs}
        if records & self._died_in:
            self.skipped |= records
        else:
            self._died_in |= records
            self.streak.append(failure)

    @property
    def must_rest(self) -> bool:
        """Whether its last failure has completed another series."""
        return bool(self.streak) and len(self.streak) % FAILURES_IN_A_ROW == 0

    @property
    def is_at_fault(self) -> bool:
        """Whether it keeps failing, before any run or in runs that others can finish."""
        if sum(not one.runs for one in self.streak) >= FAILURES_IN_A_ROW:
            return True
        proofs = sum(any(run.has_record for run in one.runs) for one in self.streak)
        return len(self.streak) >= FAILURES_IN_A_ROW and proofs >= _PROOFS

    def is_cleared_by(self, jobs: Sequence[Job]) -> bool:
        """Returns whether all runs of its last series have finished, or failed in other jobs too."""
        series = self.streak[-FAILURES_IN_A_ROW:]
        in_doubt = {run.record for one in series for run in one.runs if not run.has_record}
        return in_doubt <= {path for job in jobs if job is not self for path in job.skipped}


class Pool:
    """Keeps a process running for each job, shows their runs, and passes signals on.

    Args:
      work: the function of a job's process, which reports events. It returns once a run has failed.
      outlook: gets all events.
      console: shows them.
      deadline: a time of `time.monotonic`, after which no process starts.
    """

    def __init__(
        self,
        work: Callable[[Job, Report], object],
        outlook: Outlook,
        console: Console,
        deadline: float,
    ):
        self._work, self._outlook, self._console, self._deadline = work, outlook, console, deadline
        self._request, self._signals, self._said = StopRequest(), list[int](), set[str]()
        self._jobs: Sequence[Job] = ()
        self._running: dict[Job, Process] = {}
        self._has_failed: set[Job] = set()  # in its present process
        self._has_finished_a_run = False
        self._stopped: list[tuple[Job, Failure]] = []  # the failures without runs

    def run(self, jobs: Sequence[Job], has_alternative: bool) -> None:
        """Returns when each job is done or retired.

        Args:
          jobs: on separate devices.
          has_alternative: whether the caller can divide the devices in another way. If so, this also
            returns when a single job rests, or when all rest before any has finished a run.

        Raises:
          Interrupted: a signal arrived, and all have saved their runs.
          Failed: a second one arrived.
        """
        self._jobs, self._has_finished_a_run = jobs, False
        self._outlook.excuse([failure for _, failure in self._stopped])
        self._stopped = []
        with children.noting_signals(self._signals), RunsProgress(self._console) as shown:
            try:
                for job in jobs:
                    self._start(job)
                while self._running:
                    wait([pipe for one in self._running.values() for pipe in one.pipes], POLL_INTERVAL)
                    self._pass_signals_on()
                    for job in [*self._running]:
                        self._follow(job)
                    gives_way = has_alternative and (len(jobs) == 1 or not self._has_finished_a_run)
                    self._judge_idle_jobs(gives_way)
                    training = [one for _, one in sorted(self._outlook.training.items())]
                    shown.show([(one.label, one.status) for one in training], self._outlook.summary)
            finally:
                for process in self._running.values():
                    process.close()
        if self._request.signal:
            raise Interrupted(self._request.signal, RESUME_HINT)
        if any(job.is_done for job in jobs):  # so the others have failed for reasons of their own
            self._outlook.excuse([failure for _, failure in self._stopped])
            for job, failure in self._stopped:
                if job.is_retired:
                    self._say_retired(job, failure)

    def _start(self, job: Job) -> None:
        if job.is_done or job.is_retired or self._request.signal:
            return
        if job.streak and time.monotonic() >= self._deadline:
            job.is_done = True
            return
        job.skipped |= self._outlook.hopeless
        self._has_failed.discard(job)
        self._running[job] = Process(functools.partial(self._work, job))
        self._outlook.processes = len(self._running)

    def _follow(self, job: Job) -> None:
        """Takes a process's events. If it has ended, its job is done, starts again or rests."""
        process, number = self._running[job], self._jobs.index(job)
        code = process.exitcode  # before the pipes are read, so that nothing is missed
        for event in process.read():
            self._take(job, event)
        if code is None:
            return
        self._running.pop(job).close()
        training = self._outlook.training.get(number)
        self._outlook.add(Ended(), number)
        if self._request.signal or job.is_retired:
            return
        if job not in self._has_failed and (code != 0 or training is not None):
            label, runs, _ = training or ("", (), None)
            failure = Failure(label, runs, f"its process {children.how_it_ended(code)}", 1)
            if len(runs) > 1:
                job.trains_one_by_one = True
                self._say(f"{failure.warning(job.share.name)}; now training one run at a time there")
            else:
                job.note_death(failure)
                self._report(job, failure)
            if not runs:
                self._say(f"warning: {job.share.name}: {failure.cause}")
        elif job not in self._has_failed:
            job.is_done = True
        if not (job.must_rest or job.is_at_fault):
            self._start(job)

    def _take(self, job: Job, event: Event) -> None:
        match event:
            case Note(text, is_common):
                self._say(text, is_common)
            case Failure(runs=[]):
                job.is_retired = True
                self._report(job, event)
                if not event.is_final:  # bad input stops all jobs, and is reported once at the end
                    self._say_retired(job, event)
            case Failure(runs=runs):
                job.skipped |= {run.record for run in runs}
                if event.is_in_training:
                    job.streak.append(event)
                    self._has_failed.add(job)
                self._report(job, event)
            case _:
                if event == Ended(is_finished=True):
                    job.streak, self._has_finished_a_run = [], True
                self._outlook.add(event, self._jobs.index(job))

    def _report(self, job: Job, failure: Failure) -> None:
        self._outlook.add(failure)
        if failure.runs:
            self._say(failure.warning("" if failure.is_final else job.share.name), failure.is_final)
        else:
            self._stopped.append((job, failure))

    def _judge_idle_jobs(self, gives_way: bool) -> None:
        """Retires the jobs that are at fault, and wakes those that rest for no reason."""
        idle = [job for job in self._jobs if job not in self._running and not job.is_retired]
        is_stuck = not self._running
        for job in idle:
            may_wake = not gives_way and (is_stuck or job.is_cleared_by(self._jobs))
            if job.is_at_fault:  # asked last, since a record may appear between the two
                job.is_retired = True
                self._outlook.excuse([failure for failure in job.streak if failure.runs])
                self._say_retired(job, job.streak[-1])
            elif may_wake:
                self._start(job)

    def _say_retired(self, job: Job, failure: Failure) -> None:
        self._say(f"warning: {job.share.name} gets no more runs: {failure.cause}", is_common=True)

    def _say(self, line: str, is_common: bool = False) -> None:
        if not (is_common and line in self._said):
            self._console.print(line, soft_wrap=True)
        if is_common:
            self._said.add(line)

    def _pass_signals_on(self) -> None:
        while self._signals:
            number, is_first = self._signals.pop(0), self._request.signal is None
            if self._request.add(number):
                lost = "stopped at once: progress since the last checkpoints is lost"
                raise Failed([Failure("", (), f"{lost}; {RESUME_HINT}", 128 + number)])
            if is_first:
                self._say(SAVING)
                for process in self._running.values():
                    process.terminate()  # it then saves its run


class Process(ForkProcess):
    """A process that starts at once, with a pipe for typed messages and one for all that it prints."""

    def __init__(self, work: Callable[[Report], object]):
        super().__init__()
        self._work, self._parent, self._output = work, os.getpid(), children.Output()
        self._messages, self._sender = multiprocessing.Pipe(duplex=False)
        children.flush_output()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())  # until it has its own handlers
        try:
            with self._sender, self._output.writer:
                self.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def pipes(self) -> list[Any]:
        """Those that are still open, to wait for."""
        return [pipe for pipe in (self._messages, self._output) if not pipe.closed]

    def read(self) -> Iterator[Event]:
        """Yields the lines that it has printed, unchanged, and its events."""
        yield from map(Note, self._output.lines())
        while not self._messages.closed and self._messages.poll():
            try:
                yield self._messages.recv()
            except EOFError, OSError:
                self._messages.close()

    def close(self) -> None:
        """Kills it, if it still runs."""
        self.kill()
        self.join()
        self._messages.close()
        self._output.close()

    def run(self) -> None:
        """The life of the process. Ctrl-C stays blocked, since the parent answers it with SIGTERM."""
        numbers = stop_signals()
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {*numbers} - {signal.SIGINT})
        for descriptor in (1, 2):
            os.dup2(self._output.writer.fileno(), descriptor)
        sys.stdout = sys.stderr = os.fdopen(1, "w", buffering=1, encoding="utf-8", closefd=False)
        lock = threading.Lock()  # the steps report from a thread of their own

        def send(event: Event) -> None:
            with lock, contextlib.suppress(ConnectionError):
                self._sender.send(event)

        def end_with_parent() -> None:
            while os.getppid() == self._parent:
                time.sleep(POLL_INTERVAL)
            os.kill(os.getpid(), signal.SIGTERM)

        def note(text: str) -> None:
            send(Note(text, is_common=True))

        threading.Thread(target=end_with_parent, daemon=True).start()
        try:
            with redirected(log, note), redirected(progress, note):
                self._work(send)
        except Exception as error:
            send(Failure.before_training(error))
