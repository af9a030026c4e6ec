"""4-bit NormalFloat (NF4), with the values and the layout of bitsandbytes.

A flattened weight is cut into blocks. Each block stores its largest magnitude as a scale, and each
entry the index of the nearest of 16 levels. Quantising uses NumPy, so all machines get the same codes.
The library qwix has these levels too, but its blocks follow an axis and it packs codes differently.

In a file of bitsandbytes, beside the packed tensor NAME are NAME.absmax (the scales), NAME.quant_map
(the levels) and a tensor of JSON with the shape. With double quantisation, the scales are 8-bit codes
with scales of their own.

References:
  Dettmers et al., QLoRA: Efficient Finetuning of Quantized LLMs, arXiv:2305.14314.
"""

import math
from collections.abc import Callable, Mapping
from typing import Annotated, NamedTuple

import jax.numpy as jnp
import msgspec
import numpy as np
from jax import Array

from gossip_jax._base.integers import divide_rounding_up
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag

BLOCK = 64  # entries that share a scale
# fmt: off
LEVELS = np.array([
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453,
    -0.28444138169288635, -0.18477343022823334, -0.09105003625154495, 0.0,
    0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
], np.float32)
# fmt: on

_PAIRS = np.stack([LEVELS.repeat(16), np.tile(LEVELS, 16)], axis=1)  # the two levels of each byte
_BLOCKS_AT_ONCE = 1024  # blocks that are quantised together

