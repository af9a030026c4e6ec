"""One run from settings to result: connects the trainer to its directory, recovery and the terminal."""

import contextlib
import json
import math
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console

from gossip_jax.runner import resume
from gossip_jax.runner.asynchronous import driver, pool
from gossip_jax.runner.config import Config
from gossip_jax.runner.config.validation import check_ranges
from gossip_jax.runner.elastic.group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.recovery.lost_process import restore_snapshot, save_snapshot
from gossip_jax.runner.recovery.nonfinite import Diverged, NanRecovery
from gossip_jax.runner.storage import journal as journals
from gossip_jax.runner.storage import logs
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.provenance import identity
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.run_directory import RunDirectory, require_free
from gossip_jax.runner.storage.saver import Saver
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.text.corpus import as_text
from gossip_jax.runner.trainer import advice, estimates, evaluation, loop, run
from gossip_jax.runner.trainer.loop import Epoch
from gossip_jax.runner.trainer.profiling import profile
from gossip_jax.runner.trainer.progress import EpochProgress, format_rate, result_grid
from gossip_jax.runner.trainer.run import Progress, Setup
from gossip_jax.runner.util import cache, strict_json
from gossip_jax.runner.util.cli import flag, make_cpu_devices, new_path
from gossip_jax.runner.util.files import lock_directory, make_directory
from gossip_jax.runner.util.interrupts import Interrupts

OnPhase = Callable[[str], object]
"""Called with the name of each phase: "compiling", "training", "scoring", "saving"."""


def configure(given: Config, console: Console) -> Config:
    """Validates the settings, warns of those without effect, and turns on the cache."""
    config = given.checked()
    if config.output.resume is None:
        config.require_effect()
        if unused := ", ".join(map(flag, config.without_effect(given))):
            console.print(f"warning: without an effect in this run: {unused}", soft_wrap=True)
    logs.require_installed(config.output.log)
    if config.output.cache:
        cache.use()
    return config


def make_devices(config: Config) -> None:
    """On CPU, creates the devices of a single process if the settings need them.

    Call it before `configure`, which imports a user's task: its code may use JAX, which fixes the
    number of devices.
    """
    check_ranges(config)
    settings = config.training
    if config.asynchrony.ray is not None:
        return
    if settings.backend in ("pmap", "shard_map") or settings.devices_per_worker > 1:
        make_cpu_devices(settings.workers * settings.devices_per_worker)
    elif config.asynchrony.asynchronous and settings.backend == "auto":
        make_cpu_devices(settings.workers)


def connect(config: Config) -> None:
    """Connects this process to the cluster of `--ray`, if there is one."""
    if config.asynchrony.ray is not None:
        pool.connect(config)


def directory_of(config: Config) -> Path:
    """Returns the run directory: the one given, or a new name below `runs/`."""
    name = re.sub(r"[^\w.-]+", "_", Path(config.task.name).name)
    return config.output.resume or config.output.out or new_path(f"{name}-{config.spec.name}")


def prepare(
    config: Config,
    out: Path,
    console: Console,
    held: contextlib.ExitStack,
    on_phase: OnPhase = lambda phase: None,
    group: ProcessGroup = SINGLE_PROCESS,
) -> tuple[Journal, Progress, RunDirectory]:
    """Loads the data, locks the run directory for as long as `held`, and starts or restores the run.

    Raises:
      ValueError: the settings do not fit the data, the devices or the directory.
      OSError: a file cannot be read or written.
    """
    # If all processes that trained are lost, those that joined since resume from their checkpoint.
    has_files = group.has_trained and RunDirectory(out).has_config
    is_new = config.output.resume is None and group.recovery is None and not has_files
    if is_new and group.is_first:
        require_free(out)
    if config.output.profile is not None:  # before the run has files
        make_directory(config.output.profile, "--profile")
    console.print(f"reading {config.task.name}", soft_wrap=True)
    dataset = config.load()
    on_phase("compiling")
    setup = run.set_up(config, dataset, group=group)
    del dataset  # the workers hold their shards now
    require_same_data(setup)
    for warning in advice.warnings(setup):
        console.print(f"warning: {warning}", soft_wrap=True)
    # The previous first process may be about to exit, or hang for good.
    if group.is_first and not held.enter_context(lock_directory(out, patience=group.lock_timeout)):
        console.print(f"warning: a process that was lost still holds {out}", soft_wrap=True)
    directory = RunDirectory(out, writes=group.is_first)
    if is_new:
        directory.make()
    return *begin(setup, directory, console), directory


def write_profile(setup: Setup, console: Console) -> None:
    """Writes the trace of `--profile`, if it was asked for, at the first start of the trainer."""
    if setup.config.output.profile is None or setup.group.has_restarted:
        return
    if setup.are_all_there:
        profile(setup, setup.config.output.profile)
    else:
        console.print("there is no --profile, since processes are missing")


def require_same_data(setup: Setup) -> None:
    """Raises ValueError if this process read other data than the first. Streams may differ."""
    if not setup.about or setup.is_streamed:
        return
    here = strict_json.dumps(setup.about)
    there = setup.group.broadcast(here, "the same data")
    if identity(json.loads(there)) != identity(setup.about):
        raise ValueError(
            f"the first process has read {there}, and this one {here}: give all the same data"
        )


