"""Writes a fine-tuned model in the formats that transformers and PEFT load."""

import json
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import huggingface_hub
import jax
import jax.numpy as jnp
import numpy as np
import safetensors.numpy
from jaxtyping import PyTree

from gossip_jax.finetune import generation
from gossip_jax.finetune.data import template
from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.models import hub, weights
from gossip_jax.finetune.models.lora import ADAPTER_WEIGHTS, Lora, tensor_name
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress

# The default is float32, because a short run changes many weights by less than bfloat16 can represent.
DTYPES = ("float32", "bfloat16", "float16", "auto")
"""The types that weights can be written in. "auto" is the type of the pretrained model."""

SHARD_BYTES = 2 * 10**9
"""The size limit of a weight file. A tensor that is larger by itself gets a larger file."""

_LEAST_RETAINED = 0.9  # the export warns if rounding keeps less than this share of the trained change
# Weights within this relative distance count as equal. NF4 moves them by 0.09, and double quantisation
# by 0.01.
_SAME_WEIGHTS = 0.03


def write_adapter(
    base: Pretrained, lora: Lora, adapters: PyTree, folder: Path, dtype: str = "float32"
) -> None:
    """Writes a PEFT adapter that refers to its base model, and the tokenizer."""
    stored_type = _stored_type(base, dtype)
    tensors = {
        tensor_name(name): _narrowed(name, value, stored_type)
        for name, value in _named(adapters).items()
    }
    _save(folder / ADAPTER_WEIGHTS, tensors)
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.folder.name if base.is_local else base.name,
        "revision": None if base.is_local else base.revision,
        "r": lora.rank,
        "lora_alpha": int(lora.alpha) if float(lora.alpha).is_integer() else lora.alpha,
        "lora_dropout": 0.0,
        "target_modules": list(lora.targets),
        "bias": "none",
        "inference_mode": True,
    }
    _write_json(folder / hub.ADAPTER_CONFIG, config)
    _copy(base, hub.TOKENIZER_FILES, folder)


def write_model(
    base: Pretrained,
    lora: Lora | None,
    params: PyTree,
    folder: Path,
    dtype: str = "float32",
    quantise: bool = False,
    into: weights.Checkpoint | None = None,
) -> None:
    """Writes a whole model, holding one shard in memory at a time.

    Args:
      base: the pretrained model.
      lora: the adapters' settings; None after full fine-tuning.
      params: the adapters, which are merged into the pretrained weights; without `lora`, all weights.
      folder: where the files are written.
      dtype: one of `DTYPES`.
      quantise: whether the pretrained projections are first rounded to 4 bits, as in training.
      into: the pretrained weights. Default: those of `base`.
    """
    params_by_name = _named(params)
    stored_type = _stored_type(base, dtype)
    pretrained = into or base.checkpoint
    # For each projection, the inner product of its exact change with the rounded one, and with itself.
    retained: list[float] = []
    trained: list[float] = []

    def tensor(name: str) -> np.ndarray:
        """Returns one trained tensor in the stored type, and records what its rounding has kept."""
        exact = params_by_name[name] if lora is None else pretrained.read(name, quantise)
        exact = exact.astype(np.float32, copy=False)
        module = name.removesuffix(".weight")
        if lora and f"{module}.lora_A" in params_by_name:
            exact += (
                lora.scale * params_by_name[f"{module}.lora_B"] @ params_by_name[f"{module}.lora_A"]
            )
        rounded = _narrowed(name, exact, stored_type)
        if stored_type != np.float32 and name.endswith("_proj.weight"):
            before = pretrained.read(name, quantise).astype(np.float32)
            change = exact - before
            retained.append(float(np.vdot(rounded.astype(np.float32) - before, change)))
            trained.append(float(np.vdot(change, change)))
        return rounded

    shapes = _shapes(params_by_name if lora is None else base.checkpoint.tensors)
    shards = huggingface_hub.split_state_dict_into_shards_factory(
        shapes,
        get_storage_size=lambda shape: stored_type.itemsize * math.prod(shape),
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=SHARD_BYTES,
    )
    for file, names in shards.filename_to_tensors.items():
        _save(folder / file, {name: tensor(name) for name in names})
    if shards.is_sharded:
        index = {"metadata": shards.metadata, "weight_map": shards.tensor_to_filename}
        _write_json(folder / weights.INDEX, index)
    if sum(retained) < _LEAST_RETAINED * sum(trained):
        progress.warning(
            f"rounding to {stored_type.name} kept only {sum(retained) / sum(trained):.0%} of what "
            f"training changed; {flag('dtype', 'float32')} keeps all"
        )
    config = hub.read_json(base.folder / hub.CONFIG)
    config.pop("quantization_config", None)
    # transformers 5 reads "dtype"; earlier versions read "torch_dtype".
    config["dtype"] = stored_type.name
    config["torch_dtype"] = stored_type.name
    if weights.HEAD in shapes:
        config["tie_word_embeddings"] = False
    _write_json(folder / hub.CONFIG, config)
    _copy(base, (*hub.TOKENIZER_FILES, hub.GENERATION_CONFIG, *hub.LICENCE_FILES), folder)


