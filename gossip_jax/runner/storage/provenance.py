"""On what a run ran: devices, versions, commit."""

import ast
import functools
import hashlib
import importlib.metadata
import inspect
import os
import platform
import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import jax

import gossip_jax
from gossip_jax import Placement
from gossip_jax.runner.util import strict_json

_PACKAGES = ("jax", "jaxlib", "optax", "flax", "numpy", "tensorflow-datasets", "scikit-learn")


def surroundings(placement: Placement) -> dict[str, Any]:
    """What can be told of the machine and the software, as JSON holds it."""
    return {
        "placement": placement.backend,
        "devices": [
            f"{device.platform}:{device.id} {device.device_kind}" for device in placement.devices
        ],
        "platform": platform.platform(),
        "processor": processor(),
        # XLA divides a matrix product among a thread for each of either, which changes how it rounds.
        "cores": _cores(),
        "local_devices": jax.local_device_count(),
        "versions": versions(),
        "commit": commit(),
    }


def processor() -> str:
    """What the system calls it; empty where it does not say."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return platform.processor()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor()


def versions() -> dict[str, str]:
    """Of Python, this library, and the packages that it runs on."""
    packages = {name: importlib.metadata.version(name) for name in _PACKAGES}
    return {"python": platform.python_version(), "gossip_jax": gossip_jax.__version__} | packages


@functools.cache
def code_of(protocol: Callable[..., Any]) -> str:
    """A digest of the file of a protocol's factory, without comments, docstrings and its `SPEC`."""
    tree = ast.parse(inspect.getsource(inspect.getmodule(protocol) or protocol))
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            node.body = [part for part in node.body if not _is_description(part)]
    return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()[:16]


def has_other_code(starts: Iterable[Mapping[str, Any]], now: str) -> bool:
    """Whether a run was at some start made by another code of its protocol than this digest is of.

    Args:
      starts: what is kept of each start of the run; older ones say nothing of it.
      now: a digest, as `code_of` gives it.
    """
    return any(start.get("protocol_code", now) != now for start in starts)


def identity(data: Mapping[str, Any]) -> str:
    """What tells data from others, of all that is known of them: a text may have been renamed."""
    return strict_json.dumps(data.get("sha256", data))


def different_data(dataset: str, starts: Iterable[Mapping[str, Any]]) -> str:
    """A warning of runs whose data differ though their settings agree, as a text may; else empty."""
    known = [start["data"] for start in starts if start.get("data")]
    different = {identity(data): strict_json.dumps(data) for data in known}
    if len(different) < 2:
        return ""
    they = " and ".join(sorted(different.values()))
    return f"runs on {dataset} cannot be compared, since their data differ: {they}"


def _cores() -> int | None:
    """How many this process may use; where the system does not say, how many there are."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def _is_description(part: ast.stmt) -> bool:
    if isinstance(part, ast.Assign):
        return [ast.unparse(target) for target in part.targets] == ["SPEC"]
    return isinstance(part, ast.Expr) and isinstance(part.value, ast.Constant)


@functools.cache  # what is committed while a table runs is not what this process runs
def commit() -> str | None:
    """Of this checkout, with "+changes" where its code differs from it; None outside git."""
    here = Path(__file__).resolve().parents[3] / "experiments"
    try:
        head = _git(here, "rev-parse", "HEAD")
        changes = _git(here, "status", "--porcelain", "--", here.parent / "gossip_jax", here)
    except (OSError, subprocess.CalledProcessError):
        return None
    return head.strip() + ("+changes" if changes else "")


def _git(directory: Path, *arguments: Any) -> str:
    command = ["git", "-C", directory, *arguments]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout
