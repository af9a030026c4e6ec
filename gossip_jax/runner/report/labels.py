"""The names and the styles of rows in plots. They depend on the table alone, so all plots agree."""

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

_AMOUNTS = (*FREQUENCY, "alpha")
_INCIDENTAL = ("on_nan", "validate_every", "eval_every", "task_info", "protocol_info")
_CODE = re.compile(r"[A-Z]{2}(-.*)?")


class Style(NamedTuple):
    """The look of a row. Its marker alone tells it from 19 others, also in grey."""

    color: str
    dash: Dash
    marker: str
    is_hollow: bool


@functools.lru_cache(maxsize=32)
def styles(table: Table, free: tuple[str, ...] = (), in_panels: bool = True) -> dict[str, Style]:
    """Returns the style of each row, by its label.

    The rows of a method differ only in how much they communicate, and share a dash. Rows that differ
    only in their panel share a style, and those that differ only in `free` have that of the first.
    In a table with sizes, each `Row.method` has one style, in every figure.
    """
    if table.sizes:
        return _styles_of_methods(table)
    panel = ("workers", *PARTITION) * in_panels
    if free:
        lines = grouped(table.rows, lambda row: kind(row, (*free, *panel))).values()
        own = styles(table, (), in_panels)
        return {row.label: own[line[0].label] for line in lines for row in line}
    rank = {"all_reduce": -1, "no_communication": 1}
    rows = sorted(table.rows, key=lambda row: rank.get(row.config["protocol"], 0))
    start = int(rows[0].config["protocol"] != "all_reduce")  # black is All-reduce's
    methods = grouped(rows, lambda row: kind(row, (*_AMOUNTS, *panel))).values()
    later = itertools.count(start + len(methods))  # the first row of each method comes before these
    numbers = dict[tuple[Any, ...], int]()
    seen = Counter()
    found = {}
    for method, alike in enumerate(methods, start):
        for row in alike:
            seen[same := kind(row, ())] += 1
            key = (kind(row, panel), seen[same])
            if key not in numbers:
                numbers[key] = method if row is alike[0] else next(later)
            found[row.label] = _style(numbers[key], method)
    return found


def _styles_of_methods(table: Table) -> dict[str, Style]:
    rows = sorted(table.rows, key=lambda row: row.config["protocol"] != "all_reduce")
    start = int(rows[0].config["protocol"] != "all_reduce")  # black is All-reduce's
    methods = grouped(rows, lambda row: row.method).values()
    return {
        row.label: _style(number, number)
        for number, alike in enumerate(methods, start)
        for row in alike
    }


def _style(number: int, method: int) -> Style:
    """Returns the style with this number. The dash is that of the method's number."""
    dash = DASHES[max(method - 1, 0) % 3]  # the dotted one is for published scores
    color = COLORS[number and 1 + (number - 1) % (len(COLORS) - 1)]
    lap, marker = divmod(number, len(MARKERS))
    return Style(color, dash, MARKERS[marker], is_hollow=lap % 2 == 1)


def dash_of_size(number: int) -> Dash:
    """Returns the line style of a size, for axes that show several. Later ones have more dots."""
    if number < len(DASHES):
        return DASHES[number]
    dots = number - len(DASHES) + 2
    return 0, (5.0, 1.5, *(1.0, 1.5) * dots)


def kind(row: Row, free: Collection[str]) -> tuple[Any, ...]:
    """Returns a key that is equal for rows that differ only in `free`, tuned or derived settings."""
    config = row.config
    settings = flat_settings(row.config.settings())
    schedules = [name for name in ("p", "alpha") if config.varies(name)]
    skipped = {*free, *_INCIDENTAL, *dict(row.grid), *_derived(config)} - set(schedules)
    kept = [
        (name, repr(one)) for name, one in settings.items() if not {name, name.split(".")[0]} & skipped
    ]
    is_periodic = config.spec.needs_schedule and config["period"] > 1
    is_alone = config["workers"] == 1 and list(free) != ["workers"]  # a baseline, unless W is the axis
    return is_alone, is_periodic and "p" in free, *kept


def _derived(config: Resolved) -> list[str]:
    """Returns the settings whose values follow from others."""
    follow = {"gain": "gain" not in config.named, "epochs": config["steps"]}
    return [name for name, does in (follow | {"steps": config["total_examples"]}).items() if does]


def partition(config: Resolved) -> str:
    """Names a non-IID partition of the data; empty for an IID one."""
    if config.data.shards == "dirichlet":
        return f"Dirichlet {config.data.dirichlet_alpha:g}"
    if config.data.shards == "dirichlet_unequal":
        return f"Dirichlet {config.data.dirichlet_alpha:g}, unequal sizes"
    return "" if config.data.shards == "iid" else config.data.shards.replace("_", " ")


def frequency(config: Resolved) -> list[str]:
    """Returns "τ = 4" and "p = 1/32", or those of the two that affect the rounds."""
    p = shown_settings(config)["p"]
    period = [f"τ = {config['period']}"] * (config["period"] > 1)
    return [*period, f"p = {fraction(p) if is_number(p) else p}"] if config.depends_on_p else period


