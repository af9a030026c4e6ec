"""Reads what earlier releases stored of a run: its config, result, claims and provenance.

Up to 0.8.0, a provenance entry holds samples and digests of source code, and no identity.
"""

import collections
import hashlib
import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Resolved, user_objects
from gossip_jax.runner.storage import leaves, rounding
from gossip_jax.runner.storage.provenance import device, identity
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.fingerprints import hashing
from gossip_jax.runner.tasks.fingerprints.digests import Floats
from gossip_jax.runner.tasks.user import loading
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.errors import prefixed

_PROVENANCE_OF_0_1_0 = ("from_epoch", "began", "placement", "devices", "platform", "versions", "commit")
_CORNER = 32  # the values along each axis of a frozen array that were summed
_TOLERANCE = 1e-5
_ONLY_SOURCE = "a release before 0.9.0 did not record what it computes"


def upgrade_config(stored: Any, saved: Iterable[Mapping[str, Any]]) -> Any:
    """Returns the content of a `config.json`. `saved` yields the settings in the run's checkpoints.

    On resuming, release 0.5.0 wrote the history of the shares over the setting of that name.
    """
    match stored:
        case {"shares": [[0, [*first]], *_]}:
            given = first if len(set(first)) > 1 else []  # measured ones start equal
            return stored | {"shares": next((one["shares"] for one in saved), given)}
    return stored


def upgrade_result(content: Any, run: Path, config: Callable[[], Resolved]) -> dict[str, Any] | None:
    """Returns the record of a run of 0.1.0, whose `result.json` has the bare result; otherwise None."""
    if not isinstance(content, dict) or "format" in content or "rank0_accuracy" not in content:
        return None
    record = {"format": 1, "settings": config().settings(), "result": content}
    with prefixed(f"the run of release 0.1.0 in {run} is damaged", KeyError, TypeError, ValueError):
        stored = strict_json.read(run / "config.json")
        lines = (run / "metrics.jsonl").read_bytes()
        starts = [{name: stored[name] for name in _PROVENANCE_OF_0_1_0}, *stored["resumed"]]
        return record | {
            "metrics": list(map(strict_json.loads, lines.splitlines())),
            "provenance": starts,
        }


def upgrade_claim(content: bytes) -> bytes:
    """Returns a claim as JSON, or raises ValueError. 0.7.0 wrote three words, and one to end it."""
    if content.startswith(b"{"):
        return content
    machine, pid, command, *ended = content.decode().split()
    holder = {"machine": machine, "pid": int(pid), "command": command}
    return json.dumps(holder | {"state": "released" if ended else "held"}).encode()


def changes(
    starts: Sequence[Mapping[str, Any]], config: Resolved, frozen: Callable[[], PyTree]
) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
    """Returns the fields of the `Changes` since the last start, as far as its samples can tell."""
    last = starts[-1]
    is_own = not registry.is_built_in(config.data.task)
    has_other_frozen = is_own and "frozen" in last and not has_frozen(last, frozen())
    now = {name: _code(name, config) for name in last.get("code", {})}
    unknown = tuple((name, _ONLY_SOURCE) for name in edited([last, {"code": now}]))
    return ("frozen parameters",) * has_other_frozen, unknown


def has_frozen(start: Mapping[str, Any], frozen: PyTree) -> bool:
    """Compares frozen parameters: up to rounding, or else by shapes and sums over each corner."""
    if "identity" in start:
        hashes = {one["parts"].get("frozen parameters") for one in start["identity"]}
        if None in hashes or hashing.of_arrays(frozen) in hashes:  # a built-in task checks its own
            return True
        now = rounding.Computed(Floats.of(frozen), device())
        known = (rounding.Computed.stored(start, one, "frozen parameters") for one in start["identity"])
        return any(rounding.explains(before, now) for before in known)
    shapes = hashlib.sha256()
    total = 0.0
    magnitude = 0.0
    stored = start["frozen"]
    for name, leaf in leaves.by_name(frozen).items():
        local = leaf if isinstance(leaf, jax.Array) else np.asarray(leaf)
        shapes.update(f"{name}{np.shape(leaf)}".encode())
        if jnp.issubdtype(local.dtype, jnp.number):
            sample = np.real(np.asarray(local[(slice(_CORNER),) * local.ndim])).astype(np.float64)
            sample = sample[np.abs(sample) < 1e30]  # not the infinities and extremes of masks
            total = total + sample.sum()
            magnitude = magnitude + np.abs(sample).sum()
    return stored["shapes"] == shapes.hexdigest()[:16] and all(
        math.isclose(stored[name], found, abs_tol=_TOLERANCE * stored["magnitude"])
        for name, found in (("sum", total), ("magnitude", magnitude))
    )


def with_checksum(stored: Mapping[str, Any], now: Mapping[str, Any]) -> Mapping[str, Any]:
    """Up to 0.3.0, a task's own description of its data got no checksum. An equal one gets today's."""
    plain = {name: value for name, value in now.items() if name != "sha256"}
    return now if identity(stored) == identity(plain) else stored


def _code(name: str, config: Resolved) -> str:
    """Returns the digest of a graph or a source file. That of an object is no longer made."""
    value = config[name]
    directory = config.data.task_dir
    if name == "graph":
        return f"{hash(user_objects.graph(value, directory, config['workers'])):08x}"
    if isinstance(value, user_objects.Given) or (
        name == "task" and config.data.task_object is not None
    ):
        return ""
    user_objects.find(name, value, directory, object)
    return loading.digest_of(value, directory) or ""


def upgrade_parts(parts: Mapping[str, Any], protocol: str) -> dict[str, Any]:
    """Lets a stored run continue with its corrected protocol. `is_outdated` says if it matters."""
    if protocol not in ("corrected_gossip", "local_sgd", "push_sum", "gosgd"):
        return {**parts}
    return {**parts, "revision": re.sub(r"\.1$", ".2", parts["revision"])}


def is_outdated(settings: Mapping[str, Any], provenance: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether any part of a run was trained by a revision that gives other results.

    Args:
      settings: the run's settings, in the current form.
      provenance: an entry for each start and resumption: a record's, or `changes.starts_in` notes.
    """
    protocol = settings["protocol"]
    if protocol not in SPECS:  # a user's own has a digest of its code instead
        return False
    equivalent = {SPECS[protocol].revision}
    changes = (settings[name] for name in ("warmup", "halve_after", "tenth_after"))
    is_constant = settings["schedule"] == "constant" and not any(changes)
    has_constant_gain = settings.get("gain") is not None and not _has_missed_workers(
        settings, provenance
    )
    is_unaffected = {  # by what revision 2 has corrected
        "quasi_global_momentum": is_constant,
        "corrected_gossip": has_constant_gain,
        "local_sgd": settings.get("wire_dtype") is None,
        "push_sum": settings.get("wire_dtype") is None,
        "gosgd": settings.get("wire_dtype") is None,
    }
    if equivalent == {2} and is_unaffected.get(protocol):
        equivalent.add(1)
    return any(start.get("protocol_revision", 1) not in equivalent for start in provenance)


def _has_missed_workers(settings: Mapping[str, Any], provenance: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether a worker was ever lost or isolated, if only until its restart."""
    if any(start.get("lost") or start.get("isolated") for start in provenance):
        return True
    if provenance and "faults" in provenance[-1]:
        return any(fault["action"] != "continued" for fault in provenance[-1]["faults"])
    return settings["on_nan"] in ("isolate", "restart")  # a record names the policy only if it acted


def edited(starts: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the settings, such as "task", whose code differs between some provenance entries.

    Digests of the form TEXT-SYNTAX count by their SYNTAX. Release 0.6.0 stored only TEXT.
    """
    digests = [
        (name, *digest.partition("-"))
        for start in starts
        for name, digest in start.get("code", {}).items()
    ]
    known = {text: syntax for _, text, _, syntax in digests if syntax}
    versions = {(name, syntax or known.get(text, text)) for name, text, _, syntax in digests}
    counts = collections.Counter(name for name, _ in versions)
    return sorted(name for name, count in counts.items() if count > 1)
