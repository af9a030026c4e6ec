"""The start-up overhead of a whole training command."""

import json
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

CASES = {
    "digits, 60 epochs": "--epochs 60",
    "MNIST, 2 epochs": "--dataset mnist --epochs 2",
}
"""The arguments of each case. All other settings have their defaults."""


_WITH_PEAK = """
import pathlib, resource, subprocess, sys
code = subprocess.run(sys.argv[2:]).returncode
peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
pathlib.Path(sys.argv[1]).write_text(str(peak * (1 if sys.platform == "darwin" else 1024)))
sys.exit(code)
"""
"""Runs a command, and writes its peak memory in bytes to a file. On Linux a process inherits its
parent's peak, so the parent has to be small."""


class Command(NamedTuple):
    """A command, run with a cold or a warm compilation cache."""

    name: str
    start: str  # "first" (cold cache) or "second" (warm cache)
    seconds: float  # wall-clock time
    training_seconds: float
    over_training: float  # the median of the ratios of the two
    peak_bytes: int
    took: str  # the time breakdown that the last repeat printed


class Finished(NamedTuple):
    """What one run of a command cost and printed."""

    seconds: float
    cpu_seconds: float
    peak_bytes: int
    output: str


def run(command: Sequence[str], environment: Mapping[str, str]) -> Finished:
    """Runs a command. Raises OSError if it fails."""
    with tempfile.NamedTemporaryFile() as peak:
        before = os.times()
        done = subprocess.run(
            [sys.executable, "-c", _WITH_PEAK, peak.name, *command],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        *_, user, system, seconds = (now - then for now, then in zip(os.times(), before, strict=True))
        if done.returncode:
            cause = done.stdout.splitlines()[-1] if done.stdout else done.returncode
            raise OSError(f"{shlex.join(command)}: {cause}")
        return Finished(seconds, user + system, int(peak.read()), done.stdout)


def measure(name: str, repeats: int) -> list[Command]:
    """Runs a command `repeats` times, each time with a cold and then a warm cache.

    Raises:
      OSError: the command failed, for example because its dataset is missing.
    """
    found: dict[str, list[tuple[float, float, int, str]]] = {"first": [], "second": []}
    for _ in range(repeats):
        with tempfile.TemporaryDirectory() as folder:
            for start, runs in found.items():
                runs.append(_run(shlex.split(CASES[name]), Path(folder), start))
    return [
        Command(
            name,
            start,
            statistics.median(seconds for seconds, *_ in runs),
            statistics.median(training for _, training, *_ in runs),
            statistics.median(seconds / training for seconds, training, *_ in runs),
            max(peak for *_, peak, _ in runs),
            runs[-1][-1],
        )
        for start, runs in found.items()
    ]


def _run(arguments: list[str], folder: Path, out: str) -> tuple[float, float, int, str]:
    """Returns the total and the training seconds, the peak memory in bytes, and the time breakdown."""
    command = [sys.executable, "-m", "gossip_jax", "train", *arguments, "--out", str(folder / out)]
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
    environment.pop("JAX_COMPILATION_CACHE_DIR", None)  # that cache would not be cold
    done = run(command, environment)
    last = (folder / out / "metrics.jsonl").read_text(encoding="utf-8").splitlines()[-1]
    training = float(json.loads(last)["seconds"])
    return done.seconds, training, done.peak_bytes, done.output.splitlines()[-1]
