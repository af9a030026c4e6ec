"""Brings the stored metrics of a validation into today's form."""

from typing import Any


def upgrade_metrics(stored: dict[str, Any]) -> dict[str, Any]:
    """Up to 0.9.0, the only trace of divergence was a consensus distance that is not finite: null."""
    if "diverged" in stored:
        return stored
    return stored | {"diverged": stored["consensus_distance"] is None}
