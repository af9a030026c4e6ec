"""Shows the results of tables on the terminal."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from rich.console import Console

from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.sweep.table import Table


@np.errstate(invalid="ignore", over="ignore")  # the scores of a diverged run are not finite
def show(console: Console, directory: Path, tables: Sequence[Table]) -> None:
    """Prints each table's summaries. Raises ValueError if a record is damaged or has other settings."""
    results = Results(directory, tables)
    for table in tables:
        for length, grid in comparison.summaries(results, table).items():
            if length or any(runs.has_full_length for runs in results.of(table)):
                console.print(grid.rich(console.width))
