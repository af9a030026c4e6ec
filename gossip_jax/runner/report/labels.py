"""The names and the styles of rows in plots. They depend on the table alone, so all plots agree.

A line is a set of rows whose points a plot connects. The `free` settings are those that vary along a
line, such as the setting on the x axis. A size is a combination of the settings that a table expands,
such as W = 8.
"""

import functools
import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.report.document import COLORS, DASHES, MARKERS, Dash
from gossip_jax.runner.report.results import (
    SYMBOLS,
    RowRuns,
    flat_settings,
    grouped,
    is_number,
    shown_settings,
)
from gossip_jax.runner.sweep.table import Row, Table
from gossip_jax.runner.util.text_tables import fraction

FREQUENCY = ("p", "period", "global_period")
"""The settings that say how often a method communicates."""
PARTITION = ("shards", "dirichlet_alpha")
"""The settings that say how the data is divided among the workers."""

_AMOUNTS = (*FREQUENCY, "alpha")
"""The settings that say how much a method communicates."""
_INCIDENTAL = ("on_nan", "validate_every", "eval_every", "task_info", "protocol_info")
"""The settings that do not make a row another method."""
_CODE = re.compile(r"[A-Z]{2}(-.*)?")  # a label such as EG-4-0.031


class Style(NamedTuple):
    """The look of a row. Ten markers, filled or hollow, distinguish 20 rows even without colour."""

    color: str
    dash: Dash
    marker: str
    is_hollow: bool


@functools.lru_cache(maxsize=32)
def styles(table: Table, free: tuple[str, ...] = (), in_panels: bool = True) -> dict[str, Style]:
    """Returns the style of each row, by its label.

    The rows of a method differ only in how much they communicate, and share a dash. Rows that differ
    only in their panel share a style, and rows that differ only in `free` take the first one's style.
    In a table with sizes, each `Row.method` has one style, in every figure.
    """
    if table.sizes:
        return _styles_of_methods(table)
    panel_settings = ("workers", *PARTITION) if in_panels else ()
    if free:
        lines = grouped(table.rows, lambda row: settings_key(row, (*free, *panel_settings))).values()
        single_styles = styles(table, (), in_panels)
        return {row.label: single_styles[line[0].label] for line in lines for row in line}

    protocol_order = {"all_reduce": -1, "no_communication": 1}
    rows = sorted(table.rows, key=lambda row: protocol_order.get(row.config["protocol"], 0))
    first_number = _first_style_number(rows)
    methods = grouped(rows, lambda row: settings_key(row, (*_AMOUNTS, *panel_settings))).values()
    # The first row of a method has the method's number. Its other rows get numbers after all methods'.
    later_numbers = itertools.count(first_number + len(methods))
    numbers: dict[tuple[Any, ...], int] = {}
    repetitions: Counter[tuple[Any, ...]] = Counter()  # Rows with equal settings get different styles.
    style_by_label: dict[str, Style] = {}
    for method_number, method_rows in enumerate(methods, first_number):
        for row in method_rows:
            all_settings = settings_key(row, ())
            repetitions[all_settings] += 1
            key = (settings_key(row, panel_settings), repetitions[all_settings])
            if key not in numbers:
                numbers[key] = method_number if row is method_rows[0] else next(later_numbers)
            style_by_label[row.label] = _style(numbers[key], method_number)
    return style_by_label


def _styles_of_methods(table: Table) -> dict[str, Style]:
    """Returns the style of each row of a table with sizes, in which a method's rows share one."""
    rows = sorted(table.rows, key=lambda row: row.config["protocol"] != "all_reduce")
    methods = grouped(rows, lambda row: row.method).values()
    style_by_label: dict[str, Style] = {}
    for number, method_rows in enumerate(methods, _first_style_number(rows)):
        for row in method_rows:
            style_by_label[row.label] = _style(number, number)
    return style_by_label


def _first_style_number(rows: Sequence[Row]) -> int:
    """Returns the number of the first row's style. Style 0 is black, and is reserved for All-reduce."""
    return 0 if rows[0].config["protocol"] == "all_reduce" else 1


def _style(number: int, method_number: int) -> Style:
    """Returns the style with this number. Its dash is chosen by the number of the row's method."""
    dash = DASHES[max(method_number - 1, 0) % 3]  # The dotted line is reserved for published scores.
    black, *colors = COLORS
    color = black if number == 0 else colors[(number - 1) % len(colors)]
    marker_cycle, marker_index = divmod(number, len(MARKERS))
    return Style(color, dash, MARKERS[marker_index], is_hollow=marker_cycle % 2 == 1)


