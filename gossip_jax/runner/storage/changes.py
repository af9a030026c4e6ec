"""Compares a run's stored identity with the present one. What cannot be compared is never equal."""

import contextlib
import dataclasses
import datetime
import re
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import Any, NamedTuple

import jax
import msgspec
import numpy as np

from gossip_jax.runner.config import Resolved, user_objects
from gossip_jax.runner.storage import provenance, rounding
from gossip_jax.runner.storage.migrations import runs as earlier
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.rounding import Computed
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.fingerprints import sketches
from gossip_jax.runner.tasks.fingerprints.digests import Floats, floats_of
from gossip_jax.runner.tasks.fingerprints.sketches import Sketch
from gossip_jax.runner.trainer.checks import finish_samples
from gossip_jax.runner.trainer.checks.data_identity import IN_MEMORY
from gossip_jax.runner.trainer.checks.identity import EXACT, Identity, Parts
from gossip_jax.runner.trainer.control import Control
from gossip_jax.runner.trainer.data import read_digests
from gossip_jax.runner.trainer.data.read_digests import Reading
from gossip_jax.runner.trainer.tracing.lowering import INCOMPLETE
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import log

Start = Mapping[str, Any]
"""An entry of a run's provenance."""

_SOFTWARE = ("gossip_jax", "jax", "jaxlib", "optax", "flax", "python")
_WORDS = {"stream": "training data", "revision": "built-in task or protocol"} | IN_MEMORY
_LATER = "accepted_later"  # in the last start of a finished run: what replaces its identity
_ROUNDING = 1e-6  # of a controller's p and α, relative
_NAME_A_VERSION = "name a version with Dataset(about={'version': ...})"
_IS_RANDOM = f"it differs between two readings ({_NAME_A_VERSION})"
_CALLS_PYTHON = f"it uses a callback's result, or cannot be lowered ({_NAME_A_VERSION})"
_IN_ANY_ORDER = (
    "If you have edited nothing, the code may loop over a set of strings, whose order differs between "
    "processes: sort it, or fix PYTHONHASHSEED"
)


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
    def of_all(cls, several: Iterable[Changes]) -> Changes:
        """Returns their union."""
        changed, unknown = zip(cls(), *several, strict=True)
        return cls(
            *(tuple(dict.fromkeys(one for some in kind for one in some)) for kind in (changed, unknown))
        )

    def refusal(self, subject: str, otherwise: str) -> str:
        """Returns the message by which a command declines to go on."""
        return (
            f"{subject}: {self}. Give {flag('accept_changes', True)} to go on regardless; or "
            f"{otherwise}{self.hint}"
        )

    def concerns(self, part: str) -> bool:
        """Returns whether a part whose name ends like this has changed, or cannot be compared."""
        return any(name.endswith(part) for name in (*self.changed, *dict(self.unknown)))

    @property
    def hint(self) -> str:
        """A further sentence that names how code can change without an edit; empty if none changed."""
        is_code = {"initial model", "loss", "score", "optimizer"}.intersection(self.changed)
        return f". {_IN_ANY_ORDER}" if is_code else ""


def described(identity: Identity) -> dict[str, Any]:
    """Returns an identity as it stands in a provenance entry's list of them."""
    size = identity.config.training.micro_batch
    parts = identity.parts(size)
    found = {"batch_size": size, "parts": {name: str(digest) for name, digest in parts.items()}}
    if identity.is_own:
        found["about"] = identity.data.description
    every = {name: floats_of(digest) for name, digest in parts.items()}
    rounded = {name: floats for name, floats in every.items() if floats is not None}
    if identity.is_own or rounded:
        found["device"] = provenance.device()
        found["sketches"] = {name: floats.sketch for name, floats in rounded.items()}
        found["outlines"] = {name: list(floats.outline) for name, floats in rounded.items()}
    if identity.scored_within:
        found["scored_within"] = identity.scored_within
    return found


def warning(identity: Identity) -> str | None:
    """Says before a run what will keep it from resuming unattended, if anything does."""
    if identity.data.has_version and identity.is_own:
        return None
    parts = identity.parts(identity.config.training.micro_batch)
    found = differences({}, parts, parts)
    if not found:
        return None
    return f"{found}. Otherwise resuming, or a table's next start, needs {flag('accept_changes', True)}"


