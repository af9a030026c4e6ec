"""Tables of scores: by size, beside published ones, in detail, against a baseline, and by choice.

A `RowRuns` holds the runs of one row at one length. A size is a combination of the settings that a
table expands, such as W = 8, and a method is a row regardless of its size. A choice is one combination
of the values that a row tunes. The argument `of` is a key of `SCORES`, and says whose score is meant,
such as "aggregate" for the mean replica.
"""

import dataclasses
import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from rich.console import Console

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.config.stored import without_folders
from gossip_jax.runner.report import labels
from gossip_jax.runner.report.results import (
    SCORES,
    SYMBOLS,
    Results,
    RowRuns,
    grouped,
    half_interval,
    is_number,
    score_of,
    shown_settings,
    volumes,
    worker_scores,
)
from gossip_jax.runner.storage.changes import are_mixed
from gossip_jax.runner.storage.migrations.runs import edited
from gossip_jax.runner.storage.provenance import different_data
from gossip_jax.runner.sweep.defaults import EQUAL_DATA, unequal_defaults
from gossip_jax.runner.sweep.table import CHOSEN_BY, TUNING_SEED, Choice, Length, Row, Table, name_of
from gossip_jax.runner.tasks.metric import Metric, significant
from gossip_jax.runner.util.text_tables import UNKNOWN, Grid, fraction, megabytes, percent

# The marks that follow a cell's text. `_MARKS` holds the footnote of each.
_PROVISIONAL = "†"
_AT_EDGE = "‡"
_SOME_DIVERGED = "§"
_EDITED = "*"
_OTHER_IMAGES = "¶"
_SEED_MISSING = "#"
_GROUPED = "°"
_IDENTICAL = "≈"
_SHARED = "‖"
_MARKS = {
    _PROVISIONAL: "not all values of the row's grid were tried, a run was ended early, or a non-finite "
    "worker was handled otherwise than the table says.",
    _AT_EDGE: "a tuned value is at an edge of its grid: a better value may lie beyond.",
    _SOME_DIVERGED: "only so many seeds survived; in the others, a worker became NaN or infinite. A "
    "mean over the survivors alone flatters the row.",
    _IDENTICAL: "the seeds gave identical runs, so there is no spread and no interval.",
    _SHARED: "the same runs stand for several sizes, since the row sets an expanded setting itself or "
    "does not use it.",
    _SEED_MISSING: "a seed is missing: its run has not finished, or diverged in an earlier release.",
    _GROUPED: "these runs trained in a group, and each has an equal share of its time. That is not "
    "comparable with the speed of a run that trains alone.",
    _EDITED: "the code or the data was changed within a run or between runs, or a change could not be "
    "ruled out, so they may not be comparable.",
    _OTHER_IMAGES: "a run did not have the dataset's standard images and labels, so it is not "
    "comparable with published results.",
}
_DIVERGED = "diverged"
_VOLUMES_NOTE = " Sent: by this library's transport. Needed: by the protocol's contacts alone."
_MEAN_REPLICA_NOTE = " Mean replica: the model with the workers' averaged parameters."
_MEAN_WORKER_NOTE = " Mean worker: the average of their scores."
_ROUNDING = 1e-12  # scores that differ by a smaller share count as equal
# A table's numbers are printed without exponents if they lie in this range, and within this ratio.
_PLAIN_RANGE = (1e-3, 1e6)
_PLAIN_RATIO = 1000


