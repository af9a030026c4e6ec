"""The Ray resources of a worker: what it asks for, and whether the cluster has them."""

import math
from collections.abc import Iterable, Mapping, Sequence

from gossip_jax.runner.util.spelling import flag

Resources = Mapping[str, float]

ACCELERATORS = ("GPU", "TPU")
_SPELLINGS = {
    name.lower() + end: name for name in ("CPU", "memory", *ACCELERATORS) for end in ("", "s")
}


def parse(entries: Sequence[str]) -> dict[str, float]:
    """Reads the entries of --worker-resources; raises ValueError for one that Ray could never meet."""
    stated: dict[str, float] = {}
    for entry in entries:
        name, _, text = entry.rpartition("=")
        try:
            amount = float(text)
        except ValueError:
            amount = math.nan
        if not (name and 0 <= amount < math.inf) or "=" in name:
            rule = "NAME=AMOUNT, separated by spaces, such as GPU=1 CPU=4"
        elif (spelling := _SPELLINGS.get(name.lower(), name)) != name:
            rule = f"spelled as in Ray: {spelling}"
        elif name in stated:
            rule = "given once for each name"
        elif name in ACCELERATORS and amount > 1 and not amount.is_integer():
            rule = "whole accelerators, or a fraction of one"
        else:
            stated[name] = amount
            continue
        raise ValueError(f"{flag('worker_resources')} must be {rule}; got {entry!r}")
    return stated


def with_defaults(stated: Resources, cluster: Resources) -> dict[str, float]:
    """Adds one CPU and, unless an accelerator is stated, one of the kind that the cluster has."""
    is_stated = any(name in stated for name in ACCELERATORS)
    kinds = [] if is_stated else [name for name in ACCELERATORS if cluster.get(name)]
    return dict.fromkeys(["CPU", *kinds[:1]], 1.0) | dict(stated)


def capacity(needed: Resources, nodes: Iterable[Resources], free: Resources) -> float:
    """Returns how many workers can start now, given each node's resources and the cluster's free."""

    def fitting(offered: Resources) -> float:
        # Rounded, because 1 // 0.1 is 9.
        counts = (round(offered.get(name, 0) / n, 6) // 1 for name, n in needed.items() if n)
        return min(counts, default=math.inf)

    return min(sum(map(fitting, nodes)), fitting(free))


def describe(resources: Resources, names: Iterable[str]) -> str:
    """Returns the amounts of these names, as --worker-resources takes them."""
    return " ".join(f"{name}={resources.get(name, 0):g}" for name in names)
