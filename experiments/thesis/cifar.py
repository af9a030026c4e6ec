"""The report on CIFAR-10: the main rows, and a narrower model's gaps to All-reduce."""

from experiments.thesis.requirements import Evidence
from gossip_jax.runner.report import colors, comparison
from gossip_jax.runner.report.charts import Axis, Figure, Panel, Series, chart
from gossip_jax.runner.report.curve_plots import validation_scores
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import RowRuns
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.grids import Grid

_FULL, _NARROW = "cifar10_protocols", "cifar10_narrow_long"
_ALL_REDUCE = "AR-4"
_MAIN_ROWS = {"EG-4-0.031": "Elastic Gossip", _ALL_REDUCE: "All-reduce"}


def headline(evidence: Evidence) -> str:
    """Returns a sentence on each main row with its published accuracy, once either was run in full."""
    found = {label: runs for label in _MAIN_ROWS if (runs := evidence.full(_FULL, label))}
    if not found:
        return ""
    table = next(iter(found.values())).table
    metric, published = table.metric, _published(table)
    sentences = []
    for label, name in _MAIN_ROWS.items():
        if label not in published:  # a user's copy of the table may lack the row
            continue
        theirs = f"the thesis: {metric.in_report(published[label])}%"
        if runs := found.get(label):
            ours = metric.in_report(runs.scores("rank0").mean())
            sentences.append(f"{name} reaches {ours}% ({_seeds(len(runs.records))}; {theirs}).")
        else:
            sentences.append(f"{name} has no comparable run here ({theirs}).")
    return f"On CIFAR-10, {' '.join(sentences)}"


def narrow_section(document: Document, evidence: Evidence) -> list[str]:
    """Returns the section, with a line for each row, once the narrow table has a full run."""
    full, table = evidence.table(_FULL), evidence.table(_NARROW)
    if full is None or table is None:
        return []
    found = {row.label: runs for row in table.rows if (runs := evidence.full(_NARROW, row.label))}
    if not found:
        return []
    metric, published = table.metric, _published(full)
    ours = {label: runs.scores("rank0").mean() for label, runs in found.items()}

    def gap(scores: dict[str, float], label: str) -> str:
        if label == _ALL_REDUCE or not {label, _ALL_REDUCE} <= scores.keys():
            return ""
        return metric.difference(scores[label] - scores[_ALL_REDUCE])

    lines = []
    for label in (row.label for row in table.rows):
        cells = comparison.NOT_RUN, ""
        if runs := found.get(label):
            cells = str(len(runs.records)), comparison.spread(metric, runs.scores("rank0"))
        lines.append((label, *cells, gap(ours, label), gap(published, label)))
    grid = Grid(
        table.title,
        ("row", "seeds", "worker 0 (%)", "gap to All-reduce", "the thesis's gap"),
        tuple(lines),
        "Test accuracy with a quarter of the channels of the thesis's ResNet-18; gaps in percentage "
        "points. Since the model differs, these runs count in no claim.",
    )
    curves = f"[All scores and learning curves]({table.name}.md)"
    has_gaps = _ALL_REDUCE in found and len(found) > 1
    plot = document.add_figure(f"{table.name}-gap", _gaps(found, published)) if has_gaps else ""
    return [f"## {table.title}", grid.markdown(), plot, curves]


def _gaps(found: dict[str, RowRuns], published: dict[str, float]) -> Figure:
    """Plots each row's gap over the epochs, with a level line at the thesis's final gap."""
    accuracy = {label: validation_scores(runs, "mean").mean(axis=0) for label, runs in found.items()}
    series, labels = list[Series](), [label for label in found if label != _ALL_REDUCE]
    epochs = [one.epoch for one in found[_ALL_REDUCE].records[0].metrics]
    for label in labels:
        color = colors.of(found[label]).row
        ours = accuracy[label] - accuracy[_ALL_REDUCE]
        theirs = 100 * (published[label] - published[_ALL_REDUCE])
        series.append(Series(label, epochs, ours, color))
        series.append(Series(f"{label}: thesis, at the end", (), [theirs], color, ":"))
    seeds = min(len(runs.records) for runs in found.values())
    about = f"{found[_ALL_REDUCE].table.title}; {_seeds(seeds)}"
    return Figure(
        chart(Axis("epoch"), Axis("gap to All-reduce (points)"), [Panel("", series)]),
        "The gap in the workers' mean validation accuracy. The thesis's is in test accuracy",
        about,
    )


def _published(table: Table) -> dict[str, float]:
    return {row.label: row.published.rank0 or 0.0 for row in table.rows}


def _seeds(number: int) -> str:
    return "one seed" if number == 1 else f"{number} seeds"
