"""Trains a model on several workers with one protocol: `gossip-jax train --help`."""

import contextlib
import dataclasses
import json
import math
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

import tyro
from rich.console import Console

from gossip_jax.runner.config import Config, names_of, names_that_may_change
from gossip_jax.runner.elastic.processes import (
    DisagreementError,
    Processes,
    detected,
    from_first,
    handover,
    has_begun,
    has_gone_on,
    in_memory,
    is_first,
    joined,
    most,
    on_a_loss,
    require_one_cpu_device,
    wait_for_all,
    workers_there,
)
from gossip_jax.runner.recovery.lost_process import note, take_up
from gossip_jax.runner.recovery.nonfinite import Diverged, Treatment
from gossip_jax.runner.storage import journal, logs
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.provenance import identity, versions
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.run_directory import RunDirectory, require_free
from gossip_jax.runner.storage.saving import Saving
from gossip_jax.runner.tasks.text.corpus import as_text
from gossip_jax.runner.trainer import loop, run
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.trainer.profiling import profile
from gossip_jax.runner.trainer.progress import EpochProgress, result_grid
from gossip_jax.runner.trainer.run import Progress
from gossip_jax.runner.util import cache, memory, numerics, strict_json
from gossip_jax.runner.util.cli import (
    flag,
    make_console,
    make_cpu_devices,
    new_path,
    reported,
    require_devices,
)
from gossip_jax.runner.util.files import make_directory, only_one_process
from gossip_jax.runner.util.interrupts import Interrupts
from gossip_jax.runner.util.stopwatch import Stopwatch, seconds_of_process

_PROGRAM = "gossip-jax train"


