"""The report's tables: our figures beside the published ones."""

import shlex
from collections.abc import Sequence
from math import isfinite
from pathlib import Path

import numpy as np
from rich.console import Console

from gossip_jax.runner.config import Config
from gossip_jax.runner.report.intervals import contrast
from gossip_jax.runner.report.selections import grouped
from gossip_jax.runner.report.summary import Length, Results, RowRuns
from gossip_jax.runner.storage.provenance import different_data
from gossip_jax.runner.sweep import tuning
from gossip_jax.runner.sweep.rows import CHOOSING, Choice, Row, Table
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.util.grids import Grid, fraction, megabytes, percent

_OTHER_LENGTH = "†"
_AT_AN_EDGE = "‡"
_DIVERGED = "diverged"
_MAY_HAVE_DIVERGED = "§"
_CONFIDENCE = 0.95


def show(console: Console, directory: Path, tables: Sequence[Table]) -> None:
    """Shows what there is of these tables in a directory of results, and says what to do next.

    Raises:
      ValueError: a record is damaged, or of other settings than its row.
    """
    results = Results(directory, tables)
    for table in tables:
        if results.lengths(table):
            console.print(beside_published(results, table).rich(console.width))
    where = shlex.quote(str(directory))
    console.print(f"next: gossip-jax report --results {where}", soft_wrap=True)


def beside_published(results: Results, table: Table) -> Grid:
    """A line for each row: what the longest runs here gave and, where it was, what was published."""
    varied = [name for name in _HEADINGS if _varies(table, name)]
    shown = {
        of: heading
        for of, heading in FIGURES.items()
        if of in (("rank0" if table.is_of_thesis else "mean"), "aggregate") or _is_published(table, of)
    }
    lines, has_other_length = [], False
    for row in table.rows:
        runs = next(iter(results.runs(table, row)), None)
        has_other_length |= runs is not None and not runs.is_full
        settings = [_setting((runs.row if runs else row).config, name) for name in varied]
        lines.append(
            (
                row.label,
                *settings,
                *([_epochs(runs), _number(runs)] if runs else ["", ""]),
                *(cell for of in shown for cell in _compared(table, row, runs, of)),
                percent(runs.figures("share_of_all_reduce_bytes").mean()) if runs else "",
            )
        )
    header = ["row", *(_HEADINGS[name] for name in varied), "epochs", "n"]
    source = "thesis" if table.is_of_thesis else "published"
    for of, heading in shown.items():
        header += (
            [f"{heading}: {source}", "ours", "difference"] if _is_published(table, of) else [heading]
        )
    is_published = any(_is_published(table, of) for of in shown)
    in_points = is_published and table.metric.is_share
    whose = "thesis's" if table.is_of_thesis else "table's"
    return Grid(
        table.title,
        (*header, "bytes"),
        tuple(lines),
        f"Test {_in_unit(table.metric)}, after the last update: mean ± standard deviation over n "
        f"seeds; {'differences in percentage points; ' if in_points else ''}"
        f"bytes as a share of All-reduce's."
        + (
            f" {_OTHER_LENGTH} not of the {whose} length, with help for a worker that turned NaN, or "
            f"before all values of the table's settings were tried."
        )
        * has_other_length
        + (
            f" {_MAY_HAVE_DIVERGED} a worker was NaN or infinite at the end of a run, or a run between "
            f"others is missing, which may have diverged."
        )
        * any(_MAY_HAVE_DIVERGED in cell for line in lines for cell in line),
    )


