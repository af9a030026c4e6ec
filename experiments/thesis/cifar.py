"""The report on CIFAR-10: the main rows, and a narrower model's gaps to All-reduce."""

from experiments.thesis.requirements import Evidence
from gossip_jax.runner.report import comparison, labels
from gossip_jax.runner.report.document import Axis, Document, Figure, Panel, Series, chart
from gossip_jax.runner.report.results import grouped
from gossip_jax.runner.sweep.table import Table
from gossip_jax.runner.util.text_tables import Grid, fraction

_FULL, _NARROW = "cifar10_protocols", "cifar10_narrow_long"
_ALL_REDUCE = "AR-4"
_MAIN_ROWS = {"EG-4-0.031": "Elastic Gossip", _ALL_REDUCE: "All-reduce"}

_EXPECTATIONS = {
    "Elastic Gossip is ahead of Gossiping SGD at p = 1/32": ("EG-4-0.031", "GS-4-0.031"),
    "Elastic Gossip is ahead of Gossiping SGD at p = 1/512": ("EG-4-0.002", "GS-4-0.002"),
    "Elastic Gossip loses accuracy as p falls from 1/32 to 1/512": ("EG-4-0.031", "EG-4-0.002"),
    "Gossiping SGD loses accuracy as p falls from 1/32 to 1/512": ("GS-4-0.031", "GS-4-0.002"),
}
"""What the thesis leads us to expect of the narrow model: the first row beats the second.

Of these rows, only EG-4-0.031 had been run when the expectations were fixed.
"""

_Scores = dict[str, float]  # worker 0's test accuracy, by the label of its row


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
    gaps, their_gaps = _gaps(ours), _gaps(published)
    lines = []
    for label in (row.label for row in table.rows):
        cells = "not run", ""
        if runs := found.get(label):
            cells = str(len(runs.records)), comparison.spread(metric, runs.scores("rank0"))
        both = (metric.difference(one[label]) if label in one else "" for one in (gaps, their_gaps))
        lines.append((label, *cells, *both))
    grid = Grid(
        table.title,
        ("row", "seeds", "worker 0 (%)", "gap to All-reduce", "the thesis's gap"),
        tuple(lines),
        "Test accuracy with a quarter of the channels of the thesis's ResNet-18; gaps in percentage "
        "points. Since the model differs, these runs count in no claim.",
    )
    curves = f"[All scores and learning curves]({table.name}.md)"
    seeds = _seeds(min(len(runs.records) for runs in found.values()))
    plot = ""
    if gaps:
        plot = document.add_figure(f"{table.name}-gap", _against_p(table, gaps, their_gaps, seeds))
    expectations = _expectations(table, ours, published, seeds)
    return [f"## {table.title}", grid.markdown(), plot, expectations.markdown(), curves]


def _gaps(scores: _Scores) -> _Scores:
    """Returns the other rows' differences from All-reduce, if that has a score."""
    if _ALL_REDUCE not in scores:
        return {}
    return {label: one - scores[_ALL_REDUCE] for label, one in scores.items() if label != _ALL_REDUCE}


def _against_p(table: Table, gaps: _Scores, their_gaps: _Scores, seeds: str) -> Figure:
    """Plots two lines for each protocol: our gaps, and those of the thesis."""
    rows = [row for row in table.rows if row.config.depends_on_p]
    rows.sort(key=lambda row: row.config["p"])
    series = list[Series]()
    for name, line in grouped(rows, lambda row: row.config.spec.label).items():
        color, own_dash, marker, _ = labels.styles(table, labels.FREQUENCY)[line[0].label]
        for source, values, dash in (("narrow model", gaps, own_dash), ("thesis", their_gaps, ":")):
            if known := [row for row in line if row.label in values]:
                x = [row.config["p"] for row in known]
                y = [table.metric.scale * values[row.label] for row in known]
                is_hollow = values is their_gaps
                series.append(Series(f"{name}: {source}", x, y, color, dash, marker, is_hollow))
    (baseline,) = (row.config.spec for row in table.select([_ALL_REDUCE]))
    series.append(Series(baseline.label, (), [0.0], "black", "--"))
    ticks = tuple((p, fraction(p)) for p in sorted({row.config["p"] for row in rows}))
    p_axis = Axis("communication probability p", is_log=True, ticks=ticks)
    return Figure(
        chart(p_axis, Axis("gap to All-reduce (points)"), [Panel("", series)], seeds),
        f"The gap in worker 0's test accuracy. Our runs have {seeds} and a narrower model",
        f"{table.title}; {seeds}",
    )


def _expectations(table: Table, ours: _Scores, published: _Scores, seeds: str) -> Grid:
    lines = []
    for text, (first, second) in _EXPECTATIONS.items():
        theirs, lead, outcome = "", "", "not run"
        if {first, second} <= published.keys():
            theirs = table.metric.difference(published[first] - published[second])
        if {first, second} <= ours.keys():
            lead = table.metric.difference(ours[first] - ours[second])
            outcome = "met" if ours[first] > ours[second] else "not met"
        lines.append((text, f"{first} − {second}", theirs, lead, outcome))
    return Grid(
        "Expectations",
        ("expectation", "difference", "thesis", "ours", "outcome"),
        tuple(lines),
        "The expectations come from the thesis's results, and were fixed before our runs of these "
        "rows, except for EG-4-0.031. "
        "An expectation is met if the difference in worker 0's test accuracy, in percentage points, is "
        f"positive. This is an observation from {seeds}, and no test of significance.",
    )


def _published(table: Table) -> _Scores:
    return {row.label: row.published.rank0 or 0.0 for row in table.rows}


def _seeds(number: int) -> str:
    return "one seed" if number == 1 else f"{number} seeds"
