"""Runs an entrant's whole command on hosts with separate disks, and scores the model that it saves."""

import datetime
import importlib.metadata
import json
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import safetensors.numpy

from experiments.links import hosts
from experiments.race.data import FILE, LOOP, MODEL, RUN, WORKERS, Data
from experiments.race.entrants import LINKS, Entrant, Settings
from experiments.race.records import Heat
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.storage.run_directory import RunDirectory


def run(
    entrant: Entrant, settings: Settings, steps: int, rate: str, file: Path, longest: float
) -> Heat:
    """Trains and saves a model, unless that takes over `longest` seconds. Raises like `hosts.run`."""
    about = {
        "began": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "processor": provenance.processor(),
        "cpus": os.cpu_count(),
        "commit": provenance.commit(),
        "versions": {name: importlib.metadata.version(name) for name in entrant.needs or ["jax"]},
    }
    with tempfile.TemporaryDirectory(dir=file.parent) as folder:
        disks = [Path(folder, f"host{host}") for host in range(WORKERS)]
        for disk in disks:
            disk.mkdir()
            (disk / FILE).hardlink_to(file)
        commands = [entrant.command(settings, steps, host) for host in range(WORKERS)]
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
            return Heat(steps, outcome.seconds, outcome.bytes_sent, None, about)
        saved, data = safetensors.numpy.load_file(disks[0] / MODEL), Data.load(file)
        training = training_seconds(entrant, disks)
    params = {name.removeprefix("params."): array for name, array in saved.items()}
    accuracy = data.accuracy(params, data.test)
    return Heat(steps, outcome.seconds, outcome.bytes_sent, accuracy, about, training)


def training_seconds(entrant: Entrant, disks: Sequence[Path]) -> float:
    """Returns the time from when all hosts are ready until all have finished, without validation."""
    if entrant.needs:
        # The hosts share a clock. One that starts early or validates faster waits within its steps.
        loops = [json.loads((disk / LOOP).read_bytes()) for disk in disks]
        began, ended, validating = np.max(loops, axis=0)
        return float(ended - began - validating)
    # Our hosts begin each interval between validations together, and the slowest ends it.
    runs = [RunDirectory(disk / RUN).read_result() for disk in disks]
    intervals = np.diff([[0, *(epoch.seconds for epoch in one.metrics)] for one in runs])
    return float(intervals.max(axis=0).sum())
