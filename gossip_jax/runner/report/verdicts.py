"""The sentences of a report that say which row is the best, and among which rows.

A size is a combination of the settings that a table expands, such as W = 8. Rows are ranked within each
size.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from gossip_jax.runner.report import comparison, labels
from gossip_jax.runner.report.results import SCORES, RowRuns, plotted_volume
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.text_tables import percent

_MOST_NAMED = 3  # A sentence counts a longer list of rows instead of naming them.


def paragraphs(rows: Sequence[RowRuns]) -> list[str]:
    """Returns a verdict in Markdown for each size of a table, or one on all its rows."""
    metric = comparison.metric_for_scores(rows)
    rows_by_size = comparison.of_each_size(rows)
    texts = [_paragraph(size, compared, metric) for size, compared in rows_by_size.items()]
    texts[-1] += comparison.optimizer_warning(rows)
    return [escaping.markdown(text) for text in texts]


def _paragraph(size: str, rows: Sequence[RowRuns], metric: Metric) -> str:
    """Returns the verdict on the rows of which no seed diverged, and names the others."""
    legend_names = labels.legend_names([[runs] for runs in rows])
    names = {runs.row.label: name for runs, name in zip(rows, legend_names, strict=True)}
    healthy = [runs for runs in rows if not runs.diverged_seeds]
    if healthy:
        text = _verdict(healthy, names, size, metric)
    else:
        text = "No row has trained with all its seeds."
    diverged = [
        f"{names[runs.row.label]} ({len(runs.diverged_seeds)} of {runs.num_runs})"
        for runs in rows
        if runs.diverged_seeds
    ]
    if diverged:
        text += f" Not ranked, since seeds diverged: {_listed(diverged)}."
    identical = [names[runs.row.label] for runs in rows if runs.has_identical_seeds]
    if identical:
        text += f" The seeds gave identical runs in {_listed(identical)}."
    return f"{size}: {text}" if size else text


def _listed(names: Sequence[str]) -> str:
    return "; ".join(names) if len(names) <= _MOST_NAMED else f"{len(names)} rows"


def _verdict(rows: Sequence[RowRuns], names: Mapping[str, str], size: str, metric: Metric) -> str:
    """Returns the sentences on the row with the best mean. `names` holds each row's name by its label.

    That row is called the best only if it has no close rivals, and none of its seeds is missing.
    """
    of = rows[0].main_score
    leader = metric.best(rows, key=lambda runs: metric.or_worst(runs.scores(of).mean()))
    if not np.isfinite(leader.scores(of)).all():
        return f"No row has a finite test {metric.label} with all its seeds."
    score = comparison.score_text(leader, of, metric)
    close_rivals = [names[runs.row.label] for runs in comparison.close_rivals(leader, rows, metric)]
    if metric.is_share:
        score += "%"
    volume = plotted_volume([leader])
    text = (
        f"{names[leader.row.label]} has a test {metric.label} of {score} after {leader.length} "
        f"({SCORES[of]}, n = {len(leader.records)}). "
        f"Bytes {volume.word}, as a share of All-reduce's: {percent(volume.share(leader))}."
    )
    if len(rows) == 1:
        return text
    scope_phrase = f"Among {_scope(rows, size)},"
    if close_rivals:
        are_all_close = len(rows) > 2 and len(close_rivals) == len(rows) - 1
        rivals = "any other" if are_all_close else _listed(close_rivals)
        doubt = f"these runs do not separate it from {rivals}"
        return f"{text} {scope_phrase} none has a better mean, but {doubt}."
    if leader.missing_seeds:  # Such a seed may have diverged, of which earlier releases left no note.
        return f"{text} {scope_phrase} none has a better mean, but some of its seeds are missing."
    return (
        f"{text} {scope_phrase} it is the best: its paired 95% interval against each "
        "other row excludes 0."
    )


def _scope(rows: Sequence[RowRuns], size: str) -> str:
    """Says which rows are ranked, and in which conditions they differ."""
    conditions = {
        "workers": {runs.config["workers"] for runs in rows},
        "length": {runs.length for runs in rows},
        "partition of the data": {labels.partition(runs.config) for runs in rows},
    }
    differing = [name for name, values in conditions.items() if len(values) > 1]
    scope = f"the {len(rows)} ranked rows of this {'size' if size else 'table'}"
    return f"{scope}, which differ in their {' and '.join(differing)}" if differing else scope
