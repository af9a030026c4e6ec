"""The report's section on slow links: what was measured, and the time to an accuracy by rate."""

import functools
import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from experiments.links.namespaces import UNLIMITED, bits_per_second
from experiments.links.records import LinkRecord
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, names_of, typed
from gossip_jax.runner.report.gallery import Gallery
from gossip_jax.runner.report.selections import division, how_often
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.files import write_whole
from gossip_jax.runner.util.grids import Grid

_EXTRAPOLATED = "≈"


def section(records: Sequence[LinkRecord], directory: Path, gallery: Gallery) -> str:
    """The section, in Markdown; writes its table into tables/."""
    parts = [_INTRODUCTION]
    for title, group in groups(records).items():
        table, name = measured(group, title), f"links-{re.sub(r'[^a-zA-Z0-9.]+', '-', title)}"
        write_whole(directory / "tables" / f"{name}.tex", table.latex())
        caption = f"{title}: time to the accuracy against the rate of the links"
        parts += [
            f"## {title}",
            "\n".join(f"- {sentence}" for sentence in first_to_arrive(group)),
            table.markdown(),
        ]
        if len({record.settings["rate"] for record in group}) > 1:
            shown = gallery.show(name, time_to_accuracy(group, title), caption)
            parts.append(f"{shown}\n\n*{caption}; open markers are extrapolated.*")
    return "\n\n".join(parts)


_INTRODUCTION = """# Slow links

`python -m experiments.network`

Each worker is a process in a network namespace of its own, on one machine, with a link that `tc`
limits to a rate in each direction. Updates a second are of the slowest worker, without compiling and
validation. MB are what a worker sends (the mean over workers): *counted* from the rounds, as everywhere
in this report, and *sent* by the kernel's counter of the worker's interface. The difference is headers
of TCP/IP, acknowledgements and, for All-reduce, what gloo adds for small arrays. The kernel counts
packets of up to 64 KiB with one header each; *framed* is what they come to as packets of 1,500 bytes
with 66 bytes of headers each, to which the limit applies.

The time to an accuracy is measured where the run went on so far. Where it did not, at slow links, it is
extrapolated (≈): the updates that the same settings needed over a faster link, at the updates a second
measured here. Between two validations, the accuracy is taken to rise evenly.
Rates that rest on fewer than 30 updates, or where links are slow on fewer than 30 exchanges, tell
magnitudes only."""


def measured(records: Sequence[LinkRecord], title: str) -> Grid:
    """A line for each rate and protocol."""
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
            "updates",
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
        "Updates, exchanges and MB are of the measured part of a run. Sent and framed: beyond what was "
        f"counted. The accuracy is of up to 1,000 validation images, the mean over workers; n = 1. "
        f"{_EXTRAPOLATED} extrapolated.",
    )


def _title(settings: dict[str, Any]) -> str:
    shards = division(Config(**{name: settings[name] for name in ("shards", "dirichlet_alpha")}))
    size, model = f"W = {settings['workers']}", settings["model"]
    model = f"MLP of width {settings['width']:,}" if model == "mlp" else model
    straggler = settings["straggler"]
    slow = f"one worker {straggler:g} times slower" if straggler > 1 else ""
    return ", ".join(filter(None, (settings["dataset"], shards, size, model, slow)))


def _that_differ(
    settings: dict[str, Any], others: Sequence[dict[str, Any]], names: Iterable[str]
) -> dict[str, Any]:
    return {
        name: settings.get(name)
        for name in names
        if any(other.get(name) != settings.get(name) for other in others)
    }


def _goal(records: Sequence[LinkRecord]) -> str:
    """The accuracy that the runs were to reach."""
    return f"{100 * records[0].settings['accuracy']:.4g}%"


