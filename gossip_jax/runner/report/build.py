"""Assembles the pages of a report: the first one, one for each table, and the shared ones."""

import datetime
import os
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from pathlib import Path

import numpy as np

from gossip_jax.runner.config import Config, Resolved, names_of, public, resolve
from gossip_jax.runner.report import comparison, labels, lines, verdicts
from gossip_jax.runner.report.document import (
    FIRST_PAGE,
    GENERAL_TITLE,
    Document,
    Figure,
    Heatmaps,
    Page,
    free_name,
)
from gossip_jax.runner.report.plots import plot
from gossip_jax.runner.report.results import (
    Results,
    RowRuns,
    grouped,
    is_number,
    plotted_volume,
)
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.sweep.table import Length, Row, Table, slug
from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.text_tables import Grid

Extension = Callable[[Document, Results], None]
"""Adds pages of its own to a report. A page named `FIRST_PAGE` replaces the tables' headlines."""

Command = Callable[[Table, Path], list[str]]
"""Returns the words of the command that runs a table into a results folder; none if none does."""

_MAX_PLOTTED = 100  # rows
_MAX_LEVELS = 4  # as many as there are dashes
_BASIC = ("dataset", "task", "task_info", "model", "protocol", "protocol_info", "workers", "batch_size")
"""The defaults of the other settings depend on these."""


def default_command(table: Table, results: Path) -> list[str]:
    """Returns the command, for the directory in which the table was run."""
    folder = Path(os.path.abspath(results))
    is_here = table.file.startswith("thesis:") or os.path.exists(table.file)
    out = folder.relative_to(Path.cwd()) if is_here and folder.is_relative_to(Path.cwd()) else folder
    return ["gossip-jax", "table", table.file, "--out", str(out)] * bool(table.file)


@np.errstate(invalid="ignore", over="ignore")  # a score may be huge or not finite
def build(
    results: Results, extensions: Sequence[Extension] = (), command: Command = default_command
) -> Document:
    """Returns the report: a first page, a page for each table that has runs, and the shared pages."""
    document = Document()
    for extend in extensions:
        extend(document, results)
    opening = document.pages.pop(FIRST_PAGE, None)
    shared = document.pages
    document.pages = {}
    page_of = dict[Table, str]()
    parts = list[str]()
    with_runs = filter(results.lengths, results.tables)
    for table in sorted(with_runs, key=lambda table: not table.is_from_thesis):
        taken = [FIRST_PAGE, "README", "provenance", *shared, *page_of.values()]
        name = page_of[table] = free_name(table.name, taken)
        parts.append(f"## [{escaping.markdown(table.title)}]({name}.md)")
        parts += _add_table(document, results, table, name, command(table, results.directory))
    shared["provenance"] = provenance_page(results)
    title, parts = opening or Page(GENERAL_TITLE, parts)
    first = Page(title, [*parts, *_contents(results, page_of, shared)])
    document.pages = {FIRST_PAGE: first} | document.pages | shared
    return document


@np.errstate(invalid="ignore", over="ignore")
def build_any(results: Results, of_tables: Callable[[Results], Document] = build) -> Document:
    """Returns the report of tables, or one page on single runs."""
    if not results.has_single_runs:
        return of_tables(results)
    document = Document()
    rows = results.of(*results.tables)
    parts = [
        _settings(rows).markdown(),
        "## Results",
        comparison.details(rows).markdown(),
        *_add_plots(document, rows, "runs").values(),
        "## Provenance",
        _provenance("run", {runs.row.label: runs.records for runs in rows}).markdown(),
    ]
    document.pages["runs"] = Page("Runs of gossip-jax train", parts)
    return document


def _add_table(
    document: Document, results: Results, table: Table, name: str, command: list[str]
) -> list[str]:
    """Adds the page of a table that has runs, and returns the paragraphs that the first page shows."""
    by_length = results.parts(table)
    summaries = list[list[str]]()
    parts = list[str]()
    for length, grid in comparison.summaries(results, table).items():
        stem = _file_name(name, length)
        summary = _commands(command, by_length[length], length)
        by_size = comparison.by_size(results, table, length)
        for kind, across in by_size.items():
            summary.append(document.add_latex(stem if kind == "scores" else f"{stem}-{kind}", across))
        of_rows = document.add_latex(f"{stem}-rows" if by_size else stem, grid)
        parts += [*summary, of_rows]
        summaries.append(summary if by_size else [*summary, of_rows])
    known = labels.abbreviations(table)
    if known:
        names = ", ".join(f"{short} for {protocol}" for short, protocol in known.items())
        parts.append(f"Rows are named after their protocol: {escaping.markdown(names)}.")
    parts.append(_partition_figure(document, results, table, name))
    plots = dict[Length | None, dict[str, str]]()
    for length, rows in _sections(results, table).items():
        stem = _file_name(name, length)
        parts.append(
            f"## {labels.lengths(rows)}"
            + " (not the full length)" * (length in by_length and length is not None)
        )
        parts.append(comparison.details(rows).markdown())
        differences = comparison.against_baseline(rows)
        if differences.lines:
            parts.append(document.add_latex(f"{stem}-differences", differences))
        tuned = [runs for runs in rows if runs.row.grid]
        if tuned:
            parts.append(comparison.choices(tuned).markdown())
        stopped = results.all_stopped(table, length if length in by_length else None)
        plots[length] = _add_plots(document, rows, stem, [row for row, _ in stopped])
        parts += plots[length].values()
    missing = comparison.not_run(results, table)
    if missing.lines:
        parts += ["## Not run at full length", missing.markdown()]
    document.pages[name] = Page(table.title, parts)
    main = next(iter(by_length.values()))
    shown = plots.get(main[0].length) or plots[None]
    figure = shown.get("against-bytes") or shown[slug(table.metric.name)]
    return [*verdicts.paragraphs(main), *summaries[0], figure]