def starts_in(notes: Mapping[str, Any]) -> list[Start]:
    """Returns the provenance in a checkpoint's notes, as a record has it, and with the faults."""
    *earlier, last = notes["provenance"]
    so_far = {name: notes[name] for name in ("decisions", "readings", "faults") if name in notes}
    return [*earlier, last | so_far]


def since(
    starts: Sequence[Start],
    now: Identity,
    workers: Iterable[int],
    any_order: bool = False,
    replays: bool = True,
) -> Changes:
    """Returns what has changed for some workers since each of them last trained.

    Args:
      starts: the run's provenance.
      now: the present identity of those workers, with the run's seed and length.
      workers: those to compare.
      any_order: whether a built-in dataset's examples may come in another order.
      replays: whether to read the data again, and to ask the controller and `finish` again.
    """
    starts = [{**start, **start.get(_LATER, {})} for start in starts]
    workers = set(workers)
    found = list[Changes]()
    left = set(workers)
    by_checksum = set(workers)
    is_described = True
    for start in reversed(starts):
        for stored in start.get("identity", ()):
            own = left & set(stored.get("workers", workers))
            if own:
                left -= own
                found.append(_of_identity(start, stored, now))
                if stored.get("about") is not None:
                    by_checksum -= own
                    is_described &= stored["about"] == now.data.description
    if left:
        found.append(Changes(*earlier.changes(starts, now.config, now.frozen)))
    is_named = any(name.endswith("data") for one in found for name in one.changed)
    if not is_named and (not is_described or _has_other_data(starts, now, by_checksum, any_order)):
        found.append(Changes(("data",)))
    if replays:
        # A part that is in doubt already would only fail to replay, or be named twice.
        known = Changes.of_all(found)
        left_to_ask = (name for name in _REPLAYS if not known.concerns(name))
        found += (_replayed(name, starts, now, workers) for name in left_to_ask)
    return Changes.of_all(found)


def has_same_training_data(starts: Sequence[Start], now: Identity, worker: int) -> bool:
    """Returns whether a worker has the training data that it last had in a run, as far as is known.

    `now` must have that run's settings of the order. Its code and its held-out data may be others.
    """
    last = {**starts[-1], **starts[-1].get(_LATER, {})}
    stored = next(iter(last.get("identity", ())), {})
    if stored.get("about") is None:
        before = earlier.with_checksum(last.get("data", {}), now.about)
        checksums = provenance.identities_by_worker(before, 1).values()
        return provenance.identity(now.about) in checksums
    if not now.is_own or stored["about"] != now.data.description:
        return False
    parts = {name: part for name, part in now.data.parts().items() if name.startswith("training")}
    if "training data" not in parts and "training data" in stored["parts"]:  # it is now a stream
        return False
    if of_parts(last, stored, parts, now).changed:
        return False
    try:
        return _reads_the_same([last], now, {worker}) is not False
    except _RoundingError:
        return True
    except ValueError:  # another stream need not serve that run's batches
        return False


def of_split(start: Start, now: Identity, num_held_out: int) -> Changes:
    """Returns what has changed in the data from which a run has held out its validation set."""
    if start.get("validated_on_test") or start.get("validation_examples", num_held_out) != num_held_out:
        return Changes(("number of held-out examples",))
    stored = next(iter(start.get("identity", ())), {})
    if stored.get("about") is None or now.data.description is None:  # a checksum stands for the data
        has_other = _has_other_data([start], now, {0}, any_order=False)
        return Changes(("data",) if has_other else ())
    if now.data.has_version and stored["about"] != now.data.description:
        return Changes(("data",))
    return of_parts(start, stored, now.data.of_split(), now)