@dataclasses.dataclass(frozen=True)
class Options:
    """Train a model on several workers, with one of the protocols.

    The defaults are the thesis's settings for MNIST (arXiv:1812.02407), but for its 100 epochs, on a
    dataset that needs no download.
    """

    run: Annotated[tyro.conf.OmitArgPrefixes[Config], tyro.conf.arg(name="")]
    processes: tyro.conf.OmitArgPrefixes[Processes]


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line.

    It exits with 2 on bad input, with 1 where a worker turned NaN, with 130 or 143 on an interrupt, and
    with `keeper.PEER_LOST` where this is one of several processes and another is lost.
    """
    make_console()  # messages may hold any path
    options = tyro.cli(Options, prog=_PROGRAM, args=arguments)
    memory.spare_imported()
    memory.return_large_blocks()
    with contextlib.ExitStack() as together:
        with reported(ValueError, OSError):
            config, processes = options.run, options.processes.checked()
            if config.output.resume is not None:
                config = resumed(config, arguments)
            given, config = config, config.checked()
            processes = detected(processes)
            if config.output.resume is None:
                config.require_effect()
                unused = ", ".join(map(flag, config.without_effect(given)))
                if unused and not processes.process_id:
                    print(f"warning: without an effect in this run: {unused}", flush=True)
            logs.require_installed(config.output.log)
            if config.output.cache:
                cache.use()
            share = processes.share_of(config.training.workers)
            if config.training.backend in ("pmap", "shard_map") or processes.are_several:
                make_cpu_devices(1 if processes.are_several else share)
            alike = config.settings() | numerics.here() | {"backend": config.training.backend}
            processes = processes.for_protocol(
                config.communication.protocol, config.spec.may_miss_workers
            )
            alike |= {"versions": versions(), "on_lost": processes.on_lost}
            alike |= {"min_processes": processes.min_processes}
            # Where these say so, processes wait for each other.
            alike |= {"checkpoint_every": config.output.checkpoint_every}
            alike |= {"profile": config.output.profile is not None}
            out = (
                config.output.resume
                or config.output.out
                or new_path(f"{config.data.dataset}-{config.communication.protocol}")
            )
            out = Path(together.enter_context(joined(processes, alike, str(out))))
            require_devices()
        run_and_show(config, out)


def run_and_show(config: Config, out: Path) -> None:
    """The whole run, into a directory. Of several processes, the first writes its files and prints."""
    console = make_console(quiet=not is_first())
    watch = Stopwatch("reading", seconds_of_process())
    with contextlib.ExitStack() as held:
        with reported(ValueError, OSError):
            require_one_cpu_device()
            # Where all that have trained are lost, who came since goes on from their checkpoint.
            has_files = has_begun() and RunDirectory(out).has_config
            is_new = config.output.resume is None and in_memory() is None and not has_files
            if is_new and is_first():
                require_free(out)
            if config.output.profile is not None:  # before there are files of the run
                make_directory(config.output.profile, "--profile")
            console.print(f"reading {config.data.dataset}")
            dataset = config.load()
            watch.enter("compiling")
            setup = run.set_up(config, dataset, workers=workers_there(config.training.workers))
            del dataset  # the workers have theirs by now
            require_same_data(setup)
            if warning := run.warning(setup):
                console.print(f"warning: {warning}", soft_wrap=True)
            # That of the first process before may be about to end, or hang for good.
            if is_first() and not held.enter_context(only_one_process(out, patience=handover())):
                console.print(f"warning: a process that was lost still holds {out}", soft_wrap=True)
            directory = RunDirectory(out, writes=is_first())
            if is_new:
                directory.make()
            course, progress = begin(setup, directory, console)
            go_on = how_to_go_on(out, config)
            interrupts = held.enter_context(Interrupts(console, go_on))
            on_a_loss(go_on)
            if config.output.profile is not None and not has_gone_on():
                if setup.are_all_there:
                    profile(setup, config.output.profile)
                else:
                    console.print("there is no --profile, since processes are missing")
        with reported(OSError, DisagreementError, kept=out):
            record = train(course, progress, directory, console, interrupts, watch.enter)
    result = record.result
    grid = result_grid({config.communication.protocol: result}, config.task.metric, record.gone)
    console.print(grid.rich(console.width))
    if not math.isfinite(result.consensus_distance):
        console.print("training diverged: a replica holds NaN or infinity")
    console.print(
        f"{result.updates} updates, {result.updates_per_second:.1f} a second; see {out}", soft_wrap=True
    )
    console.print(f"took {watch}", soft_wrap=True)


def require_same_data(setup: run.Setup) -> None:
    """Raises ValueError where this process has read other data than the first one."""
    here = strict_json.dumps(setup.about)
    there = from_first(here, "the same data") if setup.about else here
    if identity(json.loads(there)) != identity(setup.about):
        raise ValueError(
            f"the first process has read {there}, and this one {here}: give all the same data"
        )


def how_to_go_on(out: Path, config: Config, **changed: Any) -> str:
    """The command by which a run that was stopped goes on: with what its files do not say yet, and with
    settings that are to be changed.
    """
    directory, command = RunDirectory(out), [_PROGRAM, "--resume", shlex.quote(str(out))]
    before = directory.read_config() if directory.has_config else config
    for name in names_that_may_change():
        now = changed.get(name, config[name])
        if name in {*names_of("result"), "data_dir"} and now != before[name]:
            command += [flag(name), shlex.quote(str(now))]
    return f"to go on: {' '.join(command)}"


def resumed(given: Config, arguments: Sequence[str] | None) -> Config:
    """The settings of the run that goes on, with those of `given` that may differ.

    Raises:
      ValueError: there is no run, it has finished, or another setting was given; it names it.
    """
    assert given.output.resume is not None
    directory = RunDirectory(given.output.resume)
    before = dataclasses.replace(directory.read_config(), resume=given.output.resume)
    # Parsed once more, so that what was not given is as in the run.
    config = tyro.cli(Options, prog=_PROGRAM, args=arguments, default=Options(before, Processes())).run
    how_often = {"checkpoint_every", "checkpoint_seconds"}
    changed = {name for name in how_often if config[name] != before[name]}
    if len(changed) == 1:  # it takes the place of the other
        config = dataclasses.replace(config, **dict.fromkeys(how_often - changed))
    may_change = names_that_may_change()
    for name in sorted({*names_of("result"), "out"} - {*may_change}):
        if config[name] != before[name]:
            raise ValueError(
                f"{flag(name)} is {config[name]}, but {before[name]} in the run in "
                f"{given.output.resume}, and --resume cannot change it: leave it out. It can change "
                f"{', '.join(map(flag, sorted(may_change)))}"
            )
    # The learning rate of a cosine falls over all epochs.
    is_fixed, was = (
        config.optimization.schedule == "cosine",
        f"but {before.training.epochs} in the run in {given.output.resume}",
    )
    if is_fixed and config.training.epochs != before.training.epochs:
        raise ValueError(
            f"--epochs is {config.training.epochs}, {was}: with --schedule cosine it cannot be changed; leave "
            f"it out"
        )
    if config.training.epochs < before.training.epochs:
        raise ValueError(f"--epochs is {config.training.epochs}, {was}: it can only be made longer")
    if directory.has_result and config.training.epochs == before.training.epochs:
        how = f"give it more --epochs than {before.training.epochs} to continue it"
        raise ValueError(
            f"the run in {given.output.resume} has finished; "
            f"{'with --schedule cosine, it cannot be made longer' if is_fixed else how}"
        )
    return config


def begin(setup: run.Setup, directory: RunDirectory, console: Console) -> tuple[Journal, Progress]:
    """A run from what its processes have in memory, from its last checkpoint, or from the start.

    Raises:
      ValueError: a checkpoint is of other settings, is of a longer run, or has gone.
      OSError: a file cannot be read, or not be written.
    """
    is_new = not directory.has_config
    course = Journal(setup, directory.checkpoints, keeps_best=True)
    held = in_memory()
    if held is not None:
        progress = take_up(course, held)
        if progress.epoch:  # no replay goes back behind a loss
            course.begin_to_save(progress)
    else:
        (progress,) = journal.begin([course], lambda text: console.print(text, soft_wrap=True))
    epochs = [most(number, "the first epoch") for number in (progress.epoch, -progress.epoch)]
    if epochs[0] != -epochs[1]:
        raise ValueError(
            f"the processes see other checkpoints in {directory.path}: it must be the same directory, "
            f"on a file system that they share"
        )
    if progress.epoch > setup.config.training.epochs:
        raise ValueError(
            f"the run in {directory.path} has come to epoch {progress.epoch}: --epochs must be that or "
            f"more; got {setup.config.training.epochs}"
        )
    note(course, progress)  # before a file tells of the run: who begins anew would take it for another
    if is_new:
        directory.catch_up(course)
        if setup.label_counts is not None and setup.config.data.shards != "iid":
            directory.draw_shards(setup.label_counts)
    else:
        directory.require_checkpoints()
        if not progress.epoch and held is None:
            console.print("there is no checkpoint to go on from: the run begins again at epoch 0")
    return course, progress


def train(
    course: Journal,
    progress: Progress,
    directory: RunDirectory,
    console: Console,
    interrupts: Interrupts | None = None,
    enter: Callable[[str], object] = lambda phase: None,
) -> Record:
    """Trains to the last epoch, with progress shown and the run's files written.

    `enter` is told of each phase, as by `loop.train`.

    Raises:
      Interrupted: a signal came; the run has been saved.
      Diverged: a worker turned NaN or infinite, and --on-nan is stop.
      OSError: a file cannot be written.
    """
    setup, config = course.setup, course.setup.config
    go_on = how_to_go_on(directory.path, config)
    saving = Saving([course], interrupts=interrupts, then=lambda: directory.catch_up(course))

    def say(text: str) -> None:
        console.print(text, soft_wrap=True)

    def append(after: Sequence[Epoch]) -> None:
        if in_memory() is not None and not course.checkpoints.is_writing:
            course.checkpoints.finish()  # that which `begin` had begun
            directory.catch_up(course)
        if after[0].metrics is not None:
            directory.append_metrics(after[0].metrics)

    def remember(after: Sequence[Epoch]) -> None:
        note(course, after[0].progress)

    with (
        logs.of_run(config.output.log, course, progress, directory.path, say) as log,
        saving,
        EpochProgress(console, config.communication.protocol, setup, progress.epoch) as shown,
    ):

        def show(phase: str) -> None:
            enter(phase)
            shown.enter(phase)

        try:
            (progress,) = loop.train(
                [setup],
                [progress],
                (append, log, saving, remember, shown.update, lambda _: saving.stop(go_on)),
                Treatment([course], say),
                show,
            )
            enter("scoring")
            record = course.record(progress)
            log.end(record.result)
            enter("saving")
            saving.finish()
            wait_for_all("the last checkpoint")
        except Diverged as diverged:
            can_isolate = setup.config.spec.may_miss_workers and setup.config.faults.on_nan == "stop"
            other = "isolate" if can_isolate else "continue"
            with_help = how_to_go_on(directory.path, config, on_nan=other)
            raise Diverged(f"{diverged}; {with_help}") from None
        except OSError as error:
            raise OSError(f"{error}; {go_on}") from error
    for worker, update in progress.isolated.items():
        how = "isolated" if worker in setup.workers else "lost"
        say(f"worker {worker} is {how} since update {update}")
    if (written := run.sample(setup, progress)) is not None:
        say(f"the mean replica writes:\n{as_text(written)}")
    directory.catch_up(course)
    directory.write_result(record)
    wait_for_all("the result")  # until then, a signal ends nobody
    return record
