"""Sketches of arrays, which tell an edit from the other rounding of another processor or version.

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
"""The hash of all but the floats, the number of floats, and the buckets. Sums may wrap around."""

_CHUNK = 1024 * _BUCKETS  # values, which fit a processor's cache
_SHIFTS = 4093  # of the weights, so that each chunk has its own
_MEAN_WEIGHT = 96
_OF_ONE, _OF_EACH = 512, 32  # the units by which rounding may move a single value, and all values
_NARROW_BITS = 7  # the last bit of a float with less than 32 bits is 2**7 units
_SAMPLED, _SMALL = 4099, 1 / 64  # see `_floor`


def of(tree: PyTree, place: object = 0) -> Sketch:
    """Sketches a pytree of arrays. Its `place` tells apart the sketches that are added up."""
    sketch = np.zeros(_SIZE, np.int64)
    exact = list[object]([place])
    for array in map(hashing.on_host, jax.tree.leaves(tree)):
        dtype = jax.dtypes.canonicalize_dtype(array.dtype)
        if not (array.size and jnp.issubdtype(dtype, jnp.inexact)):
            exact.append(hashing.of_arrays(array))
            continue
        for part in (np.real(array), np.imag(array)) if np.iscomplexobj(array) else (array,):
            exact.append((dtype.name, array.shape, floor := _floor(part)))
            shift = xxhash.xxh32_intdigest(repr((place, len(exact))).encode())
            sketch[1] += part.size
            sketch[2:] += _buckets(part, floor, shift)
    sketch[0] = int.from_bytes(bytes.fromhex(hashing.of_text(exact)), signed=True)
    return sketch


def are_close(one: Sketch, other: Sketch) -> bool:
    """Returns whether rounding explains the difference between two sketches."""
    if (one[:2] != other[:2]).any():
        return False
    moved = np.abs((one - other)[2:].astype(float)) / _MEAN_WEIGHT
    # If some bucket has not moved at all, only a few values differ, and their errors cannot add up.
    summed = _OF_EACH * math.sqrt(one[1] / _BUCKETS) if moved.all() else 0
    return bool(moved.max() <= _OF_ONE + summed)


def has_as_many_floats(one: Sketch, other: Sketch) -> bool:
    """Returns whether two sketches cover floats, and equally many."""
    return bool(0 < one[1] == other[1])


def to_text(sketch: Sketch) -> str:
    """Returns a sketch as it is stored. Without floats, that is short."""
    return base64.b64encode(sketch.astype("<i8").tobytes().rstrip(b"\0")).decode()


def from_text(text: str) -> Sketch:
    """Inverts `to_text`. The empty text is the sketch of nothing."""
    return np.frombuffer(base64.b64decode(text).ljust(8 * _SIZE, b"\0"), "<i8")


def _floor(array: np.ndarray) -> float:
    """Returns the magnitude of an array's small values, below which units do not shrink any further.

    A value near 0 is often a difference, and has the rounding error of the larger values. The result is
    a power of two, and the odd factor keeps round numbers away from where rounding could change it.
    """
    places = np.arange(count := min(array.size, _SAMPLED)) * array.size // count
    sample = np.abs(array.flat[places].astype(np.float32))
    sample = np.sort(sample[(sample > 1e-30) & (sample < 1e30)])
    return 2.0 ** math.frexp(0.7391 * sample[int(_SMALL * len(sample))])[1] if len(sample) else 0.0


def _buckets(array: np.ndarray, floor: float, shift: int) -> np.ndarray:
    """Adds up the values in units of their last bit. The bits of a float are about its logarithm."""
    dropped = max(23 - jnp.finfo(array.dtype).nmant - _NARROW_BITS, 0)
    total = np.zeros(_BUCKETS, np.int64)
    zero = np.float32(floor).view(np.int32)
    flat = array.reshape(-1) if array.flags.c_contiguous else array.flat  # neither copies the array
    for number, start in enumerate(range(0, array.size, _CHUNK)):
        with np.errstate(all="ignore"):
            values = flat[start : start + _CHUNK].astype(np.float32, copy=False)
            units = ((np.abs(values) + np.float32(floor)).view(np.int32) - zero) >> dropped
        weighted = np.zeros(-(-len(values) // _BUCKETS) * _BUCKETS, np.int64)
        weights = _weights()[(shift + number) % _SHIFTS :][: len(values)]
        np.multiply(units * (values.view(np.int32) >> 31 | 1), weights, out=weighted[: len(values)])
        total += weighted.reshape(-1, _BUCKETS).sum(axis=0)
    return total


@functools.cache
def _weights() -> np.ndarray:
    random = np.random.RandomState(0)  # unlike a Generator's, its stream is the same in every NumPy
    drawn = random.randint(-64, 64, _CHUNK + _SHIFTS, np.int64)
    return drawn + np.where(drawn < 0, -64, 64)