def dash_of_size(number: int) -> Dash:
    """Returns the line style of a size, for axes that show several. Later sizes have more dots."""
    if number < len(DASHES):
        return DASHES[number]
    num_dots = number - len(DASHES) + 2
    dash = (5.0, 1.5)  # the lengths of a stroke and of the gap after it
    dot = (1.0, 1.5)
    return 0, (*dash, *(dot * num_dots))  # matplotlib's (offset, lengths)


def settings_key(row: Row, free: Collection[str]) -> tuple[Any, ...]:
    """Returns a key that is equal for rows that differ only in `free`, tuned or derived settings."""
    config = row.config
    # A p or an α that changes during the run is always compared, even if it is `free` or tuned.
    schedules = {name for name in ("p", "alpha") if config.varies(name)}
    skipped = {*free, *_INCIDENTAL, *dict(row.grid), *_derived_settings(config)} - schedules
    compared = [
        (name, repr(value))
        for name, value in flat_settings(config.settings()).items()
        if not _is_among(name, skipped)
    ]
    # A single worker is a baseline by itself, unless the number of workers is the axis.
    is_alone = config["workers"] == 1 and list(free) != ["workers"]
    # On an axis of p, the rows with a fixed period form a separate line.
    is_periodic = config.spec.needs_schedule and config["period"] > 1 and "p" in free
    return is_alone, is_periodic, *compared


def _is_among(name: str, names: Collection[str]) -> bool:
    """Returns whether a flat setting is listed. "task_args" also stands for "task_args.width"."""
    return name in names or name.partition(".")[0] in names


def _derived_settings(config: Resolved) -> list[str]:
    """Returns the settings whose values follow from others."""
    names: list[str] = []
    if "gain" not in config.named:
        names.append("gain")
    if config["steps"]:
        names.append("epochs")
    if config["total_examples"]:
        names.append("steps")
    return names


def partition(config: Resolved) -> str:
    """Names a non-IID partition of the data; empty for an IID one."""
    if config.data.shards == "dirichlet":
        return f"Dirichlet {config.data.dirichlet_alpha:g}"
    if config.data.shards == "dirichlet_unequal":
        return f"Dirichlet {config.data.dirichlet_alpha:g}, unequal sizes"
    return "" if config.data.shards == "iid" else config.data.shards.replace("_", " ")


def frequency(config: Resolved) -> list[str]:
    """Returns "τ = 4" and "p = 1/32", or those of the two that affect the rounds."""
    parts: list[str] = []
    if config["period"] > 1:
        parts.append(f"τ = {config['period']}")
    if config.depends_on_p:
        p = shown_settings(config)["p"]
        parts.append(f"p = {fraction(p) if is_number(p) else p}")
    return parts


def short_frequency(config: Resolved) -> str:
    """Returns a text such as "τ = 4, p = 1/32". A p of 1 after a period is left out."""
    return ", ".join(frequency(config)).removesuffix(", p = 1")


def number_of_seeds(rows: Iterable[RowRuns]) -> str:
    """Returns the number of runs that the rows' means are over, such as "3" or "1 to 5"."""
    counts = sorted({len(runs.survivors or runs.records) for runs in rows})
    return f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else str(counts[0])


def seeds_in_words(rows: Iterable[RowRuns]) -> str:
    """Returns "one seed", or a text such as "3 seeds" or "1 to 5 seeds"."""
    number = number_of_seeds(rows)
    return "one seed" if number == "1" else f"{number} seeds"


def lengths(rows: Iterable[RowRuns]) -> str:
    """Names the lengths of rows, such as "100 steps or 200 steps", or "100 to 400 steps" for more."""
    distinct = list(dict.fromkeys(runs.length for runs in rows))
    kinds = {(length.amount[1], length.train_examples) for length in distinct}
    if len(distinct) <= 2 or len(kinds) > 1:
        return " or ".join(str(length) for length in distinct)
    shortest, *_, longest = sorted(distinct, key=lambda length: length.amount)
    return f"{shortest.amount[0]:,} to {longest}"


def listed(table: Table, rows: Iterable[Row]) -> str:
    """Names some rows. A method stands for its rows if all its sizes are among them."""
    num_sizes = Counter(row.method for row in table.rows)
    names: list[str] = []
    for method, method_rows in grouped(rows, lambda row: row.method).items():
        if len(method_rows) == num_sizes[method]:
            names.append(method)
        else:
            names.extend(row.short_label for row in method_rows)
    return "; ".join(names)


