"""Estimates the mean of all replicas from one byte per entry, with the quantiser of `_lattice`.

It cuts the values into blocks and rotates each. A few entries of a block, its *probes*, decide its
quantisation step. An entry's *code* is the low bits of its quantised value.

A sum keeps the low bits of its terms, so an ordinary all-reduce of the workers' codes gives the low
bits of the sum of their quantised values. Each worker takes the high bits from its own replica.

All workers get the same estimate, unless one is so far from the mean that its high bits are wrong.
Since they cannot all be on one side of the mean, equal estimates prove that no code has wrapped around.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from gossip_jax._base import _finite, axis
from gossip_jax.exchange import _lattice
from gossip_jax.exchange._lattice import BLOCK, PROBES

_BITS = 8  # the narrowest type that an all-reduce can add
# The range is this much wider than in an exchange: a single entry that wraps around spoils the mean.
_MARGIN = 1.5
_LARGEST_ERROR = 0.02  # relative to the norm of each array's mean


def num_bytes(leaf: Array | jax.ShapeDtypeStruct) -> int:
    """Returns the bytes that are reduced over the workers for a leaf: probes, step sizes and codes."""
    num_blocks = _lattice.padded_size(leaf) // BLOCK
    bytes_per_block = 4 * PROBES + 4 + BLOCK * _BITS // 8  # the probes and the step are float32
    return num_blocks * bytes_per_block


def estimate(leaves: list[Array], weight: Array, axis_name: axis.AxisName) -> list[Array]:
    """Returns this worker's estimate of the mean of some leaves, or NaN if it would be too coarse.

    The error is about √W / 40 of the largest distance of a replica from the mean. A block that is equal
    on all workers stays as it is, and so does a mask: a frozen entry of `-inf` or `finfo.min`.

    Args:
      leaves: this worker's floating-point arrays.
      weight: this worker's weight in the mean. The mean of all workers' weights must be 1.
      axis_name: the worker axis.
    """
    workers = axis.bound(axis_name)
    num_workers = workers.size
    noise = _lattice.shared_noise(jnp.int32(0))  # any fixed step gives all workers the same rotation

    def sum_over_workers(array: Array) -> Array:
        device_sum = axis.stack_replicas(array, workers).sum(0, array.dtype)
        return lax.psum(device_sum, workers.devices or ())  # on one device, a sum over no axes

    padded = [jnp.pad(leaf.astype(jnp.float32).ravel(), (0, -leaf.size % BLOCK)) for leaf in leaves]
    values = jnp.concatenate(padded).reshape(-1, BLOCK)
    blocks = _lattice.rotate(values, noise)

    # All workers use the step of the one that is farthest from the mean. It is scaled by W, because the
    # sum differs from W times a replica by W times that replica's distance from the mean.
    probes = _lattice.probe(blocks, noise)
    mean_probes = sum_over_workers(weight * probes) / num_workers
    step = _lattice.step_size(probes, mean_probes, _BITS) * (_MARGIN * num_workers)
    step = lax.pmax(axis.stack_replicas(step, workers).max(0), workers.devices or ())

    # `encode` adds the dither before it rounds down. Evenly spaced offsets in its place make the
    # workers' rounding errors cancel, also if their values are close.
    offset = (workers.worker().astype(jnp.float32) + 0.5) / num_workers
    codes = _lattice.encode(weight * blocks, step, noise._replace(dither=offset), _BITS)
    low_bits = sum_over_workers(codes)
    # The sum of the quantised values would be `expected` if all replicas were equal to this one. Take
    # the integer nearest to `expected` that has the low bits of the true sum.
    expected = jnp.round(blocks * jnp.where(step > 0, num_workers / step, 0)).astype(jnp.int32)
    levels = expected + _lattice.wrapped(low_bits.astype(jnp.int32) - expected, _BITS)

    mean = _lattice.unrotate(levels.astype(jnp.float32) * (step / num_workers), noise, values.shape)
    # A block has a step of 0 if it is equal on all workers.
    mean = jnp.where(step == 0, _finite.without_masks(values), mean)

    # The estimate is accurate if each leaf's squared error, summed over its blocks, is within bounds.
    # Each of the W workers adds a rounding error of variance (step / W)² / 12 to the mean.
    squared_error = jnp.square(step[:, 0]) / (12 * num_workers)
    excess = squared_error - _LARGEST_ERROR**2 * jnp.square(mean).mean(axis=1)
    leaf_of_block = np.repeat(range(len(leaves)), [part.size // BLOCK for part in padded])
    is_accurate = (jax.ops.segment_sum(excess, leaf_of_block, len(leaves)) <= 0).all()
    is_unmasked = values == _finite.without_masks(values)
    mean = jnp.where(is_unmasked, mean, values)
    mean = jnp.where(is_accurate, mean, jnp.nan)
    parts = jnp.split(mean.ravel(), np.cumsum([part.size for part in padded])[:-1])
    return [
        part[: leaf.size].reshape(leaf.shape).astype(leaf.dtype)
        for part, leaf in zip(parts, leaves, strict=True)
    ]