def begin(setup: Setup, directory: RunDirectory, console: Console) -> tuple[Journal, Progress]:
    """Restores a run from its processes' snapshots or its last checkpoint, or starts it.

    Raises:
      ValueError: a checkpoint has other settings, is from a longer run, or is missing.
      OSError: a file cannot be read or written.
    """
    is_new, epochs = not directory.has_config, setup.config.training.epochs
    journal = Journal(setup, directory.checkpoints, keeps_best=True)
    if setup.group.recovery is not None:
        progress = restore_snapshot(journal)
        if progress.epoch:  # a replay cannot go back past the loss of a process
            journal.start_save(progress)
    else:
        (progress,) = journals.restore_latest(
            [journal], lambda text: console.print(text, soft_wrap=True)
        )
    if len({*setup.group.all_gather(progress.epoch, "the first epoch")}) > 1:
        raise ValueError(
            f"the processes see different checkpoints in {directory.path}: it must be the same "
            f"directory, on a file system that they share"
        )
    if progress.epoch > epochs:
        raise ValueError(
            f"the run in {directory.path} has reached epoch {progress.epoch}: --epochs must be that or "
            f"more; got {epochs}"
        )
    # Before any file exists, which a restarted trainer would take for another run's.
    save_snapshot(journal, progress)
    if is_new:
        directory.rewrite(journal)
        if setup.label_counts is not None and setup.config.data.shards != "iid":
            directory.draw_shards(setup.label_counts)
    else:
        directory.require_checkpoints()
        if not progress.epoch and setup.group.recovery is None:
            console.print("there is no checkpoint to resume from: the run begins again at epoch 0")
    return journal, progress


def train(
    journal: Journal,
    progress: Progress,
    directory: RunDirectory,
    console: Console,
    interrupts: Interrupts | None = None,
    on_phase: OnPhase = lambda phase: None,
) -> Record:
    """Trains to the end, showing progress and writing the run's files.

    Raises:
      Interrupted: a signal arrived; the run has been saved.
      Diverged: a worker became NaN or infinite, and --on-nan is stop.
      OSError: a file cannot be written.
    """
    setup, config = journal.setup, journal.setup.config
    hint = resume.hint(directory.path, config)
    write_profile(setup, console)
    is_estimate_due = setup.is_streamed
    saver = Saver([journal], interrupts=interrupts, on_saved=lambda: directory.rewrite(journal))

    def say(text: str) -> None:
        console.print(text, soft_wrap=True)

    def append_metrics(after: Sequence[Epoch]) -> None:
        if setup.group.recovery is not None and not journal.checkpoints.is_writing:
            journal.checkpoints.finish()  # the one that `begin` started
            directory.rewrite(journal)
        if after[0].metrics is not None:
            directory.append_metrics(after[0].metrics)

    def snapshot(after: Sequence[Epoch]) -> None:
        save_snapshot(journal, after[0].progress)

    with (
        logs.make_log(config.output.log, journal, progress, directory.path, say) as log,
        saver,
        EpochProgress(console, config.spec.name, setup, progress.epoch) as shown,
    ):

        def show(phase: str) -> None:
            nonlocal is_estimate_due
            if is_estimate_due and phase == "training":  # the program has just been compiled
                is_estimate_due = False
                say(estimates.describe(setup))
            on_phase(phase)
            shown.enter(phase)

        observers = (
            append_metrics,
            log,
            saver,
            snapshot,
            shown.update,
            lambda _: saver.stop_if_interrupted(hint),
        )
        try:
            if config.asynchrony.asynchronous:
                progress = driver.train(journal, progress, directory.path, observers, say, show)
            else:
                (progress,) = loop.train(
                    [setup], [progress], observers, NanRecovery([journal], say), show
                )
            show("scoring")
            record = journal.record(progress)
            log.end(record.result)
            show("saving")
            saver.finish()
            setup.group.barrier("the last checkpoint")
        except Diverged as diverged:
            can_isolate = config.spec.tolerates_dropout and config.faults.on_nan == "stop"
            can_isolate &= not config.asynchrony.asynchronous
            remedy = resume.hint(
                directory.path, config, on_nan="isolate" if can_isolate else "continue"
            )
            raise Diverged(f"{diverged}; {remedy}") from None
        except OSError as error:
            raise OSError(f"{error}; {hint}") from error
    for worker, step in progress.isolated.items():
        say(f"worker {worker} is {'isolated' if worker in setup.workers else 'lost'} since step {step}")
    directory.rewrite(journal)
    directory.write_result(record)
    if (text := evaluation.sample(setup, progress)) is not None:
        say(f"the mean replica writes:\n{as_text(text)}")
    setup.group.barrier("the result")  # until then, a signal ends no process
    return record


def show_result(config: Config, record: Record, out: Path, console: Console) -> None:
    """Prints the table of a finished run."""
    result = record.result
    grid = result_grid({config.spec.name: result}, config.task.metric, record.gone)
    console.print(grid.rich(console.width))
    _show_improvement(config.task.metric, result.scores, console)
    if not math.isfinite(result.consensus_distance):
        console.print("training diverged: a replica holds NaN or infinity")
    console.print(
        f"{result.updates} steps, {format_rate(result.updates_per_second)} a second; see {out}",
        soft_wrap=True,
    )


def _show_improvement(metric: Metric, scores: dict[str, Any], console: Console) -> None:
    """Compares the mean replica with the initial model, if that was evaluated."""
    if (before := scores.get(f"aggregate_initial_{metric.name}")) is None:
        return
    after = scores[f"aggregate_{metric.name}"]
    lines = [(metric.label, metric.on_terminal(before), metric.on_terminal(after))]
    if metric.has_perplexity:
        with np.errstate(over="ignore"):
            lines.append(("perplexity", f"{np.exp(before):.2f}", f"{np.exp(after):.2f}"))
    for label, first, last in lines:
        console.print(f"held-out {label}: {first} before, {last} after", soft_wrap=True)
