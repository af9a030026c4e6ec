"""Figures and numbers of a report for other programs: PDF for a paper, CSV for pandas."""

import csv
import io
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from gossip_jax.runner.report.comparison import describe
from gossip_jax.runner.report.summary import Results
from gossip_jax.runner.util.files import write_whole


def write(results: Results, figures: Mapping[str, Figure], directory: Path) -> None:
    """Writes each figure, `runs.csv` with a line for each run, and `curves.csv` with one for each of
    its validations.

    Args:
      results: whose runs these are. Of those that validation chose from, only the best are in. A run
        that several tables share is in once for each of them, under the same `run`.
      figures: by their paths in the report.
      directory: where the files go; it is made.

    Raises:
      OSError: a file cannot be written.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context({"pdf.fonttype": 42}):  # publishers refuse fonts of type 3
        for path, figure in figures.items():
            figure.savefig(directory / f"{Path(path).stem}.pdf", metadata={"CreationDate": None})
    of_runs, of_validations = list[dict[str, Any]](), list[dict[str, Any]]()
    paths = {id(record): "/".join(path.parts[-3:]) for path, record in results.records.items()}
    for runs in results.of(*results.tables):
        mean = f"mean_worker_{runs.table.metric.name}"
        for record, score in zip(runs.records, runs.scores("mean"), strict=True):
            named = {"table": runs.table.name, "row": runs.row.label, "length": describe(runs.length)}
            named["run"] = paths[id(record)]
            of_runs.append(named | record.settings | record.result.flat() | {mean: score})
            named |= {name: record.settings[name] for name in ("epochs", "train_examples", "seed")}
            of_validations += [named | metrics.flat() for metrics in record.metrics]
    write_whole(directory / "runs.csv", _csv(of_runs))
    write_whole(directory / "curves.csv", _csv(of_validations))


def _csv(lines: Sequence[dict[str, Any]]) -> str:
    """Lines whose columns may differ, as tables are scored by different metrics."""
    columns = dict.fromkeys(name for line in lines for name in line)
    text = io.StringIO()
    writer = csv.DictWriter(text, columns, lineterminator="\n")
    writer.writeheader()
    writer.writerows(lines)
    return text.getvalue()
