"""Fingerprints of frozen parameters. Checkpoints do not hold them, so they could change unnoticed."""

import hashlib
import math
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from gossip_jax.runner.storage import leaves

_CORNER = 32  # values along each axis of a leaf: a fingerprint is quick for a model of any size
_TOLERANCE = 1e-5  # parameters computed on another kind of device differ by rounding


def fingerprint(frozen: Any) -> dict[str, Any]:
    """Returns a digest of the leaves' names and shapes, and two sums of a sample of their values."""
    shapes, total, magnitude = hashlib.sha256(), 0.0, 0.0
    for name, leaf in leaves.by_name(frozen).items():
        local = leaf if isinstance(leaf, jax.Array) else np.asarray(leaf)
        shapes.update(f"{name}{np.shape(leaf)}".encode())
        if jnp.issubdtype(local.dtype, jnp.number):
            sample = np.real(np.asarray(local[(slice(_CORNER),) * local.ndim])).astype(np.float64)
            sample = sample[np.abs(sample) < 1e30]  # not the infinities and extremes of masks
            total, magnitude = total + sample.sum(), magnitude + np.abs(sample).sum()
    return {"shapes": shapes.hexdigest()[:16], "sum": float(total), "magnitude": float(magnitude)}


def are_same(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Returns whether two fingerprints agree up to rounding."""
    tolerance = _TOLERANCE * first["magnitude"]
    return first["shapes"] == second["shapes"] and all(
        math.isclose(first[name], second[name], abs_tol=tolerance) for name in ("sum", "magnitude")
    )