def differences(
    start: Start, stored: Mapping[str, str | None], now: Parts, has_version: bool = False
) -> Changes:
    """Compares the parts of a provenance entry with the present ones. A version completes a digest."""
    changed = list[str]()
    unknown = list[tuple[str, str]]()
    for name in {**stored, **now}:
        before = stored.get(name, "")
        after = now.get(name, "")
        words = _WORDS.get(name, name)
        is_missing = before is None or INCOMPLETE in (before, after)
        if before == after and (has_version or not after.startswith(INCOMPLETE)):
            continue
        if before == after or (is_missing and not has_version):
            unknown.append((words, _IS_RANDOM if words.endswith("data") else _CALLS_PYTHON))
        elif name not in EXACT and (other := _other_software(start)):
            unknown.append((words, other))
        else:
            changed.append(words)
    return Changes.of_all([Changes(tuple(changed), tuple(unknown))])  # two parts may have one name


def of_parts(start: Start, stored: Mapping[str, Any], parts: Parts, now: Identity) -> Changes:
    """Compares some of the present parts with one of a start's identities. Rounding is no change."""
    before = dict[str, str | None]()
    after = Parts()
    doubts = list[tuple[str, str]]()
    for name, digest in parts.items():
        old = stored["parts"].get(name, "")
        if name in IN_MEMORY and not old:  # those columns were in a file, or were not yet compared
            continue
        if old != digest and INCOMPLETE not in (old, digest):
            then = Computed.stored(start, stored, name)
            here = Computed(floats_of(digest), provenance.device())
            doubt = rounding.doubt(then, here)
            if rounding.explains(then, here):
                old = digest
            elif now.is_own and now.data.varies(name):
                old = INCOMPLETE
            elif doubt:
                doubts.append((name, doubt))
                continue
        before[name] = old
        after[name] = digest
    found = differences(start, before, after, now.is_own and now.data.has_version)
    return Changes.of_all([found, Changes((), tuple(doubts))])


def _of_identity(start: Start, stored: Mapping[str, Any], now: Identity) -> Changes:
    """Compares all parts, also those that the task no longer has."""
    before = earlier.upgrade_parts(stored["parts"], now.config["protocol"])
    parts = now.parts(stored["batch_size"], before)
    if now.scored_within and stored.get("scored_within") not in (None, now.scored_within):
        before["score"] = "of other batches"
    gone = {name: "" for name in before if name not in parts and name not in IN_MEMORY}
    return of_parts(start, {**stored, "parts": before}, parts | gone, now)


_Replay = Callable[[Sequence[Start], Identity, Set[int]], bool | None]
"""Returns whether a part behaves as it did in a run, or None if it does not behave the same twice."""


def _replayed(name: str, starts: Sequence[Start], now: Identity, workers: Set[int]) -> Changes:
    try:
        is_same = _REPLAYS[name](starts, now, workers)
    except ValueError as error:
        return Changes((), ((name, str(error)),))
    if is_same is None and not (now.is_own and now.data.has_version):
        reason = _IS_RANDOM if name.endswith("data") else f"its answers vary ({_NAME_A_VERSION})"
        return Changes((), ((name, reason),))
    return Changes((name,) * (is_same is False))


def _reads_the_same(starts: Sequence[Start], now: Identity, workers: Set[int]) -> bool | None:
    stored = msgspec.convert(starts[-1].get("readings", {}), dict[int, Reading], str_keys=True)
    own = {worker: stored[worker] for worker in sorted(workers & stored.keys())}
    if not (own and now.data.needs_readings):
        return True
    level = max(reading.level for reading in own.values())
    if level:
        log.info(f"comparing an even sample of the training data: one step in {2**level}")
    for worker, reading in own.items():
        verdict = now.data.has_read(worker, reading)
        if verdict is False:
            _require_same_rounding(starts, reading.sketch, now.data.read_again(worker, reading))
        if not verdict:
            return verdict
    return True


class _RoundingError(ValueError):
    """The floats of a stream or a source differ, and another device's rounding may be the cause."""


def _require_same_rounding(starts: Sequence[Start], read: Sketch, again: Sketch) -> None:
    now = Computed(Floats(sketches.to_text(again)), provenance.device())
    for start in starts:
        for stored in start.get("identity", ()):
            before = Computed(Floats(sketches.to_text(read)), rounding.device_of(start, stored))
            reason = rounding.doubt(before, now)
            if reason:
                raise _RoundingError(reason)


