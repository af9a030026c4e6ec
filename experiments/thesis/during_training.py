"""The report's section on Elastic Gossip against Gossiping SGD during training."""

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gossip_jax.runner.report import labels
from gossip_jax.runner.report.document import Chart, Document, Figure, Panel
from gossip_jax.runner.report.plots import plot
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.text_tables import Grid, fraction

_DATASETS = {"mnist_protocols": "MNIST", "cifar10_protocols": "CIFAR-10"}


class _Pair(NamedTuple):
    """Both protocols at one W and p, with the seeds that both have."""

    elastic: RowRuns
    gossiping: RowRuns

    @property
    def title(self) -> str:
        return f"W = {self.elastic.config['workers']}, p = {fraction(self.elastic.config['p'])}"

    @property
    def lead(self) -> np.ndarray:
        """Elastic Gossip's lead in the workers' mean validation accuracy, in points: [seeds, T]."""
        return _accuracies(self.elastic) - _accuracies(self.gossiping)


def section(document: Document, results: Results) -> list[str]:
    """Returns a sentence, a plot and a table for each dataset on which both were run in full."""
    parts = []
    for table in results.tables:
        if table.is_from_thesis and table.name in _DATASETS and (pairs := _pairs(results, table)):
            leads = np.concatenate([pair.lead for pair in pairs])
            parts += [
                f"On {_DATASETS[table.name]}, averaged over training, Elastic Gossip leads in "
                f"{(leads.mean(axis=1) > 0).sum()} of {len(leads)} pairs of runs with equal W, p and "
                f"seed. At the last step it leads in {(leads[:, -1] > 0).sum()}.",
                document.add_figure(f"{table.name}-during-training", _figure(pairs)),
                _grid(pairs).markdown(),
            ]
    caveat = (
        "This is an observation, not a test: we chose the measure after seeing the runs, so it changes "
        "no verdict. At equal p, Elastic Gossip also moves twice as many workers as Gossiping SGD."
    )
    return ["## Elastic Gossip against Gossiping SGD during training", *parts, caveat] if parts else []


def _pairs(results: Results, table: Table) -> list[_Pair]:
    full = {runs.row.label: runs for runs in results.of(table) if runs.is_full}
    pairs = []
    for label, gossiping in full.items():
        if label.startswith("GS-") and (elastic := full.get(label.replace("GS-", "EG-"))):
            seeds = {*elastic.seeds} & {*gossiping.seeds}
            pairs += [_Pair(_of_seeds(elastic, seeds), _of_seeds(gossiping, seeds))] * bool(seeds)
    return pairs


def _of_seeds(runs: RowRuns, seeds: set[int]) -> RowRuns:
    kept = tuple(record for record in runs.records if record.settings["seed"] in seeds)
    return dataclasses.replace(runs, records=kept)


def _accuracies(runs: RowRuns) -> np.ndarray:
    found = [[one.scores["validation_accuracy_mean"] for one in run.metrics] for run in runs.records]
    return 100 * np.array(found)


def _figure(pairs: Sequence[_Pair]) -> Figure:
    """Divides the plot of all pairs into a panel for each, in which a protocol has one style."""
    figure = plot([runs for pair in pairs for runs in pair], of="mean", band="workers", in_panels=False)
    assert isinstance(figure.chart, Chart)
    x, y, (panel,), note = figure.chart
    styles, panels = labels.styles(pairs[0].elastic.table, labels.FREQUENCY), []
    for number, pair in enumerate(pairs):
        own = zip(pair, panel.series[2 * number :], strict=False)
        restyled = (
            dataclasses.replace(one, name=runs.config.spec.label, **styles[runs.row.label]._asdict())
            for runs, one in own
        )
        panels.append(Panel(pair.title, [*restyled]))
    ticks = tuple((step, f"{step // 1000}") for step in range(0, int(x.limits[1] or 0), 10_000))
    x = dataclasses.replace(x, label="thousand steps", ticks=ticks)
    # The leads are tenths of a point, and an axis that held the start of training would hide them.
    lowest = np.nanmin([np.nanmin(series.y[len(series.y) // 5 :]) for series in panel.series])
    y = dataclasses.replace(y, label="validation accuracy (%)", limits=(float(lowest) - 1, y.limits[1]))
    remark = "The start of training may lie below the axis"
    return figure._replace(
        chart=Chart(x, y, panels, note),
        caption=f"{figure.caption}. {remark}",
        source=f"{figure.source}; lines: the mean worker. {remark}",
    )


def _grid(pairs: Sequence[_Pair]) -> Grid:
    metric, lines = pairs[0].elastic.table.metric, []
    for pair in pairs:
        lead = pair.lead / metric.scale
        by_seed = lead.mean(axis=1)
        differences = map(metric.difference, (by_seed.mean(), by_seed.min(), lead[:, -1].mean()))
        lines.append((pair.title, str(len(lead)), *differences))
    return Grid(
        "Elastic Gossip against Gossiping SGD",
        ("setting", "seeds", "over training", "smallest of a seed", "at the last step"),
        tuple(lines),
        "Elastic Gossip's lead in the workers' mean validation accuracy, in percentage points. Over "
        "training: the mean of all validations.",
    )
