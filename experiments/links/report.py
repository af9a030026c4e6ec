"""The report's page on slow links: the measured rates, and the time to an accuracy."""

import dataclasses
import functools
import json
import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from experiments.links import origins
from experiments.links import records as link_records
from experiments.links.namespaces import UNLIMITED, bits_per_second
from experiments.links.records import LinkRecord
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Resolved, names_of, typed
from gossip_jax.runner.report.document import (
    COLORS,
    MARKERS,
    Axis,
    Chart,
    Document,
    Figure,
    Page,
    Panel,
    Series,
    chart,
)
from gossip_jax.runner.report.labels import frequency, partition
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.util import escaping, strict_json
from gossip_jax.runner.util.text_tables import Grid

_EXTRAPOLATED = "≈"
_TASK_SETTINGS = (
    *("dataset", "model", "width", "workers", "batch_size", "shards", "dirichlet_alpha", "accuracy"),
    *("train_examples", "validation_examples", "seed", "straggler"),
)

_METHOD = """`python -m experiments.network`

Each worker is a process in its own network namespace, all on one machine. `tc` limits its link to a
rate in each direction. Steps a second are those of the slowest worker, without compilation and
validation.

MB are the mean over workers of what a worker sends: *counted* from the rounds, as everywhere in
this report, and *sent* according to the kernel's counter for its interface. The difference is
TCP/IP headers, acknowledgements and, for All-reduce, gloo's overhead on small arrays. The kernel
counts packets of up to 64 KiB with one header each. *Framed* is their size as packets of 1,500
bytes with 66 bytes of headers each, which is what the limit applies to.

The time to an accuracy is measured if the run reached it, interpolating linearly between
validations. Otherwise it is extrapolated (≈) from the steps that the same settings needed over a
faster link, at the steps a second measured here. A rate that is based on fewer than 30 steps, or
over a slow link on fewer than 30 exchanges, gives only the order of magnitude.

Over fast links the CPUs limit the rate. Shared cores can change their speed by a factor of two between
runs, so smaller differences between such runs do not rank protocols or links."""

_NOTE = (
    "Steps, exchanges and MB are those of the measured part of a run. Sent and framed: the excess "
    "over the counted bytes. The accuracy is the mean over workers, on the validation images "
    f"(before 0.9.0, on up to 1,000); n = 1. {_EXTRAPOLATED} extrapolated."
)
"""Explains the columns. Each LaTeX table has this note, and the page has it once."""


def add(document: Document, results: Results) -> None:
    """Adds the page, if the results folder has measurements over slow links."""
    parts, records = [], link_records.read_all(results.directory)
    for title, group in groups(records).items():
        name = f"links-{re.sub(r'[^a-zA-Z0-9.]+', '-', title)}"
        grid = measured(group, title)
        document.add_latex(name, grid)
        parts += [
            f"## {escaping.markdown(title)}",
            "\n".join(f"- {escaping.markdown(sentence)}" for sentence in fastest(group)),
            dataclasses.replace(grid, note="").markdown(),
        ]
        if len({record.settings["rate"] for record in group}) > 1:
            caption = f"{title}: time to the accuracy by the link's rate; open markers are extrapolated"
            figure = Figure(time_to_accuracy(group), caption, f"{title}; n = 1")
            parts.append(document.add_figure(name, figure))
    if parts:
        ran = [(record.settings["rate"], record.provenance) for record in records]
        parts += ["## Provenance", origins.table(ran).markdown()]
        method = f"{_METHOD}\n{origins.caveat(ran)}".strip()
        document.pages["links"] = Page("Slow links", [method, escaping.markdown(_NOTE), *parts])


