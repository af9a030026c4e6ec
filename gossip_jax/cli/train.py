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

    It exits with 2 on bad input, 1 if a worker diverged, 128 + N after signal N, and with the
    supervisor's codes if a process is lost.
    """
    make_console()  # messages may hold any path
    options = parse(sys.argv[1:] if arguments is None else arguments)
    run(options.run, options.processes, is_scheduled=options.processes.process_id is None)


def parse(arguments: Sequence[str]) -> Options:
    """Parses the flags. Only those that are typed override the settings of a run that is resumed."""
    markers = (tyro.conf.HelptextFromCommentsOff,)  # which would tokenise the source of each class
    options = tyro.cli(Options, prog=_PROGRAM, args=arguments, default=Options(), config=markers)
    return Options(options.run.as_typed(arguments), options.processes)


def count_workers(processes: ProcessOptions, given: Config, may_wait: bool = True) -> tuple[int, ...]:
    """Returns the workers of each process, by its devices. Unless this one `may_wait`, each has one."""
    devices_per_worker = max(given.training.devices_per_worker, 1)
    num_processes = processes.num_processes or 1
    if num_processes > 1:
        return division.by_devices(processes, devices_per_worker) if may_wait else (1,) * num_processes
    return (frontend.workers_for(*hardware.probe(), devices_per_worker),)


def run(
    given: Config,
    processes: ProcessOptions,
    is_scheduled: bool,
    largest_kept: int = memory.LARGEST_KEPT,
) -> None:
    """Trains. With several processes, that happens in a child process.

    If the processes are scheduled, they were given no ID: the scheduler numbers and restarts them.
    `largest_kept` goes to `memory.reuse_freed_blocks`.
    """
    memory.reuse_freed_blocks(largest_kept)
    with reported(ValueError, OSError):
        processes = discovery.resolve(processes.checked())
        console = make_console(bool(processes.process_id))
        may_use_jax = not processes.is_distributed
        count = functools.partial(count_workers, processes)
        divide = functools.partial(workers_per_process, processes=processes)
        with redirected(log, console):
            config = frontend.configure(given, count, may_use_jax, divide)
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
        if processes.is_distributed:  # the fewest that hold equally many workers each
            counts = divide(config)
            make_cpu_devices(counts[processes.process_id or 0] // math.gcd(*counts), exactly=True)
        out = str(frontend.directory_of(config))

    def directory(proposal: str) -> Path:
        """Each machine may name its own; the default name is that of the first process."""
        return config.output.resume or config.output.out or Path(proposal)

    def train(group: ProcessGroup, proposal: str) -> str | None:
        """Returns the run's directory, if the supervisor is to export it."""
        group.division = config.training.workers_per_process
        is_launched = not group.spans_hosts and (processes.coordinator or "").startswith("localhost:")
        if is_scheduled or is_launched:
            flags = "--trust-network" if processes.trust_network else ""
        else:
            flags = processes.continuation(group.hosts)
        # Once one of its processes has finished, `launch` does not wait long for the others.
        defers_export = group.size > 1 and not is_launched
        is_left = _train(config, directory(proposal), group, flags, defers_export)
        return str(directory(proposal)) if is_left else None

    def save(store: SnapshotStore, proposal: str) -> None:
        snapshots.save(store, RunDirectory(directory(proposal)).checkpoints)

    def hint(survivors: Mapping[int, str], proposal: str) -> str:
        flags = processes.continuation(survivors, has_coordinator=False)
        return resume.hint(directory(proposal), config, flags)

    settings = _shared_settings(config, processes)
    overlaps = config.communication.overlap > 0
    has_pairs = config.spec.needs_schedule or user_objects.is_own(config["protocol"])
    rescue = Rescue(save, hint)
    is_branch = bool(config["init_from"])
    finished = supervise(train, processes, settings, out, rescue, overlaps, has_pairs, is_branch)
    if finished:  # the processes have parted, so a failure or a delay affects no other
        _export(config, Path(finished), is_alone=True)


def _export(config: Resolved, out: Path, is_alone: bool = False) -> None:
    if is_alone:  # a TPU would wait for the other hosts of its slice
        jax.config.update("jax_platforms", "cpu")
    assert config.output.export is not None
    with reported(ValueError, OSError, kept=out):
        announce(export.write(TrainedModel(out), config.output.export))


def workers_per_process(config: Config, processes: ProcessOptions) -> tuple[int, ...]:
    """Returns the numbers that are given or stored, or else divides the workers."""
    settings = config.training
    count = processes.num_processes or 1
    path = config.output.resume
    given = settings.workers_per_process
    if len(given) == count and min(given) > 0 and sum(given) == settings.workers:
        return given
    # A run may resume with another number of processes.
    if given and not (path and given == resume.stored_config(path).training.workers_per_process):
        raise ValueError(
            f"train: --workers-per-process must be {count} positive number(s), one for each process, "
            f"that add up to --workers {settings.workers}; got {' '.join(map(str, given))}"
        )
    return division.of_workers(processes, settings.workers, settings.devices_per_worker)


def _shared_settings(config: Config, processes: ProcessOptions) -> dict[str, object]:
    """Returns everything on which the processes of a run must agree."""
    settings = portable(config.settings()) | numerics.here()  # the data is compared after loading
    del settings["accumulate"]  # it suits a machine's memory
    del settings["origin"]  # the trainers find it together
    settings |= dict.fromkeys(settings.pop("derived_defaults"))  # a new process has yet to derive them
    return settings | {
        division.SETTING: workers_per_process(config, processes),
        "backend": config.training.backend,
        "steps_per_launch": config.training.steps_per_launch,
        "devices_per_worker": config.training.devices_per_worker,
        "versions": versions(),
        "on_lost": processes.on_lost,
        "min_processes": processes.min_processes,
        # These decide where processes wait for each other.
        "evaluate_mean": config.training.evaluate_mean,
        "checkpoints": config.output.checkpoints,
        "collect_models": config.output.collect_models,
        "checkpoint_every": config.output.checkpoint_every,
        "keep_every": config.output.keep_every,
        "profile": config.output.profile is not None,
    }


def _train(config: Resolved, out: Path, group: ProcessGroup, flags: str, defers_export: bool) -> bool:
    """Trains into a directory, and returns whether this process has yet to export.

    `flags` are those of the processes, for the command that resumes.
    """
    console = make_console(quiet=not group.is_first)
    watch = Stopwatch("reading")
    with reported(ValueError, OSError):
        require_devices()
    with redirected(log, console):
        with contextlib.ExitStack() as held:
            with reported(ValueError, OSError):
                run = frontend.prepare(config, out, console, held, watch.enter, group, flags)
                hint = resume.hint(out, config, flags)
                signals = held.enter_context(Interrupts(console, hint))
                group.set_interruptible(hint, signals.request_stop)
            with reported(OSError, DisagreementError, UserCodeError, kept=out):
                try:
                    record = frontend.train(
                        run, console, signals, watch.enter, flags, source=driver.epochs
                    )
                except Interrupted:
                    # If only some processes leave, the coordinator restarts the others from here.
                    group.barrier(STOP_BARRIER, signals.received or 0)
                    raise
        frontend.show_result(config, record, out, console)
        watch.enter("saving")
        exports = export.is_writer(config.output.export, group)
        if exports and not defers_export:
            _export(config, out)
        log.info(f"took {watch}")
    return exports and defers_export
