"""Detects changes of code or data, by comparing a run's stored identity with the present one.

An identity consists of named parts, such as "loss" or "training data", each with a digest. A part that
cannot be compared is reported as unknown, and never counts as equal. What runs on the host is compared
by a replay: it runs again on the inputs that the run has recorded, and must give the recorded results.
"""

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
"""An entry of a run's provenance, which describes its start or one resumption.

Its "identity" is a list: one identity for all workers, or one for each process with its "workers".
`described` returns such an identity.
"""

# The packages whose versions can change the digest of a program.
_SOFTWARE = ("gossip_jax", "jax", "jaxlib", "optax", "flax", "python")
_DISPLAY_NAMES = {"stream": "training data", "revision": "built-in task or protocol"} | IN_MEMORY
# The key, in the last start of a finished run, of the entries that replace its identity.
_ACCEPTED_LATER = "accepted_later"
_DECISION_RTOL = 1e-6  # the relative tolerance for a controller's p and α
_NAME_A_VERSION = "name a version with Dataset(about={'version': ...})"
_IS_RANDOM = f"it differs between two readings ({_NAME_A_VERSION})"
_CALLS_PYTHON = f"it uses a callback's result, or cannot be lowered ({_NAME_A_VERSION})"
_IN_ANY_ORDER = (
    "If you have edited nothing, the code may loop over a set of strings, whose order differs between "
    "processes: sort it, or fix PYTHONHASHSEED"
)


class Changes(NamedTuple):
    """The parts of a run that differ from before, and those that cannot be compared.

    Attributes:
      changed: the names of the parts that differ.
      unknown: the name of each part that cannot be compared, and the reason.
    """

    changed: tuple[str, ...] = ()
    unknown: tuple[tuple[str, str], ...] = ()

    def __bool__(self) -> bool:
        return bool(self.changed or self.unknown)

    def __str__(self) -> str:
        clauses = []
        if self.changed:
            first, *others = self.changed
            # Part names with these endings are plural nouns, such as "frozen parameters".
            is_plural = bool(others) or first.endswith(("ers", "rds", "lts"))
            verb = "have" if is_plural else "has"
            clauses.append(f"{_listed(self.changed)} {verb} changed")
        names_by_reason: dict[str, list[str]] = {}
        for name, reason in self.unknown:
            names_by_reason.setdefault(reason, []).append(name)
        for reason, names in names_by_reason.items():
            clauses.append(f"{_listed(names)} cannot be compared, since {reason}")
        return "; ".join(clauses)

    @classmethod
    def of_all(cls, several: Iterable[Changes]) -> Changes:
        """Returns the union of several results, in order and without duplicates."""
        changed: list[str] = []
        unknown: list[tuple[str, str]] = []
        for changes in several:
            changed.extend(changes.changed)
            unknown.extend(changes.unknown)
        return cls(tuple(dict.fromkeys(changed)), tuple(dict.fromkeys(unknown)))

    def refusal(self, subject: str, otherwise: str) -> str:
        """Returns the error message about these changes. `otherwise` is an alternative to accepting."""
        return (
            f"{subject}: {self}. Give {flag('accept_changes', True)} to go on regardless; or "
            f"{otherwise}{self.hint}"
        )

    def concerns(self, part: str) -> bool:
        """Returns whether a part whose name ends with `part` has changed, or cannot be compared."""
        unknown_names = [name for name, _ in self.unknown]
        return any(name.endswith(part) for name in (*self.changed, *unknown_names))

    @property
    def hint(self) -> str:
        """A sentence on how code can change without an edit. It is empty if no code has changed."""
        changed_code = {"initial model", "loss", "score", "optimizer"}.intersection(self.changed)
        return f". {_IN_ANY_ORDER}" if changed_code else ""


