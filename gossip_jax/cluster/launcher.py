"""Runs the processes of a run on this machine, and forwards their output and signals."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any

from gossip_jax.cluster.exit_codes import LEFT_BEHIND, PEER_LOST
from gossip_jax.cluster.straggler import slowed
from gossip_jax.runner.util.cli import BrokenPipeSafeStream
from gossip_jax.runner.util.interrupts import exit_code, stop_signals

_GRACE_PERIOD = 10.0  # seconds for the others to exit by themselves after one has failed
_POLL_INTERVAL = 0.1  # seconds

# A KeyboardInterrupt during start-up or an import prints a traceback, or is swallowed. So a child
# starts with SIGINT blocked, and unblocks it only once the signal would simply end it.
_BOOTSTRAP = (
    "import runpy, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); "
    "signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT]); "
    "runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
)


def module_command(module: str, *arguments: str) -> list[str]:
    """Returns a command for `run` that is like `python -m`, but exits silently at an early Ctrl-C."""
    return [sys.executable, "-c", _BOOTSTRAP, module, *arguments]


def run(
    commands: Sequence[Sequence[str]],
    environment: Mapping[str, str] | None = None,
    straggler: float = 1.0,
) -> int:
    """Runs commands in parallel until they have ended.

    Args:
      commands: one for each process.
      environment: of all processes. Default: that of this one.
      straggler: the slowdown factor of the last process.

    Returns:
      0 if the run finished, even without some processes. Otherwise the exit code of the process that
      failed first, or 128 + n if signal n ended it.
    """
    environment = os.environ if environment is None else environment
    children: list[_Child] = []
    received: list[int] = []

    def record(number: int, frame: FrameType | None) -> None:
        # After a hang-up, too, the children should save their run.
        received.append(signal.SIGTERM if number == signal.SIGHUP else number)

    old_handlers = {number: signal.signal(number, record) for number in stop_signals()}
    try:
        for number, command in enumerate(commands):
            children.append(_Child(command, environment, str(number)))
        with slowed(children[-1].pid, straggler):
            failed = _wait_for_failure(children, received)
        if failed is None:
            for child in children:
                if child.code > 0:
                    _report(f"warning: {child.describe_exit()}; the others continued without it")
            return 0
        deadline = time.monotonic() + _GRACE_PERIOD
        while any(child.code == -1 for child in children) and time.monotonic() < deadline:
            _forward_and_sleep(children, received)
        _report(f"error: {failed.describe_exit()}")
        return failed.code
    finally:
        for child in children:
            child.kill()
        for number, handler in old_handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)


class _Child:
    """A process whose output is forwarded line by line, with its name in front."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], name: str):
        self._name, self._has_printed_error = name, False
        mask = signal.pthread_sigmask(
            signal.SIG_BLOCK, [signal.SIGINT] if _BOOTSTRAP in command else []
        )
        try:
            self._process = subprocess.Popen(
                command,
                env={**environment, "PYTHONUNBUFFERED": "1"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                errors="backslashreplace",
                start_new_session=True,  # otherwise a terminal's Ctrl-C would reach it twice
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        streams = (self._process.stdout, sys.stdout), (self._process.stderr, sys.stderr)
        self._threads = [threading.Thread(target=self._forward, args=pair) for pair in streams]
        for thread in self._threads:
            thread.start()

    def _forward(self, source: Any, target: Any) -> None:
        target = BrokenPipeSafeStream(target)  # Ctrl-C also ends the reader of a pipe
        with source:
            for line in source:
                if line.startswith("[Gloo]"):  # one line for every pair that connects
                    continue
                self._has_printed_error |= line.startswith("error: ")
                target.write(f"[{self._name}] {line}")
                target.flush()

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid

    @property
    def code(self) -> int:
        """The exit code as a shell reports it; -1 while the process runs."""
        code = self._process.poll()
        return -1 if code is None else exit_code(code)

    def describe_exit(self) -> str:
        """Waits for the rest of its output, and returns a sentence on how it ended."""
        for thread in self._threads:
            thread.join()
        code = self._process.returncode
        if code < 0:
            return f"process {self._name} was killed by {signal.Signals(-code).name}"
        if self._has_printed_error:
            outcome = "was stopped" if code - 128 in stop_signals() else "failed"
            return f"process {self._name} {outcome}; see its message above"
        return f"process {self._name} failed with exit code {code}"

    def signal(self, number: int) -> None:
        """Sends it a signal, if it still runs."""
        if self._process.poll() is None:
            self._process.send_signal(number)

    def kill(self) -> None:
        """Ends it with SIGKILL, because JAX's runtime catches SIGTERM."""
        self.signal(signal.SIGKILL)
        self._process.wait()
        for thread in self._threads:
            thread.join()


def _wait_for_failure(children: Sequence[_Child], signals: list[int]) -> _Child | None:
    """Returns the child that made the run fail, or None if the run finished.

    A killed child is no failure yet: the others decide for themselves whether they continue. Of several
    failed children, the cause is the one that did not exit because of another. A hung child is not
    waited for.
    """
    deadline = float("inf")
    while True:
        codes = [child.code for child in children]
        for child, code in zip(children, codes, strict=True):
            if 0 < code < 128 and code not in (PEER_LOST, LEFT_BEHIND):
                return child
        if {0, PEER_LOST} & {*codes}:
            deadline = min(deadline, time.monotonic() + _GRACE_PERIOD)
        if -1 not in codes or time.monotonic() >= deadline:
            break
        _forward_and_sleep(children, signals)
    if 0 in codes:
        return None
    killed = [child for child in children if child.code >= 128]
    return next(iter(killed), next(child for child in children if child.code > 0))


def _forward_and_sleep(children: Sequence[_Child], signals: list[int]) -> None:
    """Forwards one pending signal. Two that are sent at the same moment would arrive as one."""
    if signals:
        number = signals.pop(0)
        for child in children:
            child.signal(number)
    time.sleep(_POLL_INTERVAL)


def _report(text: str) -> None:
    print(text, file=BrokenPipeSafeStream(sys.stderr), flush=True)
