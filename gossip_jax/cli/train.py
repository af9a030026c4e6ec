"""`gossip-jax train`: trains a model on several workers with one protocol."""

import contextlib
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro

from gossip_jax.runner import resume, training
from gossip_jax.runner.config import Config
from gossip_jax.runner.elastic.processes import (
    DisagreementError,
    Processes,
    detected,
    is_first,
    joined,
    on_a_loss,
)
from gossip_jax.runner.storage.provenance import versions
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.tasks.loading import UserCodeError
from gossip_jax.runner.util import memory, numerics
from gossip_jax.runner.util.cli import make_console, make_cpu_devices, reported, require_devices
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.stopwatch import Stopwatch, seconds_of_process

_PROGRAM = "gossip-jax train"


@dataclasses.dataclass(frozen=True)
class Options:
    """Train a model on several workers with one protocol.

    The defaults are the thesis's settings for MNIST (arXiv:1812.02407), but with 20 epochs instead of
    100, on a dataset that needs no download.
    """

    run: Annotated[tyro.conf.OmitArgPrefixes[Config], tyro.conf.arg(name="")]
    processes: tyro.conf.OmitArgPrefixes[Processes]


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command.

    It exits with 2 on bad input, 1 if a worker diverged, 128 + N after signal N, and with the
    supervisor's codes if a process is lost.
    """
    make_console()  # messages may hold any path
    options = tyro.cli(Options, prog=_PROGRAM, args=arguments)
    config = options.run
    if config.output.resume is not None:
        with reported(ValueError, OSError):
            stored = resume.stored_config(config.output.resume)
            # Parsed again, so that flags that were not given keep their stored values.
            defaults = Options(stored, Processes())
            changed = tyro.cli(Options, prog=_PROGRAM, args=arguments, default=defaults).run
            config = resume.checked(stored, changed)
    run(config, options.processes)


def run(config: Config, processes: Processes) -> Record:
    """Joins the other processes, if there are any, and trains."""
    memory.freeze_gc()
    memory.return_large_blocks()
    with contextlib.ExitStack() as together:
        with reported(ValueError, OSError):
            processes = detected(processes.checked())
            config = training.configure(config, make_console(quiet=bool(processes.process_id)))
            local_workers = processes.share_of(config.training.workers)
            if processes.are_several and config.asynchrony.asynchronous:
                raise ValueError("--asynchronous runs in one process; for several machines, use --ray")
            if processes.are_several:
                make_cpu_devices(1)
            else:
                training.make_devices(config, local_workers)
            processes = processes.for_protocol(config.spec.name, config.spec.may_miss_workers)
            shared = _shared_settings(config, processes)
            out = together.enter_context(joined(processes, shared, str(training.directory_of(config))))
            require_devices()
        return _train(config, Path(out))


def _shared_settings(config: Config, processes: Processes) -> dict[str, object]:
    """Returns everything on which the processes of a run must agree."""
    settings = config.settings() | numerics.here()
    del settings["text_file"]  # a path on each machine; its content is compared after loading
    return settings | {
        "backend": config.training.backend,
        "devices_per_worker": config.training.devices_per_worker,
        "versions": versions(),
        "on_lost": processes.on_lost,
        "min_processes": processes.min_processes,
        # These two decide where processes wait for each other.
        "checkpoint_every": config.output.checkpoint_every,
        "profile": config.output.profile is not None,
    }


def _train(config: Config, out: Path) -> Record:
    """Trains into a directory. Of several processes, the first writes the files and prints."""
    console = make_console(quiet=not is_first())
    watch = Stopwatch("reading", seconds_of_process())
    with contextlib.ExitStack() as held:
        with reported(ValueError, OSError):
            started = training.prepare(config, out, console, held, watch.enter)
            hint = resume.hint(out, config)
            interrupts = held.enter_context(Interrupts(console, hint))
            on_a_loss(hint)
        with reported(OSError, DisagreementError, UserCodeError, kept=out):
            record = training.train(*started, console, interrupts, watch.enter)
    training.show_result(config, record, out, console)
    console.print(f"took {watch}", soft_wrap=True)
    return record
