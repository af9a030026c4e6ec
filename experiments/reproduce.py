"""`python -m experiments.reproduce`: runs the tables by priority, within a time budget."""

import atexit
import dataclasses
import gc
import shlex
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import jax
import tyro

from experiments import accelerator
from experiments import tables as named_tables
from experiments.thesis.hypotheses import HYPOTHESES, Hypothesis, findings, verdict
from experiments.thesis.requirements import Evidence, Verdict
from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep import command
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.outlook import RESUME_HINT
from gossip_jax.runner.sweep.planned_run import PlannedRun, distinct
from gossip_jax.runner.sweep.sweep import Agenda
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.sweep.table_file import TableFile, with_stored_versions
from gossip_jax.runner.sweep.versions import Matcher
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.cli import make_console, reported

_FIRST_SEEDS = 3  # of the rows that a hypothesis needs
_MORE_SEEDS = 5  # of those whose hypothesis is still open


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options(SweepOptions):
    """Train the missing runs of all tables, by priority, for a given time.

    First comes one seed of each table in turn; then three seeds of the rows that the thesis's claims
    need; then two more for the claims that are still undecided; then the remaining seeds. The same
    command resumes. Started several times on one folder, it divides the runs.
    """

    minutes: float
    """The time budget. When it ends, the runs are saved within a few steps."""

    tables: tuple[str, ...] | None = None
    """Names of tables in experiments/tables, the most urgent first. Default: all tables, which need
    MNIST and CIFAR-10."""

    seeds: int = 5
    """The final number of runs of each row, with the seeds 0, 1, ..."""

    out: Path = Path("results")
    """The results folder."""

    report: bool = False
    """End by writing the report of the finished runs, as python -m experiments.report does."""


def main() -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 or 143 after a signal."""
    options = tyro.cli(Options, prog="python -m experiments.reproduce")
    deadline = time.monotonic() + 60 * options.minutes
    console = make_console()
    gc.freeze()  # exempts the imported modules from garbage collection
    atexit.register(gc.freeze)  # which skips the collection at exit
    memory.reuse_freed_blocks()
    with reported(ValueError, OSError, kept=options.out):
        options.check()
        if not options.minutes > 0:
            raise ValueError(f"reproduce: --minutes must be positive; got {options.minutes}")
        if options.tables == ():
            raise ValueError("reproduce: --tables needs a name; leave it out for all tables")
        names = options.tables or named_tables.names()
        workers = max(TableFile.read(named_tables.find(name)).max_workers for name in names)
        outlook = command.train(options, workers, lambda: _agenda(options), console, deadline)
        shown = [with_stored_versions(table, options.out) for table in _tables(options)]
        comparison.show(console, Results(options.out, shown))
        _write_report(options)
        if not options.report:
            where = shlex.quote(str(options.out))
            console.print(f"next: python -m experiments.report --results {where}", soft_wrap=True)
        resume = f"; {RESUME_HINT}" * outlook.has_missing_runs
        console.print(f"{outlook.summary()}; see {options.out}{resume}", soft_wrap=True)
        outlook.require_success()


def _tables(options: Options) -> list[Table]:
    names = options.tables
    return named_tables.load_all() if names is None else [*map(named_tables.load, names)]


def _agenda(options: Options) -> Agenda:
    matcher, seeds = Matcher(options), range(options.seeds)
    tables = [*map(matcher.matched, _tables(options))]

    def expected() -> list[PlannedRun]:
        return [run for table in tables for run in options.runs(table, table.rows, seeds, guess=True)]

    expected()  # refuses settings that are out of range
    Results(options.out, tables)  # and records of later stages that are damaged
    warnings = options.warnings([row for table in tables for row in table.rows]) + matcher.warnings
    if jax.default_backend() == "cpu" and (unused := accelerator.find()):
        warnings.append(unused.warning)
    return Agenda(
        lambda: stages(options, tables),
        expected,
        tables,
        warnings,
        matcher.datasets,
        is_by_priority=True,
    )


def _write_report(options: Options) -> None:
    if options.report and any(options.out.glob("runs/*/*/seed-*.json")):
        # Their plotting libraries take seconds to import.
        from experiments.report import build_report
        from gossip_jax.cli import report

        report.run(report.Options(results=options.out), named_tables.load_all, build_report)


def stages(options: Options, tables: Sequence[Table]) -> Iterator[list[PlannedRun]]:
    """Yields the runs in stages, the most urgent first. A stage depends on the results before it."""
    seeds = range(options.seeds)
    yield runs_of(options, tables, seeds[:1])
    yield runs_of(options, tables, seeds[:_FIRST_SEEDS], HYPOTHESES)
    evidence, decided = Evidence.of(Results(options.out, tables)), (Verdict.HOLDS, Verdict.FAILS)
    still_open = [one for one in HYPOTHESES if verdict(findings(one, evidence)) not in decided]
    yield runs_of(options, tables, seeds[:_MORE_SEEDS], still_open)
    yield runs_of(options, tables, seeds)


def runs_of(
    options: Options,
    tables: Sequence[Table],
    seeds: Sequence[int],
    hypotheses: Sequence[Hypothesis] | None = None,
) -> list[PlannedRun]:
    """Returns the runs of all rows, or of those that `hypotheses` need, ordered by seed."""
    needed = None if hypotheses is None else [need for one in hypotheses for need in one.requirements]
    found = list[PlannedRun]()
    for seed in seeds:
        for table in tables:
            rows = table.rows
            if needed is not None:
                labels = {label for one in needed if one.table == table.name for label in one.labels}
                rows = tuple(row for row in table.rows if row.label in labels)
            found += options.runs(table, rows, [seed])
    return distinct(found)


if __name__ == "__main__":
    main()
