"""When and on what runs were made, as a table."""

import datetime
from collections import Counter
from collections.abc import Mapping

import gossip_jax
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.util.grids import Grid


def grid_of(records: Mapping[str, Record]) -> Grid:
    """A line for each record, by what it is called."""
    lines = []
    for name, record in records.items():
        last, seconds = record.provenance[-1], record.metrics[-1].seconds
        devices = Counter(device.partition(" ")[2] for device in last["devices"])
        kinds = [f"{count} × {kind}" for kind, count in devices.items()]
        lines.append(
            (
                name,
                last["began"],
                ", ".join(filter(None, [*kinds, last.get("processor")])),
                last["placement"],
                last["versions"].get("gossip_jax", ""),
                last["versions"]["jax"],
                (last["commit"] or "")[:7] + ("+" if "+" in (last["commit"] or "") else ""),
                duration(seconds),
                str(len(record.provenance) - 1),
            )
        )
    return Grid(
        "Provenance",
        (
            *("record", "began", "devices", "placement", "gossip_jax", "jax", "commit"),
            *("training time", "resumed"),
        ),
        tuple(lines),
        "Each record holds all settings and versions. Resumed: how many times it went on from a "
        "checkpoint; the other columns are of the last part. A + marks uncommitted changes.",
    )


def of_older_code(records: Mapping[str, Record]) -> list[str]:
    """The records, by what they are called, that another version of the library made, or began."""
    return [
        name
        for name, record in records.items()
        if any(
            start["versions"].get("gossip_jax") != gossip_jax.__version__ for start in record.provenance
        )
    ]


def duration(seconds: float) -> str:
    """As hours, minutes and seconds."""
    return str(datetime.timedelta(seconds=round(seconds)))
