"""Assembles the pages of a report: the first one, one for each table, and the shared ones.

A `RowRuns` holds the runs of one row at one `Length`, which is their number of epochs, steps or
examples. A row's full length is the one that its table asks for. A `stem` is the start of a file name.
"""

import datetime
import os
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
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
"""Adds pages to a report. A page named `FIRST_PAGE` replaces the tables' headlines."""

Command = Callable[[Table, Path], list[str]]
"""Returns the words of the command that runs a table into a results folder, or [] if there is none."""

_MAX_PLOTTED_ROWS = 100
_MAX_REFERENCE_LINES = 4  # Each line needs one of the four dash styles.
_BASIC_SETTINGS = (
    "dataset",
    "task",
    "task_info",
    "model",
    "protocol",
    "protocol_info",
    "workers",
    "batch_size",
)
"""The settings on which the defaults of the others depend."""


def default_command(table: Table, results: Path) -> list[str]:
    """Returns the words of the command that runs a table, or [] if only Python can run it.

    The command is to be typed in the directory in which the table was run. If that may be the current
    directory, a results folder below it is named by a relative path.
    """
    if not table.file:
        return []
    out = Path(os.path.abspath(results))
    is_run_here = table.file.startswith("thesis:") or os.path.exists(table.file)
    if is_run_here and out.is_relative_to(Path.cwd()):
        out = out.relative_to(Path.cwd())
    return ["gossip-jax", "table", table.file, "--out", str(out)]


@np.errstate(invalid="ignore", over="ignore")  # a score may be huge or not finite
def build(
    results: Results, extensions: Sequence[Extension] = (), command: Command = default_command
) -> Document:
    """Returns the report: a first page, a page for each table that has runs, and the shared pages."""
    document = Document()
    for extend in extensions:
        extend(document, results)
    # The extensions' pages are set aside, so that they follow the tables' pages.
    opening = document.pages.pop(FIRST_PAGE, None)
    shared_pages = document.pages
    document.pages = {}

    page_of: dict[Table, str] = {}
    headlines: list[str] = []
    tables_with_runs = [table for table in results.tables if results.lengths(table)]
    for table in sorted(tables_with_runs, key=lambda table: not table.is_from_thesis):
        used_names = [FIRST_PAGE, "README", "provenance", *shared_pages, *page_of.values()]
        name = free_name(table.name, used_names)
        page_of[table] = name
        headlines.append(f"## [{escaping.markdown(table.title)}]({name}.md)")
        headlines.extend(_add_table(document, results, table, name, command(table, results.directory)))
    shared_pages["provenance"] = provenance_page(results)

    if opening is None:
        opening = Page(GENERAL_TITLE, headlines)
    first_page = Page(opening.title, [*opening.parts, *_contents(results, page_of, shared_pages)])
    document.pages = {FIRST_PAGE: first_page} | document.pages | shared_pages
    return document


@np.errstate(invalid="ignore", over="ignore")
def build_any(results: Results, of_tables: Callable[[Results], Document] = build) -> Document:
    """Returns one page on single runs, or else the report of tables, which `of_tables` builds."""
    if not results.has_single_runs:
        return of_tables(results)
    document = Document()
    rows = results.of(*results.tables)
    parts = [
        _settings_grid(rows).markdown(),
        "## Results",
        comparison.details(rows).markdown(),
        *_add_plots(document, rows, "runs").values(),
        "## Provenance",
        _provenance_grid("run", {runs.row.label: runs.records for runs in rows}).markdown(),
    ]
    document.pages["runs"] = Page("Runs of gossip-jax train", parts)
    return document


