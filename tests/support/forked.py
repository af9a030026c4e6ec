"""Processes for tests, forked from a server that has imported JAX once but has no backend."""

import contextlib
import gc
import multiprocessing
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support.commands import PATIENCE

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [
        *("pytest", "gossip_jax.cli.train", "gossip_jax.cli.table"),
        *("flax.linen", "jaxlib.mlir.dialects.mhlo", "typeguard"),  # which a run imports when it starts
    ]
)


class Forked:
    """Runs a module-level function in a process, with its stdout and stderr in one file."""

    def __init__(self, log: Path, function: Callable[..., Any], *arguments: Any):
        self._log = log
        log.touch()
        self._process = _CONTEXT.Process(target=_run, args=(log, dict(os.environ), function, arguments))
        self._process.start()
        self.pid = self._process.pid or 0

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    @property
    def children(self) -> list[int]:
        """The PIDs of its children, oldest first."""
        return [*map(int, Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split())]

    def expect(self, pattern: str) -> re.Match[str]:
        """Waits until it has printed something that matches."""
        deadline = time.monotonic() + PATIENCE
        while True:
            is_over = not self._process.is_alive() or time.monotonic() > deadline
            if found := re.search(pattern, self.output):
                return found
            assert not is_over, f"no {pattern!r} in:\n{self.output}"
            time.sleep(0.02)

    def signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()
        self._process.join()

    def wait(self) -> int:
        """Returns its exit code."""
        self._process.join(PATIENCE)
        assert self._process.exitcode is not None, self.output
        return self._process.exitcode


@contextlib.contextmanager
def forking(directory: Path) -> Iterator[Callable[..., Forked]]:
    """Yields `fork(function, *arguments)`, and kills what is left of those processes at the end."""
    started: list[Forked] = []

    def fork(function: Callable[..., Any], *arguments: Any) -> Forked:
        started.append(Forked(directory / f"process-{len(started)}.log", function, *arguments))
        return started[-1]

    try:
        yield fork
    finally:
        for process in started:
            process.kill()


def _run(log: Path, environment: dict[str, str], function: Callable[..., Any], arguments: Any) -> None:
    gc.freeze()  # scanning the server's objects would copy all their pages
    gc.set_threshold(500_000)  # as in conftest.py
    file = os.open(log, os.O_WRONLY | os.O_APPEND)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(file, stream.fileno())
        stream.reconfigure(line_buffering=True)
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    function(*arguments)