def described(identity: Identity) -> dict[str, Any]:
    """Returns an identity as JSON values, in the form in which a provenance entry lists it."""
    batch_size = identity.config.training.micro_batch
    parts = identity.parts(batch_size)
    digests = {name: str(digest) for name, digest in parts.items()}
    entry: dict[str, Any] = {"batch_size": batch_size, "parts": digests}
    if identity.is_user_task:
        # This is a digest of `Dataset.about`, or None if that holds a checksum of the data.
        entry["about"] = identity.data.description
    floats_by_part: dict[str, Floats] = {}
    for name, digest in parts.items():
        floats = floats_of(digest)
        if floats is not None:
            floats_by_part[name] = floats
    if identity.is_user_task or floats_by_part:
        # Sketches and outlines are inexact summaries of floats, which tell rounding from an edit.
        entry["device"] = provenance.device()
        entry["sketches"] = {name: floats.sketch for name, floats in floats_by_part.items()}
        entry["outlines"] = {name: list(floats.outline) for name, floats in floats_by_part.items()}
    if identity.scored_within:  # the size of a scored batch, if a metric depends on the batch
        entry["scored_within"] = identity.scored_within
    return entry


def warning(identity: Identity) -> str | None:
    """Returns a warning if a new run has parts that a resumption could not compare, or else None."""
    # A version that the user has named for the dataset stands for all that cannot be compared.
    if identity.data.has_version and identity.is_user_task:
        return None
    parts = identity.parts(identity.config.training.micro_batch)
    # Comparing the parts with themselves leaves only those that cannot be compared.
    incomparable = differences({}, parts, parts)
    if not incomparable:
        return None
    accept = flag("accept_changes", True)
    return f"{incomparable}. Otherwise resuming, or a table's next start, needs {accept}"


def starts_in(notes: Mapping[str, Any]) -> list[Start]:
    """Returns the provenance in a checkpoint's notes, in the form that a record has.

    The last entry receives the controller's decisions, the digests of the batches that were read, and
    the list of workers that became non-finite.
    """
    *previous, last = notes["provenance"]
    logged_entries = {
        name: notes[name] for name in ("decisions", "readings", "faults") if name in notes
    }
    return [*previous, last | logged_entries]


def since(
    starts: Sequence[Start],
    present: Identity,
    workers: Iterable[int],
    any_order: bool = False,
    replays: bool = True,
) -> Changes:
    """Returns what has changed for some workers since each of them last trained.

    Args:
      starts: the run's provenance.
      present: the present identity of those workers, with the run's seed and length.
      workers: the workers to compare.
      any_order: whether a built-in dataset's examples may come in another order.
      replays: whether to read the data again, and to call the controller and `Task.finish` again.
    """
    starts = [_with_accepted(start) for start in starts]
    workers = set(workers)
    results: list[Changes] = []

    # Each worker is compared with the latest stored identity that includes it.
    unmatched_workers = set(workers)
    known_by_checksum = set(workers)  # the workers with no stored digest of `Dataset.about`
    has_same_description = True
    for start in reversed(starts):
        for stored in start.get("identity", ()):
            matched_workers = unmatched_workers & set(stored.get("workers", workers))
            if not matched_workers:
                continue
            unmatched_workers -= matched_workers
            results.append(_compare_identity(start, stored, present))
            if stored.get("about") is not None:
                known_by_checksum -= matched_workers
                if stored["about"] != present.data.description:
                    has_same_description = False
    if unmatched_workers:  # early releases stored no identity
        changed, unknown = earlier.changes(starts, present.config, present.frozen)
        results.append(Changes(changed, unknown))

    reports_data = any(name.endswith("data") for name in Changes.of_all(results).changed)
    if not reports_data and (
        not has_same_description or _has_other_data(starts, present, known_by_checksum, any_order)
    ):
        results.append(Changes(("data",)))

    if replays:
        # A part that is in doubt already would only fail to replay, or be named twice.
        changes_so_far = Changes.of_all(results)
        for name in _REPLAYS:
            if not changes_so_far.concerns(name):
                results.append(_replay(name, starts, present, workers))
    return Changes.of_all(results)


