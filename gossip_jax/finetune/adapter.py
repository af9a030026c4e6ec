"""Reads a LoRA adapter in PEFT's format, and refuses variants that would be computed wrongly."""

import json
import math
from typing import Any

import numpy as np
from flax import traverse_util
from jaxtyping import PyTree

from gossip_jax.finetune import hub, weights
from gossip_jax.finetune.settings import LORA_TARGETS
from gossip_jax.runner.util import files
from gossip_jax.runner.util.spelling import flag

WEIGHTS = "adapter_model.safetensors"

# Fields that change what an adapter computes. Other variants show in tensors that LoRA does not have.
_VARIANTS = (
    "alora_invocation_tokens",
    "alpha_pattern",
    "arrow_config",
    "kasa_config",
    "layer_replication",
    "modules_to_save",
    "rank_pattern",
    "use_bdlora",
    "use_dora",
    "use_qalora",
)
# The others, such as PiSSA, also change the pretrained weights.
_INITIALISATIONS = (True, False, "gaussian", "eva", "orthogonal")


def tensor_name(name: str) -> str:
    """PEFT's name for a tensor that `weights.unstack` calls `name`."""
    return f"base_model.model.{name}.weight"


class Adapter:
    """Opens an adapter by Hub name or folder.

    Attributes:
      rank: the inner dimension of B A.
      alpha: such that B A is scaled by alpha / rank, also for rank-stabilised LoRA.
      targets: the linear layers that it adapts.

    Raises:
      ValueError: the adapter is not found, damaged or unsupported.
    """

    def __init__(self, name: str):
        folder = hub.fetch(name, None, [hub.ADAPTER_CONFIG, WEIGHTS])
        path, self._file = folder / hub.ADAPTER_CONFIG, folder / WEIGHTS
        for needed in (path, self._file):
            if not needed.is_file():
                raise ValueError(f"{flag('adapter', name)} has no {needed.name}")
        config = hub.read_json(path)
        unsupported = [field for field in _VARIANTS if config.get(field)]
        if config.get("init_lora_weights", True) not in _INITIALISATIONS:
            unsupported = ["init_lora_weights"]
        if config.get("peft_type") != "LORA":
            unsupported = ["peft_type"]
        for field in unsupported:
            raise ValueError(
                f"{path}: {field} {json.dumps(config.get(field))} is not supported; merge the adapter "
                f"into its model with PEFT, and fine-tune that"
            )
        rank, alpha = config.get("r", 8), config.get("lora_alpha", 8)
        if (
            type(rank) is not int
            or type(alpha) not in (int, float)
            or not (rank > 0 < alpha < math.inf)
        ):
            raise ValueError(f"{path}: r and lora_alpha must be positive; got {rank!r} and {alpha!r}")
        self.rank: int = rank
        self.alpha: float = alpha * math.sqrt(rank) if config.get("use_rslora") else float(alpha)
        self._tensors = weights.header(self._file)
        # From the tensors, since target_modules may be a regular expression.
        parts = {part for tensor in self._tensors for part in tensor.split(".")}
        self.targets = tuple(target for target in LORA_TARGETS if target in parts)
        if not self.targets:
            raise ValueError(f"{self._file} adapts none of {', '.join(LORA_TARGETS)}")

    @property
    def checksum(self) -> str:
        """Identifies its weights."""
        return f"sha256:{files.checksum(self._file)}"

    def load(self, shapes: PyTree) -> PyTree:
        """The "lora" collection that has these shapes, float32; raises ValueError if they differ."""
        problem = f"{self._file} does not fit the model"
        flat: Any = traverse_util.flatten_dict(shapes)
        loaded, unused = {}, set(self._tensors)
        for path, leaf in flat.items():
            names = [tensor_name(name) for name in weights.names_of(path, leaf.shape)]
            for name in names:
                weights.require(self._tensors, name, leaf.shape[1:], problem)
            layers = [weights.read(self._file, name) for name in names]
            loaded[path] = np.stack([layer.astype(np.float32) for layer in layers])
            unused -= {*names}
        if unused:
            raise ValueError(f"{problem}: {min(unused)} is not part of LoRA on its linear layers")
        return traverse_util.unflatten_dict(loaded)