def _add_table(
    document: Document, results: Results, table: Table, name: str, command: list[str]
) -> list[str]:
    """Adds the page of a table that has runs, and returns the paragraphs that the first page shows."""
    by_length = results.parts(table)
    summaries: list[list[str]] = []  # for each length, the paragraphs that the first page could show
    parts: list[str] = []
    for length, grid in comparison.summaries(results, table).items():
        stem = _file_name(name, length)
        summary = _commands(command, by_length[length], length)
        size_grids = comparison.by_size(results, table, length)
        for grid_name, size_grid in size_grids.items():
            file_name = stem if grid_name == "scores" else f"{stem}-{grid_name}"
            summary.append(document.add_latex(file_name, size_grid))
        row_table = document.add_latex(f"{stem}-rows" if size_grids else stem, grid)
        parts.extend([*summary, row_table])
        summaries.append(summary if size_grids else [*summary, row_table])
    abbreviations = labels.abbreviations(table)
    if abbreviations:
        names = ", ".join(f"{short} for {protocol}" for short, protocol in abbreviations.items())
        parts.append(f"Rows are named after their protocol: {escaping.markdown(names)}.")
    parts.append(_partition_figure(document, results, table, name))

    plots: dict[Length | None, dict[str, str]] = {}
    for length, rows in _sections(results, table).items():
        stem = _file_name(name, length)
        # `by_length` has the runs of full length under None, so a length among its keys is another one.
        is_other_length = length is not None and length in by_length
        heading = f"## {labels.lengths(rows)}"
        if is_other_length:
            heading += " (not the full length)"
        parts.append(heading)
        parts.append(comparison.details(rows).markdown())
        differences = comparison.against_baseline(rows)
        if differences.lines:
            parts.append(document.add_latex(f"{stem}-differences", differences))
        tuned_rows = [runs for runs in rows if runs.row.grid]
        if tuned_rows:
            parts.append(comparison.choices(tuned_rows).markdown())
        stopped = results.all_stopped(table, length if is_other_length else None)
        plots[length] = _add_plots(document, rows, stem, [row for row, _ in stopped])
        parts.extend(plots[length].values())
    missing = comparison.not_run(results, table)
    if missing.lines:
        parts.extend(["## Not run at full length", missing.markdown()])
    document.pages[name] = Page(table.title, parts)

    # The first page shows the runs of full length, or else the longest ones.
    main_rows = next(iter(by_length.values()))
    main_plots = plots[None] if None in plots else plots[main_rows[0].length]
    figure_name = "against-bytes" if "against-bytes" in main_plots else slug(table.metric.name)
    return [*verdicts.paragraphs(main_rows), *summaries[0], main_plots[figure_name]]


def _sections(results: Results, table: Table) -> dict[Length | None, list[RowRuns]]:
    """Returns the sets of rows that share figures, by their length.

    A table's sizes are the combinations of the settings that it expands, such as W = 8. If they have
    different full lengths, their rows still share figures, under the key None.
    """
    parts = results.parts(table)
    if table.sizes and len({runs.length for runs in parts.get(None, ())}) > 1:
        return parts
    return {length: results.of_length(table, length) for length in results.lengths(table)}


def _commands(start: Sequence[str], rows: Sequence[RowRuns], length: Length | None) -> list[str]:
    """Returns the commands that make exactly these runs: one for each set of rows with the same seeds.

    Each command begins with the words of `start`. If that is empty, there are no commands.
    """
    if not start:
        return []
    table = rows[0].table
    by_seeds = grouped(rows, lambda runs: tuple(sorted([*runs.seeds, *runs.stopped])))
    commands: list[str] = []
    for seeds, selected in by_seeds.items():
        words = list(start)
        if len(selected) < len(table.rows):
            words.append("--rows")
            words.extend(runs.row.label for runs in selected)
        if seeds != (0,):
            words.extend(["--seeds", _seeds_argument(seeds)])
        if length is not None:
            for name, value in length._asdict().items():
                is_as_in_table = all(value == runs.config[name] for runs in selected)
                if value is not None and not is_as_in_table:
                    words.extend([f"--{name.replace('_', '-')}", str(value)])
        commands.append(escaping.code_span(shlex.join(words)))
    return commands


def _seeds_argument(seeds: Sequence[int]) -> str:
    """Returns the value of `--seeds` for these sorted seeds."""
    if seeds[-1] < len(seeds):  # The seeds are 0, 1, ..., so their number identifies them.
        return str(len(seeds))
    if len(seeds) == 1:
        return f"{seeds[0]},"  # Without the comma, it would be a number of seeds.
    return ",".join(str(seed) for seed in seeds)