def paired(runs: RowRuns, other: RowRuns, of: str) -> dict[str, float]:
    """Returns the mean `difference` of two rows over the `n` seeds of both, and its 95% interval.

    A seed gives all rows the same data, shards and initial parameters. The interval, from `low` to
    `high`, is Student's. It is infinite if the differences do not vary, as with one seed. `diverged`
    counts the seeds that are left out, since they diverged in either row. If `n` is 0, the difference
    and its interval are NaN.
    """
    scores = _scores_by_seed(runs, of)
    other_scores = _scores_by_seed(other, of)
    differences = np.array(
        [scores[seed] - other_scores[seed] for seed in scores if seed in other_scores]
    )
    num_pairs = len(differences)
    mean = differences.mean() if num_pairs else math.nan
    half_width = math.inf
    is_repeated = runs.has_identical_seeds and other.has_identical_seeds
    if num_pairs and not is_repeated:
        magnitude = max(abs(score) for score in scores.values())
        if np.ptp(differences) > _ROUNDING * magnitude:
            half_width = float(half_interval(differences))
    common_seeds = {*runs.seeds, *runs.stopped} & {*other.seeds, *other.stopped}
    return {
        "n": num_pairs,
        "diverged": len(common_seeds) - num_pairs,
        "difference": mean,
        "low": mean - half_width,
        "high": mean + half_width,
    }


def close_rivals(leader: RowRuns, rows: Sequence[RowRuns], metric: Metric) -> list[RowRuns]:
    """Returns the other rows that the runs do not separate from the row with the best mean.

    The leader is separated from a row if their printed scores differ, and the paired 95% interval of
    their difference excludes 0.
    """
    of = leader.main_score
    leader_score = score_text(leader, of, metric)
    rivals: list[RowRuns] = []
    for runs in rows:
        if runs is leader:
            continue
        lead = paired(leader, runs, of)
        is_significant = lead["low"] > 0 if metric.is_higher_better else lead["high"] < 0
        is_visible = score_text(runs, of, metric) != leader_score
        if not (is_significant and is_visible):
            rivals.append(runs)
    return rivals


def _scores_by_seed(runs: RowRuns, of: str) -> dict[int, float]:
    metric = runs.table.metric
    return {record.settings["seed"]: score_of(record, metric, of) for record in runs.survivors}


def with_baselines(rows: Sequence[RowRuns]) -> list[tuple[RowRuns, RowRuns]]:
    """Returns each row beside its baseline, if that is another of these rows with a seed in common."""
    by_label = {runs.row.label: runs for runs in rows}
    pairs: list[tuple[RowRuns, RowRuns]] = []
    for runs in rows:
        baseline = by_label.get(runs.table.baseline_of(runs.row) or "")
        if baseline is not None and baseline is not runs and set(runs.seeds) & set(baseline.seeds):
            pairs.append((runs, baseline))
    return pairs


def overview(results: Results) -> list[Grid]:
    """Returns the tables that the terminal and a notebook show, for each length that has runs."""
    grids: list[Grid] = []
    for table in results.tables:
        for length, summary in summaries(results, table).items():
            grids.append(summary)
            grids.extend(by_size(results, table, length).values())
    return grids


def show(console: Console, results: Results) -> None:
    """Prints the `overview`."""
    for grid in overview(results):
        console.print()
        grid.show(console)


@np.errstate(invalid="ignore", over="ignore")  # a score may be huge or not finite
def summaries(results: Results, table: Table) -> dict[Length | None, Grid]:
    """Returns a summary of a table's rows for each length that has runs.

    The full length has the key None, and its summary includes the published scores.
    """
    return {
        length: _summary(rows, length, results.all_stopped(table, length))
        for length, rows in results.parts(table).items()
    }


@np.errstate(invalid="ignore", over="ignore")
def by_size(results: Results, table: Table, length: Length | None) -> dict[str, Grid]:
    """Returns tables with methods down and sizes across, for one length; None is the full length.

    They are the "scores" and, if a row is tuned, the "tuned" values. A table without sizes has neither.
    """
    if not table.sizes:
        return {}
    rows = results.parts(table)[length]
    title = f"{table.title}; {length}" if length else table.title
    grids = {"scores": _scores_by_size(title, rows, results.all_stopped(table, length))}
    tuned = [runs for runs in rows if runs.row.grid]
    if tuned:
        grids["tuned"] = _tuned_by_size(title, tuned)
    return grids


