"""The jobs of a command: their processes, and what becomes of one that fails.

The processes divide the runs by claims, as separate commands do. They are forked, which saves their
imports, so the parent must have no JAX backend and no thread.

An error does not tell whether the run or the device has caused it. So a job ends after three failures
in a row, and a broken device cannot fail a whole table. The last job continues, so that broken runs
cannot keep the others from training.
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
from collections.abc import Callable, Collection, Iterator, Sequence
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
"""After so many, a job ends."""

POLL_INTERVAL = 0.1  # seconds


@dataclasses.dataclass(eq=False)
class Job:
    """Devices, on which one process after another trains runs. A process ends after a failure.

    Attributes:
      share: the devices.
      failures: its failures since it last finished a run.
      has_failed: whether its present process has reported a failure in training.
      trains_one_by_one: whether a process has died in a group, so that no run could be blamed.
    """

    share: Share
    failures: list[Failure] = dataclasses.field(default_factory=list)
    has_failed: bool = False
    trains_one_by_one: bool = False


class Pool:
    """Keeps a process running for each job, shows their runs, and passes signals on.

    Args:
      work: the function of a job's process. It gets the job, the records of the runs to leave out, and
        a function for its events. It returns once a run has failed.
      jobs: on separate devices.
      outlook: gets all events.
      console: shows them.
      deadline: a time of `time.monotonic`, after which no process starts.
    """

    def __init__(
        self,
        work: Callable[[Job, Collection[Path], Report], object],
        jobs: Sequence[Job],
        outlook: Outlook,
        console: Console,
        deadline: float,
    ):
        self._work = work
        self._outlook = outlook
        self._console = console
        self._deadline = deadline
        self._request = StopRequest()
        self._signals = list[int]()
        self._said = set[str]()
        self._jobs = jobs
        self._running = dict[Job, Process]()
        self._skipped: set[Path] = set()  # the records of the runs that no new process tries
        self._killed: set[Path] = set()  # of those whose process has died once
        self._ended: dict[Job, Failure] = {}  # the jobs that get no more runs, with the reason
        self._is_done = False  # whether a job has seen all runs end, or the deadline pass

    def run(self) -> None:
        """Returns when all jobs have ended.

        Raises:
          Interrupted: a signal arrived, and all have saved their runs.
          Failed: a second one arrived.
        """
        with children.noting_signals(self._signals), RunsProgress(self._console) as shown:
            try:
                for job in self._jobs:
                    self._start(job)
                while self._running:
                    wait([pipe for one in self._running.values() for pipe in one.pipes], POLL_INTERVAL)
                    self._pass_signals_on()
                    for job in list(self._running):
                        self._follow(job)
                    training = [one for _, one in sorted(self._outlook.training.items())]
                    shown.show([(one.label, one.status) for one in training], self._outlook.summary)
            finally:
                for process in self._running.values():
                    process.close()
        if self._request.signal:
            raise Interrupted(self._request.signal, RESUME_HINT)
        for job, failure in self._ended.items():
            if failure.is_final and self._is_done:
                self._say_ended(job, failure)
            elif not (failure.runs or self._is_done):  # no other job has done its work
                self._outlook.add(failure)

    def _start(self, job: Job) -> None:
        job.has_failed = False
        self._running[job] = Process(functools.partial(self._work, job, self._skipped))
        self._outlook.processes = len(self._running)

    def _follow(self, job: Job) -> None:
        """Takes a process's events. If it has ended, its job ends too or starts another."""
        process = self._running[job]
        number = self._jobs.index(job)
        code = process.exitcode  # before the pipes are read, so that nothing is missed
        for event in process.read():
            self._take(job, event)
        if code is None:
            return
        self._running.pop(job).close()
        training = self._outlook.training.get(number)
        self._outlook.add(Ended(), number)
        if self._request.signal or job in self._ended:
            return
        if not job.has_failed:
            if code == 0 and training is None:
                self._is_done = True
                return
            label, runs, _ = training or ("", (), None)
            self._note_death(job, Failure(label, runs, f"its process {children.how_it_ended(code)}", 1))
        if len(job.failures) >= FAILURES_IN_A_ROW and (self._running or not job.failures[-1].runs):
            self._end(job, job.failures[-1])
        elif time.monotonic() < self._deadline:
            self._start(job)

    def _take(self, job: Job, event: Event) -> None:
        match event:
            case Note(text, is_common):
                self._say(text, is_common)
            case Failure(runs=[]):
                self._end(job, event)
            case Failure(runs=runs):
                self._skipped |= {run.record for run in runs}
                if event.is_in_training:
                    job.failures.append(event)
                    job.has_failed = True
                self._report(job, event)
            case _:
                if event == Ended(is_finished=True):
                    job.failures.clear()
                self._outlook.add(event, self._jobs.index(job))

    def _note_death(self, job: Job, failure: Failure) -> None:
        """Notes that a process has died. That may be chance, so its run is tried once more."""
        if len(failure.runs) > 1:
            job.trains_one_by_one = True
            self._say(f"{failure.warning(job.share.name)}; now training one run at a time there")
            return
        job.failures.append(failure)
        if failure.runs:
            record = failure.runs[0].record
            (self._skipped if record in self._killed else self._killed).add(record)
            self._report(job, failure)
        else:
            self._say(f"warning: {job.share.name}: {failure.cause}")

    def _report(self, job: Job, failure: Failure) -> None:
        self._outlook.add(failure)
        self._say(failure.warning("" if failure.is_final else job.share.name), failure.is_final)

    def _end(self, job: Job, failure: Failure) -> None:
        self._ended[job] = failure
        if not failure.is_final:  # bad input stops all jobs, and is reported once at the end
            self._say_ended(job, failure)

    def _say_ended(self, job: Job, failure: Failure) -> None:
        self._say(f"warning: {job.share.name} gets no more runs: {failure.cause}")

    def _say(self, line: str, is_common: bool = False) -> None:
        if not (is_common and line in self._said):
            self._console.print(line, soft_wrap=True)
        if is_common:
            self._said.add(line)

    def _pass_signals_on(self) -> None:
        while self._signals:
            number = self._signals.pop(0)
            is_first = self._request.signal is None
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
        self._work = work
        self._parent = os.getpid()
        self._output = children.Output()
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
        signal.pthread_sigmask(signal.SIG_UNBLOCK, set(numbers) - {signal.SIGINT})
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