def _with_accepted(start: Start) -> Start:
    """Returns a provenance entry, updated with the changes that were accepted after the run ended."""
    return {**start, **start.get(_ACCEPTED_LATER, {})}


def _first_identity(start: Start) -> Mapping[str, Any]:
    """Returns the first identity in a provenance entry, or an empty one if the entry has none."""
    identities = start.get("identity")
    return identities[0] if identities else {}


def has_same_training_data(starts: Sequence[Start], present: Identity, worker: int) -> bool:
    """Returns whether a worker has the training data that it last had in a run, as far as is known.

    `present` must have that run's settings for the order of the examples. Its code and its held-out
    data may differ.
    """
    last = _with_accepted(starts[-1])
    stored = _first_identity(last)
    if stored.get("about") is None:  # Without a digest of `Dataset.about`, checksums are compared.
        stored_data = earlier.with_checksum(last.get("data", {}), present.about)
        checksums = provenance.identities_by_worker(stored_data, 1).values()
        return provenance.identity(present.about) in checksums
    if not present.is_user_task or stored["about"] != present.data.description:
        return False
    parts = {name: part for name, part in present.data.parts().items() if name.startswith("training")}
    if "training data" not in parts and "training data" in stored["parts"]:  # The data is now a stream.
        return False
    if of_parts(last, stored, parts, present).changed:
        return False
    # Data that varies each time it is read (None), or may differ only by rounding, counts as the same.
    try:
        return _reads_the_same([last], present, {worker}) is not False
    except _RoundingError:
        return True
    except ValueError:  # another stream need not serve that run's batches
        return False


def of_split(start: Start, present: Identity, num_held_out: int) -> Changes:
    """Returns what has changed in the data from which a run has held out its validation set."""
    if start.get("validated_on_test") or start.get("validation_examples", num_held_out) != num_held_out:
        return Changes(("number of held-out examples",))
    stored = _first_identity(start)
    # Without a digest of `Dataset.about` on both sides, only the data's checksum can be compared.
    if stored.get("about") is None or present.data.description is None:
        has_other = _has_other_data([start], present, {0}, any_order=False)
        return Changes(("data",) if has_other else ())
    if present.data.has_version and stored["about"] != present.data.description:
        return Changes(("data",))
    return of_parts(start, stored, present.data.of_split(), present)


def differences(
    start: Start, stored: Mapping[str, str | None], present: Parts, has_version: bool = False
) -> Changes:
    """Compares the parts of a provenance entry with the present ones, digest by digest.

    A digest that begins with `INCOMPLETE` covers only some of its part, so a match proves nothing, and
    the part is unknown. It is also unknown if a digest is missing: None, or `INCOMPLETE` alone.

    `has_version` says that the user has named a version of the dataset, which stands for what a digest
    lacks. Equal digests then always count as equal, and a missing one is compared like any other.
    """
    changed: list[str] = []
    unknown: list[tuple[str, str]] = []
    for name in {**stored, **present}:
        before = stored.get(name, "")
        after = present.get(name, "")
        display_name = _DISPLAY_NAMES.get(name, name)
        is_missing = before is None or INCOMPLETE in (before, after)
        if before == after and (has_version or not after.startswith(INCOMPLETE)):
            continue
        if before == after or (is_missing and not has_version):
            reason = _IS_RANDOM if display_name.endswith("data") else _CALLS_PYTHON
            unknown.append((display_name, reason))
            continue
        # The digest of a lowered program also depends on the software that lowered it.
        other_software = "" if name in EXACT else _software_difference(start)
        if other_software:
            unknown.append((display_name, other_software))
        else:
            changed.append(display_name)
    return Changes.of_all([Changes(tuple(changed), tuple(unknown))])  # two parts may have one name


