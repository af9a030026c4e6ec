"""Runs the tables by priority within a time budget: `python -m experiments.reproduce --help`."""

import dataclasses
import time
from collections.abc import Iterator, Sequence

import tyro

from gossip_jax.runner.recovery.nonfinite import Diverged
from gossip_jax.runner.report.claims import CLAIMS, Claim, findings, verdict
from gossip_jax.runner.report.comparison import show
from gossip_jax.runner.report.requirements import Verdict
from gossip_jax.runner.report.summary import Results
from gossip_jax.runner.sweep import rows, sweep
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.rows import Table
from gossip_jax.runner.sweep.sweep import Job
from gossip_jax.runner.util import memory, xla
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.interrupts import Interrupts

_FIRST_SEEDS, _MORE_SEEDS = 3, 5  # of the rows that a claim rests on, and of those that is undecided


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options(SweepOptions):
    """Run what is missing of all tables, by priority, for so many minutes.

    The rows that a claim of the report rests on come first, with three seeds, in the order of the
    tables: MNIST's, then CIFAR-10's; then two more seeds of those whose claim is undecided; then one
    seed of every other row, and at last more seeds. The same command goes on from where it stopped; the
    results of several machines can be copied together.
    """

    minutes: float
    """How long to run. No epoch is started that would end later, judging by those before it on the same
    dataset."""

    tables: tuple[str, ...] | None = None
    """Names of files in experiments/tables; all where not given. Their datasets must all be there: for
    all tables, MNIST and CIFAR-10."""

    seeds: int = 5
    """Runs of each row that are wanted in the end, with the seeds 0, 1, ..."""


def main() -> None:
    """Runs the command line: exits with 2 on bad input, with 130 or 143 on an interrupt."""
    xla.configure()
    options = tyro.cli(Options, prog="python -m experiments.reproduce")
    deadline = time.monotonic() + 60 * options.minutes
    console = make_console()
    memory.freeze_gc()
    memory.return_large_blocks()
    with reported(ValueError, OSError, kept=options.out):
        options.check()
        if not options.minutes > 0:
            raise ValueError(f"reproduce: --minutes must be positive; got {options.minutes}")
        if options.tables == ():
            raise ValueError("reproduce: --tables needs a name; leave it out for all tables")
        tables = rows.load_all() if options.tables is None else [*map(rows.load, options.tables)]
        jobs_of(options, tables, range(options.seeds))  # refuses settings that are out of range
        options.prepare(tables)
        diverged, longest = [], dict[str, float]()
        with Interrupts(console, sweep.GO_ON) as interrupts:
            for stage in stages(options, tables):
                try:
                    at_once = options.seeds_at_once
                    if not sweep.run_missing(
                        stage, options.out, console, at_once, deadline, interrupts, longest
                    ):
                        break
                except Diverged as error:  # all other runs of the stage have finished
                    diverged.append(error)
        if diverged:
            raise diverged[-1]
        show(console, options.out, tables)
        jobs = jobs_of(options, tables, range(options.seeds))
        done = sum(job.record_path(options.out).exists() for job in jobs)
    console.print(f"{done} of {len(jobs)} runs are done; see {options.out}", soft_wrap=True)


def stages(options: Options, tables: Sequence[Table]) -> Iterator[list[Job]]:
    """Runs that are wanted, the most urgent first. A stage is found out once the one before is over."""
    seeds = range(options.seeds)
    yield jobs_of(options, tables, seeds[:_FIRST_SEEDS], CLAIMS)
    results = Results(options.out, tables)
    undecided = [claim for claim in CLAIMS if verdict(findings(claim, results)) is Verdict.UNDECIDED]
    yield jobs_of(options, tables, seeds[:_MORE_SEEDS], undecided)
    yield jobs_of(options, tables, seeds[:1])
    yield jobs_of(options, tables, seeds)


def jobs_of(
    options: Options,
    tables: Sequence[Table],
    seeds: Sequence[int],
    claims: Sequence[Claim] | None = None,
) -> list[Job]:
    """The runs of all rows, or of those that claims rest on: one seed of each, then the next ones."""
    asked = None if claims is None else [one for claim in claims for one in claim.requirements]
    step, found = options.seeds_at_once, list[Job]()
    for chunk in [seeds[:1], *(seeds[i : i + step] for i in range(1, len(seeds), step))]:
        for table in tables:
            wanted = table.rows
            if asked is not None:
                labels = {label for one in asked if one.table == table.name for label in one.labels}
                wanted = tuple(row for row in table.rows if row.label in labels)
            found += options.jobs(table, wanted, chunk)
    return sweep.distinct(found)


if __name__ == "__main__":
    main()
