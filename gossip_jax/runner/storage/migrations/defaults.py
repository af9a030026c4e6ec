"""The defaults that have been corrected. A run keeps those with which it began."""

from collections.abc import Mapping
from typing import Any

from gossip_jax.runner.config import Config

_BEFORE_0_7_0 = {"layerwise": False, "share_statistics": False}
BEFORE_0_9_0 = {
    "aggregate_statistics": "rank0",
    "partial_reader": True,
    "plain_task": False,
    "shuffle_intervals": True,
    "text_bytes": 200_000,
}


def kept(config: Config, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a stored run's earlier defaults, of the settings that `config` leaves to today's."""
    earlier: dict[str, Any] = dict(_BEFORE_0_7_0)
    if stored["shuffle_intervals"]:  # which only such runs have
        earlier |= BEFORE_0_9_0
        if config.spec.defaults.get("momentum") == 0:  # a table's shared momentum reached it
            earlier["momentum"] = stored["momentum"]
    return {
        name: value
        for name, value in earlier.items()
        if stored[name] == value and config[name] != value and name not in config.named
    }