def of_each_size(rows: Sequence[RowRuns]) -> dict[str, list[RowRuns]]:
    """Returns the rows that are compared at each size, by the size's name.

    A table without sizes has all its rows under the name "".
    """
    rows_by_size: dict[str, list[RowRuns]] = {name: [] for name in rows[0].table.sizes or [""]}
    for runs in rows:
        for size in runs.row.sizes or [()]:
            rows_by_size[name_of(size)].append(runs)
    return {name: compared for name, compared in rows_by_size.items() if compared}


def _scores_by_size(title: str, rows: Sequence[RowRuns], stopped: Sequence[tuple[Row, int]]) -> Grid:
    """Returns a grid of each method's test score at each size, with the best scores in bold.

    `stopped` holds the rows whose runs all diverged, each with its number of seeds.
    """
    table = rows[0].table
    of = rows[0].main_score
    edited_labels = _with_edited_code(rows)
    metric = metric_for_scores(rows)
    cells = [(row, _DIVERGED) for row, _ in stopped]
    for runs in rows:
        marks = _marks(runs, edited_labels)
        if not runs.is_as_planned:
            marks += _PROVISIONAL
        if runs.survivors and _at_edge(runs):
            marks += _AT_EDGE
        if runs.survivors and runs.diverged_seeds:
            marks += f" ({_seed_count_text(len(runs.survivors), len(runs.diverged_seeds))})"
        cells.append((runs.row, score_text(runs, of, metric) + marks))
    best: set[tuple[str, str]] = set()
    undecided_sizes: list[str] = []
    rows_by_size = of_each_size(rows)
    for size, compared in rows_by_size.items():
        ranked = [runs for runs in compared if not runs.diverged_seeds]
        leaders = _best(ranked, metric)
        best.update((runs.row.method, size) for runs in leaders)
        if leaders and close_rivals(leaders[0], ranked, metric):
            undecided_sizes.append(size)

    has_one_seed = labels.number_of_seeds(rows) == "1"
    seeds = labels.seeds_in_words(rows)
    statistic = f", with {seeds}" if has_one_seed else f": mean ± standard deviation over {seeds}"
    note = (
        f"Test {_with_unit(table.metric)} ({SCORES[of]}) after the last step{statistic}. Bold: the "
        "best at each size, among the methods of which no seed diverged."
    )
    if undecided_sizes and has_one_seed:
        note += " One seed cannot show that a lead is significant."
    elif undecided_sizes:
        are_all_undecided = len(undecided_sizes) == len(rows_by_size)
        sizes = "any size" if are_all_undecided else " or at ".join(undecided_sizes)
        note += f" Paired 95% intervals do not separate the best mean from all others at {sizes}."
    if len({runs.length for runs in rows}) > 1:
        note += f" The runs differ in length: {labels.lengths(rows)}."
    shown_labels = {row.label for row, _ in cells}
    absent_rows = [row for row in table.rows if row.label not in shown_labels]
    if absent_rows:
        note += f" Not run at this length: {labels.listed(table, absent_rows)}."
    return _methods_by_sizes(table, title, cells, note + optimizer_warning(rows), best)


def metric_for_scores(rows: Sequence[RowRuns]) -> Metric:
    """Returns the table's metric, with the format in which all tables print these rows' test scores."""
    means: list[float] = []
    for runs in rows:
        if runs.survivors:
            means.extend(runs.scores(of).mean() for of in (runs.main_score, "aggregate"))
    return _with_one_format(rows[0].table.metric, means, digits=4)


def _with_one_format(metric: Metric, values: Iterable[float], digits: int) -> Metric:
    """Returns the metric, set to print all values with the same decimals, or all with an exponent.

    Without exponents, the largest value has at least `digits` significant digits, and the smallest at
    least `digits - 1`. A share and a metric with its own `report_format` have one format already.
    """
    magnitudes = [abs(value) for value in values if value and math.isfinite(value)]
    if metric.is_share or metric.report_format != Metric.report_format or not magnitudes:
        return metric
    smallest = min(magnitudes)
    largest = max(magnitudes)
    low, high = _PLAIN_RANGE
    if smallest < low or largest >= high or largest > _PLAIN_RATIO * smallest:
        return dataclasses.replace(metric, report_format=".2e")
    decimals = max(_decimals_for(largest, digits), _decimals_for(smallest, digits - 1))
    return dataclasses.replace(metric, report_format=f".{decimals}f")


