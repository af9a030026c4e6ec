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
"""The defaults of these JAX settings, which a stored run has unless it names other values."""


def here() -> dict[str, Any]:
    """Returns this process's values of the settings in `STANDARD`."""
    return {name: getattr(jax.config, name) for name in STANDARD}


def unusual() -> dict[str, Any]:
    """Returns the settings that differ from `STANDARD`. Records store only these."""
    return {name: value for name, value in here().items() if value != STANDARD[name]}


def require_same(kept: dict[str, Any], where: str) -> None:
    """Raises ValueError, naming the environment variable, if a run was made with other values.

    Args:
      kept: the run's values; a missing one was the default.
      where: names the run in the message.
    """
    for name, value in here().items():
        stored = kept.get(name, STANDARD[name])
        if value == stored:
            continue
        variable = name.upper()
        if stored is None:
            remedy = f"unset {variable}"
        elif isinstance(stored, bool):
            remedy = f"set {variable}={int(stored)}"
        else:
            remedy = f"set {variable}={stored}"
        raise ValueError(
            f"{name} is {value}, but was {stored} in {where}, and it changes the result: {remedy} "
            f"in the environment to resume"
        )


def precise_products() -> AbstractContextManager[object]:
    """Returns the context in which a user's code makes data, so that it hardly differs by device.

    By default, a GPU or TPU rounds the factors of a float32 product. A precision that the user has set
    stays in effect.
    """
    return jax.default_matmul_precision(jax.config.jax_default_matmul_precision or "highest")


def compute_type(name: str) -> str:
    """Resolves "auto": bfloat16, but float32 on CPUs and on NVIDIA GPUs older than Ampere."""
    if name != "auto":
        return name
    for device in jax.local_devices():  # they all run one program, so the oldest decides
        major, _, _ = str(getattr(device, "compute_capability", "")).partition(".")
        if major.isdigit() and int(major) < 8:  # AMD's capabilities are names, such as gfx90a
            return "float32"
    return "float32" if is_on_cpu() else "bfloat16"
