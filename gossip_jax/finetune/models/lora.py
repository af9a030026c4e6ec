"""Low-rank adaptation (LoRA): a weight W becomes W + (alpha / rank) · B A, and only A and B train.

References:
  Hu et al., LoRA: Low-Rank Adaptation of Large Language Models, arXiv:2106.09685.
"""

import dataclasses
import json
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import traverse_util
from jax import Array
from jaxtyping import PyTree

from gossip_jax.finetune.models import hub, weights
from gossip_jax.finetune.models.architecture import Architecture
from gossip_jax.finetune.settings import LORA_TARGETS, FinetuneConfig
from gossip_jax.runner.util import files
from gossip_jax.runner.util.flag_names import flag

ADAPTER_WEIGHTS = "adapter_model.safetensors"

# The fields of an adapter's config that change what it computes. Other variants of LoRA are recognised
# by tensors that plain LoRA does not have.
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
# The initialisations that are supported. The others, such as PiSSA, also change the pretrained weights.
_INITIALISATIONS = (True, False, "gaussian", "eva", "orthogonal")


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

    def init(self, architecture: Architecture, key: Array) -> PyTree:
        """Returns the initial adapters, as the float32 "lora" collection of `llama.Llama`.

        They are `start`, if that is given. Otherwise, as in PEFT, A is uniform within ±1 / √fan_in and
        B is zero, so that training starts at the pretrained model.
        """
        if self.start is not None:
            return jax.tree.map(jnp.asarray, self.start)
        adapters = {}
        for (*module, name), weight in weights.flat_shapes(architecture).items():
            if name == "weight" and module[-1] in self.targets:
                layers, fan_out, fan_in = weight.shape  # the weights of all layers are stacked
                target_key = jax.random.fold_in(key, LORA_TARGETS.index(module[-1]))
                unit = jax.random.uniform(target_key, (layers, self.rank, fan_in), jnp.float32, -1, 1)
                adapters[*module, "lora_A"] = unit / math.sqrt(fan_in)
                adapters[*module, "lora_B"] = jnp.zeros((layers, fan_out, self.rank), jnp.float32)
        return traverse_util.unflatten_dict(adapters)


def configured(config: FinetuneConfig, architecture: Architecture) -> Lora | None:
    """The adapters that the settings ask for; None for full fine-tuning. Raises ValueError."""
    config = pinned(config)
    if not config.lora_rank:
        return None
    if config.lora_rank > architecture.hidden_size:
        raise ValueError(
            f"{flag('lora_rank', config.lora_rank)} exceeds the model's hidden_size, "
            f"{architecture.hidden_size}; {flag('lora_rank', 0)} trains all weights"
        )
    alpha = 2.0 * config.lora_rank if config.lora_alpha is None else config.lora_alpha
    lora = Lora(config.lora_rank, alpha, _targets(config))
    if not config.adapter:
        return lora
    shapes = jax.eval_shape(lambda: lora.init(architecture, jax.random.key(0)))
    return dataclasses.replace(lora, start=Adapter(config.adapter).load(shapes))


def pinned(config: FinetuneConfig) -> FinetuneConfig:
    """Fills in the settings from the saved adapter that `config.adapter` names, if it names one.

    The result has the adapter's absolute path, checksum, rank, alpha and targets. A run stores these,
    so that a resumed run can tell whether the adapter has changed.

    Raises:
      ValueError: a setting is neither the default nor the adapter's, or the adapter's weights do not
        have the stored checksum.
    """
    if not config.adapter:
        return config
    adapter = Adapter(config.adapter)
    default = FinetuneConfig()
    targets = ",".join(adapter.targets)
    # The targets may be the default, which is all linear layers, or those of the adapter.
    compatible_targets = (set(LORA_TARGETS), set(adapter.targets))
    checks = (
        ("lora_rank", adapter.rank, config.lora_rank in (default.lora_rank, adapter.rank)),
        ("lora_alpha", adapter.alpha, config.lora_alpha in (None, adapter.alpha)),
        ("lora_targets", targets, set(_targets(config)) in compatible_targets),
    )
    for name, adapter_value, is_compatible in checks:
        if not is_compatible:
            raise ValueError(
                f"{flag('adapter', config.adapter)} has {flag(name)} {adapter_value}: "
                "leave that flag out"
            )
    checksum = f"sha256:{files.checksum(adapter.file)}"
    if config.adapter_checksum not in ("", checksum):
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


class Adapter:
    """Opens a PEFT adapter by Hub name or folder. It refuses variants that would be computed wrongly.

    Attributes:
      rank: the inner dimension of B A.
      alpha: B A is scaled by alpha / rank. The alpha of rank-stabilised LoRA is converted to this form.
      targets: the linear layers that it adapts.
      file: its weights.

    Raises:
      ValueError: the adapter is not found, damaged or unsupported.
    """

    def __init__(self, name: str):
        folder = hub.fetch(name, None, [hub.ADAPTER_CONFIG, ADAPTER_WEIGHTS])
        config_file = folder / hub.ADAPTER_CONFIG
        self.file = folder / ADAPTER_WEIGHTS
        for needed in (config_file, self.file):
            if not needed.is_file():
                raise ValueError(f"{flag('adapter', name)} has no {needed.name}")
        config = hub.read_json(config_file)
        unsupported = _unsupported_field(config)
        if unsupported:
            raise ValueError(
                f"{config_file}: {unsupported} {json.dumps(config.get(unsupported))} is not supported; "
                f"merge the adapter into its model with PEFT, and fine-tune that"
            )
        # PEFT's default is 8 for both.
        rank = config.get("r", 8)
        alpha = config.get("lora_alpha", 8)
        are_numbers = type(rank) is int and type(alpha) in (int, float)
        if not (are_numbers and rank > 0 and 0 < alpha < math.inf):
            raise ValueError(
                f"{config_file}: r and lora_alpha must be positive; got {rank!r} and {alpha!r}"
            )
        self.rank: int = rank
        # Rank-stabilised LoRA scales by alpha / √rank, which equals (alpha · √rank) / rank.
        self.alpha: float = alpha * math.sqrt(rank) if config.get("use_rslora") else float(alpha)
        self._tensors = weights.header(self.file)
        # The targets come from the tensors' names, since target_modules may be a regular expression.
        name_parts = {part for tensor in self._tensors for part in tensor.split(".")}
        self.targets = tuple(target for target in LORA_TARGETS if target in name_parts)
        if not self.targets:
            raise ValueError(f"{self.file} adapts none of {', '.join(LORA_TARGETS)}")

    def load(self, shapes: PyTree) -> PyTree:
        """Reads the float32 "lora" collection. Raises ValueError if it does not have these shapes."""
        problem = f"{self.file} does not fit the model"
        flat: Any = traverse_util.flatten_dict(shapes)
        loaded = {}
        unused = set(self._tensors)
        for path, leaf in flat.items():
            # A leaf stacks all transformer layers, but the file has a tensor for each.
            names = [tensor_name(name) for name in weights.names_of(path, leaf.shape)]
            for name in names:
                weights.require(self._tensors, name, leaf.shape[1:], problem)
            loaded[path] = np.stack([weights.read(self.file, name) for name in names], dtype=np.float32)
            unused -= set(names)
        if unused:
            raise ValueError(f"{problem}: {min(unused)} is not part of LoRA on its linear layers")
        return traverse_util.unflatten_dict(loaded)


def _unsupported_field(config: dict[str, Any]) -> str | None:
    """Returns a field of an adapter's config that asks for more than plain LoRA, if there is one."""
    if config.get("peft_type") != "LORA":
        return "peft_type"
    if config.get("init_lora_weights", True) not in _INITIALISATIONS:
        return "init_lora_weights"
    for field in _VARIANTS:
        if config.get(field):
            return field
    return None


def _targets(config: FinetuneConfig) -> tuple[str, ...]:
    """Parses `lora_targets` into distinct names, in their order. "all-linear" stands for all."""
    names = tuple(dict.fromkeys(config.lora_targets.replace(",", " ").split()))
    return LORA_TARGETS if names == ("all-linear",) else names


def tensor_name(name: str) -> str:
    """PEFT's name for a tensor that `weights.unstack` calls `name`."""
    return f"base_model.model.{name}.weight"