def _sections(results: Results, table: Table) -> dict[Length | None, list[RowRuns]]:
    """Returns the rows that share figures: those of one length, or under None a table's sizes."""
    parts = results.parts(table)
    if table.sizes and len({runs.length for runs in parts.get(None, ())}) > 1:
        return parts
    return {length: results.of_length(table, length) for length in results.lengths(table)}


def _commands(start: Sequence[str], rows: Sequence[RowRuns], length: Length | None) -> list[str]:
    """Returns the commands that make exactly these runs: one for the rows with the same seeds."""
    found = []
    table = rows[0].table
    by_seeds = grouped(rows, lambda runs: tuple(sorted([*runs.seeds, *runs.stopped])))
    for seeds, some in by_seeds.items() if start else ():
        own = [runs.row.label for runs in some]
        words = [*start, "--rows", *own] if len(own) < len(table.rows) else list(start)
        named = ",".join(map(str, seeds)) + "," * (len(seeds) == 1)
        words += ["--seeds", str(len(seeds)) if seeds[-1] < len(seeds) else named] * (seeds != (0,))
        for name, value in length._asdict().items() if length else ():
            is_own = all(value == runs.config[name] for runs in some)
            words += [f"--{name.replace('_', '-')}", str(value)] * (value is not None and not is_own)
        found.append(escaping.code_span(shlex.join(words)))
    return found


def _add_plots(
    document: Document, rows: Sequence[RowRuns], stem: str, diverged: Sequence[Row] = ()
) -> dict[str, str]:
    """Adds each plot that has something to show, and returns their Markdown by their kinds."""
    left_out = {
        "they diverged": diverged,
        f"a figure has at most {_MAX_PLOTTED} rows": [runs.row for runs in rows[_MAX_PLOTTED:]],
    }
    rows = rows[:_MAX_PLOTTED]
    metric = rows[0].table.metric
    figures = {slug(metric.name): plot(rows, left_out=left_out)}
    volume = plotted_volume(rows)
    sending = [runs for runs in rows if volume.size(runs) > 0]
    if sending:
        figures["over-bytes"] = plot(rows, "bytes", left_out=left_out)
    for name in ("p", "alpha", "workers", "learning_rate", "parameters"):
        if _is_varied(rows, name):
            shown = [runs for runs in rows if runs.settings[name] is not None]
            unused = [runs.row for runs in rows if runs.settings[name] is None]
            if len(unused) <= _MAX_LEVELS:
                shown = rows
                unused = []
            absent = left_out | {f"they do not use {name}": unused}
            figures[f"against-{name.replace('_', '-')}"] = plot(shown, name, left_out=absent)
    if len(sending) > 1:
        figures["against-bytes"] = plot(rows, "bytes", f"test_{metric.name}", left_out=left_out)
    by_agreement = grouped(rows, lambda runs: _has_one_replica(runs.config))
    if False in by_agreement:
        equal = [runs.row for runs in by_agreement.get(True, ())]
        absent = left_out | {"their replicas are equal": equal}
        figures["consensus"] = plot(by_agreement[False], y="consensus_distance", left_out=absent)
    return {kind: document.add_figure(f"{stem}-{kind}", figure) for kind, figure in figures.items()}


def _has_one_replica(config: Resolved) -> bool:
    return config["workers"] == 1 or bool(config.spec.averages_gradients)


def _is_varied(rows: Sequence[RowRuns], name: str) -> bool:
    """Returns whether a plot against a setting would have a line."""
    free = labels.FREQUENCY if name == "p" else (name,)
    trials = [one for runs in rows for one in runs.trials_along(name) if is_number(one.settings[name])]
    if name == "workers":
        trials = [one for one in trials if one.config["protocol"] != "no_communication"]
    has_sizes = name in ("workers", "parameters") and bool(rows[0].table.sizes)
    alike = grouped(trials, lambda runs: runs.row.method if has_sizes else labels.kind(runs.row, free))
    least = (
        3 if name in ("workers", "parameters") else 2
    )  # two sizes are compared well enough by their panels
    return any(
        len({(one.settings[name], one.config["period"] * (name == "p")) for one in line}) >= least
        for line in alike.values()
    )