def _decimals_for(magnitude: float, digits: int) -> int:
    """Returns the decimals with which a positive number has this many significant digits."""
    return max(digits - 1 - math.floor(math.log10(magnitude)), 0)


def _best(rows: Sequence[RowRuns], metric: Metric) -> list[RowRuns]:
    """Returns the rows whose mean, as it is printed, is the best."""
    means = [(runs, runs.scores(runs.main_score).mean()) for runs in rows]
    finite = [(runs, mean) for runs, mean in means if math.isfinite(mean)]
    best = metric.in_report(metric.best((mean for _, mean in finite), default=math.nan))
    return [runs for runs, mean in finite if metric.in_report(mean) == best]


def _tuned_by_size(title: str, rows: Sequence[RowRuns]) -> Grid:
    """Returns a grid of the values that tuning chose for each method at each size."""
    table = rows[0].table
    names = list(dict.fromkeys(name for runs in rows for name in runs.row.tuned_values(runs.choice)))
    cells = []
    for runs in rows:
        edge_settings = _at_edge(runs)
        parts = []
        for name, value in runs.row.tuned_values(runs.choice).items():
            text = f"{value:g}" if isinstance(value, float) else str(without_folders(value))
            if name in edge_settings:
                text += _AT_EDGE
            parts.append(f"{name} = {text}" if len(names) > 1 else text)
        has_diverged = all(math.isnan(score) for score in runs.tried.values())
        cells.append((runs.row, _DIVERGED if has_diverged else ", ".join(parts)))
    subject = names[0].replace("_", " ") if len(names) == 1 else "values"
    note = (
        f"The {subject} with the best final validation {table.metric.label} "
        f"({SCORES[table.chosen_by]}), with seed {TUNING_SEED}."
    )
    return _methods_by_sizes(table, f"{title}; tuned {subject}", cells, note)


def _methods_by_sizes(
    table: Table,
    title: str,
    cells: Sequence[tuple[Row, str]],
    note: str,
    bold: Collection[tuple[str, str]] = (),
) -> Grid:
    """Returns a grid of methods by sizes, with each row's text at its method and its sizes.

    `bold` holds the method and the size of each cell to print in bold.
    """
    texts: dict[tuple[str, str], str] = {}
    for row, text in cells:
        for size in row.sizes:
            texts[row.method, name_of(size)] = text + _SHARED if len(row.sizes) > 1 else text
    filled_methods = {method for method, _ in texts}
    filled_sizes = {size for _, size in texts}
    methods = list(dict.fromkeys(row.method for row in table.rows if row.method in filled_methods))
    sizes = [size for size in table.sizes if size in filled_sizes]
    lines = tuple((method, *(texts.get((method, size), "") for size in sizes)) for method in methods)
    bold_cells = frozenset((methods.index(method), 1 + sizes.index(size)) for method, size in bold)
    return Grid(title, ("method", *sizes), lines, note + _footnotes(lines), bold=bold_cells)


def not_run(results: Results, table: Table) -> Grid:
    """Returns the rows that have no run of full length, with their published scores."""
    labels_with_runs = {runs.row.label for runs in results.parts(table).get(None, ())}
    lines = tuple(
        (row.short_label, *(_published_text(table, row, of) for of in SCORES))
        for row in table.rows
        if row.label not in labels_with_runs
    )
    header = "row", *(f"{name}: published" for name in SCORES.values())
    return Grid("", header, lines).without_empty_columns()


