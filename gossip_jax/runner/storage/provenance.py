"""The provenance of a run: its hardware, software versions, commit and data."""

import contextlib
import functools
import importlib.metadata
import itertools
import os
import platform
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import jax

import gossip_jax
from gossip_jax import Placement
from gossip_jax._base import axis
from gossip_jax.runner.storage import rounding
from gossip_jax.runner.util import strict_json, xla

_PACKAGES = ("jax", "jaxlib", "optax", "flax", "numpy", "tensorflow-datasets")


def describe_environment(placement: Placement, kinds: dict[int, str] | None = None) -> dict[str, Any]:
    """Returns a description of the machine and the software, as JSON values.

    `kinds` gives the model of each device by its id, as `ProcessGroup.device_kinds` does.
    """
    kinds = kinds or {}
    return {
        "placement": placement.backend,
        "devices": [
            f"{device.platform}:{device.id} {kinds.get(device.id, device.device_kind)}"
            for device in placement.devices
        ],
        "platform": platform.platform(),
        "processor": processor(),
        # Both counts set how XLA splits a matrix product among threads, which changes its rounding.
        "cores": xla.cores(),
        "local_devices": jax.local_device_count(),
        "xla_flags": xla.flags(),  # some choose other kernels, which round differently
        "versions": versions(),
        "commit": commit(),
    }


@functools.cache
def processor() -> str:
    """Returns the model name of the CPU, or an empty string if it is unknown."""
    with contextlib.suppress(OSError), open("/proc/cpuinfo", encoding="utf-8") as lines:
        for line in lines:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor()


def device() -> str:
    """Returns the platform and the model of the device on which a user's code computes by default."""
    if axis.is_on_cpu():
        return f"cpu {processor()}"
    accelerator = "gpu" if axis.is_on_gpu() else "tpu"
    return f"{accelerator} {jax.local_devices()[0].device_kind}"


@functools.cache  # an upgrade does not change the code of this process
def versions() -> dict[str, str]:
    """Returns the versions of Python, this library and those of its dependencies that are installed."""
    installed = {"python": platform.python_version(), "gossip_jax": gossip_jax.__version__}
    for name in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            installed[name] = importlib.metadata.version(name)
    return installed


def identity(data: Mapping[str, Any]) -> str:
    """Returns a key for a `Dataset.about`: only its checksum if it has one, since files get renamed."""
    return strict_json.dumps(data.get("sha256", data))


def identities_by_worker(data: Mapping[str, Any], num_workers: int) -> dict[str, str]:
    """Returns the `identity` of each worker's data, by the worker's index as a string.

    `data` is a stored `Dataset.about`. Processes that stream may have different files, so it may have a
    checksum for each worker, in "by_worker".
    """
    if "by_worker" not in data:
        return dict.fromkeys([str(worker) for worker in range(num_workers)], identity(data))
    return {worker: identity({"sha256": checksum}) for worker, checksum in data["by_worker"].items()}


def different_data(dataset: str, starts: Iterable[Mapping[str, Any]]) -> str:
    """Returns a warning if provenance entries name different data, else an empty string.

    The same examples in another order give another split, as another seed does, and are comparable.
    So is data that differs only by rounding.
    """
    start_by_data: dict[str, Mapping[str, Any]] = {}
    for start in starts:
        data = start.get("data")
        if data:
            key = data.get("unordered_sha256") or identity(data)
            start_by_data[key] = start
    pairs = itertools.combinations(start_by_data.values(), 2)
    if all(_differ_by_rounding(first, second) for first, second in pairs):
        return ""
    return f"runs on {Path(dataset).name} cannot be compared, since their data differ"


def _differ_by_rounding(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Returns whether two entries describe in-memory data that differs only by rounding."""
    # "identity" lists the digests of the task's parts for each process, and the first process's are
    # compared. Its "about" is a digest of `Dataset.about`, and is there only for a user's task.
    before = first.get("identity", [{}])[0]
    after = second.get("identity", [{}])[0]
    if before.get("about") is None or before["about"] != after.get("about"):
        return False
    # Only data that is read during training has "readings". "outlines" summarise floats in arrays.
    is_in_arrays = not first.get("readings") and "outlines" in before
    names = ("training data", "validation data", "test data")
    differs = any(before["parts"].get(name) != after["parts"].get(name) for name in names)
    return is_in_arrays and differs and rounding.are_alike(first, second, names)


@functools.cache  # a commit made while a table runs does not change the code of this process
def commit() -> str | None:
    """Returns the git commit of this package's source, or None if it is unknown."""
    return commit_of(Path(gossip_jax.__file__).resolve().parents[1])


def commit_of(root: Path) -> str | None:
    """Returns the commit of the package in `root`, with "+changes" if its source was modified.

    It is None unless `root` is a checkout. A repository that merely contains the installation, such as
    a user's project with a virtual environment, is ignored.
    """
    if not (root / ".git").exists():
        return None
    # Inside a git hook, GIT_DIR and its relatives point to the user's repository.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}

    def git(*arguments: str) -> str:
        command = ["git", "-C", root, *arguments]
        return subprocess.check_output(command, stderr=subprocess.DEVNULL, text=True, env=environment)

    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        git("ls-files", "--error-unmatch", "gossip_jax/__init__.py")  # fails if it is not tracked
        changes = git("status", "--porcelain", "--", "gossip_jax", "experiments")
        head = git("rev-parse", "HEAD").strip()
        return f"{head}+changes" if changes else head
    return None