def time_to_accuracy(records: Sequence[LinkRecord], title: str) -> Figure:
    """Seconds to the accuracy against the rate of the links, a line for each protocol."""
    rates = sorted({record.settings["rate"] for record in records}, key=bits_per_second)
    named = [(label(record, records), record) for record in records]
    labels = list(dict.fromkeys(name for name, _ in named))
    gossip = [name for name in labels if " " in name]
    shades = matplotlib.colormaps["viridis"](np.linspace(0, 0.9, max(len(gossip), 1)))
    figure = Figure(figsize=(8, 5), layout="constrained")
    axes = figure.subplots()
    for name in labels:
        points = [
            (rates.index(record.settings["rate"]), *seconds)
            for own, record in named
            if own == name and (seconds := seconds_to_accuracy(records, record)) is not None
        ]
        spec = SPECS[name.split()[0]]
        color = shades[gossip.index(name)] if name in gossip else spec.color
        where, times, is_measured = zip(*sorted(points), strict=True) if points else ((), (), ())
        axes.plot(where, times, color=color, linestyle=spec.line, label=name)
        for x, y, filled in zip(where, times, is_measured, strict=True):
            axes.plot(x, y, "o", color=color, markerfacecolor=color if filled else "white")
    axes.set_xticks(range(len(rates)), [f"{rate}/s" if rate != UNLIMITED else rate for rate in rates])
    goal = f"seconds to {_goal(records)} validation accuracy"
    axes.set(yscale="log", xlabel="rate of each link", ylabel=f"{goal} (log scale)")
    axes.yaxis.set_major_formatter(FuncFormatter(lambda seconds, _: f"{seconds:,g}"))
    axes.grid(alpha=0.3)
    axes.legend(fontsize="small")
    figure.supxlabel(f"{title}; n = 1", fontsize="small", color="0.4")
    return figure


def seconds_to_accuracy(records: Sequence[LinkRecord], record: LinkRecord) -> tuple[float, bool] | None:
    """Seconds, and whether they were measured; None where no run of these settings got so far."""
    if record.arrival is not None:
        return record.arrival[1], True
    of_all_rates = [other for other in records if _but_rate(other) == _but_rate(record)]
    updates = [other.arrival[0] for other in of_all_rates if other.arrival]
    return (updates[-1] / record.updates_per_second, False) if updates else None


def label(record: LinkRecord, records: Sequence[LinkRecord]) -> str:
    """The protocol, and τ and p where its rounds depend on them; and what tells it from others of this
    name.
    """
    own = _but_rate(record)
    name = _name(strict_json.dumps(own))
    alike = [one for one in map(_but_rate, records) if _name(strict_json.dumps(one)) == name]
    beside = _that_differ(own, alike, own)
    return " ".join([name, *(f"{setting} = {value}" for setting, value in beside.items())])


@functools.cache
def _name(settings: str) -> str:
    found = json.loads(settings)
    config = Config(**{name: typed(name, found[name]) for name in names_of("result") if name in found})
    return " ".join([config.communication.protocol, *how_often(config)])


def _but_rate(record: LinkRecord) -> dict[str, Any]:
    return {name: value for name, value in record.settings.items() if name != "rate"}


def groups(records: Sequence[LinkRecord]) -> dict[str, list[LinkRecord]]:
    """Records of the same task and size, by a title of their own: slow links first."""
    groups: dict[tuple[Any, ...], list[LinkRecord]] = {}
    for record in records:
        key = tuple(str(record.settings.get(name)) for name in _OF_A_TASK)
        groups.setdefault(key, []).append(record)
    order, found = list(SPECS), dict[str, list[LinkRecord]]()
    for group in groups.values():
        settings = group[0].settings
        others = [other[0].settings for other in groups.values()]
        alike = [other for other in others if _title(other) == _title(settings)]
        beside = _that_differ(settings, alike, _OF_A_TASK)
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


_OF_A_TASK = (
    *("dataset", "model", "width", "workers", "batch_size", "shards", "dirichlet_alpha", "accuracy"),
    *("train_examples", "validation_examples", "seed", "straggler"),
)


def first_to_arrive(records: Sequence[LinkRecord]) -> list[str]:
    """For each rate, who of those that communicate had the accuracy first, and how much sooner than
    All-reduce.
    """
    sentences = []
    for rate in dict.fromkeys(record.settings["rate"] for record in records):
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
            f"At {rate}, {first} had {_goal(records)} first, after {_digits(seconds)} s{behind}."
        )
    return sentences


def _all_reduce(records: Sequence[LinkRecord], record: LinkRecord) -> float | None:
    """All-reduce's updates a second over links of the same rate: the most, of several settings."""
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


def _digits(figure: float) -> str:
    """Three of them, but no fewer than stand before the point."""
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.3g}"
