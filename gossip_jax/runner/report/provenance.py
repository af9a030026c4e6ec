"""The report's account of when and on which hardware and software each run was made."""

import datetime
from collections import Counter
from collections.abc import Iterable, Mapping

from gossip_jax.runner.report.document import Page
from gossip_jax.runner.report.results import Results
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.util import escaping
from gossip_jax.runner.util.grids import Grid


def page(results: Results) -> Page:
    """Returns the page for all records of a results folder."""
    names = {
        path: f"{path.parts[-3]}/{results.folder_of(path)}/{path.name}" for path in results.records
    }
    records = {names[path]: record for path, record in results.records.items()}
    versions = Counter(_version(record.provenance[0]) or "unknown" for record in records.values())
    counts = ", ".join(f"{version}: {count}" for version, count in sorted(versions.items()))
    unused = ", ".join(escaping.code_span(f"runs/{names[path]}") for path in results.unused)
    parts = [
        "Results repeat bit-exactly only with the same versions, XLA flags and processor, and as many "
        "cores and CPU devices: the rounding of a matrix product can depend on the number of threads.",
        f"Records by the version of gossip_jax that began them: {escaping.markdown(counts)}."
        * bool(counts),
        grid(records).markdown(),
        f"Not used, since no row of a table has their settings: {unused}." * bool(unused),
    ]
    return Page("Provenance of the runs", parts)


def grid(records: Mapping[str, Record]) -> Grid:
    """Returns a line for each record; the keys are their names."""
    lines = []
    for name, record in records.items():
        last = record.provenance[-1]
        devices = Counter(device.partition(" ")[2] for device in last["devices"])
        kinds = [f"{count} × {kind}" for kind, count in devices.items()]
        commit = last["commit"] or ""
        lines.append(
            (
                name,
                record.provenance[0]["began"],
                ", ".join(filter(None, [*kinds, last.get("processor")])),
                last["placement"],
                _version(last),
                last["versions"]["jax"],
                commit[:7] + "+" * ("+" in commit),
                training_time([record]),
                str(len(record.provenance) - 1),
            )
        )
    software = ("gossip_jax", "jax", "commit")
    return Grid(
        "Provenance",
        ("record", "began", "devices", "placement", *software, "training time", "resumed"),
        tuple(lines),
        "Each record holds all settings and versions. Resumed: how often the run continued from a "
        "checkpoint; hardware and software are those of its last part. A + marks uncommitted changes.",
    )


def training_time(records: Iterable[Record]) -> str:
    """Returns the total training time as hours, minutes and seconds."""
    return str(datetime.timedelta(seconds=round(sum(one.metrics[-1].seconds for one in records))))


def _version(start: Mapping[str, dict[str, str]]) -> str:
    return start["versions"].get("gossip_jax", "")