def of_parts(start: Start, stored: Mapping[str, Any], parts: Parts, present: Identity) -> Changes:
    """Compares some present parts with `stored`, one of a start's identities, allowing for rounding."""
    before: dict[str, str | None] = {}
    after = Parts()
    doubts: list[tuple[str, str]] = []  # each part that rounding may have changed, with the reason
    for name, digest in parts.items():
        old_digest = stored["parts"].get(name, "")
        # Such a part covers the columns that lie in memory beside a memory-mapped file. The run has no
        # digest of them if they were in a file too, or if its release did not compare them.
        if name in IN_MEMORY and not old_digest:
            continue
        if old_digest != digest and INCOMPLETE not in (old_digest, digest):
            stored_floats = Computed.stored(start, stored, name)
            present_floats = Computed(floats_of(digest), provenance.device())
            doubt = rounding.doubt(stored_floats, present_floats)
            if rounding.explains(stored_floats, present_floats):
                old_digest = digest  # The part counts as equal.
            elif present.is_user_task and present.data.varies(name):
                old_digest = INCOMPLETE  # The part is random, so it counts as unknown.
            elif doubt:
                doubts.append((name, doubt))
                continue
        before[name] = old_digest
        after[name] = digest
    changes = differences(start, before, after, present.is_user_task and present.data.has_version)
    return Changes.of_all([changes, Changes(unknown=tuple(doubts))])


def _compare_identity(start: Start, stored: Mapping[str, Any], present: Identity) -> Changes:
    """Compares all parts of a stored identity, including those that the task no longer has."""
    before = earlier.upgrade_parts(stored["parts"], present.config["protocol"])
    parts = present.parts(stored["batch_size"], before)
    if present.scored_within and stored.get("scored_within") not in (None, present.scored_within):
        before["score"] = "of other batches"  # equal to no digest, so the score counts as changed
    removed = {name: "" for name in before if name not in parts and name not in IN_MEMORY}
    return of_parts(start, {**stored, "parts": before}, parts | removed, present)


_Replay = Callable[[Sequence[Start], Identity, Set[int]], bool | None]
"""Returns whether a part behaves as it did in a run, or None if it does not behave the same twice."""


def _replay(name: str, starts: Sequence[Start], present: Identity, workers: Set[int]) -> Changes:
    """Runs a part again on what the run has recorded, and compares the results."""
    try:
        is_same = _REPLAYS[name](starts, present, workers)
    except ValueError as error:
        return Changes(unknown=((name, str(error)),))
    # A part that does not behave the same twice is unknown, unless the data's version stands for it.
    if is_same is None and not (present.is_user_task and present.data.has_version):
        reason = _IS_RANDOM if name.endswith("data") else f"its answers vary ({_NAME_A_VERSION})"
        return Changes(unknown=((name, reason),))
    if is_same is False:
        return Changes((name,))
    return Changes()


def _reads_the_same(starts: Sequence[Start], present: Identity, workers: Set[int]) -> bool | None:
    """Replays a stream or a source: each worker must read the batches that it read in the run.

    A `Reading` is the digest of one worker's batches. Data in arrays, or with a version, needs none.
    """
    stored = msgspec.convert(starts[-1].get("readings", {}), dict[int, Reading], str_keys=True)
    readings = {worker: stored[worker] for worker in sorted(workers & stored.keys())}
    if not (readings and present.data.needs_readings):
        return True
    # To limit the time of a replay, a reading of level k covers only one step in 2**k.
    level = max(reading.level for reading in readings.values())
    if level:
        log.info(f"comparing an even sample of the training data: one step in {2**level}")
    for worker, reading in readings.items():
        is_same = present.data.has_read(worker, reading)
        if is_same is False:
            _require_same_rounding(starts, reading.sketch, present.data.read_again(worker, reading))
        if not is_same:
            return is_same
    return True


