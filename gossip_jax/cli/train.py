"""`gossip-jax train`: trains a model on several workers with one protocol."""

import contextlib
import dataclasses
import functools
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Annotated

import jax
import tyro

from gossip_jax.cluster import discovery, division, hardware
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.cluster.runtime import supervise
from gossip_jax.cluster.supervisor import Rescue
from gossip_jax.runner.asynchronous import driver, pool
from gossip_jax.runner.config import Config, Resolved, portable, user_objects
from gossip_jax.runner.run import frontend, resume
from gossip_jax.runner.storage import export
from gossip_jax.runner.storage.provenance import versions
from gossip_jax.runner.storage.recovery import snapshots
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.storage.trained_model import TrainedModel
from gossip_jax.runner.tasks.user.loading import UserCodeError
from gossip_jax.runner.trainer.devices.process_group import DisagreementError, ProcessGroup
from gossip_jax.runner.util import memory, numerics
from gossip_jax.runner.util.awake_clock import Stopwatch
from gossip_jax.runner.util.cli import make_console, make_cpu_devices, reported, require_devices
from gossip_jax.runner.util.interrupts import STOP_BARRIER, Interrupted, Interrupts
from gossip_jax.runner.util.messages import announce, log, redirected
from gossip_jax.runner.util.snapshots import SnapshotStore

_PROGRAM = "gossip-jax train"