def _summary(
    rows: Sequence[RowRuns], length: Length | None, all_stopped: Sequence[tuple[Row, int]]
) -> Grid:
    """Returns a line for each row of one length, with its main settings and scores.

    `length` is None for the full length. `all_stopped` holds the rows whose runs all stopped because
    they diverged, each with its number of seeds.
    """
    table = rows[0].table
    metric = metric_for_scores(rows)
    byte_counts = volumes(rows)
    edited_labels = _with_edited_code(rows)
    published: list[str] = []  # the keys of SCORES for which some row has a published score
    if length is None:  # Published scores are those of the full length.
        published = [of for of in SCORES if any(_published_text(table, runs.row, of) for runs in rows)]
    publisher = "thesis" if table.is_from_thesis else "published"
    varied = [name for name in SYMBOLS if len({row.config[name] for row in table.rows}) > 1]
    units = {f"{runs.length.amount[1]}s" for runs in rows}
    parameter_counts = {runs.settings["parameters"] for runs in rows} - {None}
    examples_trained = {runs.row.label: runs.records[0].metrics[-1].examples for runs in rows}
    known_examples = [count for count in examples_trained.values() if count]
    has_unequal_data = bool(known_examples) and max(known_examples) > EQUAL_DATA * min(known_examples)

    def cells(runs: RowRuns) -> Iterator[tuple[str, str]]:
        """Yields each heading with its text."""
        yield "row", runs.row.short_label
        for name in varied:
            yield SYMBOLS[name], _setting_text(runs.config, name)
        if len(parameter_counts) > 1:
            parameters = runs.settings["parameters"]
            yield "parameters", f"{parameters:,}" if parameters else UNKNOWN
        provisional = "" if runs.is_as_planned else _PROVISIONAL
        if len(units) > 1:
            yield "length", f"{runs.length}{provisional}"
        else:
            amount, unit = runs.length.amount
            subset = f" × {runs.length.train_examples:,}" if runs.length.train_examples else ""
            yield f"{unit}s", f"{amount:,}{subset}{provisional}"
        if has_unequal_data and units != {"examples"}:
            examples = examples_trained[runs.row.label]
            yield "examples", f"{examples:,}" if examples else UNKNOWN
        yield (
            "n",
            _seed_count_text(len(runs.survivors), len(runs.diverged_seeds))
            + _marks(runs, edited_labels),
        )
        for of, name in SCORES.items():
            ours = runs.scores(of)
            theirs = getattr(runs.row.published, of)
            if of in published:
                is_comparable = theirs is not None and runs.is_full and not runs.diverged_seeds
                yield f"{name}: {publisher}", _published_text(table, runs.row, of)
                yield "ours", score_text(runs, of, metric)
                yield "difference", metric.difference(ours.mean() - theirs) if is_comparable else ""
            elif of in (runs.main_score, "aggregate"):
                yield name, score_text(runs, of, metric)
        for volume in byte_counts:
            heading = f"bytes {volume.word}" if len(byte_counts) > 1 else "bytes"
            yield heading, percent(volume.share(runs))

    header = tuple(heading for heading, _ in cells(rows[0]))
    lines: list[tuple[str, ...]] = []
    for runs in rows:
        lines.append(tuple(text for _, text in cells(runs)))
    for row, count in all_stopped:
        texts = dict.fromkeys(("ours", *SCORES.values()), _DIVERGED)
        texts["row"] = row.short_label
        texts["n"] = _seed_count_text(0, count)
        lines.append(tuple(texts.get(heading, "") for heading in header))

    baselines = [runs.config for runs in rows if runs.config["protocol"] == "all_reduce"]
    has_narrow_baseline = any(config["wire_dtype"] for config in baselines)
    reference = "All-reduce's at full precision" if has_narrow_baseline else "All-reduce's"
    note = f"Test {_with_unit(metric)} after the last step: mean ± standard deviation over n seeds; "
    if published and metric.is_share:
        note += "differences in percentage points; "
    if len(byte_counts) > 1:
        note += f"bytes as a share of {reference}.{_VOLUMES_NOTE}"
    else:
        note += f"bytes sent as a share of {reference}."
    note += _MEAN_REPLICA_NOTE
    if rows[0].main_score == "mean":
        note += _MEAN_WORKER_NOTE
    note += optimizer_warning(rows) + _footnotes(lines)
    title = f"{table.title}; {length}" if length else table.title
    return Grid(title, header, tuple(lines), note).without_empty_columns()


def details(rows: Sequence[RowRuns]) -> Grid:
    """Returns all scores, the consensus distance and the traffic of rows of one table."""
    metric = metric_for_scores(rows)
    byte_counts = volumes(rows)
    scores = ("rank0", "aggregate", "mean", "worst")

    def cells(runs: RowRuns) -> dict[str, str]:
        survivors = runs.survivors
        if survivors:
            all_worker_scores = np.hstack([worker_scores(record, metric) for record in survivors])
            span = " – ".join(
                metric.in_report(score) for score in metric.worst_and_best(all_worker_scores)
            )
            distances = [record.result.consensus_distance for record in survivors]
            distance = significant(float(np.mean(distances)), 3)
        else:
            span = _DIVERGED
            distance = _DIVERGED
        exchanges = runs.values("exchanges").mean()
        seed_count = _seed_count_text(len(survivors), len(runs.diverged_seeds))
        if not runs.has_standard_data:
            seed_count += _OTHER_IMAGES
        if runs.has_identical_seeds:
            seed_count += _IDENTICAL
        return {
            "row": runs.row.short_label,
            "n": seed_count,
            **{SCORES[of]: score_text(runs, of, metric) for of in scores},
            "range": span,
            "distance": distance,
            "exchanges": f"{exchanges:,.0f}" if np.isfinite(exchanges) else UNKNOWN,
            **{f"MB {volume.word}": megabytes(volume.size(runs)) for volume in byte_counts},
            "steps/s": _speed(runs),
        }

    header = tuple(cells(rows[0]))
    lines = tuple(tuple(cells(runs).values()) for runs in rows)
    note = (
        f"Test {_with_unit(metric)}.{_MEAN_REPLICA_NOTE}{_MEAN_WORKER_NOTE} Range: from the worst to "
        "the best worker of all runs. Distance: the consensus distance √(mean ‖θ_i − θ̄‖²) at the end. "
        "MB sent: by a worker, on average. Steps/s depend on the machine and its load, so they do not "
        "compare rows."
    )
    if len(byte_counts) > 1:
        note += _VOLUMES_NOTE
    if _with_edited_code(rows):
        note += f" Warning: {_MARKS[_EDITED]}"
    note += _data_warnings(rows) + _footnotes(lines)
    return Grid(f"{rows[0].table.title}; {labels.lengths(rows)}", header, lines, note)


def _speed(runs: RowRuns) -> str:
    """Formats the steps per second of the runs that trained alone, or if none did, of the others."""
    alone = [record.result.updates_per_second for record in runs.records if record.runs_at_once == 1]
    if alone:
        return f"{np.mean(alone):.1f}"
    return f"{np.mean(runs.values('updates_per_second')):.1f}{_GROUPED}"


