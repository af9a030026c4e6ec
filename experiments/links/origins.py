"""Says when, at which commit and on which machine the runs over each link were measured."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from gossip_jax.runner.util.text_tables import Grid

Runs = Sequence[tuple[str, Mapping[str, Any]]]
"""The link and the provenance of each run."""

_LIBRARIES = "jax", "torch", "torchft"


def caveat(runs: Runs) -> str:
    """Returns a sentence if the runs differ in their commit, machine or day, and otherwise ""."""
    kinds = {"commits": _commit, "machines": _machine, "days": _day}
    differing = [kind for kind, of in kinds.items() if len({of(about) for _, about in runs}) > 1]
    if not differing:
        return ""
    listed = ", ".join([*differing[:-2], " and ".join(differing[-2:])])
    return f"The runs are from different {listed}, which may account for differences in time."


def table(runs: Runs) -> Grid:
    """Returns a line for the runs that share a link, a day, a commit and a machine."""
    groups = defaultdict[tuple[str, ...], list[Mapping[str, str]]](list)
    for link, about in runs:
        groups[link, _day(about), _commit(about), _machine(about)].append(about.get("versions", {}))
    lines = []
    for origin, versions in groups.items():
        software = {f"{name} {one[name]}" for one in versions for name in _LIBRARIES if name in one}
        lines.append((*origin, ", ".join(sorted(software)), str(len(versions))))
    header = "link", "day", "commit", "machine", "software", "runs"
    return Grid("Provenance", header, tuple(lines), "Machines of one description can differ in speed.")


def _commit(about: Mapping[str, Any]) -> str:
    commit, plus, changes = (about.get("commit") or "unknown").partition("+")
    return commit[:8] + plus + changes


def _machine(about: Mapping[str, Any]) -> str:
    return f"{about.get('processor') or 'unknown'}, {about.get('cpus', '?')} cores"


def _day(about: Mapping[str, Any]) -> str:
    return about.get("began", "unknown").partition("T")[0]
