"""Reads a model's config.json and refuses what `llama.Llama` would compute incorrectly."""

import dataclasses
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from gossip_jax.finetune.models import hub, nf4
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag

MAX_LAYERS = 4096

_CLASSES = {
    "llama": "LlamaForCausalLM",
    "mistral": "MistralForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
    "smollm3": "SmolLM3ForCausalLM",
    "gemma3_text": "Gemma3ForCausalLM",
}
_FULL = "full_attention"
_SLIDING = "sliding_attention"

# What transformers assumes for an absent field, where that depends on the family.
_QWEN = {"max_position_embeddings": 32_768, "sliding_window": 4096}
_DEFAULTS: dict[str, dict[str, Any]] = {
    "llama": {"max_position_embeddings": 2048},
    "mistral": {"max_position_embeddings": 131_072, "sliding_window": 4096, "num_key_value_heads": 8},
    "qwen2": _QWEN,
    "qwen3": _QWEN | {"head_dim": 128},
    "smollm3": {
        "max_position_embeddings": 32_768,
        "num_key_value_heads": 4,
        "rope_theta": 2e6,
        "tie_word_embeddings": True,
    },
    "gemma3_text": {
        "max_position_embeddings": 131_072,
        "sliding_window": 4096,
        "vocab_size": 262_208,
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "query_pre_attn_scalar": 256,
        "rope_theta": 1e6,
        "tie_word_embeddings": True,
    },
}
_NULLABLE = ("sliding_window", "num_key_value_heads")  # here null turns the feature off

# Fields that change the computation, with the only value that is implemented. Null or absent is also
# accepted. Fields that transformers does not know are ignored here, as they are there.
_FIXED: dict[str, Any] = {
    "attention_dropout": 0.0,
    "partial_rotary_factor": 1.0,
    "rope_interleaved": False,
    "use_bidirectional_attention": False,
    "attn_logit_softcapping": None,
    "final_logit_softcapping": None,
    "is_causal": True,
    "per_layer_config": None,
}

