"""Reads the states in checkpoints of earlier formats."""

import re
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from gossip_jax._training.migration import upgrade_state
from gossip_jax.runner.storage import leaves

# The local optimizer is the first or the second transformation of the chain with its protocol.
_SGD_MOMENTUM = re.compile(r"\.opt_state\[[01]\]\[0\]\.trace\b")


def from_format_1(stored: Mapping[str, np.ndarray], settings: Mapping[str, Any], like: Any) -> Any:
    """Returns a state of format 1 in the structure of `like`.

    Args:
      stored: the checkpoint's leaves, by name.
      settings: the settings in the checkpoint's notes.
      like: the current state of that run, or its shapes and dtypes.

    Raises:
      ValueError: the leaves do not fit.
    """
    if settings.get("momentum") == 0 and "optimizer" not in settings:
        # Release 0.1.0, which had only SGD, kept a momentum buffer that it multiplied by 0.
        stored = {name: leaf for name, leaf in stored.items() if not _SGD_MOMENTUM.match(name)}
    if settings.get("protocol") == "streaming_diloco":
        # It had a list of outer optimizer states, one per fragment.
        upgraded = jax.tree.leaves_with_path(upgrade_state(dict(stored), like))
        stored = {jax.tree_util.keystr(path): leaf for path, leaf in upgraded}
    return leaves.to_tree(stored, like)


def from_format_4(stored: leaves.Arrays, settings: Mapping[str, Any]) -> leaves.Arrays:
    """Drops the correction that a run with --balance alone gained when a worker returned."""
    if not settings.get("balance") or settings["overlap"]:
        return stored
    return {
        name: one for name, one in stored.items() if not name.startswith(".opt_state[1].correction")
    }
