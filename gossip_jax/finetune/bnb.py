"""Reads the weights that bitsandbytes has saved in NF4.

Beside the packed tensor NAME are NAME.absmax (the scales), NAME.quant_map (the levels) and a tensor of
JSON with the shape. With double quantisation, the scales are 8-bit codes with scales of their own.
"""

import math
from collections.abc import Callable, Mapping
from typing import Annotated

import msgspec
import numpy as np

from gossip_jax.finetune import nf4
from gossip_jax.runner.util.spelling import flag

STATE = ".quant_state.bitsandbytes__nf4"
SUFFIXES = (STATE, ".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map")

_Size = Annotated[int, msgspec.Meta(gt=0, lt=2**31)]


class _State(msgspec.Struct):
    shape: tuple[_Size, ...]
    blocksize: _Size
    nested_blocksize: _Size | None = None
    nested_offset: float = 0.0


def require_nf4(config: object) -> None:
    """Raises ValueError, naming the format, if a `quantization_config` describes another one."""
    given = config if isinstance(config, Mapping) else {}
    kind = given.get("quant_method", "bitsandbytes" if "load_in_8bit" in given else "an unnamed format")
    if kind == "bitsandbytes":
        is_4_bit = given.get("load_in_4bit", given.get("_load_in_4bit"))
        kind = f"bitsandbytes {given.get('bnb_4bit_quant_type', 'fp4') if is_4_bit else 'int8'}"
    if kind != "bitsandbytes nf4":
        raise ValueError(
            f"quantization_config: {str(kind)[:80]} is not supported (supported: bitsandbytes nf4); "
            f"give the unquantised model, with {flag('base_bits', 4)}"
        )


def shape_of(state: np.ndarray) -> tuple[int, ...]:
    """The shape of a weight, from its tensor `STATE`. Raises ValueError if that is damaged."""
    return _parse(state).shape


def read(tensor: Callable[[str], np.ndarray]) -> nf4.Quantised:
    """Assembles a weight from its tensors, given by suffix. Raises ValueError if they do not fit."""
    state = _parse(tensor(STATE))
    size, blocks = math.prod(state.shape), nf4.num_blocks(state.shape)
    if state.blocksize % nf4.BLOCK:
        raise ValueError(f"its blocksize {state.blocksize} is not a multiple of {nf4.BLOCK}")

    def vector(suffix: str, length: int) -> np.ndarray:
        if (found := tensor(suffix)).shape != (length,):
            raise ValueError(f"its {suffix[1:]} has shape {found.shape}, not {(length,)}")
        return found

    # The levels may have been saved in 16 bits. bitsandbytes computes with the exact ones.
    if not np.allclose(vector(".quant_map", 16).astype(np.float32), nf4.LEVELS, rtol=2**-8):
        raise ValueError("its quant_map is not that of NF4")
    scales = vector(".absmax", -(-size // state.blocksize))
    if (scales.dtype == np.uint8) != bool(state.nested_blocksize):
        raise ValueError(f"its absmax has type {scales.dtype}")
    if nested := state.nested_blocksize:
        outer = vector(".nested_absmax", -(-len(scales) // nested)).astype(np.float32)
        levels = vector(".nested_quant_map", 256).astype(np.float32)
        scales = levels[scales] * outer[np.arange(len(scales)) // nested] + state.nested_offset
    if not np.isfinite(scales).all():
        raise ValueError("its scales contain NaN or infinity")
    codes = tensor("").ravel().view(np.uint8)  # for FSDP they are stored as floats
    if len(codes) != (size + 1) // 2:
        raise ValueError(f"it has {len(codes)} bytes, not {(size + 1) // 2}")
    return nf4.Quantised(
        np.pad(codes, (0, -len(codes) % (nf4.BLOCK // 2))),
        scales.astype(np.float32)[np.arange(blocks) // (state.blocksize // nf4.BLOCK)],
    )


def _parse(state: np.ndarray) -> _State:
    try:
        return msgspec.json.decode(state.tobytes(), type=_State)
    except msgspec.DecodeError as error:
        raise ValueError(f"its quant_state is invalid: {error}") from error
