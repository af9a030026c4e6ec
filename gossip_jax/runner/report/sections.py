"""The pages of the report, in Markdown: one of a table's runs, and those that all tables share."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

import gossip_jax
from gossip_jax.runner.report import comparison, consensus
from gossip_jax.runner.report.claims import CONFIDENCE, Claim, Finding, verdict
from gossip_jax.runner.report.gallery import Gallery
from gossip_jax.runner.report.provenance import grid_of, of_older_code
from gossip_jax.runner.report.selections import division, number_of_seeds
from gossip_jax.runner.report.summary import Length, Results
from gossip_jax.runner.storage.pictures import of_shards
from gossip_jax.runner.sweep.rows import Table
from gossip_jax.runner.util.files import write_whole
from gossip_jax.runner.util.grids import Grid


def of_table(results: Results, table: Table, directory: Path, gallery: Gallery) -> str:
    """The page of a table; writes its LaTeX into tables/."""
    grid = comparison.beside_published(results, table)
    write_whole(directory / "tables" / f"{table.name}.tex", grid.latex())
    parts = [f"# {table.title}", f"`gossip-jax table {table.name}`", grid.markdown()]
    if not table.is_of_thesis and (names := _names(table)):
        parts.append(names)
    parts += _shards(table, results, gallery)
    if mixings := consensus.compared(table):
        shown = gallery.show(f"{table.name}-mixing", consensus.draw(mixings), consensus.CAPTION)
        parts += [
            "## Mixing alone",
            consensus.grid(mixings).markdown(),
            f"{shown}\n\n*{consensus.CAPTION}.*",
        ]
    for length in results.lengths(table):
        runs = results.of_length(table, length)
        parts += [f"## {comparison.describe(length)}", comparison.of_length(runs).markdown()]
        if compared := comparison.against_baseline(runs):
            parts.append(compared.markdown())
        if tuned := [of_row for of_row in runs if of_row.row.grid]:
            parts.append(comparison.of_choices(tuned).markdown())
        if other := _shown_before(results, table, length):
            parts.append(f"All of these runs are in [{other.title}]({other.name}.md), with figures.")
        else:
            parts += gallery.show_all(runs, _name(table, length), _words(results, table, length))
    return "\n\n".join(parts)


def _names(table: Table) -> str:
    """What the two letters mean that rows begin with; empty where they do not."""
    named = {(row.label.partition("-")[0], row.config.spec.label) for row in table.rows}
    letters = dict(sorted(named))
    if len(letters) < len(named) or not all(len(short) == 2 and short.isupper() for short in letters):
        return ""  # a table of a user's own
    known = ", ".join(f"{short} for {name}" for short, name in letters.items())
    return f"Rows are named by their protocol: {known}."


def _shown_before(results: Results, table: Table, length: Length) -> Table | None:
    """An earlier table that has all runs of this one of that length; None where there is none."""

    def runs(of: Table) -> set[int]:
        return {id(record) for row in results.of_length(of, length) for record in row.records}

    earlier = results.tables[: results.tables.index(table)]
    return next((other for other in earlier if runs(table) <= runs(other)), None)


def of_bytes(results: Results, tables: Sequence[Table], gallery: Gallery) -> str | None:
    """The page of bytes against loss, of each table's longest runs; None where nothing makes it."""
    parts = []
    for table in tables:
        for length in results.lengths(table)[:1]:
            is_full = any(runs.is_full for runs in results.of_length(table, length))
            if length.train_examples and not is_full:  # too short to show more than that they train
                continue
            if shown := gallery.shown.get(f"{_name(table, length)}-against-bytes"):
                parts += [f"## [{table.title}]({table.name}.md)", shown]
    if not parts:
        return None
    return "\n\n".join(["# Bytes against loss", _OF_BYTES, *parts])


