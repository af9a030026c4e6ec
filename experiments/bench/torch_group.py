"""Starts and drives the PyTorch workers of the section `peers`: one process each, on loopback."""

import contextlib
import dataclasses
import importlib.util
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import connection
from pathlib import Path
from typing import Any

from experiments.bench import floor, steps
from experiments.bench.torch_worker import DDP, DECENT_DP, Job

_MODULES = {DDP: ("torch",), DECENT_DP: ("torch", "decent_dp")}


def installed() -> list[str]:
    """Returns the libraries that can be measured."""
    return [name for name, modules in _MODULES.items() if all(map(importlib.util.find_spec, modules))]


def describe_missing(libraries: Sequence[str]) -> str:
    """Returns a sentence on how to install all other libraries, or "" if there are none."""
    missing = " and ".join(name for name in _MODULES if name not in libraries)
    return missing and f"Not installed: {missing}. In a checkout, run pip install '.[peers]'"


@contextlib.contextmanager
def started(
    libraries: Sequence[str], num_workers: int, width: int, num_steps: int
) -> Iterator[Callable[[str], list[float]]]:
    """Starts the workers, unless there is no library. They sleep between requests.

    Yields:
      A function that trains `num_steps` steps with a library, and returns each worker's last loss. It
      raises OSError if a worker has ended.
    """
    environment = os.environ | {
        "CUDA_VISIBLE_DEVICES": "",
        "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
    }
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        job = Job(
            libraries=list(libraries),
            rendezvous=f"file://{folder}/rendezvous",
            workers=num_workers,
            threads=max((os.cpu_count() or 1) // num_workers, 1),
            sizes=[steps.NUM_INPUTS, width, width, width, steps.CLASSES],
            batch=steps.BATCH,
            learning_rate=floor.LEARNING_RATE,
            momentum=floor.MOMENTUM,
            steps=num_steps,
        )
        module = "experiments.bench.torch_worker"
        command = [sys.executable, "-m", module, json.dumps(dataclasses.asdict(job))]
        logs: dict[subprocess.Popen[bytes], Path] = {}
        for rank in range(num_workers if libraries else 0):
            log = Path(folder, f"{rank}.log")
            process = subprocess.Popen(
                [*command, str(rank)],
                bufsize=0,  # a buffer would hide lines from `connection.wait`
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("wb")),
                env=environment,
                start_new_session=True,  # not reached by a terminal's interrupt
            )
            stack.enter_context(process)
            stack.callback(process.kill)  # it may be waiting for a worker that has failed
            logs[process] = log
        yield lambda library: _train(logs, library)


def _train(logs: dict[Any, Path], library: str) -> list[float]:
    for process in logs:
        with contextlib.suppress(BrokenPipeError):  # reported below, with its cause
            process.stdin.write(f"{library}\n".encode())
    waiting, losses = {process.stdout: process for process in logs}, {}
    while waiting:
        stream: Any = connection.wait(list(waiting))[0]
        line = stream.readline()
        if not line:
            process = waiting[stream]
            code, said = process.wait(), logs[process].read_text("utf-8", "replace").splitlines()
            raise OSError(f"a PyTorch worker failed: {said[-1] if said else f'exit code {code}'}")
        if line.startswith(b"loss "):  # gloo prints lines too
            losses[waiting.pop(stream)] = float(line.split()[1])
    return [losses[process] for process in logs]
