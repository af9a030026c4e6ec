"""Starts and drives the PyTorch workers of the section `peers`: one process each, on loopback."""

import contextlib
import dataclasses
import importlib.util
import json
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence

from experiments.bench import floor, processes, steps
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
    variables = {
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
        command = "experiments.bench.torch_worker", json.dumps(dataclasses.asdict(job))
        workers = [
            stack.enter_context(processes.started("a PyTorch worker", [*command, str(rank)], variables))
            for rank in range(num_workers if libraries else 0)
        ]
        yield lambda library: [loss for (loss,) in processes.ask(workers, library)]
