"""Decides whether the rounding of two devices explains why a part of a task differs between them.

A *part* is one thing that a run depends on, such as its training data or its frozen parameters. The
*identity* in a provenance entry holds an exact digest of each. The floats of a part also have two
inexact summaries: a *sketch*, which allows for other last bits, and an *outline*, which allows for the
rounding of another type of device.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from gossip_jax.runner.tasks.fingerprints import outlines, sketches
from gossip_jax.runner.tasks.fingerprints.digests import Floats

_TOLERANCES = {"cpu": 2e-4, "gpu": 4e-3, "tpu": 2e-2}
"""The relative error of an array, by platform. It allows for a few products in TF32 or bfloat16."""


class Computed(NamedTuple):
    """The floats of a part, if it has any, and the device that has computed them."""

    floats: Floats | None
    device: str  # its platform, a space, and its model

    @classmethod
    def stored(cls, start: Mapping[str, Any], identity: Mapping[str, Any], name: str) -> Computed:
        """Returns the floats and the device of the part `name`, from a stored identity.

        `start` is the provenance entry that holds the identity.
        """
        sketch = identity.get("sketches", {}).get(name)
        outline = tuple(identity.get("outlines", {}).get(name, ()))
        floats = None if sketch is None else Floats(sketch, outline)
        return cls(floats, device_of(start, identity))


def device_of(start: Mapping[str, Any], identity: Mapping[str, Any]) -> str:
    """Returns the device of a stored identity. Before 0.12.0, only its platform is known."""
    # An item of "devices" has the form "PLATFORM:ID MODEL".
    return identity.get("device") or start["devices"][0].partition(":")[0]


def explains(before: Computed, after: Computed) -> bool:
    """Returns whether a part differs only by rounding.

    On one device, only the last bits may differ, which the sketches show. On two devices, the outlines
    may also differ by the tolerance of the less precise one.
    """
    if before.floats is None or after.floats is None:
        return False
    old = sketches.from_text(before.floats.sketch)
    new = sketches.from_text(after.floats.sketch)
    if sketches.are_close(old, new):
        return True
    if before.device == after.device or not before.floats.outline:
        return False
    tolerance = max(_tolerance(before.device), _tolerance(after.device))
    return outlines.are_close(before.floats.outline, after.floats.outline, tolerance)


def doubt(before: Computed, after: Computed) -> str:
    """Returns why rounding cannot be ruled out as the cause of a difference, or else an empty string.

    There is doubt only if a part was stored without an outline, since a sketch cannot tell another
    device's rounding from a change.
    """
    if before.floats is None or after.floats is None or before.floats.outline:
        return ""
    old = sketches.from_text(before.floats.sketch)
    new = sketches.from_text(after.floats.sketch)
    is_on_cpus = before.device.startswith("cpu") and after.device.startswith("cpu")
    if is_on_cpus or before.device == after.device or not sketches.has_as_many_floats(old, new):
        return ""
    return f"its floats differ, and were computed on another device ({before.device})"


def are_alike(first: Mapping[str, Any], second: Mapping[str, Any], names: Iterable[str]) -> bool:
    """Returns whether some parts are equal up to rounding in two provenance entries with identities."""
    # An entry has one identity for all workers, or one for each process. Only the first is compared.
    before = first["identity"][0]
    after = second["identity"][0]
    for name in names:
        if before["parts"].get(name) == after["parts"].get(name):
            continue
        if not explains(Computed.stored(first, before, name), Computed.stored(second, after, name)):
            return False
    return True


def _tolerance(device: str) -> float:
    platform = device.partition(" ")[0]
    return _TOLERANCES.get(platform, _TOLERANCES["tpu"])  # an unknown platform gets the widest
