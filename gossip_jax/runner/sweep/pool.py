"""The jobs of a command: their processes, and what becomes of one that fails.

A *job* is a share of the host's devices, on which one process after another trains. The processes
divide the runs by *claims*, which are files in the results folder, as separate commands do. They are
forked, which saves their imports, so the parent must have no JAX backend and no thread. A failure is
*final* if it would happen on any device.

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
"""The number of consecutive failures after which a job ends."""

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
      work: `work(job, skipped, send)` runs in a job's process. `skipped` holds the records of the runs
        to leave out, and `send(event)` reports to the pool. It returns once no run is left, a run has
        failed in training, or a signal or the deadline has come.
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
        self._signals: list[int] = []
        self._common_lines: set[str] = set()
        self._jobs = jobs
        self._running: dict[Job, Process] = {}
        self._skipped: set[Path] = set()  # the records of the runs that no new process tries
        self._killed: set[Path] = set()  # the records of the runs whose process has died once
        self._ended: dict[Job, Failure] = {}  # the jobs that get no more runs, with the reason
        self._is_done = False  # whether a job has seen all runs end, or the deadline pass

    def run(self) -> None:
        """Returns when all jobs have ended.

        Raises:
          Interrupted: a signal arrived, and all have saved their runs.
          Failed: a second signal arrived.
        """
        with children.noting_signals(self._signals), RunsProgress(self._console) as display:
            try:
                for job in self._jobs:
                    self._start(job)
                while self._running:
                    pipes = [pipe for process in self._running.values() for pipe in process.pipes]
                    wait(pipes, POLL_INTERVAL)
                    self._pass_signals_on()
                    for job in list(self._running):
                        self._poll(job)
                    trainings = [training for _, training in sorted(self._outlook.training.items())]
                    statuses = [(training.label, training.status) for training in trainings]
                    display.show(statuses, self._outlook.summary)
            finally:
                for process in self._running.values():
                    process.close()
        if self._request.signal:
            raise Interrupted(self._request.signal, RESUME_HINT)
        # If another job has done the work, a job's end is only a warning, which `_end` has held back
        # for a final failure. Otherwise it fails the command; the outlook has those with runs already.
        for job, failure in self._ended.items():
            if failure.is_final and self._is_done:
                self._say_ended(job, failure)
            elif not (failure.runs or self._is_done):
                self._outlook.add(failure)

    def _start(self, job: Job) -> None:
        job.has_failed = False
        self._running[job] = Process(functools.partial(self._work, job, self._skipped))
        self._outlook.processes = len(self._running)

    def _poll(self, job: Job) -> None:
        """Handles the events of a job's process. If that has ended, the job ends or starts another."""
        process = self._running[job]
        job_index = self._jobs.index(job)
        # The exit code is read before the pipes, so that no event of an ended process is missed.
        code = process.exitcode
        for event in process.read():
            self._handle_event(job, event)
        if code is None:
            return
        self._running.pop(job).close()
        training = self._outlook.training.get(job_index)
        self._outlook.add(Ended(), job_index)
        if self._request.signal or job in self._ended:
            return
        if not job.has_failed:
            if code == 0 and training is None:
                self._is_done = True
                return
            label = training.label if training else ""
            runs = training.runs if training else ()
            self._note_death(job, Failure(label, runs, f"its process {children.how_it_ended(code)}", 1))
        # The last job continues, unless its process has failed outside any run.
        if len(job.failures) >= FAILURES_IN_A_ROW and (self._running or not job.failures[-1].runs):
            self._end(job, job.failures[-1])
        elif time.monotonic() < self._deadline:
            self._start(job)

    def _handle_event(self, job: Job, event: Event) -> None:
        match event:
            case Note(text, is_common):
                self._say(text, is_common)
            case Failure(runs=[]):  # the process itself cannot continue
                self._end(job, event)
            case Failure(runs=runs):
                self._skipped.update(run.record for run in runs)
                if event.is_in_training:
                    job.failures.append(event)
                    job.has_failed = True
                self._report(job, event)
            case _:
                if event == Ended(is_finished=True):
                    job.failures.clear()
                self._outlook.add(event, self._jobs.index(job))

    def _note_death(self, job: Job, failure: Failure) -> None:
        """Notes that a process has died, in a group, in a single run or outside any run.

        After a death in a group, the job trains one run at a time. The death of a single run may be
        chance, so that run is given up only when it happens a second time.
        """
        if len(failure.runs) > 1:
            job.trains_one_by_one = True
            self._say(f"{failure.warning(job.share.name)}; now training one run at a time there")
            return
        job.failures.append(failure)
        if failure.runs:
            record = failure.runs[0].record
            if record in self._killed:
                self._skipped.add(record)
            else:
                self._killed.add(record)
            self._report(job, failure)
        else:
            self._say(f"warning: {job.share.name}: {failure.cause}")

    def _report(self, job: Job, failure: Failure) -> None:
        self._outlook.add(failure)
        if failure.is_final:  # It would happen on any device.
            self._say(failure.warning(), is_common=True)
        else:
            self._say(failure.warning(job.share.name))

    def _end(self, job: Job, failure: Failure) -> None:
        self._ended[job] = failure
        if not failure.is_final:  # bad input stops all jobs, and is reported once at the end
            self._say_ended(job, failure)

    def _say_ended(self, job: Job, failure: Failure) -> None:
        self._say(f"warning: {job.share.name} gets no more runs: {failure.cause}")

    def _say(self, line: str, is_common: bool = False) -> None:
        """Prints a line. One that is common to all jobs is printed only the first time."""
        if is_common:
            if line in self._common_lines:
                return
            self._common_lines.add(line)
        self._console.print(line, soft_wrap=True)

    def _pass_signals_on(self) -> None:
        """Asks the processes to save and stop at the first signal, and raises Failed at a second."""
        while self._signals:
            signal_number = self._signals.pop(0)
            is_first = self._request.signal is None
            if self._request.add(signal_number):  # True if it asks to stop at once
                lost = "stopped at once: progress since the last checkpoints is lost"
                raise Failed([Failure("", (), f"{lost}; {RESUME_HINT}", 128 + signal_number)])
            if is_first:
                self._say(SAVING)
                for process in self._running.values():
                    process.terminate()  # SIGTERM makes the process save its run


class Process(ForkProcess):
    """A process that starts at once, with a pipe for typed messages and one for all that it prints."""

    def __init__(self, work: Callable[[Report], object]):
        super().__init__()
        self._work = work
        self._parent = os.getpid()
        self._output = children.Output()
        self._messages, self._sender = multiprocessing.Pipe(duplex=False)
        children.flush_output()
        # The signals stay blocked until the child has replaced the parent's handlers.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())
        try:
            with self._sender, self._output.writer:
                self.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def pipes(self) -> list[Any]:
        """The pipes that are still open, to wait for."""
        return [pipe for pipe in (self._messages, self._output) if not pipe.closed]

    def read(self) -> Iterator[Event]:
        """Yields the lines that the process has printed, unchanged, and then its events."""
        for line in self._output.lines():
            yield Note(line)
        while not self._messages.closed and self._messages.poll():
            try:
                yield self._messages.recv()
            except EOFError, OSError:
                self._messages.close()

    def close(self) -> None:
        """Kills the process if it still runs, and closes its pipes."""
        self.kill()
        self.join()
        self._messages.close()
        self._output.close()

    def run(self) -> None:
        """Runs in the child. Ctrl-C stays blocked, since the parent answers it with SIGTERM."""
        numbers = stop_signals()
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, set(numbers) - {signal.SIGINT})
        for descriptor in (1, 2):  # standard output and standard error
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