def _add_plots(
    document: Document, rows: Sequence[RowRuns], stem: str, diverged: Sequence[Row] = ()
) -> dict[str, str]:
    """Adds each plot that has something to show, and returns its Markdown by the plot's name.

    `diverged` are the rows of which no run has finished. The captions name them.
    """
    # The rows that are missing from every figure, by the reason that its caption gives.
    left_out = {
        "they diverged": diverged,
        f"a figure has at most {_MAX_PLOTTED_ROWS} rows": [
            runs.row for runs in rows[_MAX_PLOTTED_ROWS:]
        ],
    }
    rows = rows[:_MAX_PLOTTED_ROWS]
    metric = rows[0].table.metric
    figures = {slug(metric.name): plot(rows, left_out=left_out)}
    volume = plotted_volume(rows)
    sending_rows = [runs for runs in rows if volume.size(runs) > 0]
    if sending_rows:
        figures["over-bytes"] = plot(rows, "bytes", left_out=left_out)
    for name in ("p", "alpha", "workers", "learning_rate", "parameters"):
        if _is_varied(rows, name):
            rows_without_setting = [runs.row for runs in rows if runs.settings[name] is None]
            # A row that does not use the setting is drawn as a horizontal line.
            if len(rows_without_setting) <= _MAX_REFERENCE_LINES:
                shown_rows = rows
                absent_rows = left_out
            else:
                shown_rows = [runs for runs in rows if runs.settings[name] is not None]
                absent_rows = left_out | {f"they do not use {name}": rows_without_setting}
            figures[f"against-{name.replace('_', '-')}"] = plot(shown_rows, name, left_out=absent_rows)
    if len(sending_rows) > 1:
        figures["against-bytes"] = plot(rows, "bytes", f"test_{metric.name}", left_out=left_out)
    multi_replica_rows = [runs for runs in rows if not _has_one_replica(runs.config)]
    if multi_replica_rows:
        single_replica_rows = [runs.row for runs in rows if _has_one_replica(runs.config)]
        absent_rows = left_out | {"their replicas are equal": single_replica_rows}
        figures["consensus"] = plot(multi_replica_rows, y="consensus_distance", left_out=absent_rows)
    return {name: document.add_figure(f"{stem}-{name}", figure) for name, figure in figures.items()}


def _has_one_replica(config: Resolved) -> bool:
    return config["workers"] == 1 or bool(config.spec.averages_gradients)


def _is_varied(rows: Sequence[RowRuns], name: str) -> bool:
    """Returns whether some method was run with enough values of a setting for a plot against it."""
    trials: list[RowRuns] = []
    for runs in rows:
        trials.extend(trial for trial in runs.trials_along(name) if is_number(trial.settings[name]))
    if name == "workers":
        trials = [trial for trial in trials if trial.config["protocol"] != "no_communication"]

    is_size = name in ("workers", "parameters")
    if is_size and rows[0].table.sizes:
        plot_lines = grouped(trials, lambda runs: runs.row.method)
    else:
        varying_settings = labels.FREQUENCY if name == "p" else (name,)
        plot_lines = grouped(trials, lambda runs: labels.settings_key(runs.row, varying_settings))

    min_points = 3 if is_size else 2  # Two sizes are compared well enough by their panels.
    for line in plot_lines.values():
        if name == "p":  # The axis of p also shows the period.
            num_points = len({(trial.settings["p"], trial.config["period"]) for trial in line})
        else:
            num_points = len({trial.settings[name] for trial in line})
        if num_points >= min_points:
            return True
    return False


def _contents(results: Results, page_of: Mapping[Table, str], others: Mapping[str, Page]) -> list[str]:
    """Returns links to all pages, and says how much of each table was run."""
    cells = []
    for table in page_of:
        runs_of_rows = [results.runs(table, row) for row in table.rows]
        # A row's first runs are those of full length, if it has any.
        started = [by_length[0] for by_length in runs_of_rows if by_length]
        full = [runs for runs in started if runs.is_full]
        seeds = labels.number_of_seeds(full) if full else ""
        cells.append((table.title, str(len(table.rows)), str(len(started)), str(len(full)), seeds))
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
    rows_by_table = grouped(results.of(*results.tables), lambda runs: runs.table.name)
    records_by_table: dict[str, list[Record]] = {}
    for name, rows in rows_by_table.items():
        records_by_table[name] = [record for runs in rows for record in runs.trials]
    parts = [
        "Results repeat bit-exactly only with the same versions, XLA flags and processor, and as many "
        "cores and CPU devices: the rounding of a matrix product can depend on the number of threads.",
        _provenance_grid("table", records_by_table).markdown(),
    ]
    if results.unused:
        paths = [escaping.code_span(f"runs/{results.public_path(path)}") for path in results.unused]
        parts.append(f"Not used, since no row of a table has their settings: {', '.join(paths)}.")
    return Page("Provenance of the runs", parts)


