"""The report's first page, with the thesis's results beside ours, and its page of claims."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from experiments.thesis import agreement, cifar, during_training
from experiments.thesis.hypotheses import CONFIDENCE, HYPOTHESES, Hypothesis, findings, verdict
from experiments.thesis.requirements import SPEED_UP, Evidence, Finding, SlowLink, Verdict
from gossip_jax.runner.report import comparison, labels
from gossip_jax.runner.report.build import training_time
from gossip_jax.runner.report.document import FIRST_PAGE, Chart, Document, Figure, Page, Panel
from gossip_jax.runner.report.plots import plot
from gossip_jax.runner.report.results import Results, RowRuns
from gossip_jax.runner.util.text_tables import Grid, percent

_Judged = Sequence[tuple[Hypothesis, list[Finding]]]

_THESIS = "[thesis](https://arxiv.org/abs/1812.02407)"
_MAIN_TABLE, _GOSSIP, _ALL_REDUCE = "mnist_protocols", "EG-4-0.031", "AR-4"
_HEADLINE_ROWS = (_ALL_REDUCE, "EG-4-0.125", _GOSSIP, "GS-4-0.031", "EG-4-0.002", "NC-4")

_NOTATION = """A row's label gives its protocol, the number of workers W, and the probability p
that a worker starts an exchange at a step: EG-4-0.031 is Elastic Gossip with four workers and p =
1/32. GS is Gossiping SGD, AR All-reduce, and NC no communication. The moving rate α is how far two
workers move towards each other in an exchange. The thesis calls worker 0 *rank-0*, and the mean
replica *aggregate*."""

_ONE_WAY = (
    "Gossiping SGD's rule needs about half of the bytes shown here: one worker of a pair "
    "moves, but our transport sends both replicas."
)

_RULES = f"""Most claims say that one row is more accurate than another, or nearly as accurate. Such
a comparison *holds* if the confidence interval of the difference lies wholly above the required
bound, and *does not hold* if it lies wholly below. Claim 6 says that two rows differ: it holds if
the interval excludes 0, and does not hold if the interval includes 0 and lies within the bound.
Otherwise, and with a single seed, a comparison is *undecided*. It is *not run* if one of its rows
has no run with the thesis's model and length. A claim holds if all of its comparisons hold, and
does not hold if one of them does not.

- The intervals of a claim have {CONFIDENCE:.0%} confidence together (Bonferroni). They allow for
  judging the claim after each new run: an undecided claim gets more seeds, up to five.
- If a seed between others is missing, the comparison is undecided, since that run may have
  diverged.
- If the workers of a run vary more than worker 0 does over seeds, the mean over workers must meet
  the bound too.
- Claim 5 compares speeds. Its interval is that of the ratio of their geometric means over seeds."""


def add(document: Document, results: Results) -> None:
    """Adds both pages, if any of the thesis's tables has runs."""
    every = results.of(*(table for table in results.tables if table.is_from_thesis))
    if not every:
        return
    evidence = Evidence.of(results)
    judged = [(hypothesis, findings(hypothesis, evidence)) for hypothesis in HYPOTHESES]
    parts = [
        *_headline(document, evidence),
        "## The thesis's claims",
        _verdicts(judged).markdown(),
        *_effects(judged),
        "[The comparisons behind each claim](claims.md)",
        *during_training.section(document, results),
        "## Agreement with the thesis",
        *agreement_paragraphs(every),
        *_explanation(results),
        *cifar.narrow_section(document, evidence),
    ]
    document.pages[FIRST_PAGE] = Page("Elastic Gossip: our runs beside the thesis's", parts)
    document.pages["claims"] = _claims_page(judged)


