"""Writes a fine-tuned model in the formats that transformers and PEFT load."""

import json
import math
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from gossip_jax.runner.tasks.pretrained import hub, weights
from gossip_jax.runner.tasks.pretrained.lora import Lora
from gossip_jax.runner.tasks.pretrained.model import Pretrained


def write_adapter(base: Pretrained, lora: Lora, adapters: Any, folder: Path) -> None:
    """Writes a PEFT adapter that refers to its base model, and the tokenizer."""
    tensors = {f"base_model.model.{name}.weight": value for name, value in _named(adapters).items()}
    weights.save(folder / "adapter_model.safetensors", tensors)
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.name,
        "revision": None if base.is_local else base.revision,
        "r": lora.rank,
        "lora_alpha": int(lora.alpha) if float(lora.alpha).is_integer() else lora.alpha,
        "lora_dropout": 0.0,
        "target_modules": list(lora.targets),
        "bias": "none",
        "inference_mode": True,
    }
    _write_json(folder / "adapter_config.json", config)
    _copy(base, hub.TOKENIZER_FILES, folder)


def write_merged(base: Pretrained, lora: Lora, adapters: Any, folder: Path) -> None:
    """Writes a whole model with the adapters added to its weights."""
    named = _named(adapters)

    def merged(name: str) -> np.ndarray:
        weight = base.checkpoint.read(name).astype(np.float32)
        module = name.removesuffix(".weight")
        if f"{module}.lora_A" in named:
            weight += lora.scale * named[f"{module}.lora_B"] @ named[f"{module}.lora_A"]
        return weight

    shapes = {name: tensor.shape for name, tensor in base.checkpoint.tensors.items()}
    _write_model(base, shapes, merged, folder)


def write_full(base: Pretrained, params: Any, folder: Path) -> None:
    """Writes a whole model after full fine-tuning."""
    named = _named(params)
    _write_model(base, {name: value.shape for name, value in named.items()}, named.__getitem__, folder)


def _write_model(
    base: Pretrained,
    shapes: Mapping[str, tuple[int, ...]],
    tensor: Callable[[str], np.ndarray],
    folder: Path,
) -> None:
    # In float32, because a short run changes many weights by less than bfloat16 can represent.
    weights.save_sharded(folder, {name: 4 * math.prod(shape) for name, shape in shapes.items()}, tensor)
    config = hub.read_json(base.folder / hub.CONFIG)
    # transformers 5 reads "dtype"; earlier versions read "torch_dtype".
    _write_json(folder / hub.CONFIG, config | {"dtype": "float32", "torch_dtype": "float32"})
    _copy(base, (*hub.TOKENIZER_FILES, hub.GENERATION_CONFIG), folder)


def _named(tree: Any) -> dict[str, np.ndarray]:
    return weights.unstack(jax.tree.map(lambda leaf: np.asarray(leaf, np.float32), tree))


def _copy(base: Pretrained, names: tuple[str, ...], folder: Path) -> None:
    base.download(*names)
    for name in names:
        if (base.folder / name).exists():
            shutil.copyfile(base.folder / name, folder / name)


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
