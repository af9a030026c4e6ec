"""The report's section on CIFAR-10 with a narrower model: gaps to All-reduce, beside the thesis's."""

from gossip_jax.runner.report import comparison
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.util.grids import Grid

_NARROW, _FULL, _ALL_REDUCE = "cifar10_narrow", "cifar10_protocols", "AR-4"


def section(results: Results) -> list[str]:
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
        "Test accuracy with a quarter of the channels of the thesis's ResNet-18 and a tenth of its "
        "epochs; gaps in percentage points. These runs have not converged, and count in no claim.",
    )
    curves = f"[All scores and learning curves]({_NARROW}.md)" if results.lengths(table) else ""
    return [f"## {table.title}", grid.markdown(), curves]
