"""4-bit NormalFloat (NF4), with the values and the layout of bitsandbytes.

A flattened weight is cut into blocks. Each keeps its largest magnitude as a scale, and each entry the
index of the nearest of 16 levels. Quantising uses NumPy, so that all machines get the same codes.
qwix has these levels too, but its blocks follow an axis and its codes are not packed in this way.

References:
  Dettmers et al., QLoRA: Efficient Finetuning of Quantized LLMs, arXiv:2305.14314.
"""

import math
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

BLOCK = 64
# fmt: off
LEVELS = np.array([
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453,
    -0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0,
    0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
], np.float32)
# fmt: on

_PAIRS = np.stack([LEVELS.repeat(16), np.tile(LEVELS, 16)], axis=1)  # the two levels of each byte
_CACHED = 1024  # blocks that are quantised together


class Quantised(NamedTuple):
    """A weight, padded to whole blocks."""

    codes: np.ndarray  # uint8, two entries a byte, the first in the high bits
    scales: np.ndarray  # float32, one for each block

    def to_float32(self, shape: tuple[int, ...]) -> np.ndarray:
        """The values that `widen` computes, on the host."""
        blocks = _PAIRS.take(self.codes, axis=0).reshape(-1, BLOCK)
        blocks *= self.scales[:, None]
        return blocks.ravel()[: math.prod(shape)].reshape(shape)


def num_blocks(shape: tuple[int, ...]) -> int:
    """The number of scales of a weight."""
    return -(-math.prod(shape) // BLOCK)


def quantise(weight: np.ndarray) -> Quantised:
    """Quantises a finite float array."""
    flat, codes, scales = weight.ravel(), [], []
    for start in range(0, flat.size, _CACHED * BLOCK):
        piece = flat[start : start + _CACHED * BLOCK].astype(np.float32)
        blocks = np.pad(piece, (0, -piece.size % BLOCK)).reshape(-1, BLOCK)
        scales.append(np.abs(blocks).max(axis=1))
        blocks *= 1 / np.maximum(scales[-1][:, None], 1e-38)
        indices = np.zeros(blocks.size, np.uint8)
        for middle in (LEVELS[:-1] + LEVELS[1:]) / 2:  # unlike a search, this is vectorised
            indices += (blocks.ravel() > middle).view(np.uint8)
        codes.append(indices[::2] * 16 + indices[1::2])
    return Quantised(np.concatenate(codes), np.concatenate(scales))


def widen(codes: Array, scales: Array, shape: tuple[int, ...]) -> Array:
    """The float32 weight of the fields of a `Quantised`."""
    indices = (codes.astype(jnp.uint32)[:, None] >> np.array([[4, 0]], np.uint32)) & 15
    levels = jnp.asarray(LEVELS).at[indices.reshape(-1, BLOCK)].get(mode="promise_in_bounds")
    blocks = levels * scales[:, None]
    return blocks.ravel()[: math.prod(shape)].reshape(shape)