def measured(records: Sequence[LinkRecord], title: str) -> Grid:
    """Returns a line for each rate and protocol."""
    lines = []
    for record in records:
        counted, sent = np.mean(record.bytes_counted), np.mean(record.bytes_sent)
        framed = None if record.bytes_framed is None else np.mean(record.bytes_framed)
        reference = _all_reduce(records, record)
        lines.append(
            (
                record.settings["rate"],
                label(record, records),
                f"{record.updates:,}",
                _digits(record.updates_per_second),
                _digits(record.updates_per_second / reference) if reference else "",
                f"{record.exchanges:,}",
                f"{counted / 1e6:,.1f}",
                f"{sent / 1e6:,.1f}",
                f"{sent / counted - 1:+.1%}" if counted else "",
                f"{framed / counted - 1:+.1%}" if counted and framed is not None else "",
                _time(records, record),
            )
        )
    return Grid(
        title,
        (
            "link",
            "protocol",
            "steps",
            "steps/s",
            "× All-reduce",
            "exchanges",
            "MB counted",
            "MB sent",
            "sent",
            "framed",
            f"s to {_goal(records)}",
        ),
        tuple(lines),
        _NOTE,
    )


def _title(settings: dict[str, Any]) -> str:
    shards = partition(Resolved(**{name: settings[name] for name in ("shards", "dirichlet_alpha")}))
    size, model = f"W = {settings['workers']}", settings["model"]
    model = f"MLP of width {settings['width']:,}" if model == "mlp" else model
    straggler = settings["straggler"]
    slow = f"one worker {straggler:g} times slower" if straggler > 1 else ""
    return ", ".join(filter(None, (settings["dataset"], shards, size, model, slow)))


def _differing(
    settings: dict[str, Any], others: Sequence[dict[str, Any]], names: Iterable[str]
) -> dict[str, Any]:
    return {
        name: settings.get(name)
        for name in names
        if any(other.get(name) != settings.get(name) for other in others)
    }


def _goal(records: Sequence[LinkRecord]) -> str:
    """Formats the target accuracy."""
    return f"{100 * records[0].settings['accuracy']:.4g}%"


def time_to_accuracy(records: Sequence[LinkRecord]) -> Chart:
    """Plots the seconds to the accuracy against the link rate, with a line for each protocol."""
    rates = sorted({record.settings["rate"] for record in records}, key=bits_per_second)
    by_label: dict[str, list[LinkRecord]] = {}
    for record in records:
        by_label.setdefault(label(record, records), []).append(record)
    series = []
    for number, (name, own) in enumerate(by_label.items()):
        points = sorted(
            (rates.index(record.settings["rate"]), *time)
            for record in own
            if (time := seconds_to_accuracy(records, record)) is not None
        )
        if not points:
            continue
        protocol, _, settings = name.partition(" ")
        spec, (x, y, is_measured) = SPECS[protocol], np.array(points, float).T
        color, marker = COLORS[number % len(COLORS)], MARKERS[number % len(MARKERS)]
        legend = ", ".join(filter(None, (spec.label, settings)))
        series.append(Series(legend, x, y, color, "-", marker))
        if (rest := is_measured == 0).any():
            series.append(Series("", x[rest], y[rest], color, "", marker, is_hollow=True))
    ticks = tuple((x, rate if rate == UNLIMITED else f"{rate}/s") for x, rate in enumerate(rates))
    seconds = Axis(f"seconds to {_goal(records)} validation accuracy (log scale)", is_log=True)
    return chart(
        Axis("rate of each link", ticks=ticks),
        seconds,
        [Panel("", series)],
        "one seed; open: extrapolated",
    )


def seconds_to_accuracy(records: Sequence[LinkRecord], record: LinkRecord) -> tuple[float, bool] | None:
    """Returns the seconds and whether they were measured; None if these settings never got there."""
    if record.arrival is not None:
        return record.arrival[1], True
    of_all_rates = [other for other in records if _without_rate(other) == _without_rate(record)]
    updates = [other.arrival[0] for other in of_all_rates if other.arrival]
    return (updates[-1] / record.updates_per_second, False) if updates else None


def label(record: LinkRecord, records: Sequence[LinkRecord]) -> str:
    """Returns the protocol, its τ and p, and the settings that distinguish it from others."""
    own = _without_rate(record)
    name = _name(strict_json.dumps(own))
    alike = [one for one in map(_without_rate, records) if _name(strict_json.dumps(one)) == name]
    beside = _differing(own, alike, own)
    return " ".join([name, *(f"{setting} = {value}" for setting, value in beside.items())])


