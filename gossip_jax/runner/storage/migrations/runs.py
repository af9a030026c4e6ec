"""Reads what earlier releases stored of a run: its config, result, claims and provenance.

The provenance has an entry for each *start*: the first one, and each resumption. Today an entry lists
*identities*, one for all processes or one for each: the digests of all that the result depends on. Up
to 0.8.0, it holds digests of source code and a sample of the frozen parameters instead. A protocol's
*revision* increases when a correction changes its results.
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
_CORNER = 32  # the number of values along each axis of a frozen array that were summed
_TOLERANCE = 1e-5  # relative to the sum of the sample's absolute values
_ONLY_SOURCE = "a release before 0.9.0 did not record what it computes"


def upgrade_config(stored: Any, saved: Iterable[Mapping[str, Any]]) -> Any:
    """Returns the content of a `config.json`, with the original value of the setting `shares`.

    On resuming, release 0.5.0 overwrote that setting with the history of the shares, a list of pairs
    `[step, shares]` that begins at step 0. `saved` yields the settings in the run's checkpoints, which
    still have the original. Without a checkpoint, the setting is inferred from the initial shares.
    """
    match stored:
        case {"shares": [[0, [*initial]], *_]}:
            settings = next(iter(saved), None)
            if settings is not None:
                return stored | {"shares": settings["shares"]}
            were_set = len(set(initial)) > 1  # without --shares, all workers start with equal ones
            return stored | {"shares": initial if were_set else []}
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
        metrics = [strict_json.loads(line) for line in lines.splitlines()]
        return record | {"metrics": metrics, "provenance": starts}


def upgrade_claim(content: bytes) -> bytes:
    """Returns as JSON the file by which a process claims a table's run, or raises ValueError.

    Release 0.7.0 wrote three words, and added a fourth to release the claim.
    """
    if content.startswith(b"{"):
        return content
    machine, pid, command, *ended = content.decode().split()
    holder = {"machine": machine, "pid": int(pid), "command": command}
    return json.dumps(holder | {"state": "released" if ended else "held"}).encode()


def changes(
    starts: Sequence[Mapping[str, Any]], config: Resolved, frozen: Callable[[], PyTree]
) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...]]:
    """Compares the present code and frozen parameters with a run's last start, which has no identity.

    Returns:
      The fields of `Changes`: the names of what has changed, and the name of each edited piece of code
      with the reason why the effect of that edit is unknown.
    """
    last = starts[-1]
    is_users_task = not registry.is_built_in(config.data.task)
    has_other_frozen = is_users_task and "frozen" in last and not has_frozen(last, frozen())
    changed = ("frozen parameters",) if has_other_frozen else ()
    present_code = {name: _code_digest(name, config) for name in last.get("code", {})}
    unknown = tuple((name, _ONLY_SOURCE) for name in edited([last, {"code": present_code}]))
    return changed, unknown


def has_frozen(start: Mapping[str, Any], frozen: PyTree) -> bool:
    """Returns whether a provenance entry was made with these frozen parameters, up to rounding."""
    if "identity" not in start:
        return _matches_sample(start["frozen"], frozen)
    identities = start["identity"]
    hashes = {stored["parts"].get("frozen parameters") for stored in identities}
    # The identity of a built-in task has no such hash, since that task checks its parameters itself.
    if None in hashes or hashing.of_arrays(frozen) in hashes:
        return True
    present = rounding.Computed(Floats.of(frozen), device())
    return any(
        rounding.explains(rounding.Computed.stored(start, stored, "frozen parameters"), present)
        for stored in identities
    )


def _matches_sample(stored: Mapping[str, Any], frozen: PyTree) -> bool:
    """Compares frozen parameters by their shapes, and by sums over a corner of each array."""
    shapes = hashlib.sha256()
    total = 0.0
    magnitude = 0.0
    for name, leaf in leaves.by_name(frozen).items():
        array = leaf if isinstance(leaf, jax.Array) else np.asarray(leaf)
        shapes.update(f"{name}{np.shape(leaf)}".encode())
        if jnp.issubdtype(array.dtype, jnp.number):
            corner = array[(slice(_CORNER),) * array.ndim]
            sample = np.real(np.asarray(corner)).astype(np.float64)
            sample = sample[np.abs(sample) < 1e30]  # attention masks hold infinite or extreme values
            total += sample.sum()
            magnitude += np.abs(sample).sum()
    if stored["shapes"] != shapes.hexdigest()[:16]:
        return False
    tolerance = _TOLERANCE * stored["magnitude"]
    has_same_sum = math.isclose(stored["sum"], total, abs_tol=tolerance)
    return has_same_sum and math.isclose(stored["magnitude"], magnitude, abs_tol=tolerance)


def with_checksum(stored: Mapping[str, Any], present: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a stored description of data, with the present checksum if it lacks only that.

    Up to 0.3.0, the description that a user's task gave of its data got no checksum.
    """
    without_checksum = {name: value for name, value in present.items() if name != "sha256"}
    return present if identity(stored) == identity(without_checksum) else stored


