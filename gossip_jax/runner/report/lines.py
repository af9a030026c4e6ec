"""Results as lines of named values, for CSV files and DataFrames."""

from typing import Any

from gossip_jax.runner.config import names_of
from gossip_jax.runner.report.results import Results

Lines = list[dict[str, Any]]


def lines(results: Results) -> tuple[Lines, Lines]:
    """Returns a line for each run, and a line for each validation.

    Only the best choice from a grid is included. A run that several tables share has a line for each
    of them, with the same `run`. Settings that a run does not use are empty.
    """
    runs, validations = Lines(), Lines()
    paths = {id(record): "/".join(path.parts[-3:]) for path, record in results.records.items()}
    for row in results.of(*results.tables):
        mean = f"mean_worker_{row.table.metric.name}"
        unused = dict.fromkeys(
            (row.config.unused | row.config.idle) & {*names_of("result")} - {"epochs"}
        )
        for record, score in zip(row.records, row.scores("mean"), strict=True):
            key = {"table": row.table.name, "row": row.row.label, "length": str(row.length)}
            key["run"] = paths[id(record)]
            runs.append(key | record.settings | unused | record.result.flat() | {mean: score})
            key |= {name: record.settings[name] for name in ("epochs", "train_examples", "seed")}
            validations += [key | metrics.flat() for metrics in record.metrics]
    return runs, validations