def _decides_the_same(starts: Sequence[Start], now: Identity, workers: Set[int]) -> bool | None:
    found = answers(starts, now)
    if not found:
        return True
    accepted = _latest(starts, "answers")
    decided = [[one["p"], one["alpha"]] for one in starts[-1]["decisions"][len(accepted) :]]
    if np.allclose(found, [*accepted, *decided][: len(found)], _ROUNDING, 0):
        return True
    return False if found == answers(starts, now) else None


def _finishes_the_same(starts: Sequence[Start], now: Identity, workers: Set[int]) -> bool | None:
    recorded = _latest(starts, "totals")
    if finish_samples.are_close(recorded, found := finish_samples.asked_again(recorded, now.finish)):
        return True
    again = finish_samples.asked_again(recorded, now.finish)
    return False if finish_samples.are_close(found, again) else None


_REPLAYS: dict[str, _Replay] = {
    "training data": _reads_the_same,
    "controller": _decides_the_same,
    "score": _finishes_the_same,
}


def answers(starts: Sequence[Start], now: Identity) -> list[list[float]]:
    """Returns what a user's controller now answers to a run's measurements. Raises ValueError."""
    if not (
        user_objects.is_own(now.config["controller"]) and (decisions := starts[-1].get("decisions"))
    ):
        return []
    control = Control(now.config, now.data.batches.num_steps)
    control.restore(decisions)
    return control.answers()


def baseline(starts: Sequence[Start], now: Identity) -> dict[str, Any]:
    """Returns the present answers, which replace the recorded ones once changes are accepted."""
    found: dict[str, Any] = {"totals": []} if _latest(starts, "totals") else {}
    with contextlib.suppress(ValueError):  # an edited score has other totals
        found |= {name: finish_samples.asked_again(_latest(starts, name), now.finish) for name in found}
    with contextlib.suppress(ValueError):
        found |= {"answers": given} if (given := answers(starts, now)) else {}
    return found


def _latest(starts: Sequence[Start], key: str) -> list[Any]:
    return next((start[key] for start in reversed(starts) if key in start), [])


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
        "processor": provenance.processor(),
        "devices": [f"{jax.default_backend()}:"],
    }
    note |= baseline(record.provenance, now)
    if now.data.needs_readings:
        workers = range(now.config.training.workers)
        note["readings"] = {
            str(one): read_digests.of_whole_run(now.data.batches, one) for one in workers
        }
    last = record.provenance[-1] | {_LATER: note | ({"data": now.about} if now.about else {})}
    return dataclasses.replace(record, provenance=[*record.provenance[:-1], last])


def has_new_data(start: Start) -> bool:
    """Returns whether a run was resumed on data that is known to have changed. See `Changes`."""
    accepted = start.get("accepted_changes", "")
    return re.match(r"[^;]*\bdata\b[^;]* ha(s|ve) changed", accepted) is not None


def are_mixed(starts: Sequence[Start]) -> bool:
    """Returns whether runs of one task and batch size are known to have trained different models."""
    if any("accepted_changes" in start or _LATER in start for start in starts):
        return True
    firsts = dict[object, Start]()
    for start in starts:
        for stored in start.get("identity", ())[:1]:
            key = stored["batch_size"], *map(start["versions"].get, _SOFTWARE)
            first = firsts.setdefault(key, start)
            if not rounding.are_alike(first, start, ("initial model", "loss", "score")):
                return True
    return False


def _other_software(start: Start) -> str:
    """Names the first difference in what lowered the programs; empty if there is none."""
    there = start["versions"] | {"the platform": start["devices"][0].partition(":")[0]}
    here = provenance.versions() | {"the platform": jax.default_backend()}
    there["the processor"] = start.get("processor") or provenance.processor()  # it rounds constants
    here["the processor"] = provenance.processor()
    names = (*_SOFTWARE, "the platform", "the processor")
    name = next((name for name in names if there.get(name) != here.get(name)), "")
    return name and f"{name} was {there.get(name)} and is now {here.get(name)}"


def _has_other_data(starts: Sequence[Start], now: Identity, workers: set[int], any_order: bool) -> bool:
    """Compares the checksums of `Dataset.about`."""
    count = now.config.training.workers
    before = dict[str, str]()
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
