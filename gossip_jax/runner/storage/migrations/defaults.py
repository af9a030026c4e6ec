"""The defaults that have been corrected. A run keeps those with which it began."""

import json
from collections.abc import Mapping
from typing import Any

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.tasks import registry, shards
from gossip_jax.runner.tasks.spec import Reader

_BEFORE_0_7_0 = {"layerwise": False, "share_statistics": False}
BEFORE_0_9_0 = {
    "aggregate_statistics": "rank0",
    "plain_task": False,
    "reader": Reader.PARTIAL.value,
    "routes": "matchings",
    "shuffle_intervals": True,
    "text_bytes": 200_000,
}
_THESIS = {"momentum": 0.99, "learning_rate": 0.001}  # for SGD, also where a protocol now has its own


def kept(config: Resolved, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a stored run's earlier defaults, of the settings that `config` leaves to today's."""
    earlier: dict[str, Any] = dict(_BEFORE_0_7_0)
    if stored["shuffle_intervals"]:  # which only such runs have
        earlier |= BEFORE_0_9_0 | {
            name: _THESIS[name] for name in _THESIS.keys() & config.spec.defaults
        }
        if config.spec.is_of_every_update:
            earlier["p"] = 1 / 32
        if config.spec.defaults.get("momentum") == 0:  # a table's shared momentum reached it
            earlier["momentum"] = stored["momentum"]
    found = {
        name: value
        for name, value in earlier.items()
        if stored[name] == value and config[name] != value and name not in config.named
    }
    *given, last = config["optimizer_args"] or [None]
    if (
        stored["shuffle_intervals"]
        and last == "b1=0.0"
        and stored["optimizer_args"] == [*given, "b1=0.9"]
    ):
        found["optimizer_args"] = (*given, "b1=0.9")
    return found


def described(settings: Mapping[str, Any], config: Resolved) -> str:
    """Returns a note about those results of `kept` that can affect the runs, or "" if none can."""
    is_idle = {
        "reader": registry.is_published(config["task"], config["dataset"], config["text_file"]),
        "shuffle_intervals": config["steps"] is None and config["shards"] in shards.EQUAL,
    }
    shown = [f"{name} = {json.dumps(one)}" for name, one in settings.items() if not is_idle.get(name)]
    if not (listed := ", ".join(shown)):
        return ""
    return f"the runs began with the defaults of an earlier release, and keep them: {listed}"
