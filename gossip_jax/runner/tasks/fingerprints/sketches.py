"""Sketches of arrays, which tell an edit from the different rounding of another processor or version.

No hash tolerates rounding. So a sketch hashes only shapes and integers. It measures floats in units of
their last bit, and adds those up in a few buckets, with random weights. Rounding moves a bucket by some
units, and a value that changes by a thousandth moves its bucket by about ten thousand.

The sum of several sketches is a sketch of all their arrays. Runs store sketches, so a change to this
arithmetic makes their data count as changed.
"""

import base64
import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import xxhash
from jaxtyping import Int64, PyTree

from gossip_jax.runner.tasks.fingerprints import hashing

_BUCKETS = 31  # a prime, so that the column of a matrix rarely falls into a single bucket
_SIZE = 2 + _BUCKETS

Sketch = Int64[np.ndarray, " 33"]
"""[0] is the hash of all but the floats, [1] the number of floats, and [2:] are the buckets.

Sums may wrap around.
"""

_CHUNK = 1024 * _BUCKETS  # values, which fit a processor's cache
_SHIFTS = 4093  # the number of offsets into the weights, so that chunks get different weights
_MEAN_WEIGHT = 96  # the mean magnitude of `_weights`
_TOLERANCE_OF_ONE = 512  # the units by which rounding may move a single value
_TOLERANCE_OF_EACH = 32  # the units by which rounding may move every value
_NARROW_BITS = 7  # the last bit of a float with less than 32 bits is 2**7 units
_SAMPLED = 4099  # the number of values that `_floor` looks at
_SMALL = 1 / 64  # the quantile of their magnitudes that counts as small


def of(tree: PyTree, place: object = 0) -> Sketch:
    """Sketches a pytree of arrays. `place` distinguishes the sketches that are added together."""
    sketch = np.zeros(_SIZE, np.int64)
    exact: list[object] = [place]
    for leaf in jax.tree.leaves(tree):
        array = hashing.on_host(leaf)
        dtype = jax.dtypes.canonicalize_dtype(array.dtype)
        if not (array.size and jnp.issubdtype(dtype, jnp.inexact)):
            exact.append(hashing.of_arrays(array))
            continue
        parts = (np.real(array), np.imag(array)) if np.iscomplexobj(array) else (array,)
        for part in parts:
            floor = _floor(part)
            exact.append((dtype.name, array.shape, floor))
            weight_shift = xxhash.xxh32_intdigest(repr((place, len(exact))).encode())
            sketch[1] += part.size
            sketch[2:] += _buckets(part, floor, weight_shift)
    sketch[0] = int.from_bytes(bytes.fromhex(hashing.of_text(exact)), signed=True)
    return sketch


def are_close(sketch: Sketch, other: Sketch) -> bool:
    """Returns whether rounding explains the difference between two sketches."""
    if (sketch[:2] != other[:2]).any():
        return False
    moved = np.abs((sketch - other)[2:].astype(float)) / _MEAN_WEIGHT
    # If some bucket has not moved at all, only a few values differ, and their errors cannot add up.
    accumulated_tolerance = _TOLERANCE_OF_EACH * math.sqrt(sketch[1] / _BUCKETS) if moved.all() else 0
    return bool(moved.max() <= _TOLERANCE_OF_ONE + accumulated_tolerance)


def has_as_many_floats(sketch: Sketch, other: Sketch) -> bool:
    """Returns whether two sketches cover floats, and equally many."""
    return bool(0 < sketch[1] == other[1])


def to_text(sketch: Sketch) -> str:
    """Returns a sketch as it is stored. Trailing zeros are cut, so one without floats is short."""
    return base64.b64encode(sketch.astype("<i8").tobytes().rstrip(b"\0")).decode()


def from_text(text: str) -> Sketch:
    """Inverts `to_text`. The empty text is the sketch of nothing."""
    return np.frombuffer(base64.b64decode(text).ljust(8 * _SIZE, b"\0"), "<i8")


def _floor(array: np.ndarray) -> float:
    """Returns the magnitude of an array's small values, below which units do not shrink any further.

    A value near 0 is often a difference, and has the rounding error of the larger values. The result is
    a power of two, and the factor 0.7391 keeps round numbers away from where it would jump to the next.
    """
    num_sampled = min(array.size, _SAMPLED)
    positions = np.arange(num_sampled) * array.size // num_sampled
    sample = np.abs(array.flat[positions].astype(np.float32))
    sample = np.sort(sample[(sample > 1e-30) & (sample < 1e30)])
    if not len(sample):
        return 0.0
    small_value = sample[int(_SMALL * len(sample))]
    _, exponent = math.frexp(0.7391 * small_value)
    return 2.0**exponent


def _buckets(array: np.ndarray, floor: float, shift: int) -> np.ndarray:
    """Returns the weighted sums [_BUCKETS] of an array's values, in units of their last bit.

    The bits of a float, read as an integer, grow about as its logarithm, and by 1 for each last bit.
    `floor` is added to each magnitude first, and `shift` selects the weights.
    """
    # A float32 has a mantissa of 23 bits.
    dropped_bits = max(23 - jnp.finfo(array.dtype).nmant - _NARROW_BITS, 0)
    total = np.zeros(_BUCKETS, np.int64)
    floor_bits = np.float32(floor).view(np.int32)
    flat = array.reshape(-1) if array.flags.c_contiguous else array.flat  # neither copies the array
    for chunk_index, start in enumerate(range(0, array.size, _CHUNK)):
        with np.errstate(all="ignore"):
            values = flat[start : start + _CHUNK].astype(np.float32, copy=False)
            units = ((np.abs(values) + np.float32(floor)).view(np.int32) - floor_bits) >> dropped_bits
        weighted = np.zeros(math.ceil(len(values) / _BUCKETS) * _BUCKETS, np.int64)
        offset = (shift + chunk_index) % _SHIFTS
        weights = _weights()[offset : offset + len(values)]
        signs = values.view(np.int32) >> 31 | 1  # -1 or 1, by the sign bit
        np.multiply(units * signs, weights, out=weighted[: len(values)])
        total += weighted.reshape(-1, _BUCKETS).sum(axis=0)
    return total


@functools.cache
def _weights() -> np.ndarray:
    """Returns fixed random weights of either sign, with magnitudes from 64 to 128."""
    random = np.random.RandomState(0)  # unlike a Generator's, its stream is the same in every NumPy
    drawn = random.randint(-64, 64, _CHUNK + _SHIFTS, np.int64)
    return drawn + np.where(drawn < 0, -64, 64)