def agreement_paragraphs(every: Sequence[RowRuns]) -> list[str]:
    """Returns how much of the thesis's tables was run, and how well it agrees with the thesis."""
    full = [runs for runs in every if runs.is_full]
    records, long = (  # tables share records
        {id(record): record for runs in some for record in runs.records} for some in (every, full)
    )
    return [
        f"The tables of the {_THESIS} (S. Pramod, *Elastic Gossip*) have {len(records)} runs here, "
        f"{len(long)} of them at its full length. They took {training_time(records.values())} of "
        f"training.",
        _NOTATION,
        agreement.worker_0_differences(full),
        agreement.seed_variation(full),
        agreement.published_against_ours(full),
    ]


def _explanation(results: Results) -> list[str]:
    """Returns a link to the written study of the largest differences, if the folder has it."""
    page = "studies/few_exchanges.md"
    text = f"With very few exchanges, the mean replica's score [follows how many a run draws]({page})."
    return [text] if (results.directory / page).is_file() else []


def _headline(document: Document, evidence: Evidence) -> list[str]:
    """Returns the first screen: a sentence, the main rows, and a plot."""
    gossip, all_reduce = (evidence.full(_MAIN_TABLE, label) for label in (_GOSSIP, _ALL_REDUCE))
    on_cifar = cifar.headline(evidence)
    if gossip is None or all_reduce is None:
        return [
            f"The main comparison, {_GOSSIP} with {_ALL_REDUCE}, has not been run at full length.",
            on_cifar,
        ]
    table, metric = gossip.table, gossip.table.metric
    ours = [metric.in_report(runs.scores("rank0").mean()) for runs in (gossip, all_reduce)]
    theirs = [metric.in_report(runs.row.published.rank0 or 0) for runs in (gossip, all_reduce)]
    sentence = (
        f"**On MNIST with four workers, Elastic Gossip reaches {ours[0]}% test accuracy with "
        f"{percent(_share(gossip))} of All-reduce's bytes.** All-reduce reaches {ours[1]}%. The "
        f"{_THESIS} reports {theirs[0]}% and {theirs[1]}%."
    )
    if alone := evidence.full(_MAIN_TABLE, "NC-4"):
        score = metric.in_report(alone.scores("rank0").mean())
        sentence += f" Without communication, a worker reaches {score}%."
    rows = [runs for label in _HEADLINE_ROWS if (runs := evidence.full(_MAIN_TABLE, label))]
    lines = tuple(
        (
            name,
            metric.in_report(runs.row.published.rank0 or 0),
            comparison.spread(metric, runs.scores("rank0")),
            str(len(runs.records)),
            percent(_share(runs)),
        )
        for name, runs in zip(
            labels.legend_names([[runs] for runs in rows], ["workers"]), rows, strict=True
        )
    )
    header = ("protocol, on MNIST", "thesis (%)", "ours (%)", "seeds", "bytes sent")
    every = evidence.results.of_length(table, gossip.length)
    grid = Grid("", header, lines, _ONE_WAY)
    opening = "\n\n".join(filter(None, (sentence, on_cifar)))
    figure = document.add_figure("headline", _headline_figure(every))
    return [opening, grid.markdown(), figure, _gossiping_against_thesis(every)]


def _gossiping_against_thesis(rows: Sequence[RowRuns]) -> str:
    """Says how often Gossiping SGD beats its published score, and what is left of the lead."""
    full = {runs.row.label: runs for runs in rows if runs.is_full and runs.row.published.rank0}
    pairs = [
        (full[label.replace("GS-", "EG-")], runs)
        for label, runs in full.items()
        if label.startswith("GS-") and label.replace("GS-", "EG-") in full
    ]
    if not pairs:
        return ""
    ours = np.array([[runs.scores("rank0").mean() for runs in pair] for pair in pairs])
    theirs = np.array([[runs.row.published.rank0 for runs in pair] for pair in pairs])
    above = (ours[:, 1] > theirs[:, 1]).sum()
    metric = rows[0].table.metric
    our_lead = metric.difference(np.mean(ours[:, 0] - ours[:, 1]))
    their_lead = metric.difference(np.mean(theirs[:, 0] - theirs[:, 1]))
    return (
        f"Gossiping SGD's accuracy is above the thesis's in {above} of {len(pairs)} rows. Over these "
        f"{len(pairs)} settings, Elastic Gossip's mean lead is {our_lead} points here, and "
        f"{their_lead} in the thesis."
    )