@dataclasses.dataclass(frozen=True)
class Options:
    """Train a model on several workers with one protocol.

    The defaults are the thesis's settings for MNIST (arXiv:1812.02407), but with 20 epochs instead of
    100, on a dataset that needs no download.
    """

    run: Annotated[tyro.conf.OmitArgPrefixes[Config], tyro.conf.arg(name="")] = field(
        default_factory=Config
    )
    processes: tyro.conf.OmitArgPrefixes[ProcessOptions] = field(default_factory=ProcessOptions)


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command.

    It exits with 2 on bad input, 1 if a worker diverged, 128 + N after signal N, and with `PEER_LOST`
    or `LEFT_BEHIND` of `cluster.messages` if a process is lost.
    """
    make_console()  # makes the output escape what it cannot encode, since messages may hold any path
    options = parse(sys.argv[1:] if arguments is None else arguments)
    run(options.run, options.processes, is_scheduled=options.processes.process_id is None)


def parse(arguments: Sequence[str]) -> Options:
    """Parses the flags. Only those that are typed override the settings of a run that is resumed."""
    # Looking for help in comments would tokenise the source of each class.
    markers = (tyro.conf.HelptextFromCommentsOff,)
    options = tyro.cli(Options, prog=_PROGRAM, args=arguments, default=Options(), config=markers)
    return Options(options.run.as_typed(arguments), options.processes)


def count_workers(processes: ProcessOptions, given: Config, may_wait: bool = True) -> tuple[int, ...]:
    """Returns the number of workers of each process for `--workers auto`, according to its devices.

    With several processes, this waits for the others to report their devices. If `may_wait` is False,
    it assumes one worker for each process instead.
    """
    devices_per_worker = max(given.training.devices_per_worker, 1)
    num_processes = processes.num_processes or 1
    if num_processes <= 1:
        return (frontend.workers_for(*hardware.probe(), devices_per_worker),)
    if not may_wait:
        return (1,) * num_processes
    return division.by_devices(processes, devices_per_worker)


def run(
    given: Config,
    processes: ProcessOptions,
    is_scheduled: bool,
    largest_kept: int = memory.LARGEST_KEPT,
) -> None:
    """Trains a run. With several processes, this process supervises a child process that trains.

    Args:
      given: the settings as the user gave them.
      processes: how this process finds the others.
      is_scheduled: whether the process was given no ID, so that a scheduler numbers and restarts it.
      largest_kept: the size in bytes of the largest freed memory block that is kept for reuse.
    """
    memory.reuse_freed_blocks(largest_kept)
    with reported(ValueError, OSError):
        processes = discovery.resolve(processes.checked())
        console = make_console(quiet=bool(processes.process_id))  # of several, only process 0 prints
        may_use_jax = not processes.is_distributed
        count_auto_workers = functools.partial(count_workers, processes)
        divide_workers = functools.partial(workers_per_process, processes=processes)
        with redirected(log, console):
            config = frontend.configure(given, count_auto_workers, may_use_jax, divide_workers)
            has_finished = frontend.finished(config, console, may_use_jax)
        if has_finished:
            if export.is_missing(config) and not processes.process_id:
                _export(config, frontend.directory_of(config), is_alone=True)
            return
        if processes.is_distributed and config.asynchrony.asynchronous:
            raise ValueError("--asynchronous runs in one process; for several machines, use --ray")
        if config.asynchrony.ray is not None:
            pool.connect(config, processes.trust_network)
        processes = processes.for_protocol(config.spec.name, config.spec.survives_process_loss)
        if processes.is_distributed:
            # Create the fewest devices with which all devices of the run hold equally many workers.
            worker_counts = divide_workers(config)
            workers_per_device = math.gcd(*worker_counts)
            local_workers = worker_counts[processes.process_id or 0]
            make_cpu_devices(local_workers // workers_per_device, exactly=True)
        proposed_directory = str(frontend.directory_of(config))

    def directory(proposal: str) -> Path:
        """Returns the run's directory on this machine. The default is the first process's proposal."""
        return config.output.resume or config.output.out or Path(proposal)

    def train(process_group: ProcessGroup, proposal: str) -> str | None:
        """Trains, and returns the run's directory if the supervisor is to export the model."""
        process_group.division = config.training.workers_per_process
        has_local_coordinator = (processes.coordinator or "").startswith("localhost:")
        # Processes on one host with a local coordinator were started by `gossip-jax launch`.
        is_launched = not process_group.spans_hosts and has_local_coordinator
        # A scheduler or `launch` numbers the processes again, so the command that resumes the run needs
        # their addresses and IDs only if the user started each one by hand.
        if is_scheduled or is_launched:
            resume_flags = "--trust-network" if processes.trust_network else ""
        else:
            resume_flags = processes.continuation(process_group.hosts)
        # The supervisor exports after the processes have parted, so that none waits for the export. But
        # under `launch` the trainer does: once one process has finished, `launch` soon kills the rest.
        defers_export = process_group.size > 1 and not is_launched
        out = directory(proposal)
        is_export_pending = _train(config, out, process_group, resume_flags, defers_export)
        return str(out) if is_export_pending else None

    def save_snapshot(store: SnapshotStore, proposal: str) -> None:
        snapshots.save(store, RunDirectory(directory(proposal)).checkpoints)

    def resume_hint(survivors: Mapping[int, str], proposal: str) -> str:
        resume_flags = processes.continuation(survivors, has_coordinator=False)
        return resume.hint(directory(proposal), config, resume_flags)

    settings = _shared_settings(config, processes)
    overlaps = config.communication.overlap > 0
    # Workers may exchange in pairs under a protocol with a schedule, and under any that a user wrote.
    has_pairs = config.spec.needs_schedule or user_objects.names_user_code(config["protocol"])
    rescue = Rescue(save_snapshot, resume_hint)
    is_branch = bool(config["init_from"])
    directory_to_export = supervise(
        train, processes, settings, proposed_directory, rescue, overlaps, has_pairs, is_branch
    )
    # The processes no longer depend on each other, so a failure or a delay here affects only this one.
    if directory_to_export:
        _export(config, Path(directory_to_export), is_alone=True)


def _export(config: Resolved, out: Path, is_alone: bool = False) -> None:
    """Exports the run in `out` to `--export`. `is_alone` says that no other process takes part."""
    if is_alone:  # a TPU would wait for the other hosts of its slice
        jax.config.update("jax_platforms", "cpu")
    assert config.output.export is not None
    with reported(ValueError, OSError, kept=out):
        announce(export.write(TrainedModel(out), config.output.export))


