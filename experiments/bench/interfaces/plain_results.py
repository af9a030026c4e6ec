"""What follows `plain`, without JAX: `python -m ...plain_results export RUN`, or `report TABLE`."""

import collections
import json
import sys
from pathlib import Path

import numpy as np


def export(run: Path) -> None:
    """Writes the mean replica as safetensors."""
    from safetensors.numpy import save_file

    means = {name: leaf.mean(axis=0) for name, leaf in np.load(run / "params.npz").items()}
    save_file(means, run / "model.safetensors")


def report(table: Path) -> None:
    """Writes a table of the test scores, and plots the curves and the scores."""
    from matplotlib.figure import Figure

    rows = collections.defaultdict(list)
    for path in sorted(table.glob("*/scores.json")):
        scores = json.loads(path.read_bytes())
        rows[scores["p"]].append([*scores["curve"], scores["test"]])
    lines, figures = ["| p | test loss |", "| --- | --- |"], (Figure(), Figure())
    curves, tests = (figure.subplots() for figure in figures)
    for p, runs in rows.items():
        (*curve, test), (*_, spread) = np.array(runs).mean(axis=0), np.array(runs).std(axis=0)
        lines.append(f"| {p} | {test:.3g} ± {spread:.1g} |")
        curves.plot(curve, label=f"p = {p}")
        tests.errorbar(p, test, spread, fmt="o")
    curves.legend()
    for number, figure in enumerate(figures):
        figure.savefig(table / f"{number}.png")
    (table / "REPORT.md").write_text("\n".join(lines), encoding="utf-8")


if __name__ == "__main__":
    {"export": export, "report": report}[sys.argv[1]](Path(sys.argv[2]))
