"""`python -m experiments.table NAME`: `gossip-jax table` for this project's tables and results."""

from gossip_jax import cli

if __name__ == "__main__":
    cli.start_up()

import dataclasses
from pathlib import Path
from typing import Annotated

import tyro

from experiments import tables
from gossip_jax.cli import table


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options(table.Options):
    """Train the missing runs of one of this project's tables, as gossip-jax table does."""

    table: Annotated[str, tyro.conf.Positional]
    """The name of a table in experiments/tables, such as mnist_protocols, or the path of a file."""

    out: Path = Path("results")
    """The results folder."""


def main() -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 or 143 after a signal."""
    options = tyro.cli(Options, prog="python -m experiments.table")
    table.run(options, tables.find, "python -m experiments.report")


if __name__ == "__main__":
    main()
