"""Runs an entrant's whole command on hosts with separate disks, and scores the model that it saves."""

import contextlib
import datetime
import json
import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import safetensors.numpy

from experiments.links import hosts
from experiments.race import task
from experiments.race.courses import LINKS, Settings
from experiments.race.data import FILE, LOOP, MODEL, RUN, WORKERS, Data
from experiments.race.entrants import Entrant
from experiments.race.records import Heat
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.storage.run_directory import RunDirectory


def run(
    entrant: Entrant, settings: Settings, steps: int, seed: int, rate: str, file: Path, longest: float
) -> Heat:
    """Trains and saves a model, unless that takes over `longest` seconds. Raises like `hosts.run`."""
    about = {
        "began": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "processor": provenance.processor(),
        "cpus": os.cpu_count(),
        "commit": provenance.commit(),
        "versions": entrant.versions(),
    }
    with disks_with(file) as disks:
        commands = [entrant.command(settings | {"seed": seed}, steps, host) for host in range(WORKERS)]
        link = LINKS[rate]
        outcome = hosts.run(
            commands,
            link.rate,
            round_trip_ms=link.round_trip_ms,
            disks=disks,
            longest=longest,
            straggler=link.slowdown,
        )
        if outcome.is_cut_off:
            return Heat(steps, outcome.seconds, outcome.bytes_sent, None, about, None, settings)
        saved, data = safetensors.numpy.load_file(disks[0] / MODEL), Data.load(file)
        training = training_seconds(entrant, disks)
    params = {name.removeprefix("params."): array for name, array in saved.items()}
    score = task.scorer(data, data.test)(params)
    return Heat(steps, outcome.seconds, outcome.bytes_sent, score, about, training, settings)


@contextlib.contextmanager
def disks_with(file: Path) -> Iterator[list[Path]]:
    """Gives each host a temporary folder that holds only the data."""
    with tempfile.TemporaryDirectory(dir=file.parent) as folder:
        disks = [Path(folder, f"host{host}") for host in range(WORKERS)]
        for disk in disks:
            disk.mkdir()
            (disk / FILE).hardlink_to(file)
        yield disks


def training_seconds(entrant: Entrant, disks: Sequence[Path]) -> float:
    """Returns the time from when all hosts are ready until all have finished, without validation."""
    if entrant.needs:
        # The hosts share a clock. One that starts early or validates faster waits within its steps.
        loops = [json.loads((disk / LOOP).read_bytes()) for disk in disks]
        began, ended, validating = map(max, zip(*loops, strict=True))
        return float(ended - began - validating)
    # Our hosts begin each interval between validations together, and the slowest ends it.
    runs = [RunDirectory(disk / RUN).read_result() for disk in disks]
    intervals = np.diff([[0, *(epoch.seconds for epoch in one.metrics)] for one in runs])
    return float(intervals.max(axis=0).sum())