class _RoundingError(ValueError):
    """The floats of a stream or a source differ, and another device's rounding may be the cause."""


def _require_same_rounding(starts: Sequence[Start], recorded: Sketch, replayed: Sketch) -> None:
    """Raises _RoundingError if a device of the run may have rounded the data unlike the present one.

    `recorded` and `replayed` summarise the same batches, as read in the run and now, and they differ.
    """
    after = Computed(Floats(sketches.to_text(replayed)), provenance.device())
    for start in starts:
        for stored in start.get("identity", ()):
            before = Computed(Floats(sketches.to_text(recorded)), rounding.device_of(start, stored))
            reason = rounding.doubt(before, after)
            if reason:
                raise _RoundingError(reason)


def _decides_the_same(starts: Sequence[Start], present: Identity, workers: Set[int]) -> bool | None:
    """Replays a user's controller: it must answer the run's measurements with the same p and α."""
    replayed = answers(starts, present)
    if not replayed:
        return True
    # The answers that were accepted with a change replace the decisions up to that point.
    accepted = _latest(starts, "answers")
    later_decisions = starts[-1]["decisions"][len(accepted) :]
    recorded = [*accepted, *([decision["p"], decision["alpha"]] for decision in later_decisions)]
    if np.allclose(replayed, recorded[: len(replayed)], rtol=_DECISION_RTOL, atol=0):
        return True
    is_repeatable = replayed == answers(starts, present)
    return False if is_repeatable else None


def _finishes_the_same(starts: Sequence[Start], present: Identity, workers: Set[int]) -> bool | None:
    """Replays `Task.finish`: it must turn the recorded sums of `Task.score` into the same scores."""
    recorded = _latest(starts, "totals")
    replayed = finish_samples.replay(recorded, present.finish)
    if finish_samples.are_close(recorded, replayed):
        return True
    replayed_again = finish_samples.replay(recorded, present.finish)
    is_repeatable = finish_samples.are_close(replayed, replayed_again)
    return False if is_repeatable else None


_REPLAYS: dict[str, _Replay] = {
    "training data": _reads_the_same,
    "controller": _decides_the_same,
    "score": _finishes_the_same,
}


def answers(starts: Sequence[Start], present: Identity) -> list[list[float]]:
    """Returns the [p, α] that a user's controller now answers to each of a run's measurements.

    The list is empty if the run has no such controller, or no decisions. Raises ValueError.
    """
    if not user_objects.names_user_code(present.config["controller"]):
        return []
    decisions = starts[-1].get("decisions")
    if not decisions:
        return []
    control = Control(present.config, present.data.batches.num_steps)
    control.restore(decisions)
    return control.answers()


def baseline(starts: Sequence[Start], present: Identity) -> dict[str, Any]:
    """Returns what `Task.finish` and the controller now answer to a run's recorded inputs.

    Once changes are accepted, these go into the provenance, and later replays must match them.
    """
    replacements: dict[str, Any] = {}
    totals = _latest(starts, "totals")
    if totals:
        try:
            replacements["totals"] = finish_samples.replay(totals, present.finish)
        except ValueError:  # the recorded sums do not fit an edited `score`
            replacements["totals"] = []
    with contextlib.suppress(ValueError):
        controller_answers = answers(starts, present)
        if controller_answers:
            replacements["answers"] = controller_answers
    return replacements


def _latest(starts: Sequence[Start], key: str) -> list[Any]:
    """Returns the list under `key` in the last entry that has one, or else an empty list."""
    for start in reversed(starts):
        if key in start:
            return start[key]
    return []


def load(config: Resolved) -> Dataset | None:
    """Returns a finished run's data, or None for a published dataset that is not on this machine."""
    try:
        return config.load(may_download=False)
    except ValueError:
        if registry.is_published(config.data.task, config.data.dataset, config.data.text_file):
            return None
        raise


