"""`gossip-jax table`: trains the runs of a table that have no record yet."""

import dataclasses
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

import tyro

from gossip_jax.runner import table_api
from gossip_jax.runner.sweep.options import TableOptions
from gossip_jax.runner.sweep.table_file import TableFile
from gossip_jax.runner.util import memory
from gossip_jax.runner.util.cli import make_console, reported


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options(TableOptions):
    """Train the missing runs of a table of experiments, and keep a record of each.

    The same command resumes after an interrupt. Started several times on one folder, also on several
    hosts, it divides the runs. If a setting has a list of values, each is run with seed 0, and the
    other seeds use the one with the best validation score.
    """

    table: Annotated[str, tyro.conf.Positional, tyro.conf.arg(metavar="FILE.toml")]
    """The table: shared [settings], and [rows] with settings of their own. Paths in it are relative to
    the file. The thesis's tables are installed, such as thesis:mnist_protocols."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 or 143 after a signal."""
    run(tyro.cli(Options, prog="gossip-jax table", args=arguments))


def run(
    options: Options, find: Callable[[str], Path] = Path, report_command: str = "gossip-jax report"
) -> None:
    """Runs a table.

    Args:
      options: the command's flags.
      find: `find(options.table)` returns the table's file. A project may look its tables up by name.
      report_command: the command that is suggested as the next step.
    """
    console = make_console()
    memory.reuse_freed_blocks()
    with reported(ValueError, OSError, kept=options.out):
        table = TableFile.read(find(options.table))
        _, outlook = table_api.train_table(table, options, console)
        outlook.require_success()
    console.print(f"next: {report_command} --results {shlex.quote(str(options.out))}", soft_wrap=True)
