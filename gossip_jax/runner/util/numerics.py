"""JAX settings that affect numerical results and can be changed by environment variables.

They are stored with a run, and compared on resuming and between processes. None affects the rounds.
"""

from typing import Any

import jax

STANDARD: dict[str, Any] = {
    "jax_enable_x64": False,
    "jax_threefry_partitionable": True,
    "jax_default_matmul_precision": None,
}
"""Their defaults, which older runs are assumed to have had."""


def here() -> dict[str, Any]:
    """Returns their current values."""
    return {name: getattr(jax.config, name) for name in STANDARD}


def unusual() -> dict[str, Any]:
    """Returns those that differ from their defaults; records store only these."""
    return {name: value for name, value in here().items() if value != STANDARD[name]}


def require_same(kept: dict[str, Any], where: str) -> None:
    """Raises ValueError, naming the environment variable, if a run was made with other values.

    Args:
      kept: the run's values; a missing one was the default.
      where: names the run in the message.
    """
    for name, value in here().items():
        before = kept.get(name, STANDARD[name])
        if value != before:
            remedy = (
                f"set {name.upper()}={int(before) if isinstance(before, bool) else before}"
                if before is not None
                else f"unset {name.upper()}"
            )
            raise ValueError(
                f"{name} is {value}, but was {before} in {where}, and it changes the result: {remedy} "
                f"in the environment to resume"
            )
