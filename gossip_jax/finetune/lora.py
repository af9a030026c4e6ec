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
from jaxtyping import PyTree

from gossip_jax.finetune import hub, llama
from gossip_jax.finetune.adapter import Adapter
from gossip_jax.finetune.architecture import Architecture
from gossip_jax.finetune.settings import LORA_TARGETS, FinetuneConfig
from gossip_jax.runner.util.spelling import flag


@dataclasses.dataclass(frozen=True)
class Lora:
    """The adapters of a model.

    Attributes:
      rank: the inner dimension of B A.
      alpha: the adapters' output is scaled by alpha / rank.
      targets: the linear layers that get an adapter, in every transformer layer.
      start: the adapters that training starts from, if not new ones.
    """

    rank: int
    alpha: float
    targets: tuple[str, ...] = LORA_TARGETS
    start: PyTree = dataclasses.field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        if not 0 < self.alpha < math.inf:
            raise ValueError(f"{flag('lora_alpha')} must be positive; got {self.alpha}")
        if not self.targets or not set(self.targets) <= set(LORA_TARGETS):
            raise ValueError(
                f"{flag('lora_targets')} must be all-linear, or one or more of "
                f"{','.join(LORA_TARGETS)}; got {','.join(self.targets)!r}"
            )

    @property
    def scale(self) -> float:
        """The factor of B A."""
        return self.alpha / self.rank

    def init(self, architecture: Architecture, key: Array) -> Any:
        """The "lora" collection of `llama.Llama`, float32: `start`, or initialised as PEFT does.

        Then A is uniform within ±1 / √fan_in and B is zero, so training starts at the pretrained model.
        """
        if self.start is not None:
            return jax.tree.map(jnp.asarray, self.start)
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


def configured(config: FinetuneConfig, architecture: Architecture) -> Lora | None:
    """The adapters that the settings ask for; None for full fine-tuning. Raises ValueError."""
    adapter = Adapter(config.adapter) if config.adapter else None
    if adapter is not None:
        config = _with_settings_of(adapter, config)
    if not config.lora_rank:
        return None
    if config.lora_rank > architecture.hidden_size:
        raise ValueError(
            f"{flag('lora_rank', config.lora_rank)} exceeds the model's hidden_size, "
            f"{architecture.hidden_size}; {flag('lora_rank', 0)} trains all weights"
        )
    alpha = 2.0 * config.lora_rank if config.lora_alpha is None else config.lora_alpha
    lora = Lora(config.lora_rank, alpha, _targets(config))
    if adapter is None:
        return lora
    shapes = jax.eval_shape(lambda: lora.init(architecture, jax.random.key(0)))
    return dataclasses.replace(lora, start=adapter.load(shapes))


def pinned(config: FinetuneConfig) -> FinetuneConfig:
    """The settings for a run to store: with the path, rank, alpha and targets of its `adapter`."""
    return _with_settings_of(Adapter(config.adapter), config) if config.adapter else config


def _with_settings_of(adapter: Adapter, config: FinetuneConfig) -> FinetuneConfig:
    """Raises ValueError if a setting is neither the default nor the adapter's."""
    default, targets = FinetuneConfig(), ",".join(adapter.targets)
    for setting, own, is_compatible in (
        (flag("lora_rank"), adapter.rank, config.lora_rank in (default.lora_rank, adapter.rank)),
        (flag("lora_alpha"), adapter.alpha, config.lora_alpha in (None, adapter.alpha)),
        (flag("lora_targets"), targets, {*_targets(config)} in ({*LORA_TARGETS}, {*adapter.targets})),
    ):
        if not is_compatible:
            raise ValueError(
                f"{flag('adapter', config.adapter)} has {setting} {own}: leave that flag out"
            )
    if config.adapter_checksum not in ("", checksum := adapter.checksum):
        raise ValueError(
            f"the weights of {flag('adapter', config.adapter)} are not those that the run started from"
        )
    return dataclasses.replace(
        config,
        adapter=hub.absolute(config.adapter),
        adapter_checksum=checksum,
        lora_rank=adapter.rank,
        lora_alpha=adapter.alpha,
        lora_targets=targets,
    )


def _targets(config: FinetuneConfig) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(config.lora_targets.replace(",", " ").split()))
    return LORA_TARGETS if names == ("all-linear",) else names
