"""Runs the rows of a table that have not been run yet: `gossip-jax table --help`."""

import dataclasses
from collections.abc import Sequence
from typing import Annotated

import tyro

from gossip_jax.runner.report.comparison import show
from gossip_jax.runner.sweep import rows, sweep
from gossip_jax.runner.sweep.options import SweepOptions
from gossip_jax.runner.sweep.sweep import Job
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.cli import make_console, reported
from gossip_jax.runner.util.interrupts import Interrupts


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options(SweepOptions):
    """Run what is missing of a table, and keep a record of every run.

    It can be stopped at any moment: the same command goes on from the last epoch. Ctrl-C waits for the
    epoch to end; a second one does not. Where the table has several values of a setting, all
    of them are run with seed 0, and the other seeds at the one that validated best.
    """

    table: Annotated[str, tyro.conf.Positional]
    """The name of a file in experiments/tables, such as mnist_protocols."""

    rows: tuple[str, ...] | None = None
    """Labels of the rows to run; all of the table where not given."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line: exits with 2 on bad input, with 130 or 143 on an interrupt."""
    options = tyro.cli(Options, prog="gossip-jax table", args=arguments)
    console = make_console()
    memory.freeze_gc()
    memory.return_large_blocks()
    with reported(ValueError, OSError, kept=options.out):
        options.check()
        table = rows.load(options.table)
        selected = table.select(options.rows)
        wanted = options.jobs(table, selected, range(options.seeds))
        options.prepare([table])
        with Interrupts(console, sweep.GO_ON) as interrupts:
            done: list[Job] = []
            while wanted != done:  # as long as learning rates are to be chosen
                at_once = options.seeds_at_once
                sweep.run_missing(wanted, options.out, console, at_once, interrupts=interrupts)
                done, wanted = wanted, options.jobs(table, selected, range(options.seeds))
        show(console, options.out, [table])