def unreadable(error: Exception) -> Changes:
    """Returns the result of a comparison that failed because the task cannot be loaded."""
    return Changes(unknown=(("task", f"it cannot be loaded: {error}"),))


def accepted_later(record: Record, changes: Changes, present: Identity) -> Record:
    """Returns a finished run's record with a note that it stands for the present identity."""
    note: dict[str, Any] = {
        "accepted_changes": str(changes),
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "identity": [described(present)],
        "versions": provenance.versions(),
        "processor": provenance.processor(),
        "devices": [f"{jax.default_backend()}:"],  # A comparison reads the platform, before the colon.
    }
    note |= baseline(record.provenance, present)
    if present.data.needs_readings:
        workers = range(present.config.training.workers)
        note["readings"] = {
            str(worker): read_digests.of_whole_run(present.data.batches, worker) for worker in workers
        }
    if present.about:
        note["data"] = present.about
    last = record.provenance[-1] | {_ACCEPTED_LATER: note}
    return dataclasses.replace(record, provenance=[*record.provenance[:-1], last])


def has_new_data(start: Start) -> bool:
    """Returns whether a run was resumed on data that is known to have changed."""
    # The entry holds the text of a `Changes`, whose first clause lists the changed parts.
    accepted = start.get("accepted_changes", "")
    return re.match(r"[^;]*\bdata\b[^;]* ha(s|ve) changed", accepted) is not None


def are_mixed(starts: Sequence[Start]) -> bool:
    """Returns whether some runs of one task may have trained different models.

    That is so if any of their starts has accepted changes, or if two comparable starts differ in their
    initial model, loss or score.
    """
    if any("accepted_changes" in start or _ACCEPTED_LATER in start for start in starts):
        return True
    # Digests are comparable only at the same batch size and software versions.
    first_by_setup: dict[object, Start] = {}
    for start in starts:
        identities = start.get("identity")
        if not identities:
            continue
        versions = tuple(start["versions"].get(name) for name in _SOFTWARE)
        first = first_by_setup.setdefault((identities[0]["batch_size"], versions), start)
        if not rounding.are_alike(first, start, ("initial model", "loss", "score")):
            return True
    return False


def _software_difference(start: Start) -> str:
    """Describes the first difference in software or hardware since a start; empty if there is none."""
    before = start["versions"] | {"the platform": start["devices"][0].partition(":")[0]}
    after = provenance.versions() | {"the platform": jax.default_backend()}
    # The processor matters because it rounds a program's constants.
    before["the processor"] = start.get("processor") or provenance.processor()
    after["the processor"] = provenance.processor()
    for name in (*_SOFTWARE, "the platform", "the processor"):
        if before.get(name) != after.get(name):
            return f"{name} was {before.get(name)} and is now {after.get(name)}"
    return ""


def _has_other_data(
    starts: Sequence[Start], present: Identity, workers: set[int], any_order: bool
) -> bool:
    """Returns whether a worker last trained on data with another checksum in `Dataset.about`.

    With `any_order`, the same examples in another order count as the same data.
    """
    num_workers = present.config.training.workers
    stored_by_worker: dict[str, str] = {}
    for start in starts:
        if "data" not in start:
            continue
        data = earlier.with_checksum(start["data"], present.about)
        # The default is 0 and not None, so that two absent checksums are unequal.
        unordered_checksum = data.get("unordered_sha256", 0)
        if any_order and unordered_checksum == present.about.get("unordered_sha256"):
            data = present.about
        stored_by_worker |= provenance.identities_by_worker(data, num_workers)
    checksum = provenance.identity(present.about)
    return any(stored_by_worker.get(str(worker), checksum) != checksum for worker in workers)


def _listed(names: Sequence[str]) -> str:
    """Joins one or more names, as in "the loss, the score and the optimizer"."""
    *others, last = [f"the {name}" for name in names]
    return f"{', '.join(others)} and {last}" if others else last