def against_baseline(rows: Sequence[RowRuns]) -> Grid:
    """Returns the differences of rows of one table from their baselines; it may have no lines."""
    table = rows[0].table
    shown_scores = (rows[0].main_score, "aggregate")
    has_several_baselines = len(table.baselines) > 1
    header = ["row", "baseline", "n"]
    for of in shown_scores:
        header.extend([SCORES[of], "95% interval"])

    pairs = with_baselines(rows)
    all_comparisons = [[paired(runs, baseline, of) for of in shown_scores] for runs, baseline in pairs]
    # A difference or an end of its interval may be near 0 by chance, so the far end sets the format.
    magnitudes: list[float] = []
    for numbers in itertools.chain.from_iterable(all_comparisons):
        far_end = max(abs(numbers["low"]), abs(numbers["high"]))
        magnitudes.append(far_end if math.isfinite(far_end) else numbers["difference"])
    metric = _with_one_format(table.metric, magnitudes, digits=3)

    lines: list[tuple[str, ...]] = []
    significant_cells: set[tuple[int, int]] = set()
    for (runs, baseline), comparisons in zip(pairs, all_comparisons, strict=True):
        count = _seed_count_text(int(comparisons[0]["n"]), int(comparisons[0]["diverged"]))
        if runs.has_identical_seeds and baseline.has_identical_seeds:
            count += _IDENTICAL
        line = [runs.row.short_label, baseline.row.short_label if has_several_baselines else "", count]
        for numbers in comparisons:
            if numbers["low"] > 0 or numbers["high"] < 0:
                significant_cells.add((len(lines), len(line)))
            line.append(metric.difference(numbers["difference"]) if numbers["n"] else _DIVERGED)
            if math.isfinite(numbers["low"]):
                line.append(
                    f"{metric.difference(numbers['low'])} to {metric.difference(numbers['high'])}"
                )
            else:
                line.append("")
        lines.append(tuple(line))

    baselines = "each row's baseline" if has_several_baselines else "".join(table.baselines)
    unit = " in percentage points" if metric.is_share else ""
    note = (
        f"Test {metric.label}: the difference from {baselines}{unit}, paired by seed, with the "
        f"confidence interval of its mean (Student's t). Bold: the difference is significant, since "
        f"its interval excludes 0. The intervals are not corrected for multiple comparisons."
    )
    note += optimizer_warning(rows) + _footnotes([line[1:] for line in lines])  # two columns are labels
    title = f"{table.title}; against {baselines}"
    grid = Grid(title, tuple(header), tuple(lines), note, bold=frozenset(significant_cells))
    return grid.without_empty_columns()


def choices(rows: Sequence[RowRuns]) -> Grid:
    """Returns the validation score of each choice.

    Each learning rate has a column, and each combination of the other tuned values has a line.
    """
    table = rows[0].table
    tried_scores = [score for runs in rows for score in runs.tried.values()]
    metric = _with_one_format(table.metric, tried_scores, digits=4)
    cells: dict[str, dict[float | None, str]] = {}
    chosen: dict[str, str] = {}

    def place(runs: RowRuns, choice: Choice) -> tuple[str, float | None]:
        """Returns a choice's line, and its learning rate; None if the row does not tune that."""
        values = runs.row.tuned_values(choice)
        rate = values.pop("learning_rate", None)
        shown = (f"{name} {without_folders(value)}" for name, value in values.items())
        return ", ".join([runs.row.short_label, *shown]), rate

    for runs in rows:
        for choice, score in runs.tried.items():
            line, rate = place(runs, choice)
            shown = _DIVERGED if math.isnan(score) else metric.in_report(score)
            cells.setdefault(line, {})[rate] = shown
        line, rate = place(runs, runs.choice)
        chosen[line] = "yes" if rate is None else f"{rate:g}"
        if _at_edge(runs):
            chosen[line] += _AT_EDGE
    rates = sorted({rate for line in cells.values() for rate in line}, key=lambda rate: rate or 0)
    lines = tuple(
        (line, *(scores.get(rate, "") for rate in rates), chosen.get(line, ""))
        for line, scores in cells.items()
    )
    return Grid(
        f"{table.title}; tuning",
        ("row", *("validation" if rate is None else f"{rate:g}" for rate in rates), "chosen"),
        lines,
        f"Final validation {_with_unit(metric)}, {CHOSEN_BY[table.chosen_by]}, with seed {TUNING_SEED} "
        f"at each learning rate. The other seeds were run with the best choice." + _footnotes(lines),
    )


def _at_edge(runs: RowRuns) -> list[str]:
    """Returns the tuned settings whose chosen value is the lowest or the highest of several."""
    grid = [runs.row.tuned_values(choice) for choice in runs.row.choices]
    names = []
    for name, chosen in runs.row.tuned_values(runs.choice).items():
        numbers = {values[name] for values in grid if is_number(values[name])}
        if len(numbers) > 1 and chosen in (min(numbers), max(numbers)):
            names.append(name)
    return names


