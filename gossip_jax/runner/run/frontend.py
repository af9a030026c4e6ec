"""One run from settings to result, on the terminal: what the command and `runner.train` share."""

import contextlib
import functools
import json
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from rich.console import Console
from rich.filesize import decimal

from gossip_jax.runner.config import Config, Resolved, outer, resolve, values
from gossip_jax.runner.config.validation import check_ranges, require_effect
from gossip_jax.runner.run import advice, estimates, resume
from gossip_jax.runner.run.display import EpochProgress, describe, format_rate, result_grid
from gossip_jax.runner.run.run import Callback, EpochTrainer, OnPhase, Run
from gossip_jax.runner.storage import changes, export, logs
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.provenance import identity
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.recovery.parent_run import with_origin
from gossip_jax.runner.storage.run_directory import RunDirectory, is_first_on_its_disk, require_free
from gossip_jax.runner.tasks.text.corpus import as_text
from gossip_jax.runner.trainer import evaluation
from gossip_jax.runner.trainer.checks.identity import Identity
from gossip_jax.runner.trainer.compilation import ahead
from gossip_jax.runner.trainer.devices import layout
from gossip_jax.runner.trainer.devices.process_group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.profiling import profile
from gossip_jax.runner.trainer.setup import RunSpec, set_up
from gossip_jax.runner.trainer.update import factory_arguments
from gossip_jax.runner.util import cache, children, strict_json
from gossip_jax.runner.util.cli import make_cpu_devices, new_path
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.files import LOCK, lock_directory, make_directory
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts
from gossip_jax.runner.util.messages import log
from gossip_jax.runner.util.text_tables import UNKNOWN, percent

CountWorkers = Callable[[Config], tuple[int, ...]]
"""Returns the number of workers of each process."""

MIN_WORKERS = 2
"""The fewest workers that `--workers auto` chooses. A single worker could not communicate."""


def configure(
    given: Config,
    count_workers: CountWorkers,
    may_use_jax: bool = True,
    divide: CountWorkers | None = None,
) -> Resolved:
    """Returns the settings with which a run trains.

    It counts the workers, merges the settings of a resumed run, creates the CPU devices that they need,
    fills in the defaults, warns of settings without effect, and turns on the compilation cache.

    Args:
      given: the settings as the user gave them.
      count_workers: called for `--workers auto`.
      may_use_jax: False in a process that only supervises, and whose children create the devices.
      divide: divides the workers among the processes, if there may be several.

    Raises:
      ValueError: the settings are invalid, or do not fit the run that they continue.
      OSError: that run cannot be read or copied.
    """
    given = _with_stored_spelling(with_workers(given, count_workers))
    parents = given["init_from"]
    if parents:  # The paths become absolute, since the run may be started again from another directory.
        values.require_types(given.training)
        absolute_paths = [os.path.join(Path.cwd(), parent) if parent else parent for parent in parents]
        given = given.replace(init_from=absolute_paths)
    resumed_path = given.output.resume
    if resumed_path is not None:
        stored = resume.stored_config(resumed_path)
        # Only the settings that the user has named or changed replace the stored ones.
        given = resume.checked(stored, stored.replace(**given.given()))
    if may_use_jax:
        make_devices(given)
    config = resolve(given, may_use_jax)
    if resumed_path is None:
        require_effect(config)
        unused = ", ".join(map(flag, config.without_effect(given)))
        if unused:
            log.warning(f"without an effect in this run: {unused}")
        for warning in config.not_passed(given.given()):
            log.warning(warning)
    logs.require_installed(config.output.log)
    if config.output.cache:
        cache.use()
    config = resume.located(config, given)  # This finds the run that `--if-exists resume` continues.
    if divide is None or resume.has_finished(config):
        return config
    worker_counts = divide(config)
    return resolve(
        config.replace(workers_per_process=worker_counts if len(set(worker_counts)) > 1 else ())
    )


def _with_stored_spelling(given: Config) -> Config:
    """Writes `task_args` and the like as the resumed run has stored them, if their values are equal."""
    arguments = given.select(values.ARGUMENTS)
    if not any(arguments.values()):
        return given
    path = resume.stored_run(given.output)
    if path is None:
        return given
    spelled = values.stored_spelling(arguments, resume.stored_config(path).select(values.ARGUMENTS))
    respelled = {name: value for name, value in spelled.items() if value != arguments[name]}
    return given.replace(**respelled)