def of_length(rows: Sequence[RowRuns]) -> Grid:
    """Rows of a table that have runs of one length: ours alone."""
    lines, metric = [], rows[0].table.metric
    for runs in rows:
        workers = np.concatenate(runs.workers())
        worst, best = metric.worst_and_best(workers)
        distance = runs.figures("consensus_distance").mean()
        lines.append(
            (
                runs.row.label,
                str(len(runs.records)),
                _spread(metric, runs.scores("rank0")),
                _spread(metric, runs.scores("aggregate")),
                _spread(metric, runs.scores("mean")),
                _spread(metric, runs.scores("worst")),
                f"{metric.in_report(worst)} – {metric.in_report(best)}",
                f"{distance:.3g}" if np.isfinite(distance) else _DIVERGED,
                f"{runs.figures('exchanges').mean():,.0f}",
                megabytes(runs.figures("bytes_sent_per_worker").mean()),
                f"{runs.figures('updates_per_second').mean():.1f}",
            )
        )
    return Grid(
        f"{rows[0].table.title}; {describe(rows[0].length)}",
        (
            "row",
            "n",
            "rank-0",
            "aggregate",
            "mean worker",
            "worst worker",
            "workers",
            "distance",
            "exchanges",
            "MB sent",
            "steps/s",
        ),
        tuple(lines),
        f"Test {_in_unit(metric)}: of worker 0, of the mean replica, the mean over workers, of the "
        "worst worker of a run, and from the worst to the best of all runs. "
        "The consensus distance √(mean ‖θ_i − θ̄‖²) of the replicas at the end; exchanges between "
        "workers; MB sent by a worker, on average; updates a second, on machines of unequal speed: not "
        "for comparing rows."
        + f" {_DIVERGED}: a worker turned NaN or infinite{', which counts as 0%' * metric.is_share}."
        * any(_DIVERGED in line for line in lines)
        + _of_other_data(rows),
    )


def against_baseline(rows: Sequence[RowRuns]) -> Grid | None:
    """How far rows of one length are from their table's baseline; None where none can be compared."""
    table = rows[0].table
    baseline = next((runs for runs in rows if runs.row.label == table.baseline), None)
    if baseline is None:
        return None
    lines = []
    for runs in rows:
        seeds = sorted({*runs.seeds} & {*baseline.seeds})
        if runs is baseline or not seeds:
            continue
        cells = []
        for of in ("mean", "aggregate"):
            # In pairs: a seed has the same data, shards and first parameters in all rows.
            ours, theirs = (
                dict(zip(one.seeds, one.scores(of), strict=True)) for one in (runs, baseline)
            )
            found = contrast([(1.0, np.array([ours[s] - theirs[s] for s in seeds]))], _CONFIDENCE)
            between = " to ".join(map(table.metric.difference, (found.low, found.high)))
            cells += [table.metric.difference(found.estimate), between if isfinite(found.low) else ""]
        lines.append((runs.row.label, str(len(seeds)), *cells))
    if not lines:
        return None
    interval = f"{_CONFIDENCE:.0%} interval"
    return Grid(
        f"{table.title}; against {table.baseline}",
        ("row", "n", "mean worker", interval, "aggregate", interval),
        tuple(lines),
        f"Test {table.metric.label}: the difference from {table.baseline}"
        f"{', in percentage points' * table.metric.is_share}, seed by seed, and the interval of its "
        f"mean (Student's t). Where 0 is not in an interval, chance alone hardly explains the "
        f"difference; but of twenty such intervals, one is wrong on average.",
    )


def _of_other_data(rows: Sequence[RowRuns]) -> str:
    found = (
        different_data(dataset, [one.provenance[-1] for runs in of_source for one in runs.records])
        for (dataset, *_), of_source in grouped(rows, lambda runs: runs.row.config.source).items()
    )
    return "".join(f" Warning: {different}." for different in found if different)


def describe(length: Length) -> str:
    """A length in words."""
    examples = f", {length.train_examples:,} training examples" if length.train_examples else ""
    return f"{length.epochs} epoch{'s' if length.epochs > 1 else ''}{examples}"