ROPE_TYPES = ("default", "linear", "dynamic", "llama3", "yarn")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rope:
    """RoPE settings, named as in `rope_parameters` of a Hugging Face config.

    References:
      Su et al., RoFormer, arXiv:2104.09864. Peng et al., YaRN, arXiv:2309.00071.
    """

    rope_type: str = "default"
    rope_theta: float = 10_000.0
    factor: float = 1.0
    original_max_position_embeddings: int = 2048
    low_freq_factor: float = 1.0  # llama3
    high_freq_factor: float = 4.0  # llama3
    beta_fast: float = 32.0  # yarn
    beta_slow: float = 1.0  # yarn
    attention_factor: float | None = None  # yarn

    def angles(self, positions: Array, head_dim: int) -> tuple[Array, Array]:
        """Returns cosines and sines for positions int [B, T], each float32 [B, T, 1, head_dim / 2]."""
        frequencies = jnp.asarray(self._frequencies(head_dim), jnp.float32)
        angles = positions.astype(jnp.float32)[:, :, None, None] * frequencies[None, None, None]
        amplitude = 1.0
        if self.rope_type == "yarn":
            amplitude = self.attention_factor or 1 + 0.1 * math.log(max(self.factor, 1))
        return amplitude * jnp.cos(angles), amplitude * jnp.sin(angles)

    def _frequencies(self, head_dim: int) -> np.ndarray:
        """Returns the angle per position of each pair of features, [head_dim / 2]."""
        pairs = np.arange(head_dim // 2)
        unscaled = self.rope_theta ** (-2.0 * pairs / head_dim)
        # The number of full turns that each pair makes over the context of pretraining.
        rotations = unscaled * self.original_max_position_embeddings / (2 * math.pi)
        # The share of each frequency that is divided by `factor`.
        if self.rope_type == "linear":
            scaled_share = 1.0
        elif self.rope_type == "llama3":
            scaled_share = 1 - _ramp(rotations, self.low_freq_factor, self.high_freq_factor)
        elif self.rope_type == "yarn":
            # The indices of the pairs that rotate `beta_fast` and `beta_slow` times.
            fast = head_dim / 2 * math.log(rotations[0] / self.beta_fast, self.rope_theta)
            slow = head_dim / 2 * math.log(rotations[0] / self.beta_slow, self.rope_theta)
            scaled_share = _ramp(pairs, max(math.floor(fast), 0), min(math.ceil(slow), head_dim - 1))
        else:
            # "default" does not scale. "dynamic" scales only beyond max_position_embeddings, which a
            # context cannot exceed.
            scaled_share = 0.0
        return unscaled * (1 - scaled_share + scaled_share / self.factor)


@dataclasses.dataclass(frozen=True)
class LayerType:
    """What differs between the layers of a model.

    Attributes:
      rope: the position embedding, if the layer has one.
      window: the number of tokens that a token attends to, itself included. None for all earlier ones.
    """

    rope: Rope | None
    window: int | None


@dataclasses.dataclass(frozen=True, kw_only=True)
class Architecture:
    """The shape of a Llama-family model. Fields are named as in config.json where it has them.

    Attributes:
      qk_norm: whether each head's queries and keys are normalised.
      is_gemma: Gemma scales the embedding, gates with GELU, stores a norm's weight minus one, and also
        normalises the outputs of attention and perceptron.
      is_quantised: whether the config says that bitsandbytes has saved the model in NF4.
    """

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
    qk_norm: bool
    is_gemma: bool
    attention_scale: float
    layer_types: tuple[LayerType, ...]
    eos_token_ids: tuple[int, ...]
    is_quantised: bool = False


def read(folder: Path) -> Architecture:
    """Reads config.json; raises ValueError, naming the field, if it is invalid or unsupported."""
    path = folder / hub.CONFIG
    if not path.exists() and (folder / hub.ADAPTER_CONFIG).exists():
        raise ValueError(
            f"{folder} holds an adapter, not a model; give its base model, and this folder as "
            f"{flag('adapter')}"
        )
    config = hub.read_json(path)
    with prefixed(path):
        return parse(config)


def parse(config: Mapping[str, Any]) -> Architecture:
    """Converts the content of config.json, with the defaults of transformers."""
    nulls = {name for name, value in config.items() if value is None}
    config = {name: value for name, value in config.items() if value is not None}
    _check_supported(config)
    family = config["model_type"]
    for name, default in _DEFAULTS[family].items():
        is_switched_off = name in nulls and name in _NULLABLE
        if not is_switched_off:
            config.setdefault(name, default)
    is_gemma = family == "gemma3_text"
    hidden_size = _count(config, "hidden_size")
    heads = _count(config, "num_attention_heads")
    key_value_heads = _count(config, "num_key_value_heads", heads)
    if heads % key_value_heads:
        raise ValueError(
            f"num_attention_heads {heads} is not a multiple of num_key_value_heads {key_value_heads}"
        )
    head_dim = _count(config, "head_dim", hidden_size // heads)
    if head_dim % 2:
        raise ValueError(f"head_dim must be even; got {head_dim}")
    max_positions = _count(config, "max_position_embeddings")
    vocab_size = _count(config, "vocab_size")
    attention_bias = family not in ("qwen2", "mistral") and _flag(config, "attention_bias")
    layer_types = _layer_types(config, max_positions)
    return Architecture(
        vocab_size=vocab_size,
        hidden_size=hidden_size,
        intermediate_size=_count(config, "intermediate_size"),
        num_hidden_layers=len(layer_types),
        num_attention_heads=heads,
        num_key_value_heads=key_value_heads,
        head_dim=head_dim,
        max_position_embeddings=max_positions,
        rms_norm_eps=_positive(config, "rms_norm_eps", 1e-6),
        tie_word_embeddings=_flag(config, "tie_word_embeddings"),
        qkv_bias=family == "qwen2" or attention_bias,
        output_bias=attention_bias,
        mlp_bias=family in ("llama", "smollm3") and _flag(config, "mlp_bias"),
        qk_norm=is_gemma or family == "qwen3",
        is_gemma=is_gemma,
        attention_scale=_attention_scale(config, head_dim),
        layer_types=layer_types,
        eos_token_ids=_eos_token_ids(config, vocab_size),
        is_quantised="quantization_config" in config,
    )


def _attention_scale(config: Mapping[str, Any], head_dim: int) -> float:
    if config["model_type"] == "gemma3_text":
        return 1 / math.sqrt(_positive(config, "query_pre_attn_scalar"))
    return 1 / math.sqrt(head_dim)


def _check_supported(config: Mapping[str, Any]) -> None:
    """Raises ValueError if the config asks for a family or a feature that is not implemented."""
    model_type = config.get("model_type")
    if not isinstance(model_type, str) or model_type not in _CLASSES:
        raise _unsupported("model_type", model_type, ", ".join(_CLASSES))
    if config.get("architectures") not in (None, [], [_CLASSES[model_type]]):
        raise _unsupported("architectures", config["architectures"], _CLASSES[model_type])
    fixed = dict(_FIXED)
    if model_type == "gemma3_text":
        fixed["hidden_activation"] = "gelu_pytorch_tanh"
    else:
        fixed["hidden_act"] = "silu"
    if model_type == "llama":
        fixed["sliding_window"] = None
        fixed["use_sliding_window"] = False
    for name, value in fixed.items():
        if config.get(name, value) != value:
            raise _unsupported(name, config[name], json.dumps(value))
    if "quantization_config" in config:
        nf4.require_nf4(config["quantization_config"])
    if "AutoModelForCausalLM" in str(config.get("auto_map")):
        raise _unsupported("auto_map", config["auto_map"], "models without custom code")


def _layer_types(config: Mapping[str, Any], max_positions: int) -> tuple[LayerType, ...]:
    """Returns each layer's position embedding and window, by the rules of the model's family."""
    family = config["model_type"]
    num_layers = _count(config, "num_hidden_layers")
    if num_layers > MAX_LAYERS:
        raise ValueError(f"num_hidden_layers must be at most {MAX_LAYERS}; got {num_layers}")
    layer_numbers = range(1, num_layers + 1)
    window = _count(config, "sliding_window") if "sliding_window" in config else None
    has_rope = [True] * num_layers
    slides = [window is not None] * num_layers
    if family == "gemma3_text":
        period = _count(config, "sliding_window_pattern", 6)
        slides = [number % period != 0 for number in layer_numbers]
    elif family == "smollm3":
        period = _count(config, "no_rope_layer_interval", 4)
        has_rope = [number % period != 0 for number in layer_numbers]
        has_rope = _per_layer(config, "no_rope_layers", (0, 1), has_rope)  # 1 means that it has RoPE
        uses_window = window is not None and _flag(config, "use_sliding_window")
        slides = [uses_window and not rotates for rotates in has_rope]
    elif family in ("qwen2", "qwen3"):
        if not _flag(config, "use_sliding_window"):
            window = None
        num_full = config.get("max_window_layers", 28) if window else num_layers
        if type(num_full) is not int:
            raise ValueError(f"max_window_layers must be an integer; got {json.dumps(num_full)}")
        slides = [number > num_full for number in layer_numbers]
    allowed = (_FULL, _SLIDING) if window else (_FULL,)
    default_kinds = [_SLIDING if is_sliding else _FULL for is_sliding in slides]
    kinds = _per_layer(config, "layer_types", allowed, default_kinds)
    ropes = {kind: _rope(_for_layers(config, kind), max_positions) for kind in allowed}
    layer_types = []
    for kind, rotates in zip(kinds, has_rope, strict=True):
        rope = ropes[kind] if rotates else None
        layer_types.append(LayerType(rope, window if kind == _SLIDING else None))
    return tuple(layer_types)


def _per_layer(
    config: Mapping[str, Any], name: str, allowed: tuple[object, ...], default: list[Any]
) -> list[Any]:
    """Returns a field with an entry for each layer, or `default` if it is absent or empty."""
    values = config.get(name) or default
    if not isinstance(values, list) or len(values) < len(default):
        raise ValueError(f"{name} must be a list with an entry for each of {len(default)} layers")
    for value in values:
        if value not in allowed:
            raise _unsupported(name, value, ", ".join(map(str, allowed)))
    return values[: len(default)]


def _for_layers(config: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Returns the config with the RoPE settings of the layers with full or with sliding attention.

    `kind` is `_FULL` or `_SLIDING`. The settings of the two differ only in Gemma.
    """
    rope_by_kind = config.get("rope_parameters", {})
    if config["model_type"] != "gemma3_text" or not isinstance(rope_by_kind, dict):
        return config
    unknown = rope_by_kind.keys() - {_FULL, _SLIDING}
    if unknown:
        name = min(unknown)
        raise _unsupported(
            f"rope_parameters.{name}", rope_by_kind[name], f"{_FULL} and {_SLIDING} only"
        )
    parameters = rope_by_kind.get(kind) or {}
    if kind == _SLIDING:  # the top-level rope_theta and rope_scaling apply only to full attention
        theta = _positive(config, "rope_local_base_freq", 10_000.0)
        return {"rope_parameters": parameters, "rope_theta": theta}
    layer_config: dict[str, Any] = {**config, "rope_parameters": parameters}
    if isinstance(parameters, dict) and isinstance(config.get("rope_scaling"), dict):
        layer_config["rope_scaling"] = parameters | config["rope_scaling"]
    return layer_config


def _rope(config: Mapping[str, Any], max_positions: int) -> Rope:
    """Reads the RoPE settings of a config. Raises ValueError if one is invalid or unsupported."""
    # transformers 5 writes rope_parameters; earlier versions write rope_scaling and rope_theta.
    section = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
    parameters = config.get(section, {})
    if not isinstance(parameters, dict):
        raise ValueError(f"{section} must be an object; got {json.dumps(parameters)}")
    parameters = {name: value for name, value in parameters.items() if value is not None}
    older_type = parameters.pop("type", "default")
    rope_type = parameters.pop("rope_type", older_type)
    if rope_type not in ROPE_TYPES:
        raise _unsupported(f"{section}.rope_type", rope_type, ", ".join(ROPE_TYPES))
    # These two fields are supported only at their neutral values. Other values are refused as unknown.
    for name, neutral in (("partial_rotary_factor", 1.0), ("truncate", True)):
        if parameters.get(name) == neutral:
            del parameters[name]
    unknown = parameters.keys() - {field.name for field in dataclasses.fields(Rope)}
    if unknown:
        name = min(unknown)
        raise _unsupported(f"{section}.{name}", parameters[name], "null")
    if rope_type != "default" and "factor" not in parameters:
        raise ValueError(f"{section} of type {rope_type} has no factor")
    original_key = "original_max_position_embeddings"
    parameters.setdefault("rope_theta", config.get("rope_theta", 10_000.0))
    parameters[original_key] = config.get(original_key, parameters.get(original_key, max_positions))
    numbers: dict[str, Any] = {name: _positive(parameters, name) for name in parameters}
    return Rope(rope_type=rope_type, **numbers)


def _eos_token_ids(config: Mapping[str, Any], vocab_size: int) -> tuple[int, ...]:
    value = config.get("eos_token_id", [])
    tokens = value if isinstance(value, list) else [value]
    return tuple(token for token in tokens if isinstance(token, int) and 0 <= token < vocab_size)


def _unsupported(name: str, value: Any, supported: str) -> ValueError:
    shown = json.dumps(value)
    if len(shown) > 80:
        shown = shown[:77] + "..."
    return ValueError(
        f"{name} {shown} is not supported (supported: {supported}); to train such a model, define "
        f"it yourself and use `gossip-jax train --task FILE.py:NAME`"
    )


def _count(config: Mapping[str, Any], name: str, default: int | None = None) -> int:
    """Returns a field that must be a positive int32, or raises ValueError."""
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


def _ramp(x: np.ndarray, low: float, high: float) -> np.ndarray:
    """Rises linearly from 0 at `low` to 1 at `high`."""
    width = 1e-3 if high == low else high - low
    return np.clip((x - low) / width, 0, 1)
