"""Runs the processes of a run on this machine, and forwards their output and signals."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from gossip_jax.cluster.messages import LEFT_BEHIND, PEER_LOST
from gossip_jax.runner.util.children import Output, how_it_ended, noting_signals
from gossip_jax.runner.util.cli import BrokenPipeSafeStream
from gossip_jax.runner.util.interrupts import exit_code, stop_signals

_TIME_SLICE = 0.01  # seconds that a straggler runs at a time: less than a step
_GRACE_PERIOD = 10.0  # seconds for the others to exit by themselves after one has failed
_POLL_INTERVAL = 0.1  # seconds
_RUNNING = -1  # stands for the exit code of a process that has not ended

# A KeyboardInterrupt during start-up or an import prints a traceback, or is swallowed. So a child
# starts with SIGINT blocked, and unblocks it only once the signal would simply end it.
_BOOTSTRAP = (
    "import runpy, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); "
    "signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT]); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


def check_slowdown(command: str, factor: float) -> None:
    """Raises ValueError if the value of a command's --straggler is out of range."""
    if not 1 <= factor <= 100:
        raise ValueError(f"{command}: --straggler must be 1 to 100; got {factor}")


def module_command(module: str, *arguments: str, python: str = sys.executable) -> list[str]:
    """Returns a command for `run` that is like `python -m`, but exits silently at an early Ctrl-C."""
    return [python, "-c", _BOOTSTRAP, module, *arguments]


def run(
    commands: Sequence[Sequence[str]],
    environment: Mapping[str, str] | None = None,
    straggler: float = 1.0,
) -> int:
    """Runs commands in parallel until they have ended.

    Args:
      commands: one for each process.
      environment: the environment of all processes. Default: this process's environment.
      straggler: the slowdown factor of the last process.

    Returns:
      0 if the run finished, even without some processes. Otherwise the exit code of the process that
      caused the failure, or 128 + n if signal n ended it.
    """
    environment = os.environ if environment is None else environment
    children: list[_Child] = []
    pending_signals: list[int] = []  # signals that have yet to be forwarded
    with noting_signals(pending_signals), contextlib.ExitStack() as on_exit:
        for number, command in enumerate(commands):
            children.append(_Child(command, environment, str(number)))
            on_exit.callback(children[-1].kill)
        # These callbacks run first and kill all at once, so that none reports the loss of another.
        for child in children:
            on_exit.callback(child.process.kill)
        with _slowed(children[-1].process.pid, straggler):
            failed = _wait_for_failure(children, pending_signals)
        if failed is None:
            for child in children:
                if child.code > 0:
                    ending = child.describe_exit()
                    _print(f"warning: {ending}; the others continued without it", sys.stderr)
            return 0
        deadline = time.monotonic() + _GRACE_PERIOD
        while any(child.code == _RUNNING for child in children) and time.monotonic() < deadline:
            _forward(children, pending_signals)
    _print(f"error: {failed.describe_exit()}", sys.stderr)
    return failed.code


