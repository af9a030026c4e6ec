"""Decides whether the rounding of two devices explains why a part of a task differs between them."""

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
        """Returns what one of the identities in a provenance entry holds of a part."""
        sketch = identity.get("sketches", {}).get(name)
        outline = tuple(identity.get("outlines", {}).get(name, ()))
        return cls(None if sketch is None else Floats(sketch, outline), device_of(start, identity))


def device_of(start: Mapping[str, Any], identity: Mapping[str, Any]) -> str:
    """Returns the device of a stored identity. Before 0.12.0, only its platform is known."""
    return identity.get("device") or start["devices"][0].partition(":")[0]


def explains(before: Computed, after: Computed) -> bool:
    """Returns whether a part differs only in some last bits, or as far as two devices round apart."""
    if before.floats is None or after.floats is None:
        return False
    if sketches.are_close(*map(sketches.from_text, (before.floats.sketch, after.floats.sketch))):
        return True
    if before.device == after.device or not before.floats.outline:
        return False
    tolerance = max(map(_tolerance, (before.device, after.device)))
    return outlines.are_close(before.floats.outline, after.floats.outline, tolerance)


def doubt(before: Computed, after: Computed) -> str:
    """Says why rounding cannot be ruled out where only sketches are at hand; empty if it can."""
    if before.floats is None or after.floats is None or before.floats.outline:
        return ""
    old, new = map(sketches.from_text, (before.floats.sketch, after.floats.sketch))
    is_on_cpus = before.device.startswith("cpu") and after.device.startswith("cpu")
    if is_on_cpus or before.device == after.device or not sketches.has_as_many_floats(old, new):
        return ""
    return f"its floats differ, and were computed on another device ({before.device})"


def are_alike(first: Mapping[str, Any], second: Mapping[str, Any], names: Iterable[str]) -> bool:
    """Returns whether some parts are equal up to rounding in two provenance entries with identities."""
    before = first["identity"][0]
    after = second["identity"][0]
    return all(
        before["parts"].get(name) == after["parts"].get(name)
        or explains(Computed.stored(first, before, name), Computed.stored(second, after, name))
        for name in names
    )


def _tolerance(device: str) -> float:
    return _TOLERANCES.get(device.partition(" ")[0], _TOLERANCES["tpu"])