_OF_BYTES = """What protocols reach, and what they send for it: the lower a point lies, the better, and
the further left, the cheaper. A point is a row's mean over workers and seeds, a bar the deviation over
seeds, and a line joins the rows of a protocol. Where a name has no graph, it is a ring, or none."""


def _name(table: Table, length: Length) -> str:
    examples = f"-{length.train_examples}-examples" if length.train_examples else ""
    return f"{table.name}-{length.epochs}-epochs{examples}"


def _words(results: Results, table: Table, length: Length) -> str:
    runs = results.of_length(table, length)
    return f"{table.title}; {comparison.describe(length)}; {number_of_seeds(runs)}"


def of_claims(found: Sequence[tuple[Claim, list[Finding]]]) -> str:
    """The page of the thesis's claims, with what decides each."""
    details = "\n\n".join(_claim(claim, of_claim) for claim, of_claim in found)
    return f"""# The thesis's five claims, and a question of our own

{comparison.NAMES}

## How claims are decided

Most claims say that one row is more accurate than another, or nearly as accurate. Such a claim
*holds* if the confidence interval of the difference lies wholly above the bound in the column "asked",
and *does not hold* if it lies wholly below. The last claim says that rows differ: it holds if the
interval leaves out 0, and does not hold if it has 0 in it and stays within the bound. Everything else
is *undecided*, and so is a claim of which a row has not been run at the thesis's length, or with one
seed only.

- All intervals of a claim are right together with {CONFIDENCE:.0%} confidence (Bonferroni). This
  allows for a look after each further run: an undecided claim gets more seeds, up to five.
- Where a seed between others is missing, they do not decide: it may have diverged.
- Where the workers of one run differ from each other by more than worker 0 differs from seed to seed,
  the mean over the workers has to meet the bound, too.

The bounds of the thesis's claims were written down before the first run had ended, and that of our own
question before any run of a pairing. Some rules became stricter since, and claim 5 was measured again
after exchanges had become faster: `experiments/report/claims.py` says when, and what it changed.

{details}"""


def _claim(claim: Claim, found: list[Finding]) -> str:
    grid = Grid(
        claim.text,
        ("comparison", "asked", "found", "interval", "rests on", "verdict"),
        tuple((*finding[:-1], finding.verdict.value) for finding in found),
    )
    title = f"## Claim {claim.number}, {claim.dataset}: {verdict(found).value}"
    return "\n\n".join([title, claim.text, grid.markdown()])


def _shards(table: Table, results: Results, gallery: Gallery) -> list[str]:
    """A picture of which classes each worker has, where they differ: of the first seed of each kind."""
    counts: dict[str, np.ndarray] = {}
    for row in table.rows:
        divided = division(row.config)
        for runs in results.runs(table, row) if divided else ():
            kept = runs.records[0].provenance[0].get("label_counts")
            if kept is not None:
                counts.setdefault(f"W = {row.config.training.workers}, {divided}", np.array(kept))
    if not counts:
        return []
    caption = "How many training examples of each class each worker has"
    shown = gallery.show(f"{table.name}-shards", of_shards(counts), caption, is_image=True)
    return [f"{shown}\n\n*{caption}, with the first seed.*"]


def of_provenance(results: Results, directory: Path) -> str:
    """The page that says when and on what each run was made."""
    records = {
        str(path.relative_to(directory / "runs")): record for path, record in results.records.items()
    }
    older = of_older_code(records)
    others = ", the\nothers by an older one" if older else ""
    text = f"""# Provenance

Figures repeat to the last digit only with equal versions, an equal processor, and as many cores and CPU
devices: how a matrix product rounds can depend on the number of threads. This is gossip_jax
{gossip_jax.__version__}; {len(records) - len(older)} of {len(records)} records were made by it{others}.

{grid_of(records).markdown()}"""
    if results.strangers:
        names = ", ".join(f"`{path.relative_to(directory)}`" for path in results.strangers)
        text += f"\n\nNot used, as no row of a table has these settings: {names}."
    return text