def incidents(rows: Sequence[RowRuns], setting: str = "") -> tuple[str, ...]:
    """Returns remarks for a legend's entry, if runs diverged, ended early or were identical.

    If the rows are single runs at several values of a `setting`, the values that diverged are named.
    """
    total = sum(runs.num_runs for runs in rows)
    num_diverged = sum(len(runs.diverged_seeds) for runs in rows)
    num_ended_early = sum(runs.num_ended_early for runs in rows)
    is_run_for_each_value = bool(setting) and total == len(rows) > 1

    def counted(count: int, incident: str) -> str:
        return f"{count} of {total} {incident}" if total > 1 else incident

    remarks: list[str] = []
    if num_diverged and is_run_for_each_value:
        values = [value_text(setting, runs.settings[setting]) for runs in rows if runs.diverged_seeds]
        remarks.append(f"diverged at {' and '.join(values)}")
    elif num_diverged:
        remarks.append(counted(num_diverged, "diverged"))
    if num_ended_early:
        remarks.append(counted(num_ended_early, "ended early"))
    if any(runs.has_identical_seeds for runs in rows):
        remarks.append("identical seeds")
    return tuple(remarks)


def value_text(setting: str, value: Any) -> str:
    """Formats a value of a setting that is on an axis."""
    if not is_number(value):
        return str(value)
    if setting == "p":
        return fraction(value)
    return f"{value:,}" if setting == "parameters" else f"{value:g}"


def abbreviations(table: Table) -> dict[str, str]:
    """Returns the protocol for each prefix if all labels are codes such as EG-4-0.031, else nothing."""
    if not all(_CODE.fullmatch(row.label) for row in table.rows):
        return {}
    pairs = {(row.label[:2], row.config.spec.label) for row in table.rows}
    protocol_by_prefix = dict(sorted(pairs))
    if len(protocol_by_prefix) < len(pairs):  # Some prefix stands for several protocols.
        return {}
    multi_worker_prefixes = {row.label[:2] for row in table.rows if row.config.training.workers > 1}
    return {
        prefix: protocol if prefix in multi_worker_prefixes else "a single worker"
        for prefix, protocol in protocol_by_prefix.items()
    }


def legend_names(lines: Sequence[Sequence[RowRuns]], omit: Collection[str] = ()) -> list[str]:
    """Names lines of rows by their protocols and distinguishing settings.

    A line of one method has that method's name, and a line of the variants of one row has that row's
    label. Other lines are described by their settings, and so are all lines of a table without sizes
    whose labels are codes, such as EG-4-0.031. Lines with equal names also get their rows' labels.

    Args:
      lines: the rows that each line connects, all of one table.
      omit: settings that the title of the plot already gives.
    """
    table = lines[0][0].table
    has_codes = bool(abbreviations(table)) and not table.sizes

    def name_of_line(line: Sequence[RowRuns]) -> str:
        first = line[0].row
        if not has_codes:
            if all(runs.row.method == first.method for runs in line):
                return first.method
            if first.variant and all(runs.row.origin == first.origin for runs in line):
                return first.origin
        return _describe(line, omit)

    names = [name_of_line(line) for line in lines]
    distinct_names: list[str] = []
    for name, line in zip(names, lines, strict=True):
        if names.count(name) == 1:
            distinct_names.append(name)
            continue
        row_labels = "; ".join(runs.row.short_label for runs in line)
        distinct_names.append(row_labels if row_labels.startswith(name) else f"{name} ({row_labels})")
    return distinct_names


@functools.lru_cache(maxsize=32)
def _settings_of_rows(table: Table, protocol: str) -> list[dict[str, Any]]:
    return [shown_settings(row.config) for row in table.rows if row.config["protocol"] == protocol]


def _describe(line: Sequence[RowRuns], omit: Collection[str]) -> str:
    """Names a line by its protocol, and by the settings that tell it from the protocol's others."""
    first_runs = line[0]
    config = first_runs.config
    settings = shown_settings(config)

    def differing(others: Iterable[dict[str, Any]]) -> set[str]:
        return {name for other in others for name in settings if other.get(name) != settings[name]}

    varied_in_table = differing(_settings_of_rows(first_runs.table, config["protocol"]))
    varied_in_line = differing(shown_settings(runs.config) for runs in line[1:])
    hidden = {*omit, *_INCIDENTAL, *dict(first_runs.row.grid), *_derived_settings(config)}
    if config["workers"] == 1:  # A single worker is drawn in the panel of another number of workers.
        hidden.discard("workers")
    shown = {name for name in varied_in_table - varied_in_line if not _is_among(name, hidden)}

    parts = [config.spec.label]
    if "period" in varied_in_line and config.spec.needs_schedule:
        parts.append("fixed period τ")
    elif {"p", "period"} & shown and "p" not in varied_in_line:
        parts.append(short_frequency(config))
    for name, value in settings.items():
        if name not in shown or name in ("p", "period") or first_runs.settings.get(name) is None:
            continue
        setting_name = SYMBOLS.get(name, name.rpartition(".")[2].replace("_", " "))
        if not isinstance(value, bool):
            parts.append(f"{setting_name} = {value}")
        elif value:
            parts.append(setting_name)
    return ", ".join(part for part in parts if part)