class _Child:
    """A process whose output is forwarded line by line, with its name in front."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], name: str):
        self._name = name
        self._has_printed_error = False
        out = Output()
        errors = Output()
        self._targets = {out: sys.stdout, errors: sys.stderr}
        blocked = [signal.SIGINT] if _BOOTSTRAP in command else []
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
        try:
            with out.writer, errors.writer:
                self.process = subprocess.Popen(
                    command,
                    env={**environment, "PYTHONUNBUFFERED": "1"},
                    stdin=subprocess.DEVNULL,
                    stdout=out.writer.fileno(),
                    stderr=errors.writer.fileno(),
                    start_new_session=True,  # otherwise a terminal's Ctrl-C would reach it twice
                )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

    @property
    def code(self) -> int:
        """The exit code as a shell reports it, or `_RUNNING`."""
        code = self.process.poll()
        return _RUNNING if code is None else exit_code(code)

    @property
    def pipes(self) -> list[Any]:
        """The output pipes that are still open."""
        return [pipe for pipe in self._targets if not pipe.closed]

    def forward(self) -> None:
        """Prints the lines that have arrived."""
        for pipe, target in self._targets.items():
            for line in pipe.lines():
                if line.startswith("error: "):
                    self._has_printed_error = True
                if not line.startswith("[Gloo]"):  # one line for every pair that connects
                    _print(f"[{self._name}] {line}", target)

    def kill(self) -> None:
        """Sends SIGKILL, since JAX's runtime would catch SIGTERM, and prints the remaining output."""
        self.process.kill()
        self.process.wait()
        while self.pipes:
            wait(self.pipes)
            self.forward()

    def describe_exit(self) -> str:
        """Waits for the rest of its output, and returns a sentence on how it ended."""
        self.kill()
        code = self.process.returncode
        if code < 0 or not self._has_printed_error:
            return f"process {self._name} {how_it_ended(code)}"
        outcome = "was stopped" if code - 128 in stop_signals() else "failed"
        return f"process {self._name} {outcome}; see its message above"


def _wait_for_failure(children: Sequence[_Child], signals: list[int]) -> _Child | None:
    """Returns the child that made the run fail, or None if the run finished.

    The first of these rules that applies decides:

    1. A child that fails by itself is returned at once. That excludes one that a signal ended (an exit
       code of 128 or more) or that lost another (`PEER_LOST`, `LEFT_BEHIND`), since the others may
       continue without it.
    2. The run finished if any child exited with 0.
    3. Of the children that a signal ended, the first in the list is taken for the cause.
    4. Otherwise the first child with an error is.

    Once a child has exited with 0 or `PEER_LOST`, the run is over. The others then have
    `_GRACE_PERIOD` to exit, so that a hung child is not waited for.
    """
    deadline = float("inf")
    while True:
        codes = [child.code for child in children]
        for child, code in zip(children, codes, strict=True):
            if 0 < code < 128 and code not in (PEER_LOST, LEFT_BEHIND):
                return child
        if 0 in codes or PEER_LOST in codes:
            deadline = min(deadline, time.monotonic() + _GRACE_PERIOD)
        if _RUNNING not in codes or time.monotonic() >= deadline:
            break
        _forward(children, signals)
    if 0 in codes:
        return None
    killed = [child for child in children if child.code >= 128]
    if killed:
        return killed[0]
    return next(child for child in children if child.code > 0)


def _forward(children: Sequence[_Child], signals: list[int]) -> None:
    """Forwards one pending signal to the children, and prints their output for `_POLL_INTERVAL`.

    Only one signal is sent in each call, because two at once would arrive as one.
    """
    if signals:
        signal_number = signals.pop(0)
        if signal_number == signal.SIGHUP:  # the children should save their run after a hang-up too
            signal_number = signal.SIGTERM
        for child in children:
            child.process.send_signal(signal_number)
    deadline = time.monotonic() + _POLL_INTERVAL
    while (remaining := deadline - time.monotonic()) > 0:
        wait([pipe for child in children for pipe in child.pipes], remaining)
        for child in children:
            child.forward()


@contextlib.contextmanager
def _slowed(process: int, factor: float) -> Iterator[None]:
    """Simulates a straggler: suspends a process and its children for part of the time. Linux only."""
    is_over = threading.Event()
    children = Path(f"/proc/{process}/task/{process}/children")

    def throttle() -> None:
        with contextlib.suppress(OSError):  # the process has ended
            while factor > 1 and not is_over.wait(_TIME_SLICE):
                family = [process, *map(int, children.read_text().split())]
                _signal(family, signal.SIGSTOP)
                is_over.wait(_TIME_SLICE * (factor - 1))
                _signal(family, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _signal(processes: list[int], number: int) -> None:
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, number)


def _print(text: str, stream: Any) -> None:
    print(text, file=BrokenPipeSafeStream(stream), flush=True)  # Ctrl-C also ends a pipe's reader
