"""One run from settings to result, on the terminal: what the command and `runner.train` share."""

import contextlib
import functools
import json
import math
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from rich.console import Console
from rich.filesize import decimal

from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.groups import AsynchronousConfig
from gossip_jax.runner.config.validation import check_ranges, require_effect
from gossip_jax.runner.run import resume
from gossip_jax.runner.run.console import advice, estimates
from gossip_jax.runner.run.console.display import EpochProgress, format_rate, result_grid
from gossip_jax.runner.run.run import OnPhase, Run
from gossip_jax.runner.storage import changes, export, logs
from gossip_jax.runner.storage.changes import Changes
from gossip_jax.runner.storage.provenance import identity
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.recovery.nonfinite import Diverged
from gossip_jax.runner.storage.run_directory import RunDirectory, is_first_on_its_disk, require_free
from gossip_jax.runner.tasks.loading import in_child
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.text.corpus import as_text
from gossip_jax.runner.trainer import arguments, evaluation, layout
from gossip_jax.runner.trainer.group import SINGLE_PROCESS, ProcessGroup
from gossip_jax.runner.trainer.identity import Identity
from gossip_jax.runner.trainer.profiling import profile
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.trainer.setup import Setup, set_up
from gossip_jax.runner.trainer.state import Epoch
from gossip_jax.runner.util import cache, strict_json
from gossip_jax.runner.util.cli import DoesNotFitError, make_cpu_devices, new_path
from gossip_jax.runner.util.files import lock_directory, make_directory
from gossip_jax.runner.util.grids import UNKNOWN, percent
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts
from gossip_jax.runner.util.spelling import flag
from gossip_jax.runner.util.streams import Say

Callback = Callable[[EpochMetrics], object]

MIN_WORKERS = 2
"""Of `--workers auto`. A single one would have nobody to communicate with."""


def configure(given: Config, console: Console, may_use_jax: bool = True) -> Resolved:
    """Validates the settings, warns of those without effect, turns on the cache, and finds the run."""
    config = resolve(given, may_use_jax)
    if config.output.resume is None:
        require_effect(config)
        if unused := ", ".join(map(flag, config.without_effect(given))):
            console.print(f"warning: without an effect in this run: {unused}", soft_wrap=True)
        for warning in config.not_passed(given.given()):
            console.print(f"warning: {warning}", soft_wrap=True)
    logs.require_installed(config.output.log)
    if config.output.cache:
        cache.use()
    return resume.located(config, given)


