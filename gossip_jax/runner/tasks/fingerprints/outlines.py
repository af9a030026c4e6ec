"""Outlines of arrays, which tell an edit from the coarse rounding of another kind of device.

A sketch, the finer summary that `sketches` makes, tolerates differences only in the last few bits. But
a GPU rounds the factors of a product to 10 bits, a TPU rounds them to 7, and a sine magnifies the last
bit of its argument. Such rounding moves many of an array's values, each slightly and in either
direction. So an outline holds, for each array of floats:

- probes, which are one byte of a hash of some values, and show which share of them has changed;
- sums with random signs, which show how far the values have moved, relative to their column;
- the mean logarithm of the columns' magnitudes, which shows a common factor.

Runs store outlines, so a change to this arithmetic makes their data count as changed on another device.
"""

import base64
import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from gossip_jax.runner.tasks.fingerprints import hashing

Outline = tuple[str, ...]
"""An entry for each array: FORM:HASH:SAMPLE:PROBES:MEASURES for floats, and otherwise a hash.

FORM holds what rounding cannot change: the dtype, the shape and the masked values. It begins with the
dtype's number of bits and a slash. HASH and SAMPLE are exact hashes of the array and of its sample.
MEASURES are the mean logarithm and the sums.
"""

_SAMPLED = 2**18  # the most values that are sampled from an array, in whole rows
_NUM_PROBES = 32
_MIN_CHANGED_SHARE = 1 / 16  # if a smaller share of the probes differs, the difference is an edit
_LAST_BITS = 1e-6  # a difference this small is rounding, however few values have it
_NUM_SUMS = 16
_MIN_ROWS = 32  # with fewer rows, all columns share one magnitude
_LARGEST = 1e30  # a larger value stands for infinity, and is masked: only its position and sign count
_NARROW_FLOAT_TOLERANCE = 0.02  # the least tolerance for a type with less than 32 bits


def of(tree: PyTree) -> Outline:
    """Returns the outline of a pytree of arrays."""
    return tuple(_entry(hashing.on_host(leaf)) for leaf in jax.tree.leaves(tree))


def are_close(before: Outline, after: Outline, tolerance: float) -> bool:
    """Returns whether rounding explains the difference between two outlines.

    Args:
      before: an outline.
      after: the outline to compare it with.
      tolerance: the largest relative error of an array, as a root mean square.
    """
    if len(before) != len(after):
        return False
    pairs = zip(before, after, strict=True)
    return all(old == new or _is_rounded(old, new, tolerance) for old, new in pairs)


def _entry(array: np.ndarray) -> str:
    """Returns the entry of one array in an `Outline`."""
    exact = hashing.of_arrays(array)
    dtype = jax.dtypes.canonicalize_dtype(array.dtype)
    if not (array.size and jnp.issubdtype(dtype, jnp.inexact)):
        return exact
    rows = _sample(array)
    is_number = np.abs(rows) < _LARGEST
    masks = hashing.of_arrays([is_number, np.sign(rows[~is_number])])
    form = f"{jnp.finfo(dtype).bits}/{hashing.of_text([dtype.name, array.shape, masks])[:8]}"
    measures = _measures(np.where(is_number, rows, 0).astype(np.float64))
    return ":".join([form, exact, hashing.of_arrays(rows), _encoded(_probes(rows)), _encoded(measures)])


def _sample(array: np.ndarray) -> np.ndarray:
    """Returns an even sample as a float32 matrix, whose columns are those of the last axis."""
    if array.ndim < 2:
        array = array.reshape(-1, 1)
    array = array[..., :: math.ceil(array.shape[-1] / _SAMPLED)]
    num_rows = math.prod(array.shape[:-1])
    num_sampled_rows = min(num_rows, _SAMPLED // array.shape[-1])
    sample = array[
        np.unravel_index(np.arange(num_sampled_rows) * num_rows // num_sampled_rows, array.shape[:-1])
    ]
    if np.iscomplexobj(sample):
        sample = np.concatenate([np.real(sample), np.imag(sample)])
    if len(sample) < _MIN_ROWS:
        sample = sample.reshape(-1, 1)
    with np.errstate(over="ignore"):
        return sample.astype(np.float32)


def _probes(rows: np.ndarray) -> np.ndarray:
    """Returns one byte of a hash of each of a few values, at fixed random positions."""
    positions = np.arange(rows.size)
    if rows.size > _NUM_PROBES:
        positions = (_uniform()[:_NUM_PROBES] * rows.size).astype(np.int64)
    bits = rows.ravel()[positions].view(np.uint32)
    # This is Fibonacci hashing: the top byte of the product with about 2**32 / the golden ratio.
    return (bits * np.uint32(0x9E3779B1) >> 24).astype(np.uint8)


def _measures(rows: np.ndarray) -> np.ndarray:
    """Returns the mean logarithm of the columns' magnitudes, followed by the sums with random signs.

    `rows` is a sample [rows, columns]. Each sum is scaled to the size of a single value.
    """
    magnitudes = np.sqrt(np.mean(rows**2, axis=0)) + 1 / _LARGEST
    values = (rows / magnitudes).ravel()
    values *= np.resize(np.where(_uniform() < 0.5, -1, 1), values.size)
    parts = np.array_split(values, min(values.size, _NUM_SUMS))
    sums = [part.sum() / math.sqrt(part.size) for part in parts]
    return np.array([np.log(magnitudes).mean(), *sums], "<f4")


def _is_rounded(before: str, after: str, tolerance: float) -> bool:
    """Returns whether rounding explains the difference between two unequal entries."""
    # The forms must be equal. An entry without floats is only a hash, so it fails this test too.
    if before.partition(":")[0] != after.partition(":")[0]:
        return False
    form, _, old_sample, old_probes, old_measures = before.split(":")
    _, _, new_sample, new_probes, new_measures = after.split(":")
    log_factor_change, *sum_changes = np.abs(
        _decoded(old_measures, "<f4") - _decoded(new_measures, "<f4")
    )
    changed_share = np.mean(_decoded(old_probes, "u1") != _decoded(new_probes, "u1"))
    if changed_share < _MIN_CHANGED_SHARE:
        # Few values differ. That is an edit, unless the sample shows the change and it is tiny.
        return old_sample != new_sample and bool(max(log_factor_change, *sum_changes) <= _LAST_BITS)
    num_bits = int(form.partition("/")[0])
    if num_bits < 32:
        tolerance = max(tolerance, _NARROW_FLOAT_TOLERANCE)
    return bool(log_factor_change <= tolerance / 4 and max(sum_changes) <= tolerance)


def _encoded(array: np.ndarray) -> str:
    return base64.b64encode(array.tobytes()).decode()


def _decoded(text: str, dtype: str) -> np.ndarray:
    return np.frombuffer(base64.b64decode(text), dtype)


@functools.cache
def _uniform() -> np.ndarray:
    """Returns fixed random numbers in [0, 1), which choose the probes and the signs."""
    # Unlike a Generator's, this stream is the same in every NumPy. The length is a prime.
    return np.random.RandomState(0).random_sample(32_749)