def _marks(runs: RowRuns, edited_labels: Collection[str]) -> str:
    """Returns the marks that qualify a row's score or its number of seeds."""
    applies = {
        _IDENTICAL: runs.has_identical_seeds,
        _SEED_MISSING: bool(runs.missing_seeds),
        _OTHER_IMAGES: not runs.has_standard_data,
        _EDITED: runs.row.label in edited_labels,
    }
    return "".join(mark for mark, does_apply in applies.items() if does_apply)


def score_text(runs: RowRuns, of: str, metric: Metric) -> str:
    """Formats a row's test score, with its `spread` unless its seeds gave identical runs."""
    scores = runs.scores(of)
    if runs.has_identical_seeds:
        scores = scores[:1]
    return spread(metric, scores)


def spread(metric: Metric, scores: np.ndarray) -> str:
    """Formats the mean of `RowRuns.scores` and, if there are several, their standard deviation."""
    if not len(scores):
        return _DIVERGED
    mean = scores.mean()
    deviation = f" ± {metric.in_report(scores.std(ddof=1), like=mean)}" if len(scores) > 1 else ""
    return f"{metric.in_report(mean)}{deviation}"


def optimizer_warning(rows: Sequence[RowRuns]) -> str:
    """Returns a sentence if the rows use different optimizers by default."""
    unequal = unequal_defaults([(runs.row, runs.records[0].settings) for runs in rows])
    return f" Warning: {unequal}." if unequal else ""


def _seed_count_text(survivors: int, diverged: int) -> str:
    return f"{survivors} of {survivors + diverged}{_SOME_DIVERGED}" if diverged else str(survivors)


def _footnotes(lines: Sequence[tuple[str, ...]]) -> str:
    """Explains each mark that occurs in the lines, apart from their labels."""
    cells = "".join(cell for line in lines for cell in line[1:])
    return "".join(f" {mark} {meaning}" for mark, meaning in _MARKS.items() if mark in cells)


def _with_edited_code(rows: Sequence[RowRuns]) -> set[str]:
    """Returns the labels of the rows whose runs have seen several versions of the same code or data."""
    edited_labels: set[str] = set()
    # Each tuple starts with the setting that names code. A graph also depends on the number of workers.
    for names in (("task",), ("protocol",), ("compressor",), ("graph", "workers")):
        part = names[0]  # A run's digest of that code has the name of the setting.
        by_code = grouped(rows, lambda runs, names=names: tuple(runs.config.select(names).values()))
        for related_rows in by_code.values():
            if part in edited(_starts(related_rows)):
                edited_labels.update(runs.row.label for runs in related_rows)
    by_data = grouped(rows, lambda runs: (runs.config.data_key, runs.config["workers"]))
    for related_rows in by_data.values():
        if are_mixed(_starts(related_rows)):
            edited_labels.update(runs.row.label for runs in related_rows)
    return edited_labels


def _starts(rows: Sequence[RowRuns]) -> list[dict[str, Any]]:
    """Returns the provenance of every start and resume of these rows' runs."""
    return [start for runs in rows for record in runs.records for start in record.provenance]


def _data_warnings(rows: Sequence[RowRuns]) -> str:
    """Returns a sentence for each dataset of which the runs have seen different copies."""
    text = ""
    for related_rows in grouped(rows, lambda runs: runs.config.data_key).values():
        starts = [record.provenance[-1] for runs in related_rows for record in runs.records]
        warning = different_data(related_rows[0].config.task.name, starts)
        if warning:
            text += f" Warning: {warning}."
    return text


def _setting_text(config: Resolved, name: str) -> str:
    """Formats a setting; empty if the row does not use it."""
    value = shown_settings(config)[name]
    is_every_step = name == "period" and value == 1 and not config.spec.needs_schedule
    if name in config.unused or is_every_step:
        return ""
    return fraction(value) if name == "p" and is_number(value) else str(value)


def _published_text(table: Table, row: Row, of: str) -> str:
    score = getattr(row.published, of)
    return "" if score is None else table.metric.in_report(score)


def _with_unit(metric: Metric) -> str:
    return f"{metric.label} in %" if metric.is_share else metric.label
