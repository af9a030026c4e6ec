"""Compares constant, falling, rising and controlled p at equal bytes, on MNIST.

Seed 0 chooses each row's candidate by its validation accuracy. Seeds 1 to 10 give the results. The
tables are printed, and the runs and the figure are written to `results/studies/`.
"""

import dataclasses
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import pandas as pd
import tyro

from gossip_jax import runner
from gossip_jax.runner.report.document import COLORS
from gossip_jax.runner.report.results import half_interval

Frame = Any  # a pandas.DataFrame, whose indexing has no usable types

STEPS, REPLICA_BYTES, SEEDS = 1000, 4 * 27_562, range(1, 11)
SETTINGS = {"dataset": "mnist", "validation_examples": 5000, "width": 32, "dropout": 0.0, "workers": 8}
SETTINGS |= {"peers": "pairing", "steps": STEPS, "eval_every": STEPS}
SETTINGS |= {"learning_rate": 0.01, "momentum": 0.9, "schedule": "cosine"}
PARTITIONS = {"IID": {}, "non-IID": {"shards": "dirichlet", "dirichlet_alpha": 0.1}}
CONSTANT = (128, 64, 32, 16, 8, 4)  # 1 / p
TARGETS = {128: 1.0, 32: 0.4, 8: 0.15}  # for each 1 / p whose bytes are matched: its usual distance
BURSTS = ((25, 4), (25, 16), (50, 4))  # so many percent of the steps have so many times the exchanges
SCORES = {"aggregate_accuracy": "mean replica", "mean_worker_accuracy": "mean over workers"}
KINDS = ("constant", "falling", "rising", "controlled")


@dataclasses.dataclass
class Options:
    """Where the study reads and writes."""

    data_dir: Path | None = None
    """The directory that holds MNIST."""
    download: bool = False
    """Download MNIST, unless it is there."""
    runs: Path = Path("runs/changing")
    """The records. A run that has one is not repeated."""
    out: Path = Path("results/studies")
    """Receives changing.csv and changing.png."""


def candidates() -> dict[str, list[dict[str, Any]]]:
    """Returns the settings to try for each row. Those of one 1 / p expect the same bytes."""
    found: dict[str, list[dict[str, Any]]] = {f"constant {n}": [{"p": 1 / n}] for n in CONSTANT}
    for n, target in TARGETS.items():
        contact = 1 - (1 - 1 / n) ** 2  # the chance that a pair exchanges
        for percent, ratio in BURSTS:
            rare = contact / (1 + (ratio - 1) * percent / 100)
            high, low = (f"{1 - (1 - one) ** 0.5:.3g}" for one in (ratio * rare, rare))
            found.setdefault(f"falling {n}", []).append({"p": f"{high},{low}@{percent}%"})
            found.setdefault(f"rising {n}", []).append({"p": f"{low},{high}@{100 - percent}%"})
        limits = {"p": 1 / n, "byte_budget": float(round(STEPS * contact * REPLICA_BYTES))}
        found[f"controlled {n}"] = [limits | {"target_distance": k * target} for k in (0.5, 1, 2)]
    return found


def study(partition: str, options: Options) -> tuple[Frame, Frame]:
    """Tunes and trains the rows of one partition, and returns the fresh runs and their differences."""

    def table(name: str, rows: dict[str, Any], seeds: list[int]) -> runner.TableResults:
        return runner.table(
            {"title": name, "settings": SETTINGS | PARTITIONS[partition], "rows": rows},
            seeds=seeds,
            out=options.runs / partition / name,
            backend="vmap",
            data_dir=options.data_dir,
            download=options.download,
        )

    rows = candidates()
    tried = {f"{row} {i}": one for row, each in rows.items() for i, one in enumerate(each)}
    scores: Frame = table("tuning", tried, [0]).curves.set_index("row")["validation_accuracy_aggregate"]
    best = {row: max(range(len(rows[row])), key=lambda i: scores[f"{row} {i}"]) for row in rows}
    fresh = table("fresh", {row: rows[row][i] for row, i in best.items()}, [*SEEDS])
    runs: Frame = fresh.runs
    runs["tuning_accuracy"] = [scores[f"{row} {best[row]}"] for row in runs["row"]]
    columns = ["row", "p", "target_distance", "seed", "tuning_accuracy", "bytes_sent_per_worker"]
    return runs[[*columns, *SCORES]].assign(partition=partition), fresh.differences