@functools.cache
def _name(settings: str) -> str:
    found = json.loads(settings)
    config = Resolved(
        **{name: typed(name, found[name]) for name in names_of("result") if name in found}
    )
    return " ".join([config.communication.protocol, *frequency(config)])


def _without_rate(record: LinkRecord) -> dict[str, Any]:
    return {name: value for name, value in record.settings.items() if name != "rate"}


def groups(records: Sequence[LinkRecord]) -> dict[str, list[LinkRecord]]:
    """Groups records by task and size, under distinct titles. Within a group, slow links come first."""
    groups: dict[tuple[Any, ...], list[LinkRecord]] = {}
    for record in records:
        key = tuple(str(record.settings.get(name)) for name in _TASK_SETTINGS)
        groups.setdefault(key, []).append(record)
    order, found = list(SPECS), dict[str, list[LinkRecord]]()
    for group in groups.values():
        settings = group[0].settings
        others = [other[0].settings for other in groups.values()]
        alike = [other for other in others if _title(other) == _title(settings)]
        beside = _differing(settings, alike, _TASK_SETTINGS)
        title = ", ".join([_title(settings), *(f"{name} = {value}" for name, value in beside.items())])
        found[title] = sorted(
            group,
            key=lambda record: (
                bits_per_second(record.settings["rate"]),
                order.index(record.settings["protocol"]),
                record.settings["period"],
                -record.settings["p"],
            ),
        )
    return found


def fastest(records: Sequence[LinkRecord]) -> list[str]:
    """Returns a sentence for each rate on the first communicating protocol to reach the accuracy.

    If the machine's speed evidently changed between the runs at a rate, the sentence says that instead.
    """
    sentences = []
    for rate in dict.fromkeys(record.settings["rate"] for record in records):
        if drift := _drift(records, rate):
            sentences.append(drift)
            continue
        at_rate = [
            record
            for record in records
            if record.settings["rate"] == rate and record.settings["protocol"] != "no_communication"
        ]
        arrived = [(record.arrival[1], label(record, records)) for record in at_rate if record.arrival]
        if not arrived:
            continue
        seconds, first = min(arrived)
        known = [
            found
            for record in at_rate
            if record.settings["protocol"] == "all_reduce"
            and (found := seconds_to_accuracy(records, record)) is not None
        ]
        behind = ""
        if known and first.split()[0] != "all_reduce":
            of_all_reduce, is_measured = min(known)
            sign = "" if is_measured else f"{_EXTRAPOLATED} "
            behind = f", {sign}{_digits(of_all_reduce / seconds)} times as fast as all_reduce"
        sentences.append(
            f"At {rate}, of the protocols that communicate, {first} reached {_goal(records)} first, "
            f"after {_digits(seconds)} s{behind}."
        )
    return sentences


def _drift(records: Sequence[LinkRecord], rate: str) -> str:
    """Returns a sentence if a protocol took faster steps than no communication, and otherwise ""."""
    at_rate = [record for record in records if record.settings["rate"] == rate]
    silent = [
        one.updates_per_second for one in at_rate if one.settings["protocol"] == "no_communication"
    ]
    best = max(at_rate, key=lambda record: record.updates_per_second)
    if not silent or best.updates_per_second <= max(silent):
        return ""
    return (
        f"At {rate}, {label(best, records)} took {best.updates_per_second / max(silent) - 1:.0%} more "
        f"steps a second than no_communication, which does less work. So the machine's speed changed "
        f"between these runs, and their times do not rank the protocols."
    )


def _all_reduce(records: Sequence[LinkRecord], record: LinkRecord) -> float | None:
    """Returns All-reduce's highest steps a second at the same link rate."""
    found = (
        other.updates_per_second
        for other in records
        if other.settings["protocol"] == "all_reduce"
        and other.settings["rate"] == record.settings["rate"]
    )
    return max(found, default=None)


def _time(records: Sequence[LinkRecord], record: LinkRecord) -> str:
    found = seconds_to_accuracy(records, record)
    if found is None:
        return ""
    seconds, is_measured = found
    return f"{'' if is_measured else _EXTRAPOLATED} {seconds:,.0f}".strip()


def _digits(number: float) -> str:
    """Formats a number with three significant digits, or as an integer from 100."""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"