def workers_per_process(config: Config, processes: ProcessOptions) -> tuple[int, ...]:
    """Returns each process's number of workers: as given or stored, or else by dividing the workers.

    Raises:
      ValueError: the given numbers do not fit the processes or the workers.
    """
    training = config.training
    num_processes = processes.num_processes or 1
    counts = training.workers_per_process
    if len(counts) == num_processes and min(counts) > 0 and sum(counts) == training.workers:
        return counts
    if counts:
        # Stored numbers need not fit, since a run may resume with another number of processes.
        resumed = config.output.resume
        if not resumed or counts != resume.stored_config(resumed).training.workers_per_process:
            raise ValueError(
                f"train: --workers-per-process must be {num_processes} positive number(s), one for "
                f"each process, that add up to --workers {training.workers}; "
                f"got {' '.join(map(str, counts))}"
            )
    return division.of_workers(processes, training.workers, training.devices_per_worker)


def _shared_settings(config: Config, processes: ProcessOptions) -> dict[str, object]:
    """Returns everything on which the processes of a run must agree."""
    settings = portable(config.settings()) | numerics.here()  # the data is compared after loading
    del settings["accumulate"]  # each process may choose it to suit its machine's memory
    del settings["origin"]  # the checkpoint of --init-from, which the trainers find together later
    # A default that depends on the run's length is not compared: a new process has yet to derive it.
    for name in settings.pop("derived_defaults"):
        settings[name] = None
    return settings | {
        division.SETTING: workers_per_process(config, processes),
        "backend": config.training.backend,
        "steps_per_launch": config.training.steps_per_launch,
        "devices_per_worker": config.training.devices_per_worker,
        "versions": versions(),
        "on_lost": processes.on_lost,
        "min_processes": processes.min_processes,
        # The following settings decide where processes wait for each other.
        "evaluate_mean": config.training.evaluate_mean,
        "checkpoints": config.output.checkpoints,
        "collect_models": config.output.collect_models,
        "checkpoint_every": config.output.checkpoint_every,
        "keep_every": config.output.keep_every,
        "profile": config.output.profile is not None,
    }


def _train(
    config: Resolved, out: Path, process_group: ProcessGroup, flags: str, defers_export: bool
) -> bool:
    """Trains into the directory `out`, and returns whether this process has yet to export.

    `flags` describe the processes, and become part of the suggested command that resumes the run. With
    `defers_export`, the process that writes `--export` leaves that to its caller, and returns True.
    """
    console = make_console(quiet=not process_group.is_first)
    stopwatch = Stopwatch("reading")
    with reported(ValueError, OSError):
        require_devices()
    with redirected(log, console):
        with contextlib.ExitStack() as stack:
            with reported(ValueError, OSError):
                run = frontend.prepare(
                    config, out, console, stack, stopwatch.enter, process_group, flags
                )
                hint = resume.hint(out, config, flags)
                signals = stack.enter_context(Interrupts(console, hint))
                process_group.set_interruptible(hint, signals.request_stop)
            with reported(OSError, DisagreementError, UserCodeError, kept=out):
                try:
                    record = frontend.train(
                        run, console, signals, stopwatch.enter, flags, train_epochs=driver.epochs
                    )
                except Interrupted:
                    # Each process reports its signal, or 0 for none. If only some processes leave, the
                    # coordinator restarts the others from here.
                    process_group.barrier(STOP_BARRIER, signals.received or 0)
                    raise
        frontend.show_result(config, record, out, console)
        stopwatch.enter("saving")
        is_exporter = export.is_writer(config.output.export, process_group)
        if is_exporter and not defers_export:
            _export(config, out)
        log.info(f"took {stopwatch}")
    return is_exporter and defers_export
