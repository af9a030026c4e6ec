"""Worker processes that sleep between requests, so that libraries can be timed in turns.

A request is a line of a worker's standard input. This module does not import JAX.
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing import connection
from typing import IO, NamedTuple

KEEP_MEMORY = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**40)}
"""Like the trainer's `memory.reuse_freed_blocks`, but for blocks of any size, and without JAX."""

_ANSWER = "answer "  # libraries print lines too


class Worker(NamedTuple):
    """A running process."""

    name: str
    process: subprocess.Popen[bytes]
    log: IO[str]  # its standard error


@contextlib.contextmanager
def started(
    name: str, arguments: Sequence[str], variables: Mapping[str, str], python: str = sys.executable
) -> Iterator[Worker]:
    """Runs `python -m ARGUMENTS` with further environment variables, and kills it at the end."""
    with (
        tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as log,
        subprocess.Popen(
            [python, "-m", *arguments],
            bufsize=0,  # a buffer would hide lines from `connection.wait`
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env={**os.environ, **variables},
            start_new_session=True,  # not reached by a terminal's interrupt
        ) as process,
    ):
        try:
            yield Worker(name, process, log)
        finally:
            process.kill()  # it may be waiting for a worker that has failed


def ask(workers: Sequence[Worker], request: str = "") -> list[list[float]]:
    """Sends a request to all workers, and returns their answers. Raises OSError if one has ended."""
    waiting, answers = {}, dict[Worker, list[float]]()
    for worker in workers:
        assert worker.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # reported below, with its cause
            worker.process.stdin.write(f"{request}\n".encode())
        waiting[worker.process.stdout] = worker
    while waiting:
        name, process, log = waiting[connection.wait([*waiting])[0]]
        if not (line := process.stdout.readline().decode(errors="replace")):
            code = process.wait()
            log.seek(0)
            cause = log.read().strip().rpartition("\n")[2] or f"exit code {code}"
            raise OSError(f"{name} failed: {cause}")
        if line.startswith(_ANSWER):
            answers[waiting.pop(process.stdout)] = json.loads(line.removeprefix(_ANSWER))
    return [answers[worker] for worker in workers]


def answer(*numbers: float) -> None:
    """In a worker, answers a request."""
    print(f"\n{_ANSWER}{json.dumps(numbers)}", flush=True)
