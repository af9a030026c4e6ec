"""The first page of the report: what was run, what follows from it, and where to read on."""

import math
from collections.abc import Iterable, Sequence

import numpy as np

from gossip_jax.runner.report.claims import CONFIDENCE, Claim, Finding, verdict
from gossip_jax.runner.report.comparison import FIGURES, NAMES
from gossip_jax.runner.report.intervals import between_two_runs, reach_of_one_more
from gossip_jax.runner.report.provenance import duration
from gossip_jax.runner.report.selections import number_of_seeds
from gossip_jax.runner.report.summary import Results, RowRuns
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.rows import Table
from gossip_jax.runner.util.grids import Grid

INTRODUCTION = """# Results

Written by `gossip-jax report` from the records in `runs/`: change nothing here by hand."""


def introduction(results: Results, tables: Sequence[Table]) -> str:
    """What the thesis's tables are compared with."""
    every = results.of(*tables)
    full = [runs for runs in every if runs.is_full]
    records, long = (  # tables share them
        {id(record): record for runs in some for record in runs.records} for some in (every, full)
    )
    return f"""{INTRODUCTION}

## The thesis's tables, re-run

*Elastic Gossip* (S. Pramod, [arXiv:1812.02407](https://arxiv.org/abs/1812.02407)): its published
figures beside {len(records)} runs of this project, {len(long)} of them as long as the thesis's. They
took {_training_time(records.values())} of training.

{NAMES}

{_chance(full)}{_agreement(full)}"""


def _training_time(records: Iterable[Record]) -> str:
    return duration(sum(record.metrics[-1].seconds for record in records))


def _chance(full: Sequence[RowRuns]) -> str:
    """By how much accuracies on MNIST differ from seed to seed."""
    ours = {  # tables share runs
        tuple(100 * runs.scores("rank0"))
        for runs in full
        if runs.table.group == "mnist" and len(runs.records) > 1
    }
    text = """The thesis ran each row once. Its author's four single-worker runs on MNIST have a
standard deviation of 0.045 percentage points."""
    if ours:
        deviation, reach = between_two_runs(ours, 0.95)
        text += f""" Over our own seeds, that of worker 0's accuracy
is {deviation:.2f}, so that two runs of equal settings differ by {reach:.2f} points or more once in
twenty times."""
    return text


def _agreement(full: Sequence[RowRuns]) -> str:
    """Whether the published figures could be those of one more run of ours, where rows have several."""
    compared = {}  # tables share runs, and what was published of them
    for runs in full:
        for of, name in FIGURES.items() if len(runs.records) > 1 else ():
            published, ours = getattr(runs.row.published, of), runs.scores(of)
            if published is not None and math.isfinite(reach_of_one_more(ours, CONFIDENCE)):
                difference = ours.mean() - published
                text = f"{runs.table.metric.difference(difference)} points ({runs.row.label}, {name})"
                compared[of, published, *ours] = abs(difference), text
    if not compared:
        return ""
    number, (_, largest) = len(compared), max(compared.values())
    of_each = 1 - (1 - CONFIDENCE) / number  # at 95% each, some of many would lie outside
    reaches = [reach_of_one_more(np.array(ours), of_each) for _, _, *ours in compared]
    of_all = zip(compared.values(), reaches, strict=True)
    beyond = [text for (difference, text), reach in of_all if difference > reach]
    usual = f"{100 * np.median(reaches):.2f}"
    lie = f"all but {len(beyond)} lie" if beyond else "all lie"
    return f"""

Of the published figures whose rows have several seeds here ({number}), {lie} where one more run of
ours could, so that they may differ from our means by chance. (For half of them, that is within
{usual} points, with {CONFIDENCE:.0%} confidence for all together. Two seeds allow for far more.) The
largest difference is {largest}.{f" More than chance: {', '.join(beyond)}." if beyond else ""}"""


def verdicts(found: Sequence[tuple[Claim, list[Finding]]]) -> str:
    """What becomes of the thesis's claims."""
    lines = tuple(
        (f"{claim.number}. {claim.text}", claim.dataset, verdict(of_claim).value)
        for claim, of_claim in found
    )
    grid = Grid("claims", ("claim", "dataset", "verdict"), lines)
    return f"{grid.markdown()}\n\n[What decides them](claims.md)"


def contents(results: Results, tables: Sequence[Table], further: Iterable[str]) -> str:
    """Where to read on: the page of each table, how much of it was run, and the pages of all tables."""
    lines = []
    for table in tables:
        runs = [found[0] for row in table.rows if (found := results.runs(table, row))]
        full = [of_row for of_row in runs if of_row.is_full]
        cells = (str(len(table.rows)), str(len(runs)), str(len(full)))
        title = f"[{table.title}]({table.name}.md)"
        lines.append((title, *cells, number_of_seeds(full).removeprefix("n = ") if full else ""))
    grid = Grid(
        "tables",
        ("table", "rows", "run", "at full length", "n"),
        tuple(lines),
        "n: how many seeds the rows have that were run at the table's full length.",
    )
    pages = "\n".join(f"- [{_FURTHER[name]}]({name}.md)" for name in further)
    total = f"All runs together took {_training_time(results.records.values())} of training."
    return f"## All tables\n\n{grid.markdown()}\n\n{total}\n\n{pages}"


_FURTHER = {
    "claims": "The thesis's claims, and what decides them",
    "bytes": "Bytes against loss, for all protocols",
    "links": "Slow links: updates a second, and the time to an accuracy",
    "provenance": "When and on what each run was made",
}