def original_of(base: Pretrained, model: str) -> weights.Checkpoint:
    """Returns the unquantised weights that `--merge-into` names, or raises ValueError.

    `model` is a name or a folder, or "original" for `base` itself. It warns if `base` does not seem to
    come from these weights.
    """
    original = base if model == "original" else Pretrained(model)
    if original.is_quantised:
        raise ValueError(
            f"--merge-into {model}: {original.name} is stored in 4 bits. Give the name or the folder "
            f"of the model that it was quantised from"
        )
    base_weights = base.checkpoint
    original_weights = original.checkpoint
    if _shapes(base_weights.tensors) != _shapes(original_weights.tensors):
        raise ValueError(
            f"--merge-into {model}: its weights have other shapes than those of {base.name}"
        )
    # One tensor shows whether the base holds the original's weights, as they are or in 4 bits.
    name = "model.layers.0.mlp.down_proj.weight"
    trained_on = base_weights.read(name).astype(np.float32)
    distance = min(
        np.linalg.norm(original_weights.read(name, quantise) - trained_on) for quantise in (False, True)
    )
    if distance > _SAME_WEIGHTS * np.linalg.norm(trained_on):
        progress.warning(
            f"{base.name} does not seem to be quantised from {model}: their weights differ"
        )
    return original_weights


def write_as_trained(base: Pretrained, encoder: Encoder, template_text: str, folder: Path) -> None:
    """Edits an export so that it tokenises, renders chats and stops as the model did in training.

    The paths of this machine are removed from its configuration files too.

    Args:
      base: the pretrained model.
      encoder: the run's tokenizer and chat template.
      template_text: the user's chat template; "" if the run used the model's.
      folder: the export.
    """
    for name, entries in encoder.tokenizer.changes.items():
        if entries:
            _write_json(folder / name, hub.read_json(folder / name) | entries)
    _write_template(encoder, template_text, folder)
    _write_end_tokens(base, encoder, folder)
    for name in (hub.CONFIG, hub.GENERATION_CONFIG, "tokenizer_config.json"):
        config = hub.read_json(folder / name, is_optional=True)
        cleaned = _without_paths(config)
        if cleaned != config:
            _write_json(folder / name, cleaned)


def _write_template(encoder: Encoder, template_text: str, folder: Path) -> None:
    """Writes the user's chat template, if any, and removes or replaces copies that could hide it."""
    if template_text:
        shutil.rmtree(folder / template.NAMED_FOLDER, ignore_errors=True)
        (folder / template.FILE).write_text(template_text, encoding="utf-8")
    if (folder / template.FILE).exists():  # the user's template, or the model's
        # Some libraries prefer the two older places of a template, so those must not differ from it.
        (folder / "chat_template.json").unlink(missing_ok=True)
        path = folder / "tokenizer_config.json"
        config = hub.read_json(path, is_optional=True)
        if "chat_template" in config:
            _write_json(path, config | {"chat_template": encoder.template.sources["default"]})


def _write_end_tokens(base: Pretrained, encoder: Encoder, folder: Path) -> None:
    """Writes the generation config, with every token that ends a text or an answer in training."""
    _copy(base, (hub.GENERATION_CONFIG,), folder)
    path = folder / hub.GENERATION_CONFIG
    config = hub.read_json(path, is_optional=True)
    configured_ends = config.get("eos_token_id")
    if isinstance(configured_ends, int):
        configured_ends = [configured_ends]
    elif not configured_ends:
        configured_ends = base.architecture.eos_token_ids
    ends = list(
        dict.fromkeys([*configured_ends, *encoder.tokenizer.end, *generation.end_tokens(encoder)])
    )
    if ends:
        _write_json(path, config | {"eos_token_id": ends})


def _without_paths(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a config without the entries in which transformers notes where it loaded a model from."""
    cleaned: dict[str, Any] = {}
    for key, value in config.items():
        if key.endswith(("name_or_path", "_file", "cache_dir")) and isinstance(value, str):
            continue
        cleaned[key] = _without_paths(value) if isinstance(value, dict) else value
    return cleaned


def _save(path: Path, tensors: Mapping[str, np.ndarray]) -> None:
    """Writes one safetensors file that transformers accepts; raises OSError."""
    contiguous = {name: np.ascontiguousarray(tensor) for name, tensor in tensors.items()}
    try:
        safetensors.numpy.save_file(contiguous, path, metadata={"format": "pt"})
    except safetensors.SafetensorError as error:
        raise OSError(f"{path} cannot be written: {error}") from error


def _shapes(tensors: Mapping[str, weights.Tensor | np.ndarray]) -> dict[str, tuple[int, ...]]:
    return {name: tensor.shape for name, tensor in tensors.items()}


def _stored_type(base: Pretrained, dtype: str) -> np.dtype:
    if dtype not in DTYPES:
        raise ValueError(f"{flag('dtype')} must be one of {', '.join(DTYPES)}; got {dtype}")
    return base.checkpoint.dtype if dtype == "auto" else jnp.dtype(dtype)


def _narrowed(name: str, tensor: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Converts a tensor to the stored type. Raises ValueError if it would overflow."""
    if np.abs(tensor).max() > float(jnp.finfo(dtype).max):
        raise ValueError(
            f"{name} has values beyond the range of {dtype.name}; use {flag('dtype', 'float32')}"
        )
    return tensor.astype(dtype, copy=False)


def _named(tree: PyTree) -> dict[str, np.ndarray]:
    """Returns the leaves of a flax collection as float32 arrays, by their Hugging Face names."""
    return weights.unstack(jax.tree.map(lambda leaf: np.asarray(leaf, np.float32), tree))


def _copy(base: Pretrained, patterns: tuple[str, ...], folder: Path) -> None:
    """Copies those of the base model's files that match the glob patterns."""
    base.download(*patterns)
    for pattern in patterns:
        for file in base.folder.glob(pattern):
            if file.is_file():
                copy = folder / file.relative_to(base.folder)
                copy.parent.mkdir(exist_ok=True)
                shutil.copyfile(file, copy)


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
