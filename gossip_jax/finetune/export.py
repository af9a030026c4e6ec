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
"""The types that weights can be written in. "auto" is that of the pretrained model."""

SHARD_BYTES = 2 * 10**9
"""The limit of a weight file, which only a single larger tensor exceeds."""

_LEAST_KEPT = 0.9  # of the trained change; a type that rounds more of it away gets a warning
_SAME_WEIGHTS = 0.03  # a relative distance: NF4 moves weights by 0.09, and double quantisation by 0.01


def write_adapter(
    base: Pretrained, lora: Lora, adapters: Any, folder: Path, dtype: str = "float32"
) -> None:
    """Writes a PEFT adapter that refers to its base model, and the tokenizer."""
    stored = _stored_type(base, dtype)
    tensors = {
        tensor_name(name): _narrowed(name, value, stored) for name, value in _named(adapters).items()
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
    params: Any,
    folder: Path,
    dtype: str = "float32",
    quantise: bool = False,
    into: weights.Checkpoint | None = None,
) -> None:
    """Writes a whole model, holding one shard in memory at a time.

    With `lora`, the `params` are adapters, and are added to `into.load(quantise)`; by default the
    base's. Without it, they are all weights.
    """
    named = _named(params)
    stored = _stored_type(base, dtype)
    pretrained = into or base.checkpoint
    kept, trained = list[float](), list[float]()  # inner products with each projection's change

    def tensor(name: str) -> np.ndarray:
        exact = named[name] if lora is None else pretrained.read(name, quantise)
        exact = exact.astype(np.float32, copy=False)
        module = name.removesuffix(".weight")
        if lora and f"{module}.lora_A" in named:
            exact += lora.scale * named[f"{module}.lora_B"] @ named[f"{module}.lora_A"]
        result = _narrowed(name, exact, stored)
        if stored != np.float32 and name.endswith("_proj.weight"):
            change = exact - (before := pretrained.read(name, quantise).astype(np.float32))
            kept.append(float(np.vdot(result.astype(np.float32) - before, change)))
            trained.append(float(np.vdot(change, change)))
        return result

    shapes = _shapes(named if lora is None else base.checkpoint.tensors)
    shards = huggingface_hub.split_state_dict_into_shards_factory(
        shapes,
        get_storage_size=lambda shape: stored.itemsize * math.prod(shape),
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=SHARD_BYTES,
    )
    for file, names in shards.filename_to_tensors.items():
        _save(folder / file, {name: tensor(name) for name in names})
    if shards.is_sharded:
        index = {"metadata": shards.metadata, "weight_map": shards.tensor_to_filename}
        _write_json(folder / weights.INDEX, index)
    if sum(kept) < _LEAST_KEPT * sum(trained):
        progress.warning(
            f"rounding to {stored.name} kept only {sum(kept) / sum(trained):.0%} of what training "
            f"changed; {flag('dtype', 'float32')} keeps all"
        )
    config = hub.read_json(base.folder / hub.CONFIG)
    config.pop("quantization_config", None)
    # transformers 5 reads "dtype"; earlier versions read "torch_dtype".
    config |= {"dtype": stored.name, "torch_dtype": stored.name}
    if weights.HEAD in shapes:
        config["tie_word_embeddings"] = False
    _write_json(folder / hub.CONFIG, config)
    _copy(base, (*hub.TOKENIZER_FILES, hub.GENERATION_CONFIG, *hub.LICENCE_FILES), folder)


def original_of(base: Pretrained, model: str) -> weights.Checkpoint:
    """Returns the unquantised weights that `--merge-into` names, or raises ValueError."""
    original = base if model == "original" else Pretrained(model)
    if original.is_quantised:
        raise ValueError(
            f"--merge-into {model}: {original.name} is stored in 4 bits. Give the name or the folder "
            f"of the model that it was quantised from"
        )
    ours = base.checkpoint
    theirs = original.checkpoint
    if _shapes(ours.tensors) != _shapes(theirs.tensors):
        raise ValueError(
            f"--merge-into {model}: its weights have other shapes than those of {base.name}"
        )
    trained_on = ours.read(name := "model.layers.0.mlp.down_proj.weight").astype(np.float32)
    distance = min(np.linalg.norm(theirs.read(name, bits) - trained_on) for bits in (False, True))
    if distance > _SAME_WEIGHTS * np.linalg.norm(trained_on):
        progress.warning(
            f"{base.name} does not seem to be quantised from {model}: their weights differ"
        )
    return theirs


def write_as_trained(base: Pretrained, encoder: Encoder, own_template: str, folder: Path) -> None:
    """Makes an export tokenise, render and stop as in training, and name no folder of this machine."""
    for name, entries in encoder.tokenizer.changes.items():
        if entries:
            _write_json(folder / name, hub.read_json(folder / name) | entries)
    if own_template:
        shutil.rmtree(folder / template.NAMED_FOLDER, ignore_errors=True)
        (folder / template.FILE).write_text(own_template, encoding="utf-8")
    if (folder / template.FILE).exists():  # some readers prefer these older places
        (folder / "chat_template.json").unlink(missing_ok=True)
        path = folder / "tokenizer_config.json"
        if "chat_template" in (config := hub.read_json(path, is_optional=True)):
            _write_json(path, config | {"chat_template": encoder.template.sources["default"]})
    _copy(base, (hub.GENERATION_CONFIG,), folder)
    sampling = hub.read_json(path := folder / hub.GENERATION_CONFIG, is_optional=True)
    stored = sampling.get("eos_token_id")
    stored = [stored] if isinstance(stored, int) else stored or base.architecture.eos_token_ids
    ends = list(dict.fromkeys([*stored, *encoder.tokenizer.end, *generation.end_tokens(encoder)]))
    if ends:
        _write_json(path, sampling | {"eos_token_id": ends})
    for name in (hub.CONFIG, hub.GENERATION_CONFIG, "tokenizer_config.json"):
        found = hub.read_json(path := folder / name, is_optional=True)
        kept = _without_paths(found)
        if kept != found:
            _write_json(path, kept)


def _without_paths(config: Mapping[str, Any]) -> dict[str, Any]:
    """Drops the entries in which transformers notes from where it has loaded a model."""
    return {
        key: _without_paths(value) if isinstance(value, dict) else value
        for key, value in config.items()
        if not (key.endswith(("name_or_path", "_file", "cache_dir")) and isinstance(value, str))
    }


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
    if np.abs(tensor).max() > float(jnp.finfo(dtype).max):
        raise ValueError(
            f"{name} has values beyond the range of {dtype.name}; use {flag('dtype', 'float32')}"
        )
    return tensor.astype(dtype, copy=False)


def _named(tree: Any) -> dict[str, np.ndarray]:
    return weights.unstack(jax.tree.map(lambda leaf: np.asarray(leaf, np.float32), tree))


def _copy(base: Pretrained, patterns: tuple[str, ...], folder: Path) -> None:
    base.download(*patterns)
    for pattern in patterns:
        for file in filter(Path.is_file, base.folder.glob(pattern)):
            copy = folder / file.relative_to(base.folder)
            copy.parent.mkdir(exist_ok=True)
            shutil.copyfile(file, copy)


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