def _headline_figure(rows: Sequence[RowRuns]) -> Figure:
    """Plots both kinds of gossip with four workers, between All-reduce and no communication."""
    shown = [runs for runs in rows if runs.row.label.startswith(("AR-4", "EG-4-", "GS-4-", "NC-4"))]
    figure = plot(shown, "share")
    assert isinstance(figure.chart, Chart)
    # The thesis's markers would hide ours. The table above the plot has its scores.
    ours = [one for one in figure.chart.panels[0].series if not one.name.endswith(": thesis")]
    panel = Panel("MNIST, with four workers", ours)
    return figure._replace(chart=figure.chart._replace(panels=[panel]), source=str(shown[0].length))


def _share(runs: RowRuns) -> float:
    return float(runs.values("share_of_all_reduce_bytes").mean())


def _verdicts(judged: _Judged) -> Grid:
    lines = tuple(
        (
            f"{hypothesis.number}. {hypothesis.text}",
            hypothesis.dataset,
            verdict(found).value,
            _tally(found),
        )
        for hypothesis, found in judged
    )
    return Grid("Claims", ("claim", "dataset", "verdict", "comparisons that hold"), lines)


def _effects(judged: _Judged) -> list[str]:
    """Returns what was measured for each undecided claim, and for the claim on slow links."""
    items = []
    for hypothesis, found in judged:
        if isinstance(hypothesis.requirements[0], SlowLink):
            sentence = _speed_up(found[0])
        elif verdict(found) is Verdict.UNDECIDED:
            values = {finding.text: _measured(finding) for finding in found}
            sentence = hypothesis.effect.format(*(values[one.text] for one in hypothesis.requirements))
        else:
            continue
        if sentence:
            items.append(f"- Claim {hypothesis.number}, {hypothesis.dataset}: {sentence}")
    opening = "The measured effects with their confidence intervals; accuracies are in points:"
    return [opening, "\n".join(items)] if items else []


def _measured(finding: Finding) -> str:
    if not finding.found:
        return "an unknown amount (not run)"
    return f"{finding.found} ({finding.interval or finding.basis})"


def _speed_up(finding: Finding) -> str:
    """Returns the measurement behind the verdict on slow links, if it has an interval."""
    if not finding.interval:
        return ""
    return (
        f"At 100 Mbit/s, Elastic Gossip is {finding.interval} times as fast as All-reduce (over "
        f"{finding.basis}), and our own bound is {SPEED_UP}."
    )


def _tally(found: Sequence[Finding]) -> str:
    counts = Counter(finding.verdict for finding in found)
    if counts[Verdict.NOT_RUN] == len(found):
        return ""
    words = {Verdict.FAILS: "failed", Verdict.UNDECIDED: "undecided", Verdict.NOT_RUN: "not run"}
    others = ", ".join(f"{counts[one]} {word}" for one, word in words.items() if counts[one])
    return f"{counts[Verdict.HOLDS]} of {len(found)}" + f" ({others})" * bool(others)


def _claims_page(judged: _Judged) -> Page:
    parts = [_NOTATION, "## How claims are decided", _RULES]
    for hypothesis, found in judged:
        lines = tuple(
            (one.text, one.required, one.found, one.interval, one.basis, one.verdict.value)
            for one in found
        )
        header = ("comparison", "required", "found", "interval", "based on", "verdict")
        tally = f" Comparisons that hold: {_tally(found)}." if _tally(found) else ""
        parts += [
            f"## Claim {hypothesis.number}, {hypothesis.dataset}: {verdict(found).value}",
            hypothesis.text + tally,
            Grid(hypothesis.text, header, lines).markdown(),
        ]
    history = Path(__file__).with_name("history.md").read_text(encoding="utf-8").rstrip()
    return Page("The thesis's five claims, and a question of our own", [*parts, history])