def _provenance_grid(heading: str, records: Mapping[str, Sequence[Record]]) -> Grid:
    """Returns a line for each name, release and processor. `heading` says what the names are."""

    def release_and_processor(record: Record) -> tuple[str, str]:
        origin = lines.origin(record)
        return origin["release"], origin["processor"]

    cells = []
    for name, named_records in records.items():
        for (release, processor), runs in sorted(grouped(named_records, release_and_processor).items()):
            origins = [lines.origin(record) for record in runs]
            devices = ", ".join(sorted({origin["devices"] for origin in origins}))
            jax_versions = ", ".join(sorted({origin["jax"] for origin in origins}))
            date = min(origin["began"] for origin in origins)[:10]  # YYYY-MM-DD
            cells.append(
                (
                    name,
                    release,
                    processor,
                    devices,
                    jax_versions,
                    date,
                    str(len(runs)),
                    training_time(runs),
                )
            )
    return Grid(
        "Provenance",
        (heading, "gossip_jax", "processor", "devices", "jax", "began", "runs", "training time"),
        tuple(cells),
        "A resumed run lists the releases and processors of all its parts. Tables may share runs. "
        "The exported runs.csv has the same for each run, with its commit.",
    )


def training_time(records: Iterable[Record]) -> str:
    """Returns the total training time as hours, minutes and seconds."""
    seconds = sum(record.metrics[-1].seconds for record in records)
    return str(datetime.timedelta(seconds=round(seconds)))


def _file_name(name: str, length: Length | None) -> str:
    """Returns the stem of a table's files at one length. The full length, None, adds no suffix."""
    if length is None:
        return name
    examples = f"-{length.train_examples}-examples" if length.train_examples else ""
    number, unit = length.amount
    suffix = "total" if length.total_examples else f"{unit}s"
    return f"{name}-{number}-{suffix}{examples}"


def _partition_figure(document: Document, results: Results, table: Table, name: str) -> str:
    """Shows the classes of each worker in each non-IID partition; empty if there is none."""
    counts: dict[str, list[list[int]]] = {}
    for runs in results.of(table):
        partition = labels.partition(runs.config)
        label_counts = runs.records[0].provenance[0].get("label_counts") if partition else None
        if label_counts is not None:
            counts.setdefault(f"W = {runs.config.training.workers}, {partition}", label_counts)
    if not counts:
        return ""
    caption = "Training examples of each class on each worker, with the first seed"
    return document.add_figure(f"{name}-shards", Figure(Heatmaps(counts), caption))


def _settings_grid(rows: Sequence[RowRuns]) -> Grid:
    """Returns a column for each run. The settings in which they differ come first."""
    configs = [runs.config for runs in rows]
    cells = []
    defaults = [resolve(Config(**config.select(_BASIC_SETTINGS))) for config in configs]
    for name in names_of("result"):
        values = [_setting_text(config, name) for config in configs]
        is_default = values == [_setting_text(default, name) for default in defaults]
        is_basic = name in (*_BASIC_SETTINGS, "epochs", "seed")
        if any(values) and (is_basic or not is_default or len(set(values)) > 1):
            cells.append((flag(name), *values))
    return Grid(
        "Settings",
        ("setting", *(runs.row.label for runs in rows)),
        tuple(sorted(cells, key=lambda line: len(set(line[1:])) == 1)),
        "All other settings have their defaults.",
    )


def _setting_text(config: Resolved, name: str) -> str:
    """Formats a setting. The text is empty if the setting is unset, derived, or replaced by another."""
    value = public(config.settings())[name]
    if name.endswith("_info") or value is None:
        return ""
    if (name == "dataset" and config["task"]) or (name == "epochs" and config["steps"]):
        return ""
    if isinstance(value, list):
        return " ".join(str(item) for item in value)
    return str(value)
