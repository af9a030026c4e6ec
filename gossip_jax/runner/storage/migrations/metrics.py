"""Brings the stored metrics of a validation into today's form."""

from typing import Any


def upgrade_metrics(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns the metrics with the entry "diverged".

    Up to 0.9.0, the only trace of divergence was a non-finite consensus distance, stored as null.
    """
    if "diverged" in stored:
        return stored
    return stored | {"diverged": stored["consensus_distance"] is None}