def paired(differences: Frame, row: str, other: str, of: str) -> str:
    """Returns the mean difference in points over equal seeds, with its 95% interval."""
    lines = differences.set_index(["row", "baseline", "of"])  # each pair is there in one order
    sign, key = (1, (row, other, of)) if (row, other, of) in lines.index else (-1, (other, row, of))
    difference, high = 100 * lines.loc[key, ["difference", "high"]]
    return f"{sign * difference:+.2f} ± {high - difference:.2f}"


def show(partition: str, runs: Frame, differences: Frame) -> None:
    """Prints the table of a partition as Markdown."""
    means = runs.groupby("row").mean(numeric_only=True)
    best = str(means.loc[[f"constant {n}" for n in CONSTANT], "tuning_accuracy"].idxmax())
    print(f"\n{partition}; the constant p that validates best is 1/{best.split()[1]}.\n")
    against = "against equal bytes | against twice the bytes | against the best"
    print(f"| p | MB | mean replica | {against} | workers | against equal bytes |\n|{' --- |' * 8}")
    replica, workers = SCORES
    for row in sorted(means.index, key=lambda row: (-int(row.split()[1]), KINDS.index(row.split()[0]))):
        (kind, n), mean = row.split(), means.loc[row]
        first = runs[runs["row"] == row].iloc[0]
        choice = {"constant": f"1/{n}", "controlled": f"target {first['target_distance']:g}"}
        equal, twice = f"constant {n}", f"constant {int(n) // 2}"
        others = means.index.drop(row)
        cells = [
            f"{kind}, {choice.get(kind, f'`{first.p}`')}",
            f"{mean['bytes_sent_per_worker'] / 1e6:.1f}",
            f"{100 * mean[replica]:.2f}",
            *(
                paired(differences, row, other, "aggregate") if other in others else ""
                for other in (equal, twice, best)
            ),
            f"{100 * mean[workers]:.2f}",
            paired(differences, row, equal, "mean") if equal != row else "",
        ]
        print(f"| {' | '.join(cells)} |")


def draw(runs: Frame, path: Path) -> None:
    """Plots the test error over bytes, with a panel for each partition and score."""
    figure, panels = plt.subplots(2, 2, figsize=(9, 6.5), sharex=True, layout="constrained")
    for column, partition in enumerate(PARTITIONS):
        for ax, (score, name) in zip(panels[:, column], SCORES.items(), strict=True):
            for kind, marker, color in zip(KINDS, "ov^s", COLORS, strict=False):
                own = runs[(runs["partition"] == partition) & runs["row"].str.startswith(kind)]
                rows = own.groupby("row")
                sent = rows["bytes_sent_per_worker"].mean().sort_values() / 1e6
                error = 100 - 100 * rows[score].mean()[sent.index]
                half = 100 * rows[score].agg(half_interval)[sent.index]
                ax.errorbar(sent, error, half, marker=marker, color=color, capsize=2, label=kind)
            ax.set(xscale="log", title=f"{partition}, {name}", ylabel="test error (%)")
            ax.set_xticks((2, 5, 10, 20, 50), ("2", "5", "10", "20", "50"))
            ax.minorticks_off()
            ax.grid(alpha=0.3)
        panels[1, column].set_xlabel("MB sent by a worker (log scale)")
    title = f"p; bars are 95% intervals of the mean of {len(SEEDS)} seeds"
    figure.legend(
        *panels[0, 0].get_legend_handles_labels(), title=title, loc="outside upper center", ncols=4
    )
    figure.savefig(path, dpi=110)


def main(options: Options) -> None:
    """Runs the study."""
    found = {partition: study(partition, options) for partition in PARTITIONS}
    runs = pd.concat(own for own, _ in found.values())
    options.out.mkdir(parents=True, exist_ok=True)
    runs.to_csv(options.out / "changing.csv", index=False, float_format="%.8g")
    draw(runs, options.out / "changing.png")
    for partition, own in found.items():
        show(partition, *own)


if __name__ == "__main__":
    main(tyro.cli(Options, description=__doc__))