def with_workers(given: Config, count_workers: CountWorkers) -> Config:
    """Replaces `--workers auto` by a number, and rounds a new run's default batch size up to suit."""
    if given["workers"] != "auto":
        return given
    settings = auto_workers(given, count_workers)
    batch_size = given.training.batch_size
    is_default = "batch_size" not in given.given() and given.output.resume is None
    if is_default:
        workers = settings["workers"]
        remainder = batch_size % workers
        if remainder:
            rounded_size = batch_size + workers - remainder
            settings["batch_size"] = rounded_size
            log.info(f"with {workers} workers, {flag('batch_size')} is rounded up to {rounded_size}")
    return given.replace(**settings)


def auto_workers(given: Config, count_workers: CountWorkers) -> dict[str, Any]:
    """Returns the settings that `--workers auto` stands for. A run that continues keeps its number."""
    path = resume.stored_run(given.output)
    if path:
        return resume.stored_config(path).select(["workers"])
    if given.asynchrony.ray:
        raise ValueError(
            f"{flag('workers', 'auto')} cannot count the devices of a {flag('ray')} cluster: give a "
            "number"
        )
    counts = given.training.workers_per_process
    if counts:
        return {"workers": max(sum(counts), 1)}
    counts = count_workers(given)
    settings: dict[str, Any] = {"workers": sum(counts)}
    if len(set(counts)) > 1:
        settings["workers_per_process"] = counts
    return settings


def make_devices(config: Config) -> None:
    """On CPU, creates the devices of a single process if the settings need them.

    Call it before `resolve`, which imports a user's task: its code may use JAX, which fixes the
    number of devices.
    """
    check_ranges(config)
    settings = config.training
    if config.asynchrony.ray is not None:
        jax.config.update("jax_platforms", "cpu")  # this machine's accelerators are for the workers
        return
    if settings.backend in ("pmap", "shard_map") or settings.devices_per_worker > 1:
        make_cpu_devices(settings.workers * settings.devices_per_worker)
    elif config.asynchrony.asynchronous and settings.backend == "auto":
        make_cpu_devices(settings.workers)


