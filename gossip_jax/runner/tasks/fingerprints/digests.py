"""Exact digests that also describe the floats behind them, to tell rounding from an edit.

A *part* is something that a run depends on, such as a set of examples. Its floats have two short
summaries: a *sketch* tolerates differences in the last bits, and an *outline* tolerates the coarser
rounding of another kind of device.
"""

from collections.abc import Callable
from typing import NamedTuple, Self

from jaxtyping import PyTree

from gossip_jax.runner.tasks.fingerprints import hashing, outlines, sketches
from gossip_jax.runner.tasks.fingerprints.outlines import Outline


class Floats(NamedTuple):
    """Describes a part of a task up to rounding, as a run stores it."""

    sketch: str
    outline: Outline = ()
    """Empty for a source or a stream, and in the runs of releases before 0.12.0."""

    @classmethod
    def of(cls, tree: PyTree, place: object = 0) -> Floats:
        """Describes a pytree of arrays. `place` is any other value that must be exactly equal."""
        outline = (hashing.of_text(place), *outlines.of(tree))
        return cls(sketches.to_text(sketches.of(tree, place)), outline)

    def joined(self, other: Floats) -> Floats:
        """Returns the description of both parts together."""
        total = sketches.from_text(self.sketch) + sketches.from_text(other.sketch)
        return Floats(sketches.to_text(total), self.outline + other.outline)


class Digest(str):
    """The exact digest of a part that holds floats, which another device may round differently.

    Attributes:
      floats: returns the description of the floats, which may take a pass over the data.
    """

    floats: Callable[[], Floats]

    def __new__(cls, exact: str, floats: Callable[[], Floats]) -> Self:
        """Returns a string equal to `exact`."""
        digest = super().__new__(cls, exact)
        digest.floats = floats
        return digest


def floats_of(digest: str | None) -> Floats | None:
    """Returns the description of a part's floats, or None if it has none."""
    return digest.floats() if isinstance(digest, Digest) else None
