"""Trains the agenda of a command that runs tables: in this process, or in those of `--jobs`.

The *agenda* is all the runs that the command wants. A *job* trains one run or group after another on
its *share* of the host's devices. The `Outlook` collects what the jobs report.
"""

import contextlib
import dataclasses
import io
import math
import os
import secrets
import threading
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from rich.console import Console

from gossip_jax.runner.run.display import cell_of, has_bars
from gossip_jax.runner.sweep.devices import Devices, Needs, Share, footprint
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import (
    RESUME_HINT,
    Ended,
    Event,
    Failed,
    Failure,
    Note,
    Outlook,
    Report,
)
from gossip_jax.runner.sweep.planned_run import distinct
from gossip_jax.runner.sweep.pool import Job, Pool
from gossip_jax.runner.sweep.sweep import Agenda, Sweep
from gossip_jax.runner.util import children
from gossip_jax.runner.util.cli import make_console
from gossip_jax.runner.util.flag_names import either, flag
from gossip_jax.runner.util.interrupts import Interrupted, Interrupts, exit_code
from gossip_jax.runner.util.messages import log, progress, redirected


def train(
    options: SweepOptions,
    max_workers: int,
    make_agenda: Callable[[], Agenda],
    console: Console,
    deadline: float = math.inf,
    is_call: bool = False,
) -> Outlook:
    """Trains the missing runs of an agenda, and returns what is left and what has failed.

    Unless `is_call` is set, this handles signals and may fork. So call it in the main thread, before
    JAX creates devices.

    Args:
      options: the command's flags.
      max_workers: the most workers of any row, which sets the number of CPU devices.
      make_agenda: called in each process once it has its devices, since a user's code may use them.
      console: shows the progress.
      deadline: the time of `time.monotonic` at which training stops.
      is_call: whether this is a Python call, which has one job and leaves the process to its caller.

    Raises:
      ValueError, OSError, Failed: no run could start; see `Sweep.run`.
      Interrupted: a signal arrived, and the runs are saved.
    """
    resume_hint = either(RESUME_HINT, "repeat the same call to resume")

    def start() -> Agenda:
        options.prepare(max_workers)
        return make_agenda()

    shares = [] if options.num_jobs == 1 else _divide_devices(options, start)
    if len(shares) > 1:
        outlook = _train_in_jobs(options, max_workers, make_agenda, shares, console, deadline)
    else:
        agenda = start()
        with Interrupts(console, resume_hint, is_call) as interrupts:
            outlook = train_here(options, agenda, console, deadline, lambda: bool(interrupts.received))
            if interrupts.received and outlook.has_missing_runs:
                raise Interrupted(interrupts.received, resume_hint)
    if outlook.has_missing_runs and not outlook.failures and time.monotonic() < deadline:
        outlook.add(Failure("", (), f"some runs have no record; {resume_hint}", 1))
    return outlook


def train_here(
    options: SweepOptions,
    agenda: Agenda,
    console: Console,
    deadline: float = math.inf,
    should_stop: Callable[[], bool] = lambda: False,
) -> Outlook:
    """Trains the missing runs in this process, until the `deadline` or until `should_stop` is true.

    Unlike `train`, it handles no signals, and so works in any thread.
    """
    outlook = Outlook()
    shown_warnings: set[str] = set()
    cell = cell_of(console)  # the display in a notebook's cell; None outside a notebook

    def report(event: Event) -> None:
        outlook.add(event)
        if cell is not None:
            cell.table = (outlook.share_done, outlook.summary())
            cell.most_messages = 1
        match event:
            case Note(text):
                console.print(text, soft_wrap=True)
            case Failure():
                warning = event.warning()
                # A quiet call learns of the failure from the exception that is raised later.
                if warning not in shown_warnings and not console.quiet:
                    shown_warnings.add(warning)
                    console.print(warning, soft_wrap=True)
            case Ended(is_finished=True) if outlook.has_missing_runs and cell is None:
                console.print(outlook.summary(), soft_wrap=True)

    Sweep(agenda, options, console, report, deadline, should_stop).run()
    outlook.look_for_records(asks_server=True)
    return outlook