def of_choices(rows: Sequence[RowRuns]) -> Grid:
    """How each choice of the rows' grids validated, and which was taken.

    There is a column for each learning rate, and a line for each choice of what else there was.
    """
    table, has_edge = rows[0].table, False
    metric = table.metric
    cells: dict[str, dict[float | None, str]] = {}
    taken = dict[str, str]()

    def place(runs: RowRuns, choice: Choice) -> tuple[str, float | None]:
        chosen = runs.row.named(choice)
        rate = chosen.pop("learning_rate", None)
        return ", ".join([runs.row.label, *(f"{name} {value}" for name, value in chosen.items())]), rate

    for runs in rows:
        for choice, score in runs.tried.items():
            line, rate = place(runs, choice)
            cells.setdefault(line, {})[rate] = metric.in_report(score)
        line, rate = place(runs, runs.choice)
        is_at_edge = any(
            value in (min(values), max(values))
            for (_, values), value in zip(runs.row.grid, runs.choice, strict=True)
            if type(value) in (int, float) and len(values) > 1
        )
        taken[line] = ("yes" if rate is None else f"{rate:g}") + _AT_AN_EDGE * is_at_edge
        has_edge |= is_at_edge
    rates = sorted({rate for line in cells.values() for rate in line}, key=lambda rate: rate or 0)
    return Grid(
        f"{table.title}; what validation chose",
        ("row", *("validation" if rate is None else f"{rate:g}" for rate in rates), "chosen"),
        tuple(
            (line, *(of.get(rate, "") for rate in rates), taken.get(line, ""))
            for line, of in cells.items()
        ),
        f"Validation {_in_unit(metric)} at the end, {CHOOSING[table.chosen_by]}, with seed "
        f"{tuning.SEED}, at each learning rate. The other seeds were run with what validated best."
        f"{' A worker that turned NaN or infinite counts as 0%.' if metric.is_share else ''}"
        + (
            f" {_AT_AN_EDGE} at an edge of what was tried: the best may lie beyond." if has_edge else ""
        ),
    )


FIGURES = {
    "rank0": "rank-0",
    "mean": "mean worker",
    "aggregate": "aggregate",
    "worst": "worst worker",
}
"""What can be published of a row, and its heading."""

NAMES = """Rows are named by their protocol, the number of workers W, and the probability p that a
worker contacts another one at an update: EG-4-0.031 is Elastic Gossip with four workers and p = 1/32.
GS is Gossiping SGD, AR All-reduce, and NC no communication. α is how far two workers that meet move
towards each other. *Rank-0* is the accuracy of worker 0, *aggregate* that of the mean replica."""
"""How to read the thesis's rows and figures."""

_HEADINGS = {
    "workers": "W",
    "graph": "graph",
    "dirichlet_alpha": "Dirichlet α",
    "p": "p",
    "period": "τ",
    "alpha": "α",
}


def _varies(table: Table, name: str) -> bool:
    return len({row.config[name] for row in table.rows}) > 1


def _setting(config: Config, name: str) -> str:
    """Empty where the protocol has no use for it."""
    value = config[name]
    is_each_update = name == "period" and value == 1 and not config.spec.draws_rounds
    if name in config.unused or is_each_update:
        return ""
    return fraction(value) if name == "p" else str(value)


def _epochs(runs: RowRuns) -> str:
    text = str(runs.length.epochs)
    if runs.length.train_examples:
        text += f" × {runs.length.train_examples:,}"
    return text + ("" if runs.is_full else _OTHER_LENGTH)


def _number(runs: RowRuns) -> str:
    mark = _MAY_HAVE_DIVERGED if runs.has_diverged or runs.missing else ""
    return f"{len(runs.records)}{mark}"


def _is_published(table: Table, of: str) -> bool:
    return any(getattr(row.published, of) is not None for row in table.rows)


def _compared(table: Table, row: Row, runs: RowRuns | None, of: str) -> tuple[str, ...]:
    """Published, ours and the difference; ours alone, where nothing of the table was published.

    Runs of another length have no difference: it would be one of lengths.
    """
    metric, published = table.metric, getattr(row.published, of)
    ours = "" if runs is None else _spread(metric, runs.scores(of))
    if not _is_published(table, of):
        return (ours,)
    theirs = "" if published is None else metric.in_report(published)
    if runs is None or published is None or not runs.is_full:
        return theirs, ours, ""
    return theirs, ours, metric.difference(runs.scores(of).mean() - published)


def _spread(metric: Metric, figures: np.ndarray) -> str:
    """The mean, and the standard deviation where there is one."""
    deviation = f" ± {metric.in_report(figures.std(ddof=1))}" if len(figures) > 1 else ""
    return f"{metric.in_report(figures.mean())}{deviation}"


def _in_unit(metric: Metric) -> str:
    return f"{metric.label} in %" if metric.is_share else metric.label
