"""Runs a command of `gossip-jax` on one or two hosts, each with one core."""

import hashlib
import os
import shlex
import tempfile
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import msgspec

from experiments.links import hosts
from experiments.links.namespaces import UNLIMITED, require_tools
from gossip_jax.cluster import launcher
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.trainer.results import EpochMetrics, Result
from gossip_jax.runner.util.files import write_atomically
from gossip_jax.runner.util.grids import Grid


class Measured(NamedTuple):
    """A finished run."""

    result: Result
    evaluations: list[EpochMetrics]
    command_seconds: float

    @property
    def seconds(self) -> float:
        """The time of the steps and exchanges, on the first host."""
        return self.evaluations[-1].seconds

    def rate(self) -> float:
        """The first host's steps a second."""
        return self.result.updates_per_second

    def loss(self) -> float:
        """The mean replica's held-out loss at the end."""
        return self.evaluations[-1].scores["validation_loss_aggregate"]


def run(
    out: Path | None,
    arguments: str,
    num_hosts: int = 2,
    rate: str = UNLIMITED,
    round_trip_ms: float = 0,
    slowdown: float = 1,
) -> Measured:
    """Measures a run, unless the folder `out` holds its measurement. Raises like `hosts.run`."""
    settings = repr((arguments, num_hosts, rate, round_trip_ms, slowdown))
    stored = out and out / f"{hashlib.sha256(settings.encode()).hexdigest()[:16]}.json"
    if stored and stored.exists():
        return msgspec.json.decode(stored.read_bytes(), type=Measured)
    require_tools()
    if len(cores := sorted(os.sched_getaffinity(0))[:num_hosts]) < num_hosts:
        raise ValueError(f"this study needs {num_hosts} cores; it may use {len(cores)}")
    print(f"on {num_hosts} host(s): gossip-jax {arguments}", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        commands = [
            [
                *("taskset", "-c", str(core)),
                *launcher.module_command("gossip_jax", *shlex.split(arguments)),
                *("--workers", str(num_hosts), "--out", f"{folder}/{host}"),
                *(hosts.member(host, num_hosts) if num_hosts > 1 else ()),
            ]
            for host, core in enumerate(cores)
        ]
        outcome = hosts.run(commands, rate, round_trip_ms=round_trip_ms, straggler=slowdown)
        record = RunDirectory(Path(folder, "0")).read_result()
    measured = Measured(record.result, [*record.metrics], outcome.seconds)
    if stored:
        stored.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(stored, msgspec.json.encode(measured).decode())
    return measured


def write_page(path: Path, title: str, method: str, tables: Sequence[Grid]) -> None:
    """Writes a study's page, and prints it."""
    about = f"{provenance.processor()}; jax {version('jax')}"
    machine = f"Each host is a network namespace with one core ({about})."
    parts = [f"# {title}", method, machine, *(f"## {one.title}\n\n{one.markdown()}" for one in tables)]
    write_atomically(path, text := "\n\n".join(parts) + "\n")
    print(f"{text}\nsee {path}")