def short_frequency(config: Resolved) -> str:
    """Like `frequency`, as one text without a p of 1 beside a period."""
    return ", ".join(frequency(config)).removesuffix(", p = 1")


def number_of_seeds(rows: Iterable[RowRuns]) -> str:
    """Returns the number of runs that the rows' means are over, such as "3" or "1 to 5"."""
    seeds = sorted({len(runs.survivors or runs.records) for runs in rows})
    return f"{seeds[0]}" + (f" to {seeds[-1]}" if len(seeds) > 1 else "")


def seeds_in_words(rows: Iterable[RowRuns]) -> str:
    """Returns "one seed", or a text such as "3 seeds" or "1 to 5 seeds"."""
    number = number_of_seeds(rows)
    return "one seed" if number == "1" else f"{number} seeds"


def lengths(rows: Iterable[RowRuns]) -> str:
    """Names the lengths of rows, such as "100 steps or 200 steps"."""
    return " or ".join(dict.fromkeys(str(runs.length) for runs in rows))


def listed(table: Table, rows: Iterable[Row]) -> str:
    """Names some rows. A method stands for its rows if all its sizes are among them."""
    sizes = Counter(row.method for row in table.rows)
    names = []
    for method, own in grouped(rows, lambda row: row.method).items():
        names += [method] if len(own) == sizes[method] else [row.short_label for row in own]
    return "; ".join(names)


def incidents(rows: Sequence[RowRuns]) -> tuple[str, ...]:
    """Returns remarks for a legend's entry, if runs diverged, ended early or were identical."""
    counts = {
        "diverged": sum(len(runs.diverged_seeds) for runs in rows),
        "ended early": sum(runs.num_ended_early for runs in rows),
    }
    total = sum(runs.num_runs for runs in rows)
    found = [
        f"{count} of {total} {what}" if total > 1 else what for what, count in counts.items() if count
    ]
    if any(runs.has_identical_seeds for runs in rows):
        found.append("identical seeds")
    return tuple(found)


def abbreviations(table: Table) -> dict[str, str]:
    """Returns the protocol for each prefix if all labels are codes such as EG-4-0.031, else nothing."""
    if not all(_CODE.fullmatch(row.label) for row in table.rows):
        return {}
    pairs = {(row.label[:2], row.config.spec.label) for row in table.rows}
    found = dict(sorted(pairs))
    several = {row.label[:2] for row in table.rows if row.config.training.workers > 1}
    alone = dict.fromkeys(found.keys() - several, "a single worker")
    return found | alone if len(found) == len(pairs) else {}


def legend_names(lines: Sequence[Sequence[RowRuns]], omit: Collection[str] = ()) -> list[str]:
    """Names lines of rows by their protocols and distinguishing settings.

    A row by itself has its method's name, unless that is a code. So do the rows expanded from one.

    Args:
      lines: the rows that each line connects, all of one table.
      omit: settings that the title of the plot already gives.
    """
    table = lines[0][0].table
    has_codes = bool(abbreviations(table)) and not table.sizes

    def name(first: RowRuns, *others: RowRuns) -> str:
        if not has_codes and all(runs.row.method == first.row.method for runs in others):
            return first.row.method
        is_variant = first.row.variant and not has_codes
        if is_variant and all(runs.row.origin == first.row.origin for runs in others):
            return first.row.origin
        return _describe([first, *others], omit)

    names = [name(*line) for line in lines]

    def distinct(name: str, line: Sequence[RowRuns]) -> str:
        own = "; ".join(runs.row.short_label for runs in line)
        return own if own.startswith(name) else f"{name} ({own})"

    return [
        name if names.count(name) == 1 else distinct(name, line)
        for name, line in zip(names, lines, strict=True)
    ]


@functools.lru_cache(maxsize=32)
def _settings_of_rows(table: Table, protocol: str) -> list[dict[str, Any]]:
    return [shown_settings(row.config) for row in table.rows if row.config["protocol"] == protocol]


def _describe(line: Sequence[RowRuns], omit: Collection[str]) -> str:
    """Names the protocol, and what the rows share and others of that protocol in the table do not."""
    first = line[0]
    config = line[0].config
    own = shown_settings(config)

    def differing(others: Iterable[dict[str, Any]]) -> set[str]:
        return {name for one in others for name in own if one.get(name) != own[name]}

    alike = _settings_of_rows(first.table, config["protocol"])
    varied = differing(shown_settings(runs.config) for runs in line[1:])
    hidden = {*omit, *_INCIDENTAL, *dict(first.row.grid), *_derived(config)}
    hidden -= {"workers"} if config["workers"] == 1 else set()  # it shares the panel of others
    shown = {name for name in differing(alike) - varied if not {name, name.split(".")[0]} & hidden}
    parts = [config.spec.label]
    if "period" in varied and config.spec.needs_schedule:
        parts.append("fixed period τ")
    elif {"p", "period"} & shown and "p" not in varied:
        parts.append(short_frequency(config))
    for name, value in own.items():
        if name in shown - {"p", "period"} and first.settings.get(name) is not None:
            words = SYMBOLS.get(name, name.rpartition(".")[2].replace("_", " "))
            parts.append(words * value if isinstance(value, bool) else f"{words} = {value}")
    return ", ".join(filter(None, parts))