def _contents(results: Results, page_of: Mapping[Table, str], others: Mapping[str, Page]) -> list[str]:
    """Returns links to all pages, and says how much of each table was run."""
    cells = []
    for table in page_of:
        run = [found[0] for row in table.rows if (found := results.runs(table, row))]
        full = [runs for runs in run if runs.is_full]
        counts = map(len, (table.rows, run, full))
        cells.append((table.title, *map(str, counts), labels.number_of_seeds(full) if full else ""))
    grid = Grid(
        "Tables",
        ("table", "rows", "run", "at full length", "n"),
        tuple(cells),
        f"n: the number of seeds of the rows at full length. All runs together took "
        f"{training_time(results.records.values())} of training.",
        tuple(f"{name}.md" for name in page_of.values()),
    )
    links = (f"- [{escaping.markdown(page.title)}]({name}.md)" for name, page in others.items())
    generated = "This report is generated from the records in `runs/`."
    return ["## All tables", grid.markdown() if page_of else "", "\n".join(links), generated]


def provenance_page(results: Results) -> Page:
    """Returns the page on when and on which hardware and software the runs were made."""
    paths = (f"runs/{results.public_path(path)}" for path in results.unused)
    unused = ", ".join(map(escaping.code_span, paths))
    named = grouped(results.of(*results.tables), lambda runs: runs.table.name)
    by_table = {name: [one for runs in rows for one in runs.trials] for name, rows in named.items()}
    parts = [
        "Results repeat bit-exactly only with the same versions, XLA flags and processor, and as many "
        "cores and CPU devices: the rounding of a matrix product can depend on the number of threads.",
        _provenance("table", by_table).markdown(),
        f"Not used, since no row of a table has their settings: {unused}." * bool(unused),
    ]
    return Page("Provenance of the runs", parts)


def _provenance(heading: str, records: Mapping[str, Sequence[Record]]) -> Grid:
    """Returns a line for each name, release and processor."""
    cells = []
    for name, own in records.items():
        machines = grouped(own, lambda run: itemgetter("release", "processor")(lines.origin(run)))
        for key, some in sorted(machines.items()):
            found = list(map(lines.origin, some))
            joined = (
                ", ".join(sorted({one[column] for one in found})) for column in ("devices", "jax")
            )
            began = min(one["began"] for one in found)[:10]
            cells.append((name, *key, *joined, began, str(len(some)), training_time(some)))
    return Grid(
        "Provenance",
        (heading, "gossip_jax", "processor", "devices", "jax", "began", "runs", "training time"),
        tuple(cells),
        "A resumed run lists the releases and processors of all its parts. Tables may share runs. "
        "The exported runs.csv has the same for each run, with its commit.",
    )


def training_time(records: Iterable[Record]) -> str:
    """Returns the total training time as hours, minutes and seconds."""
    return str(datetime.timedelta(seconds=round(sum(one.metrics[-1].seconds for one in records))))


def _file_name(name: str, length: Length | None) -> str:
    if length is None:
        return name
    examples = f"-{length.train_examples}-examples" if length.train_examples else ""
    number, unit = length.amount
    return f"{name}-{number}-{'total' if length.total_examples else f'{unit}s'}{examples}"


def _partition_figure(document: Document, results: Results, table: Table, name: str) -> str:
    """Shows the classes of each worker in each non-IID partition; empty if there is none."""
    counts: dict[str, list[list[int]]] = {}
    for runs in results.of(table):
        partition = labels.partition(runs.config)
        if partition and (kept := runs.records[0].provenance[0].get("label_counts")) is not None:
            counts.setdefault(f"W = {runs.config.training.workers}, {partition}", kept)
    caption = "Training examples of each class on each worker, with the first seed"
    return document.add_figure(f"{name}-shards", Figure(Heatmaps(counts), caption)) if counts else ""


def _settings(rows: Sequence[RowRuns]) -> Grid:
    """Returns a column for each run. The settings in which they differ come first."""
    configs = [runs.config for runs in rows]
    cells = []
    defaults = [resolve(Config(**config.select(_BASIC))) for config in configs]
    for name in names_of("result"):
        values = [_shown(config, name) for config in configs]
        is_default = values == [_shown(default, name) for default in defaults]
        is_basic = name in (*_BASIC, "epochs", "seed")
        if any(values) and (is_basic or not is_default or len(set(values)) > 1):
            cells.append((flag(name), *values))
    return Grid(
        "Settings",
        ("setting", *(runs.row.label for runs in rows)),
        tuple(sorted(cells, key=lambda line: len(set(line[1:])) == 1)),
        "All other settings have their defaults.",
    )


def _shown(config: Resolved, name: str) -> str:
    replaced_by = {"dataset": "task", "epochs": "steps"}.get(name)
    value = public(config.settings())[name]
    if name.endswith("_info") or value is None or (replaced_by and config[replaced_by]):
        return ""
    return " ".join(map(str, value)) if isinstance(value, list) else str(value)
