"""Compares a run's stored identity with the present one. What cannot be compared is never equal."""

import dataclasses
import datetime
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage import provenance
from gossip_jax.runner.storage.migrations import runs as earlier
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer.identity import EXACT, Identity, Parts
from gossip_jax.runner.util.spelling import flag

Start = Mapping[str, Any]
"""An entry of a run's provenance."""

_SOFTWARE = ("gossip_jax", "jax", "jaxlib", "optax", "flax", "python")
_WORDS = {"stream": "training data", "revision": "built-in task or protocol"}
_LATER = "accepted_later"  # in the last start of a finished run: what replaces its identity


class Changes(NamedTuple):
    """The parts of a run that differ from before, and those that cannot be compared, with why."""

    changed: tuple[str, ...] = ()
    unknown: tuple[tuple[str, str], ...] = ()

    def __bool__(self) -> bool:
        return bool(self.changed or self.unknown)

    def __str__(self) -> str:
        is_plural = len(self.changed) > 1 or "".join(self.changed).endswith(("ers", "rds", "lts"))
        verb = "have" if is_plural else "has"
        found = [f"{_listed(self.changed)} {verb} changed"] if self.changed else []
        for reason in dict.fromkeys(reason for _, reason in self.unknown):
            names = _listed([name for name, why in self.unknown if why == reason])
            found.append(f"{names} cannot be compared, since {reason}")
        return "; ".join(found)

    @classmethod
    def of_all(cls, several: Iterable["Changes"]) -> "Changes":
        """Returns their union."""
        changed, unknown = zip(cls(), *several, strict=True)
        return cls(
            *((*dict.fromkeys(one for some in kind for one in some),) for kind in (changed, unknown))
        )

    def refusal(self, subject: str, otherwise: str) -> str:
        """Returns the message by which a command declines to go on."""
        return (
            f"{subject}: {self}. Give {flag('accept_changes', True)} to go on regardless; or "
            f"{otherwise}"
        )


def described(identity: Identity) -> dict[str, Any]:
    """Returns an identity as it stands in a provenance entry's list of them."""
    size = identity.config.training.micro_batch
    return {"batch_size": size, "parts": identity.parts(size)}


def since(
    starts: Sequence[Start], now: Identity, workers: Iterable[int], any_order: bool = False
) -> Changes:
    """Returns what has changed for some workers since each of them last trained.

    Args:
      starts: the run's provenance.
      now: the present identity of those workers.
      workers: those to compare.
      any_order: whether a built-in dataset's examples may come in another order.
    """
    starts, workers = [{**start, **start.get(_LATER, {})} for start in starts], {*workers}
    found, left = list[Changes](), {*workers}
    for start in reversed(starts):
        for stored in start.get("identity", ()):
            if own := left & {*stored.get("workers", workers)}:
                left -= own
                found.append(differences(start, stored["parts"], now.parts(stored["batch_size"])))
    if left:
        found.append(Changes(*earlier.changes(starts, now.config, now.frozen)))
    is_named = any(name.endswith("data") for one in found for name in one.changed)
    if not is_named and _has_other_data(starts, now, workers, any_order):
        found.append(Changes(("data",)))
    return Changes.of_all(found)


def differences(start: Start, stored: Parts, now: Parts) -> Changes:
    """Compares the parts of a provenance entry with the present ones."""
    changed, unknown, other = list[str](), list[tuple[str, str]](), _other_software(start)
    for name in stored | now:
        before, after, words = stored.get(name, ""), now.get(name, ""), _WORDS.get(name, name)
        if before is None or after is None:
            remedy = " (name its version with Dataset(about=...))" * (name == "stream")
            unknown.append((words, f"it can be neither lowered nor hashed{remedy}"))
        elif before != after and other and name not in EXACT:
            unknown.append((words, other))
        elif before != after:
            changed.append(words)
    return Changes((*changed,), (*unknown,))


def load(config: Resolved) -> Dataset | None:
    """Loads the data of a finished run. None for a published dataset that is not on this machine."""
    try:
        return config.load(may_download=False)
    except ValueError:
        if registry.is_published(config.data.task, config.data.dataset, config.data.text_file):
            return None
        raise


def unreadable(error: Exception) -> Changes:
    """Returns the result of a comparison that has failed."""
    return Changes((), (("task", f"it cannot be loaded: {error}"),))


def accepted_later(record: Record, changes: Changes, now: Identity) -> Record:
    """Returns a finished run's record with a note that it stands for the present identity."""
    note = {
        "accepted_changes": str(changes),
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "identity": [described(now)],
        "versions": provenance.versions(),
        "devices": [f"{jax.default_backend()}:"],
    }
    last = record.provenance[-1] | {_LATER: note | ({"data": now.about} if now.about else {})}
    return dataclasses.replace(record, provenance=[*record.provenance[:-1], last])


def are_mixed(starts: Sequence[Start]) -> bool:
    """Returns whether runs of one task and batch size are known to have trained different models."""
    if any("accepted_changes" in start or _LATER in start for start in starts):
        return True
    models: dict[object, set[object]] = {}
    for start in starts:
        for stored in start.get("identity", ())[:1]:
            key = stored["batch_size"], *map(start["versions"].get, _SOFTWARE)
            models.setdefault(key, set()).add(
                (*map(stored["parts"].get, ("initial model", "loss", "score")),)
            )
    return any(len(found) > 1 for found in models.values())


def _other_software(start: Start) -> str:
    """Names the first difference in what lowered the programs; empty if there is none."""
    there = start["versions"] | {"the platform": start["devices"][0].partition(":")[0]}
    here = provenance.versions() | {"the platform": jax.default_backend()}
    name = next(
        (name for name in (*_SOFTWARE, "the platform") if there.get(name) != here.get(name)), ""
    )
    return name and f"{name} was {there.get(name)} and is now {here.get(name)}"


def _has_other_data(starts: Sequence[Start], now: Identity, workers: set[int], any_order: bool) -> bool:
    """Compares the checksums of `Dataset.about`."""
    count, before = now.config.training.workers, dict[str, str]()
    for start in starts:
        if "data" in start:
            data = earlier.with_checksum(start["data"], now.about)
            unordered = data.get("unordered_sha256", 0)
            is_reordered = any_order and unordered == now.about.get("unordered_sha256")
            before |= provenance.identities_by_worker(now.about if is_reordered else data, count)
    own = provenance.identity(now.about)
    return any(before.get(str(worker), own) != own for worker in workers)


def _listed(names: Sequence[str]) -> str:
    *others, last = [f"the {name}" for name in names] or [""]
    return f"{', '.join(others)} and {last}" if others else last