STATE = ".quant_state.bitsandbytes__nf4"
SUFFIXES = (STATE, ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")

_Size = Annotated[int, msgspec.Meta(gt=0, lt=2**31)]


class Quantised(NamedTuple):
    """A weight, padded to whole blocks."""

    codes: np.ndarray  # uint8, two entries per byte, the first in the high bits
    scales: np.ndarray  # float32, one for each block

    def to_float32(self, shape: tuple[int, ...]) -> np.ndarray:
        """Dequantises the weight on the host, with the same result as `widen`."""
        blocks = _PAIRS.take(self.codes, axis=0).reshape(-1, BLOCK)
        blocks *= self.scales[:, None]
        return blocks.ravel()[: math.prod(shape)].reshape(shape)


def num_blocks(shape: tuple[int, ...]) -> int:
    """The number of scales of a weight."""
    return divide_rounding_up(math.prod(shape), BLOCK)


def quantise(weight: np.ndarray) -> Quantised:
    """Quantises a finite float array."""
    flat = weight.ravel()
    codes = []
    scales = []
    for start in range(0, flat.size, _BLOCKS_AT_ONCE * BLOCK):
        piece = flat[start : start + _BLOCKS_AT_ONCE * BLOCK].astype(np.float32)
        blocks = np.pad(piece, (0, -piece.size % BLOCK)).reshape(-1, BLOCK)
        block_scales = np.abs(blocks).max(axis=1)
        scales.append(block_scales)
        blocks *= 1 / np.maximum(block_scales[:, None], 1e-38)
        indices = np.zeros(blocks.size, np.uint8)
        # The index of the nearest level is the number of midpoints between levels that an entry
        # exceeds. Unlike a search, counting them is vectorised.
        for middle in (LEVELS[:-1] + LEVELS[1:]) / 2:
            indices += (blocks.ravel() > middle).view(np.uint8)
        codes.append(indices[::2] * 16 + indices[1::2])
    return Quantised(np.concatenate(codes), np.concatenate(scales))


def widen(codes: Array, scales: Array, shape: tuple[int, ...]) -> Array:
    """Dequantises the fields of a `Quantised` to a float32 weight of this shape."""
    # Each byte holds two indices: the first in its high 4 bits, and the second in its low 4 bits.
    indices = (codes.astype(jnp.uint32)[:, None] >> np.array([[4, 0]], np.uint32)) & 15
    levels = jnp.asarray(LEVELS).at[indices.reshape(-1, BLOCK)].get(mode="promise_in_bounds")
    blocks = levels * scales[:, None]
    return blocks.ravel()[: math.prod(shape)].reshape(shape)


class _State(msgspec.Struct):
    """The JSON that bitsandbytes stores with a weight. "nested" refers to double quantisation."""

    shape: tuple[_Size, ...]
    blocksize: _Size
    nested_blocksize: _Size | None = None
    nested_offset: float = 0.0


def require_nf4(config: object) -> None:
    """Raises ValueError, naming the format, if a `quantization_config` describes another one."""
    fields = config if isinstance(config, Mapping) else {}
    default_method = "bitsandbytes" if "load_in_8bit" in fields else "an unnamed format"
    method = fields.get("quant_method", default_method)
    if method == "bitsandbytes":
        is_4_bit = fields.get("load_in_4bit", fields.get("_load_in_4bit"))
        number_type = fields.get("bnb_4bit_quant_type", "fp4") if is_4_bit else "int8"
        method = f"bitsandbytes {number_type}"
    if method != "bitsandbytes nf4":
        raise ValueError(
            f"quantization_config: {str(method)[:80]} is not supported (supported: bitsandbytes nf4); "
            f"give the unquantised model, with {flag('base_bits', 4)}"
        )


def assemble(tensor: Callable[[str], np.ndarray]) -> Quantised:
    """Assembles a weight from the tensors of bitsandbytes. Raises ValueError if they do not fit.

    `tensor(suffix)` reads the tensor whose name is the weight's name with that suffix, such as
    ".absmax". The suffix "" gives the packed codes.
    """
    state = parse_state(tensor(STATE))
    num_entries = math.prod(state.shape)
    blocks = num_blocks(state.shape)
    if state.blocksize % BLOCK:
        raise ValueError(f"its blocksize {state.blocksize} is not a multiple of {BLOCK}")

    def vector(suffix: str, length: int) -> np.ndarray:
        array = tensor(suffix)
        if array.shape != (length,):
            raise ValueError(f"its {suffix[1:]} has shape {array.shape}, not {(length,)}")
        return array

    # The levels may have been saved in 16 bits, so they need only be close to `LEVELS`. They are not
    # used otherwise, since bitsandbytes too computes with the exact ones.
    if not np.allclose(vector(".quant_map", 16).astype(np.float32), LEVELS, rtol=2**-8):
        raise ValueError("its quant_map is not that of NF4")
    scales = vector(".absmax", divide_rounding_up(num_entries, state.blocksize))
    nested = state.nested_blocksize  # only with double quantisation
    if (scales.dtype == np.uint8) != bool(nested):
        raise ValueError(f"its absmax has type {scales.dtype}")
    if nested:
        outer_scales = vector(".nested_absmax", divide_rounding_up(len(scales), nested)).astype(
            np.float32
        )
        levels = vector(".nested_quant_map", 256).astype(np.float32)
        scales = levels[scales] * outer_scales[np.arange(len(scales)) // nested] + state.nested_offset
    if not np.isfinite(scales).all():
        raise ValueError("its scales contain NaN or infinity")
    codes = tensor("").ravel().view(np.uint8)  # a model saved for FSDP stores its codes as floats
    if len(codes) != (num_entries + 1) // 2:
        raise ValueError(f"it has {len(codes)} bytes, not {(num_entries + 1) // 2}")
    # A stored block may span several blocks of `BLOCK` entries, each of which then gets its scale.
    return Quantised(
        np.pad(codes, (0, -len(codes) % (BLOCK // 2))),
        scales.astype(np.float32)[np.arange(blocks) // (state.blocksize // BLOCK)],
    )


def parse_state(state: np.ndarray) -> _State:
    """Decodes a weight's tensor `STATE`. Raises ValueError if that is damaged."""
    with prefixed("its quant_state is invalid", msgspec.DecodeError):
        return msgspec.json.decode(state.tobytes(), type=_State)
