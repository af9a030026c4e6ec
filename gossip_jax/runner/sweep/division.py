"""Decides which jobs a command gets, from its devices and its missing runs."""

import contextlib
import io
from collections.abc import Callable, Sequence

from rich.console import Console

from gossip_jax.runner.sweep import footprint, processes
from gossip_jax.runner.sweep.devices import Devices, Needs, Share
from gossip_jax.runner.sweep.jobs import Job
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import Failed
from gossip_jax.runner.sweep.planned_run import distinct
from gossip_jax.runner.sweep.sweep import Plan
from gossip_jax.runner.util.messages import progress, redirected
from gossip_jax.runner.util.spelling import flag


def choose(options: SweepOptions, start: Callable[[], Plan], console: Console) -> list[list[Job]]:
    """Returns the ways to divide the devices, to be tried in turn; none for one job in this process.

    With `auto`, several jobs that fail give way to one with all devices. A single job on several
    accelerators gives way to one on each half, since one of the halves may be healthy.

    Args:
      options: the command's flags.
      start: creates the devices and the plan. It is called in a forked process.
      console: shows the choice.

    Raises:
      ValueError, Failed: the input is bad.
    """
    is_auto = options.num_jobs == "auto"

    def survey() -> tuple[Devices, Needs]:
        # The jobs print the same again.
        with contextlib.redirect_stdout(io.StringIO()), redirected(progress, lambda text: None):
            plan, devices = start(), Devices.of_jax()
            return devices, needs_of(options, plan, devices)

    try:
        devices, needs = processes.ask(survey)
    except Failed as failed:
        if not is_auto or failed.failures[0].is_final:
            raise
        console.print(f"warning: {flag('jobs', 'auto')} takes one job: {failed}", soft_wrap=True)
        return []
    shares = devices.divide(options.num_jobs, needs)
    jobs, whole = _jobs(shares), _jobs(devices.divide(1, needs))
    console.print(_describe(devices, shares, needs), soft_wrap=True)
    if len(jobs) > 1:
        return [jobs, whole] if is_auto else [jobs]
    if is_auto and devices.platform != "cpu" and devices.chips > 1 and needs.runs:
        return [whole, _jobs(devices.divide(2, needs._replace(runs=2))), whole]
    return []


def needs_of(options: SweepOptions, plan: Plan, devices: Devices) -> Needs:
    """Returns those of the missing runs. Their memory, which is slow to estimate, only if needed."""
    runs = [run for run in distinct(plan.expected()) if not run.has_record(options.out)]
    workers = max((run.config.training.workers for run in runs), default=1)
    needs = Needs(len(runs), 1 if options.backend == "vmap" else workers)
    if options.num_jobs == "auto" and devices.platform == "cpu" and devices.best_jobs(needs) > 1:
        return needs._replace(memory=footprint.largest(runs, options.seeds_at_once))
    return needs


def _jobs(shares: Sequence[Share]) -> list[Job]:
    return [Job(share, number / len(shares)) for number, share in enumerate(shares)]


def _describe(devices: Devices, shares: Sequence[Share], needs: Needs) -> str:
    if len(shares) == 1:
        return f"1 job on {devices}"
    if devices.platform == "cpu":
        return f"{len(shares)} jobs share {devices}"
    each = shares[0].devices
    text = f"{len(shares)} jobs, each on {each}"
    if idle := devices.number - len(shares) * each.number:
        text += f", which leaves {idle} idle"
    return text + "; runs with more workers put several on a device" * (needs.devices > each.number)