def _divide_devices(options: SweepOptions, start: Callable[[], Agenda]) -> list[Share]:
    """Returns the devices of each job. With fewer than two jobs, this process trains alone.

    Args:
      options: the command's flags.
      start: creates the devices and the agenda. It is called in a forked process.

    Raises:
      ValueError, Failed: the input is bad.
    """

    def survey() -> tuple[Devices, Needs] | Failure:
        try:
            # The output is dropped, since the jobs print the same again.
            with contextlib.redirect_stdout(io.StringIO()), redirected(progress, lambda text: None):
                agenda = start()
                devices = Devices.of_jax()
                return devices, _needs_of_missing_runs(options, agenda, devices)
        except Exception as error:
            return Failure.before_training(error)

    try:  # The survey runs in a child process, which frees the devices when it ends.
        answer = children.ask(survey, "the preparation of the jobs")
    except children.ChildEndedError as error:
        answer = Failure("", (), str(error), exit_code(error.code or 1))
    if isinstance(answer, Failure):
        if options.num_jobs != "auto" or answer.is_final:
            raise Failed([answer])
        log.warning(f"{flag('jobs', 'auto')} takes one job: {answer.cause}")
        return []
    devices, needs = answer
    shares = devices.divide(options.num_jobs, needs)
    log.info(f"jobs on the {devices}: {'; '.join(share.name for share in shares)}")
    return shares


def _needs_of_missing_runs(options: SweepOptions, agenda: Agenda, devices: Devices) -> Needs:
    """Returns what the missing runs need. Their memory, a slow estimate, is given only if needed."""
    runs = [run for run in distinct(agenda.expected()) if not run.has_record(options.out)]
    max_workers = max((run.config.training.workers for run in runs), default=1)
    needs = Needs(len(runs), 1 if options.backend == "vmap" else max_workers)
    if options.num_jobs == "auto" and devices.platform == "cpu" and devices.best_jobs(needs) > 1:
        # runs_at_once="auto" groups only small runs, so it counts as one.
        runs_at_once = 1 if options.runs_at_once == "auto" else options.runs_at_once
        return needs._replace(memory=footprint(runs, runs_at_once))
    return needs


def _train_in_jobs(
    options: SweepOptions,
    max_workers: int,
    make_agenda: Callable[[], Agenda],
    shares: Sequence[Share],
    console: Console,
    deadline: float,
) -> Outlook:
    """Trains the agenda in a forked process for each share of the devices."""
    command = secrets.token_hex(8)  # by this word, the jobs recognise each other's claims on runs
    draws_bars = has_bars(console)  # A job cannot find that out, since its output is a pipe.

    def work(job: Job, skipped: Collection[Path], send: Report) -> None:
        os.environ.update(job.share.variables)
        job_console = make_console()
        quiet_console = Console(quiet=True, force_terminal=False)
        try:
            options.prepare(max_workers)
            job.share.require_obeyed()
        except ValueError as error:
            send(Failure.of(error))
            return
        agenda = make_agenda()
        # After a failure the process ends, so that the job's next process has fresh devices.
        has_failed = threading.Event()

        def report(event: Event) -> None:
            if isinstance(event, Failure) and event.is_in_training:
                has_failed.set()
            send(event)

        def should_stop() -> bool:
            return has_failed.is_set() or bool(interrupts.received)

        with Interrupts(quiet_console, RESUME_HINT) as interrupts:
            # The pool draws any bars from the job's events. Without bars, the job prints its own lines.
            sweep_console = quiet_console if draws_bars else job_console
            job_options = options
            if job.trains_one_by_one:
                job_options = dataclasses.replace(options, runs_at_once=1)
            sweep = Sweep(
                agenda,
                job_options,
                sweep_console,
                report,
                deadline,
                should_stop,
                command,
                skipped,
                len(shares),
            )
            sweep.run()

    outlook = Outlook()
    jobs = [Job(share) for share in shares]
    Pool(work, jobs, outlook, console, deadline).run()
    outlook.look_for_records(asks_server=True)
    fatal_failures = [failure for failure in outlook.failures if not failure.runs and failure.is_final]
    if fatal_failures:
        raise Failed(fatal_failures)
    return outlook
