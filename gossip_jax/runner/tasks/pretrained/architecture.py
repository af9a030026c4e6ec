"""Reads a model's config.json and refuses what `llama.Llama` would compute incorrectly."""

import dataclasses
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossip_jax.runner.tasks.pretrained import hub, rope

_CLASSES = {"llama": "LlamaForCausalLM", "qwen2": "Qwen2ForCausalLM"}

# Fields that change the computation, with the only value that is implemented. Null or absent is also
# accepted. Fields that transformers does not know are ignored here, as they are there.
_FIXED: dict[str, Any] = {
    "hidden_act": "silu",
    "attention_dropout": 0.0,
    "partial_rotary_factor": 1.0,
    "rope_interleaved": False,
    "use_sliding_window": False,
    "is_causal": True,
    "per_layer_config": None,
    "quantization_config": None,
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Architecture:
    """The shape of a Llama-family model. Fields are named as in config.json where it has them."""

    vocab_size: int
    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    max_position_embeddings: int
    rms_norm_eps: float
    tie_word_embeddings: bool
    qkv_bias: bool
    output_bias: bool
    mlp_bias: bool
    rope: rope.Rope
    eos_token_ids: tuple[int, ...]


def read(folder: Path) -> Architecture:
    """Reads config.json; raises ValueError, naming the field, if it is invalid or unsupported."""
    path = folder / hub.CONFIG
    if not path.exists() and (folder / "adapter_config.json").exists():
        raise ValueError(
            f"{folder} holds an adapter, not a model; `gossip-jax export --merge` writes a whole model"
        )
    config = hub.read_json(path)
    try:
        return parse(config)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def parse(config: Mapping[str, Any]) -> Architecture:
    """Converts the content of config.json, with the defaults of transformers."""
    config = {name: value for name, value in config.items() if value is not None}
    _check_supported(config)
    is_qwen = config["model_type"] == "qwen2"
    hidden_size, heads = _count(config, "hidden_size"), _count(config, "num_attention_heads")
    key_value_heads = _count(config, "num_key_value_heads", heads)
    if heads % key_value_heads:
        raise ValueError(
            f"num_attention_heads {heads} is not a multiple of num_key_value_heads {key_value_heads}"
        )
    head_dim = _count(config, "head_dim", hidden_size // heads)
    if head_dim % 2:
        raise ValueError(f"head_dim must be even; got {head_dim}")
    max_positions = _count(config, "max_position_embeddings", 32_768 if is_qwen else 2048)
    vocab_size = _count(config, "vocab_size")
    attention_bias = not is_qwen and _flag(config, "attention_bias")
    return Architecture(
        vocab_size=vocab_size,
        hidden_size=hidden_size,
        intermediate_size=_count(config, "intermediate_size"),
        num_hidden_layers=_count(config, "num_hidden_layers"),
        num_attention_heads=heads,
        num_key_value_heads=key_value_heads,
        head_dim=head_dim,
        max_position_embeddings=max_positions,
        rms_norm_eps=_positive(config, "rms_norm_eps", 1e-6),
        tie_word_embeddings=_flag(config, "tie_word_embeddings"),
        qkv_bias=is_qwen or attention_bias,
        output_bias=attention_bias,
        mlp_bias=not is_qwen and _flag(config, "mlp_bias"),
        rope=_rope(config, max_positions),
        eos_token_ids=_eos_token_ids(config, vocab_size),
    )


def _check_supported(config: Mapping[str, Any]) -> None:
    model_type = config.get("model_type")
    if not isinstance(model_type, str) or model_type not in _CLASSES:
        raise _unsupported("model_type", model_type, "llama (also SmolLM2) and qwen2")
    if config.get("architectures") not in (None, [], [_CLASSES[model_type]]):
        raise _unsupported("architectures", config["architectures"], _CLASSES[model_type])
    for name, value in _FIXED.items():
        if config.get(name, value) != value:
            raise _unsupported(name, config[name], json.dumps(value))
    # Qwen2 configs carry a window that has no effect without use_sliding_window.
    if model_type != "qwen2" and "sliding_window" in config:
        raise _unsupported("sliding_window", config["sliding_window"], "null")
    layer_types = config.get("layer_types", [])
    for kind in layer_types if isinstance(layer_types, list) else [layer_types]:
        if kind != "full_attention":
            raise _unsupported("layer_types", kind, "full_attention")
    if "AutoModelForCausalLM" in str(config.get("auto_map")):
        raise _unsupported("auto_map", config["auto_map"], "models without custom code")


def _rope(config: Mapping[str, Any], max_positions: int) -> rope.Rope:
    # transformers 5 writes rope_parameters; earlier versions write rope_scaling and rope_theta.
    section = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
    given = config.get(section, {})
    if not isinstance(given, dict):
        raise ValueError(f"{section} must be an object; got {json.dumps(given)}")
    given = {name: value for name, value in given.items() if value is not None}
    kind = given.pop("rope_type", given.pop("type", "default"))
    if kind not in rope.TYPES:
        raise _unsupported(f"{section}.rope_type", kind, ", ".join(rope.TYPES))
    for name, neutral in (("partial_rotary_factor", 1.0), ("truncate", True)):
        if given.get(name) == neutral:
            del given[name]
    for name in sorted(given.keys() - {field.name for field in dataclasses.fields(rope.Rope)}):
        raise _unsupported(f"{section}.{name}", given[name], "null")
    if kind != "default" and "factor" not in given:
        raise ValueError(f"{section} of type {kind} has no factor")
    original = "original_max_position_embeddings"
    given.setdefault("rope_theta", config.get("rope_theta", 10_000.0))
    given[original] = config.get(original, given.get(original, max_positions))
    numbers: dict[str, Any] = {name: _positive(given, name) for name in given}
    return rope.Rope(rope_type=kind, **numbers)


def _eos_token_ids(config: Mapping[str, Any], vocab_size: int) -> tuple[int, ...]:
    given = config.get("eos_token_id", [])
    ids = given if isinstance(given, list) else [given]
    return tuple(one for one in ids if isinstance(one, int) and 0 <= one < vocab_size)


def _unsupported(name: str, value: Any, supported: str) -> ValueError:
    shown = json.dumps(value)
    shown = shown if len(shown) <= 80 else shown[:77] + "..."
    return ValueError(
        f"{name} {shown} is not supported (supported: {supported}); to train such a model, define "
        f"it yourself and use `gossip-jax train --task FILE.py:NAME`"
    )


def _count(config: Mapping[str, Any], name: str, default: int | None = None) -> int:
    value = config.get(name, default)
    if type(value) is not int or not 0 < value < 2**31:
        raise ValueError(f"{name} must be a positive integer; got {json.dumps(value)}")
    return value


def _positive(config: Mapping[str, Any], name: str, default: float | None = None) -> float:
    value: Any = config.get(name, default)
    if type(value) not in (int, float) or not 0 < value < math.inf:
        raise ValueError(f"{name} must be a positive number; got {json.dumps(value)}")
    return value


def _flag(config: Mapping[str, Any], name: str) -> bool:
    value = config.get(name, False)
    if not isinstance(value, bool):
        raise ValueError(f"{name} must be true or false; got {json.dumps(value)}")
    return value
