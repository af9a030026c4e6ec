"""The XLA flags and compiler options that the trainer runs with."""

import os
from pathlib import Path
from typing import Any

import jaxlib.version

_OPTIMIZATION_LEVEL = "xla_backend_optimization_level"
_FUSION_TYPE = "xla_cpu_experimental_ynn_fusion_type"

REGION_ANALYSIS = "xla_cpu_copy_insertion_use_region_analysis"
"""A compiler option by which XLA finds that the parameters need no copy."""
LEAST_MEMORY = {"xla_cpu_scheduler_type": "CPU_SCHEDULER_TYPE_MEMORY_OPTIMIZED"}
"""Compiler options by which the CPU finishes one array before it begins the next."""
QUICK_TO_COMPILE: dict[str, Any] = {_OPTIMIZATION_LEVEL: 0}
"""Compiler options for a program that takes far longer to compile than all its calls take to run."""


def configure() -> None:
    """Adds the flags that correct results need to `XLA_FLAGS`. Call it before JAX creates devices."""
    # On CPU, these versions compute some multi-threaded reductions incorrectly.
    if (0, 10, 2) <= jaxlib.version.__version_info__ < (0, 12):
        add_flag(_FUSION_TYPE, "-reduce")


def cores() -> int | None:
    """Returns the number of cores that this process may use, if it is known."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def add_cpu_thread() -> None:
    """Gives XLA a thread more than there are cores. Call it before JAX creates devices.

    A collective holds one of these threads while it waits for the network.
    """
    given = os.environ.get("NPROC", "")  # which XLA would read next
    os.environ.setdefault("PJRT_NPROC", str((int(given) if given.isdecimal() else cores() or 1) + 1))


def add_flag(name: str, value: str | int) -> None:
    """Adds a flag to `XLA_FLAGS`, unless the user has set it. Call it before JAX creates devices."""
    if name not in flags():
        os.environ["XLA_FLAGS"] = f"--{name}={value} {flags()}".strip()


def flags() -> str:
    """Returns the flags that `XLA_FLAGS` holds, or that are in the file that it names."""
    given = os.environ.get("XLA_FLAGS", "").strip()
    if not given.startswith("-") and os.path.isfile(given):
        return Path(given).read_text(encoding="utf-8").strip()
    return given


def compiler_options(platform: str) -> dict[str, Any]:
    """Returns the options for the training program. They were measured on CPU and apply only there."""
    if platform != "cpu":
        return {}
    options: dict[str, Any] = {REGION_ANALYSIS: True}
    if _OPTIMIZATION_LEVEL not in flags():
        options[_OPTIMIZATION_LEVEL] = 2  # compiles faster than level 3, into bit-identical results
    return options