def workers_for(platform: str | None, num_devices: int, devices_per_worker: int) -> int:
    """Returns the number that `--workers auto` stands for in a single process."""
    # Sharded workers cannot share devices, and more devices can be created only on a CPU.
    fewest = MIN_WORKERS if devices_per_worker == 1 or platform == "cpu" else 1
    return max(num_devices // devices_per_worker, fewest)


def directory_of(config: Resolved) -> Path:
    """Returns the run directory: the one given, or a new name below `runs/`."""
    name = re.sub(r"[^\w.-]+", "_", Path(config.task.name).name)
    return config.output.resume or config.output.out or new_path(f"{name}-{config.spec.name}")


def prepare(
    config: Resolved,
    out: Path,
    console: Console,
    held: contextlib.ExitStack,
    on_phase: OnPhase = lambda phase: None,
    processes: ProcessGroup = SINGLE_PROCESS,
    flags: str = "",
) -> Run:
    """Loads the data, locks the run directory until `held` is closed, and starts or restores the run.

    Of the processes that share a directory, the first writes its files, and only its console prints.
    `flags` are appended to each command that is suggested for resuming.

    Raises:
      ValueError: the settings do not fit the data, the devices or the directory.
      OSError: a file cannot be read or written.
    """
    # After a failure, the processes start again here. The run is then not new if one of them holds a
    # snapshot of its state in memory, or if training had begun and the directory has the run's files.
    # So if all processes that trained are lost, those that joined since resume from the checkpoint.
    has_files = processes.has_trained and RunDirectory(out).has_config
    is_new = config.output.resume is None and not processes.has_snapshots and not has_files
    if is_new:
        require_free(out)
    elif config.output.resume is not None:
        resume.require_writable(out)
    if config.output.profile is not None:  # A bad path must fail before the run has files.
        make_directory(config.output.profile, flag("profile"))
    if config.output.export is not None:
        export.require_free(config)
    lines = list(describe(config))
    # The last line is about the protocol. It is shown later if its defaults depend on the run's length.
    needs_length = bool(outer.open_defaults(config))
    if needs_length:
        lines.pop()
    for line in lines:
        log.info(line)
    log.info(f"reading {config.task.name}")
    dataset = config.load()
    on_phase("compiling")
    # This folder holds the checkpoint of --init-from. Its name begins like the lock's, so that the run
    # directory still counts as empty.
    parent_folder = out.absolute() / f"{LOCK}.source-{processes.ids[processes.rank]}"
    held.callback(shutil.rmtree, parent_folder, ignore_errors=True)
    branched = with_origin(config, dataset, processes, _stored_settings(out, processes), parent_folder)
    setup = set_up(branched, dataset, processes=processes)
    require_same_data(setup)
    if needs_length:
        log.info(list(describe(setup.config))[-1])
    directory = RunDirectory(out, writes=is_first_on_its_disk(out, processes))
    if directory.writes and not processes.is_first:
        console.quiet = False
    if config.asynchrony.ray is None:
        log.info(layout.describe(setup.engine.program.placement, processes))
    for line in factory_arguments.describe(setup.config):
        log.info(line)
    with ahead.compiling(setup):
        argument_warnings = factory_arguments.warnings(setup.config) if is_new else ()
        for warning in (*argument_warnings, *advice.warnings(setup)):
            log.warning(warning)
        # The previous first process may still hold the lock: it may be about to exit, or hang forever.
        if directory.writes:
            is_locked = held.enter_context(lock_directory(out, processes.lock_timeout))
            if not is_locked:
                log.warning(f"a process that was lost still holds {out}")
        if is_new:
            directory.make()
        return Run.open(setup, directory, flags)


def _stored_settings(out: Path, processes: ProcessGroup) -> dict[str, Any] | None:
    """Returns the stored settings of the run, if this process has a snapshot or a directory of it."""
    if processes.snapshots and processes.snapshots.position is not None:
        return processes.snapshots.metadata()["notes"]["settings"]
    return RunDirectory(out).read_config().settings() if RunDirectory(out).has_config else None


def require_same_data(setup: RunSpec) -> None:
    """Raises ValueError if this process read other data than the first. Streams may differ."""
    # `about` describes the data in JSON values, and its `identity` is the checksum, if it has one.
    if not setup.about or setup.batches.is_streamed:
        return
    local_description = strict_json.dumps(setup.about)
    first_description = setup.engine.processes.broadcast(local_description, "the same data")
    if identity(json.loads(first_description)) != identity(setup.about):
        raise ValueError(
            f"the first process has read {first_description}, and this one {local_description}: "
            "give all the same data"
        )


def train(
    run: Run,
    console: Console,
    interrupts: Interrupts | None = None,
    on_phase: OnPhase = lambda phase: None,
    flags: str = "",
    callback: Callback | None = None,
    train_epochs: EpochTrainer | None = None,
) -> Record:
    """Trains a run that has a directory, and prints estimates, notes and how to resume it.

    `flags` are appended to each command that is suggested for resuming.

    Raises:
      Interrupted: a signal arrived; the run has been saved.
      Diverged: a worker became NaN or infinite, and --on-nan is stop.
      OSError: a file cannot be written.
    """
    assert run.directory is not None
    setup = run.group.only
    config = setup.config
    out = run.directory.path
    hint = resume.hint(out, config, flags)
    if config.output.profile is not None and not setup.engine.processes.has_restarted:
        if setup.engine.are_all_there:
            profile(setup, config.output.profile)
        else:
            log.info(f"there is no {flag('profile')}, since processes are missing")
    is_remote = setup.engine.processes.spans_hosts or config.asynchrony.ray is not None
    is_estimate_due = setup.engine.is_large or is_remote or setup.batches.is_streamed

    def enter(phase: str) -> None:
        nonlocal is_estimate_due
        if is_estimate_due and phase == "training":  # the program has just been compiled
            is_estimate_due = False
            log.info(estimates.describe(setup))
        on_phase(phase)

    display = EpochProgress(console, config.spec.name, setup.engine, run.step)
    try:
        records = run.train(display, interrupts, enter, callback=callback, train_epochs=train_epochs)
    except Diverged as diverged:
        can_isolate = (
            config.spec.tolerates_dropout
            and config.faults.on_nan == "stop"
            and not config.asynchrony.asynchronous
        )
        remedy = resume.hint(out, config, flags, on_nan="isolate" if can_isolate else "continue")
        raise Diverged(f"{diverged}; {remedy}") from None
    except DoesNotFitError:
        if config.output.resume is None and not run.step:  # The advised command needs --out empty.
            run.directory.clear()
        raise
    except OSError as error:
        raise OSError(f"{error}; {hint}") from error
    if not records:
        raise Interrupted(run.saver.signal, hint)
    (progress,) = run.progress
    for worker, step in progress.isolated.items():
        fate = "isolated" if worker in setup.engine.workers else "lost"
        log.info(f"worker {worker} is {fate} since step {step}")
    shares = progress.shares
    if shares and len(shares.history) > 1:  # Shares that never changed were described at the start.
        warning = advice.unequal_data(setup, shares, run.step)
        if warning:
            log.warning(warning)
    if setup.has_own_data:
        log.info("each worker is scored on its own process's data, and the mean replica on that of all")
    text = evaluation.sample(setup, progress)
    if text is not None:
        log.info(f"the mean replica writes:\n{as_text(text)}")
    setup.engine.processes.barrier("the result")  # Until here, a signal ends no process.
    return records[0]


def finished(config: Resolved, console: Console, may_use_jax: bool = True) -> Record | None:
    """Shows and returns the record of a finished run that `--if-exists resume` has found, if any.

    Raises:
      ValueError: its code or data have changed since, or its record is damaged.
      OSError: a file cannot be read.
    """
    if not resume.has_finished(config):
        return None
    directory = RunDirectory(directory_of(config))
    compare = functools.partial(_compare_finished, config, directory)
    differences = compare() if may_use_jax else children.ask(compare, "the run's code", on_cpu=True)
    if differences:
        log.warning(f"{differences}; the stored result is used")
    record = directory.read_result()
    log.info(f"the run in {directory.path} has finished already")
    show_result(config, record, directory.path, console)
    return record


def _compare_finished(config: Resolved, directory: RunDirectory) -> Changes:
    """Returns and records the changes to a finished run's code and data.

    Raises:
      ValueError: there are changes, and --accept-changes is not given.
    """
    record = directory.read_result()
    try:
        dataset = changes.load(config)
        if dataset is None:  # It is a published dataset, which is not downloaded only to compare it.
            return Changes()
        current = Identity(config, dataset, functools.cache(config.task.frozen))
        differences = _changes_since(record, current, config["workers"])
    except (ValueError, OSError) as error:
        current = None
        differences = changes.unreadable(error)
    if differences and not config.output.accept_changes:
        remedy = f"name another {flag('out')}"
        raise ValueError(differences.refusal(f"the run in {directory.path}", remedy))
    if differences and current:
        directory.write_result(changes.accepted_later(record, differences, current))
    return differences


def _changes_since(record: Record, current: Identity, num_workers: int) -> Changes:
    """Returns how the current code and data differ from those of a record."""
    # The provenance has an entry for each start. "by_worker" has a checksum of each worker's stream.
    if "by_worker" not in record.provenance[-1].get("data", {}):
        return changes.since(record.provenance, current, range(num_workers)) or Changes()
    # With several streaming processes, this machine may have had the data of only some workers.
    # So nothing has changed if any worker matches.
    worker_changes: list[Changes] = []
    for worker in range(num_workers):
        differences = changes.since(record.provenance, current, [worker])
        if not differences:
            return Changes()
        worker_changes.append(differences)
    return worker_changes[0]


def show_result(config: Resolved, record: Record, out: Path, console: Console) -> None:
    """Prints the table of a finished run."""
    result = record.result
    metric = config.task.metric
    # A route makes all its workers send, so a run may send more bytes than its contacts need.
    needed_bytes = result.bytes_needed_per_worker
    sends_more = needed_bytes is not None and needed_bytes < result.bytes_sent_per_worker
    # Workers on one device send nothing, so the bytes that their contacts need come first.
    shows_needed = sends_more and len(record.provenance[-1]["devices"]) == 1
    grid = result_grid({config.spec.name: result}, metric, record.gone, shows_needed)
    console.print(grid.rich(console.width))
    initial_score = result.scores.get(f"aggregate_initial_{metric.name}")
    if initial_score is not None:
        final_score = result.scores[f"aggregate_{metric.name}"]
        log.info(
            f"held-out {metric.label}: {metric.on_terminal(initial_score)} before, "
            f"{metric.on_terminal(final_score)} after"
        )
        if metric.has_perplexity:
            with np.errstate(over="ignore"):
                log.info(
                    f"held-out perplexity: {np.exp(initial_score):.2f} before, "
                    f"{np.exp(final_score):.2f} after"
                )
    if shows_needed:
        log.info(
            "on separate devices, idle workers would send too: "
            f"{decimal(round(result.bytes_sent_per_worker))} from each worker, "
            f"{percent(result.share_of_all_reduce_bytes)} of All-reduce's bytes"
        )
    elif sends_more:
        log.info(
            f"of those bytes, the protocol's contacts need {decimal(round(needed_bytes or 0))}, "
            f"{percent(result.needed_share_of_all_reduce_bytes or 0)} of All-reduce's"
        )
    other_bytes = result.other_bytes_sent_per_worker
    if other_bytes is not None:
        # An unknown count is NaN, which fails the comparison with 0.
        sizes = result.bytes_sent_per_worker, other_bytes, result.bytes_sent_per_worker + other_bytes
        protocol_text, other_text, total_text = (
            decimal(round(size)) if size >= 0 else UNKNOWN for size in sizes
        )
        log.info(
            f"sent by each worker: {protocol_text} by the protocol and {other_text} beside it, "
            f"{total_text} in all"
        )
    if record.diverged:
        log.info("training diverged: a replica holds NaN or infinity, so the scores mean nothing")
    steps = "1 step" if result.updates == 1 else f"{result.updates} steps"
    log.info(f"{steps}, {format_rate(result.updates_per_second)} a second; see {out}")
