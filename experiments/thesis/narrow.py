"""The report's section on CIFAR-10 with a narrower model: gaps to All-reduce, beside the thesis's."""

from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.charts import Axis, Figure, Panel, Series, chart, distinct_colors
from gossip_jax.runner.report.curve_plots import validation_scores
from gossip_jax.runner.report.document import Document
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.util.grids import Grid

_NARROW, _FULL, _ALL_REDUCE = "cifar10_narrow_long", "cifar10_protocols", "AR-4"


def section(document: Document, results: Results) -> list[str]:
    """Returns the section, with a line for each row, run or not; nothing if a table is unknown."""
    tables = {table.name: table for table in results.tables}
    if not {_NARROW, _FULL} <= tables.keys():
        return []
    table, metric = tables[_NARROW], tables[_NARROW].metric
    published = {row.label: row.published.rank0 or 0.0 for row in tables[_FULL].rows}
    found = {runs.row.label: runs for runs in results.of(table) if runs.is_full}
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
    curves = f"[All scores and learning curves]({_NARROW}.md)" if results.lengths(table) else ""
    has_gaps = _ALL_REDUCE in found and len(found) > 1
    plot = document.add_figure(f"{_NARROW}-gap", _gaps(found, published)) if has_gaps else ""
    return [f"## {table.title}", grid.markdown(), plot, curves]


def _gaps(found: dict[str, RowRuns], published: dict[str, float]) -> Figure:
    """Plots each row's gap over the epochs, with a level line at the thesis's final gap."""
    accuracy = {label: validation_scores(runs, "mean").mean(axis=0) for label, runs in found.items()}
    series, labels = list[Series](), [label for label in found if label != _ALL_REDUCE]
    epochs = [one.epoch for one in found[_ALL_REDUCE].records[0].metrics]
    for label, color in zip(labels, distinct_colors(len(labels)), strict=True):
        ours = accuracy[label] - accuracy[_ALL_REDUCE]
        theirs = 100 * (published[label] - published[_ALL_REDUCE])
        series.append(Series(label, epochs, ours, color))
        series.append(Series(f"{label}: thesis, at the end", (), [theirs], color, ":"))
    seeds = min(len(runs.records) for runs in found.values())
    about = f"CIFAR-10 with a narrower model and {'one seed' if seeds == 1 else f'{seeds} seeds'}"
    return Figure(
        chart(Axis("epoch"), Axis("gap to All-reduce (points)"), [Panel("", series)]),
        f"{about}: the gap in the workers' mean validation accuracy. The thesis's is in test accuracy",
        about,
    )
