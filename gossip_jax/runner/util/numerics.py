"""What affects numerical results: the compute type, and the JAX settings of environment variables.

The settings are stored with a run, and compared on resuming and between processes. None affects the
rounds.
"""

from contextlib import AbstractContextManager
from typing import Any

import jax

from gossip_jax._base.axis import is_on_cpu

STANDARD: dict[str, Any] = {
    "jax_enable_x64": False,
    "jax_threefry_partitionable": True,
    "jax_default_matmul_precision": None,
}
"""Their defaults, which a stored run has unless it names others."""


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
            typed = int(before) if isinstance(before, bool) else before
            remedy = f"unset {name.upper()}" if before is None else f"set {name.upper()}={typed}"
            raise ValueError(
                f"{name} is {value}, but was {before} in {where}, and it changes the result: {remedy} "
                f"in the environment to resume"
            )


def precise_products() -> AbstractContextManager[object]:
    """The context in which a user's code makes data, so that all devices make nearly the same.

    By default, a GPU or TPU rounds the factors of a float32 product. A precision that the user has set
    stays in effect.
    """
    return jax.default_matmul_precision(jax.config.jax_default_matmul_precision or "highest")


def compute_type(name: str) -> str:
    """Resolves "auto": bfloat16, but float32 on CPUs and on NVIDIA GPUs older than Ampere."""
    if name != "auto":
        return name
    # Of all local devices, since they run one program. AMD's have names such as gfx90a.
    majors = [
        str(getattr(one, "compute_capability", "")).partition(".")[0] for one in jax.local_devices()
    ]
    is_old = any(major.isdigit() and int(major) < 8 for major in majors)
    return "float32" if is_old or is_on_cpu() else "bfloat16"
