"""`--workers auto`, which becomes a number before any other setting is checked."""

import dataclasses
from typing import TypeVar

from gossip_jax.cluster import discovery, division, hardware
from gossip_jax.cluster.options import AUTO, ProcessOptions
from gossip_jax.runner.config.groups import AsynchronousConfig, OutputConfig, TrainingConfig
from gossip_jax.runner.run import frontend, resume
from gossip_jax.runner.util.cli import reported

_Training = TypeVar("_Training", bound=TrainingConfig)


def resolved(
    training: _Training,
    processes: ProcessOptions,
    asynchrony: AsynchronousConfig,
    output: OutputConfig,
    may_wait: bool = True,
) -> tuple[_Training, ProcessOptions]:
    """Replaces `auto` by a worker for each device of all processes. A resumed run keeps its number.

    Several processes count as one device each, unless this one may wait for them. If they are detected
    with `--coordinator auto`, the returned options name them.
    """
    if training.workers != AUTO:
        return training, processes
    with reported(ValueError, OSError):
        if path := resume.stored_run(output):
            stored = resume.stored_config(path).training
            return dataclasses.replace(training, workers=stored.workers), processes
        frontend.require_countable(asynchrony)
        if given := training.workers_per_process:
            return dataclasses.replace(training, workers=max(sum(given), 1)), processes
        found = discovery.resolve(processes.checked())
        counts = _counts(found, max(training.devices_per_worker, 1), may_wait)
    unequal = counts if len({*counts}) > 1 else ()
    training = dataclasses.replace(training, workers=sum(counts), workers_per_process=unequal)
    return training, found if processes.coordinator == AUTO else processes


def _counts(processes: ProcessOptions, devices_per_worker: int, may_wait: bool) -> tuple[int, ...]:
    """Returns the number of workers of each process."""
    if (num_processes := processes.num_processes or 1) > 1:
        return division.by_devices(processes, devices_per_worker) if may_wait else (1,) * num_processes
    return (frontend.workers_for(*hardware.probe(), devices_per_worker),)
