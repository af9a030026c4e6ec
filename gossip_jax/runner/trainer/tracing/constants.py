"""Separates from a lowered program the constants that a device may have computed, and so rounded.

A number that the user has written is the same on every device. It stays a part of the program, so that
the least edit of it is seen.
"""

import re
from collections.abc import Sequence

import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from gossip_jax.runner.tasks.fingerprints import hashing

_DENSE = re.compile(r"(?<=constant dense<)([^>]+)(?=> : tensor<(?:\d+x)*f(32|64)>)")
_NUMBER = re.compile(r"[^\[\], ]+")
# An array counts as written by the user if it has at most this many values and significant digits.
_MOST_WRITTEN = 16
_WRITTEN_DIGITS = 6


def separate(text: str, arguments: Sequence[ArrayLike]) -> tuple[str, list[str], list[np.ndarray]]:
    """Takes the computed floats out of a program.

    Args:
      text: the program in StableHLO.
      arguments: the constants that the program takes as arguments.

    Returns:
      The text with "..." in place of those floats; for each argument its digest, or "..." if it is
      one of those floats; and the floats.
    """
    computed: list[np.ndarray] = []

    def without_values(match: re.Match[str]) -> str:
        literal, bits = match.groups()
        values = _parsed(literal, np.dtype(f"<f{int(bits) // 8}"))
        if not _may_be_computed(values):
            return literal
        computed.append(values)
        return "..."

    text_without_floats = _DENSE.sub(without_values, text)
    digests = []
    for argument in arguments:
        array = hashing.on_host(argument)
        if _may_be_computed(array):
            computed.append(array)
            digests.append("...")
        else:
            digests.append(hashing.of_arrays(array))
    return text_without_floats, digests, computed


def _parsed(literal: str, dtype: np.dtype) -> np.ndarray:
    """Returns the values of a dense attribute. MLIR writes long ones, and infinities, as their bits."""
    if literal.startswith('"0x'):
        return np.frombuffer(bytes.fromhex(literal[3:-1]), dtype)

    def number(word: str) -> float:
        if word.startswith("0x"):
            return np.frombuffer(bytes.fromhex(word[2:])[::-1], dtype).item()
        return float(word)

    return np.array([number(word) for word in _NUMBER.findall(literal)], dtype)


def _may_be_computed(array: np.ndarray) -> bool:
    """Returns whether an array holds more floats, or more digits, than a user would have written."""
    if not jnp.issubdtype(array.dtype, jnp.inexact):
        return False
    if array.size > _MOST_WRITTEN or np.iscomplexobj(array):
        return True
    # A scalar near 1 may be a decay rate. That acts by its distance from 1, so its last digits matter.
    if array.size == 1 and abs(array.item() - 1) < 0.01:
        return False
    rounded = [float(f"{value:.{_WRITTEN_DIGITS}g}") for value in array.ravel().tolist()]
    return not np.array_equal(np.array(rounded, array.dtype), array.ravel(), equal_nan=True)
