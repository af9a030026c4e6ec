"""Low-rank adaptation (LoRA): a weight W becomes W + (alpha / rank) · B A, and only A and B train.

References:
  Hu et al., LoRA: Low-Rank Adaptation of Large Language Models, arXiv:2106.09685.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
from flax import traverse_util
from jax import Array

from gossip_jax.runner.tasks.pretrained import llama
from gossip_jax.runner.tasks.pretrained.architecture import Architecture
from gossip_jax.runner.tasks.pretrained.settings import LORA_TARGETS


@dataclasses.dataclass(frozen=True)
class Lora:
    """The adapters of a model.

    Attributes:
      rank: the inner dimension of B A.
      alpha: the adapters' output is scaled by alpha / rank.
      targets: the linear layers that get an adapter, in every transformer layer.
    """

    rank: int
    alpha: float
    targets: tuple[str, ...] = LORA_TARGETS

    def __post_init__(self) -> None:
        if not 0 < self.alpha < math.inf:
            raise ValueError(f"--lora-alpha must be positive; got {self.alpha}")
        if not self.targets or not set(self.targets) <= set(LORA_TARGETS):
            raise ValueError(
                f"--lora-targets must be one or more of {','.join(LORA_TARGETS)}; got "
                f"{','.join(self.targets)!r}"
            )

    @property
    def scale(self) -> float:
        """The factor of B A."""
        return self.alpha / self.rank

    def init(self, architecture: Architecture, key: Array) -> Any:
        """The "lora" collection of `llama.Llama`, float32, initialised as PEFT does.

        A is uniform within ±1 / √fan_in and B is zero, so training starts at the pretrained model.
        """
        adapters = {}
        shapes: Any = traverse_util.flatten_dict(llama.weight_shapes(architecture))
        for path, weight in shapes.items():
            *module, name = path
            if name == "weight" and module[-1] in self.targets:
                layers, fan_out, fan_in = weight.shape
                own_key = jax.random.fold_in(key, LORA_TARGETS.index(module[-1]))
                unit = jax.random.uniform(own_key, (layers, self.rank, fan_in), jnp.float32, -1, 1)
                adapters[*module, "lora_A"] = unit / math.sqrt(fan_in)
                adapters[*module, "lora_B"] = jnp.zeros((layers, fan_out, self.rank), jnp.float32)
        return traverse_util.unflatten_dict(adapters)