def make_devices(config: Config) -> None:
    """On CPU, creates the devices of a single process if the settings need them.

    Call it before `configure`, which imports a user's task: its code may use JAX, which fixes the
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


def require_countable(asynchrony: AsynchronousConfig) -> None:
    """Raises ValueError if `--workers auto` has no meaning."""
    if asynchrony.ray:
        raise ValueError(
            f"{flag('workers', 'auto')} cannot count the devices of a {flag('ray')} cluster: give a "
            "number"
        )


def workers_for(platform: str | None, num_devices: int, devices_per_worker: int) -> int:
    """Returns the number that `--workers auto` stands for in a single process."""
    # Sharded workers cannot share devices, and only those of a CPU can be created.
    fewest = MIN_WORKERS if devices_per_worker == 1 or platform == "cpu" else 1
    return max(num_devices // devices_per_worker, fewest)


def with_workers(config: Config, workers: int, rounds_batch: bool, say: Say) -> Config:
    """Returns the settings with that number of workers, and perhaps a batch size that they divide."""
    size = config.training.batch_size
    if rounds_batch and size % workers:
        size += -size % workers
        say(f"with {workers} workers, {flag('batch_size')} is rounded up to {size}")
    return config.replace(workers=workers, batch_size=size)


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
    group: ProcessGroup = SINGLE_PROCESS,
    flags: str = "",
) -> Run:
    """Loads the data, locks the run directory for as long as `held`, and starts or restores the run.

    Of the processes that share a directory, the first writes its files, and only its console prints.

    Raises:
      ValueError: the settings do not fit the data, the devices or the directory.
      OSError: a file cannot be read or written.
    """
    # If all processes that trained are lost, those that joined since resume from their checkpoint.
    has_files = group.has_trained and RunDirectory(out).has_config
    is_new = config.output.resume is None and not group.has_snapshots and not has_files
    if is_new:
        require_free(out)
    elif config.output.resume is not None:
        resume.require_writable(out)
    if config.output.profile is not None:  # before the run has files
        make_directory(config.output.profile, flag("profile"))
    if config.output.export is not None:
        export.require_free(config)
    console.print(f"reading {config.task.name}", soft_wrap=True)
    dataset = config.load()
    on_phase("compiling")
    setup = set_up(config, dataset, group=group)
    del dataset  # the workers hold their shards now
    require_same_data(setup)
    directory = RunDirectory(out, writes=is_first_on_its_disk(out, group))
    if directory.writes and not group.is_first:
        console.quiet = False
    if config.asynchrony.ray is None:
        console.print(layout.describe(setup.program.placement, group), soft_wrap=True)
    for line in arguments.describe(setup.config):
        console.print(line, soft_wrap=True)
    for warning in (*(arguments.warnings(setup.config) if is_new else ()), *advice.warnings(setup)):
        console.print(f"warning: {warning}", soft_wrap=True)
    # The previous first process may be about to exit, or hang for good.
    if directory.writes and not held.enter_context(lock_directory(out, patience=group.lock_timeout)):
        console.print(f"warning: a process that was lost still holds {out}", soft_wrap=True)
    if is_new:
        directory.make()
    return begin(setup, directory, console, flags)


def write_profile(setup: Setup, console: Console) -> None:
    """Writes the trace of `--profile`, if it was asked for, at the first start of the trainer."""
    if setup.config.output.profile is None or setup.group.has_restarted:
        return
    if setup.are_all_there:
        profile(setup, setup.config.output.profile)
    else:
        console.print(f"there is no {flag('profile')}, since processes are missing")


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


def begin(setup: Setup, directory: RunDirectory, console: Console, flags: str = "") -> Run:
    """`Run.open`, printing to a console."""
    return Run.open(setup, directory, lambda text: console.print(text, soft_wrap=True), flags)


def train(
    run: Run,
    console: Console,
    interrupts: Interrupts | None = None,
    on_phase: OnPhase = lambda phase: None,
    flags: str = "",
    callback: Callback | None = None,
) -> Record:
    """Trains to the end, showing progress. `flags` end each command that is suggested for resuming.

    A `callback` can end the training early; it is for a single process.

    Raises:
      Interrupted: a signal arrived; the run has been saved.
      Diverged: a worker became NaN or infinite, and --on-nan is stop.
      OSError: a file cannot be written.
    """
    assert run.directory is not None
    setup, config, out = run.setup, run.setup.config, run.directory.path
    hint = resume.hint(out, config, flags)
    write_profile(setup, console)
    is_estimate_due = estimates.are_useful(setup)

    def say(text: str) -> None:
        console.print(text, soft_wrap=True)

    def on_epoch(after: Sequence[Epoch]) -> bool:
        log(after)
        answer = callback(after[0].metrics) if callback and after[0].metrics else None
        is_array = isinstance(answer, np.generic | np.ndarray | jax.Array)
        return answer.dtype == bool and bool(answer) if is_array else answer is True

    def enter(phase: str) -> None:
        nonlocal is_estimate_due
        if is_estimate_due and phase == "training":  # the program has just been compiled
            is_estimate_due = False
            say(estimates.describe(setup))
        on_phase(phase)

    with logs.make_log(config.output.log, run.journals[0], run.progress[0], out, say) as log:
        shown = EpochProgress(console, config.spec.name, setup, run.step)
        try:
            records = run.train(shown, interrupts, enter, on_epoch, may_end=callback is not None)
        except Diverged as diverged:
            can_isolate = config.spec.tolerates_dropout and config.faults.on_nan == "stop"
            can_isolate &= not config.asynchrony.asynchronous
            remedy = resume.hint(out, config, flags, on_nan="isolate" if can_isolate else "continue")
            raise Diverged(f"{diverged}; {remedy}") from None
        except DoesNotFitError:
            if config.output.resume is None and not run.step:  # the advised command needs its --out
                run.directory.clear()
            raise
        except OSError as error:
            raise OSError(f"{error}; {hint}") from error
        if not records:
            raise Interrupted(run.signal, hint)
        (record,) = records
        log.end(record.result)
    (progress,) = run.progress
    for worker, step in progress.isolated.items():
        say(f"worker {worker} is {'isolated' if worker in setup.workers else 'lost'} since step {step}")
    shares = progress.shares  # those that never changed were described at the start
    if shares and len(shares.history) > 1 and (cost := advice.unequal_data(setup, shares, run.step)):
        say(f"warning: {cost}")
    if setup.has_own_data:
        say("each worker is scored on its own process's data, and the mean replica on that of all")
    if (text := evaluation.sample(setup, progress)) is not None:
        say(f"the mean replica writes:\n{as_text(text)}")
    setup.group.barrier("the result")  # until then, a signal ends no process
    return record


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
    if found := compare() if may_use_jax else in_child(compare, "the run's code"):  # a supervisor
        console.print(f"warning: {found}; the stored result is used", soft_wrap=True)
    record = directory.read_result()
    console.print(f"the run in {directory.path} has finished already", soft_wrap=True)
    show_result(config, record, directory.path, console)
    return record


def _compare_finished(config: Resolved, directory: RunDirectory) -> Changes:
    """Returns and records the changes since a run finished. ValueError unless they are accepted."""
    record, now = directory.read_result(), None
    try:
        if (dataset := changes.load(config)) is None:
            return Changes()
        now = Identity(config, dataset, functools.cache(config.task.frozen))
        # This machine may have had the data of only some workers.
        by_worker = (changes.since(record.provenance, now, [one]) for one in range(config["workers"]))
        found = Changes() if not (first := next(by_worker)) or not all(by_worker) else first
    except (ValueError, OSError) as error:
        now, found = None, changes.unreadable(error)
    if found and not config.output.accept_changes:
        raise ValueError(found.refusal(f"the run in {directory.path}", f"name another {flag('out')}"))
    if found and now:
        directory.write_result(changes.accepted_later(record, found, now))
    return found


def show_result(config: Resolved, record: Record, out: Path, console: Console) -> None:
    """Prints the table of a finished run."""
    result = record.result
    grid = result_grid({config.spec.name: result}, config.task.metric, record.gone)
    console.print(grid.rich(console.width))
    _show_improvement(config.task.metric, result.scores, console)
    if (needed := result.bytes_needed_per_worker) is not None and needed < result.bytes_sent_per_worker:
        console.print(
            f"of those bytes, the protocol's contacts need {decimal(round(needed))}, "
            f"{percent(result.needed_share_of_all_reduce_bytes or 0)} of All-reduce's",
            soft_wrap=True,
        )
    if (other := result.other_bytes_sent_per_worker) is not None:
        sizes = result.bytes_sent_per_worker, other, result.bytes_sent_per_worker + other
        protocol, beside, total = (decimal(round(size)) if size >= 0 else UNKNOWN for size in sizes)
        console.print(
            f"sent by each worker: {protocol} by the protocol and {beside} beside it, {total} in all",
            soft_wrap=True,
        )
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