def _code_digest(name: str, config: Resolved) -> str:
    """Returns the digest of the graph or source file that a setting names, or "" if it has none."""
    value = config[name]
    directory = config.data.task_dir
    if name == "graph":
        return f"{hash(user_objects.graph(value, directory, config['workers'])):08x}"
    # An object that was passed from Python, as a `Given` or as the task, has no file to digest.
    is_task_object = name == "task" and config.data.task_object is not None
    if isinstance(value, user_objects.Given) or is_task_object:
        return ""
    user_objects.find(name, value, directory, object)  # imports the file, which `digest_of` needs
    return loading.digest_of(value, directory) or ""


def upgrade_parts(parts: Mapping[str, Any], protocol: str) -> dict[str, Any]:
    """Returns a stored identity's parts, with revision 2 in place of 1 if the protocol was corrected.

    The part "revision" is the task's revision, a dot, and the protocol's. Once it equals the present
    one, the run can be resumed. `is_outdated` says whether the correction affects its results.
    """
    # Quasi-global momentum had its revision 2 before identities were stored.
    if protocol not in ("corrected_gossip", "local_sgd", "push_sum", "gosgd"):
        return dict(parts)
    return {**parts, "revision": re.sub(r"\.1$", ".2", parts["revision"])}


def is_outdated(settings: Mapping[str, Any], provenance: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether any part of a run was trained by a revision that gives other results.

    Args:
      settings: the run's settings, in the current form.
      provenance: an entry for each start and resumption, from a record or from `changes.starts_in`.
    """
    protocol = settings["protocol"]
    if protocol not in SPECS:  # a user's protocol has a digest of its code instead
        return False
    equivalent = {SPECS[protocol].revision}  # the revisions that give the present results
    rate_changes = (settings[name] for name in ("warmup", "halve_after", "tenth_after"))
    has_constant_rate = settings["schedule"] == "constant" and not any(rate_changes)
    # The gain of corrected gossip is None if it is derived for each step.
    has_gain = settings.get("gain") is not None
    has_constant_gain = has_gain and not _has_missed_workers(settings, provenance)
    has_no_wire_dtype = settings.get("wire_dtype") is None
    is_unaffected = {  # whether the run avoids what revision 2 of each protocol has corrected
        "quasi_global_momentum": has_constant_rate,
        "corrected_gossip": has_constant_gain,
        "local_sgd": has_no_wire_dtype,
        "push_sum": has_no_wire_dtype,
        "gosgd": has_no_wire_dtype,
    }
    if equivalent == {2} and is_unaffected.get(protocol):
        equivalent.add(1)
    return any(start.get("protocol_revision", 1) not in equivalent for start in provenance)


def _has_missed_workers(settings: Mapping[str, Any], provenance: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether a worker was ever lost, or was isolated or restarted after it diverged."""
    if any(start.get("lost") or start.get("isolated") for start in provenance):
        return True
    if provenance and "faults" in provenance[-1]:
        return any(fault["action"] != "continued" for fault in provenance[-1]["faults"])
    # A record lists no faults. Its `on_nan` is "stop" unless another policy has handled a fault.
    return settings["on_nan"] in ("isolate", "restart")


def edited(starts: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the settings, such as "task", whose code differs between some provenance entries.

    A digest has the form TEXT-SYNTAX, with a hash of the source text and a hash of its syntax, and only
    SYNTAX is compared. Release 0.6.0 stored only TEXT; another entry with that TEXT then gives its
    SYNTAX.
    """
    digests: list[tuple[str, str, str]] = []
    for start in starts:
        for name, digest in start.get("code", {}).items():
            text, _, syntax = digest.partition("-")
            digests.append((name, text, syntax))
    syntax_by_text = {text: syntax for _, text, syntax in digests if syntax}
    versions: collections.defaultdict[str, set[str]] = collections.defaultdict(set)
    for name, text, syntax in digests:
        versions[name].add(syntax or syntax_by_text.get(text, text))
    return sorted(name for name in versions if len(versions[name]) > 1)
