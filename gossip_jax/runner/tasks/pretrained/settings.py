"""The settings of the fine-tuning task: flags of `gossip-jax finetune`, and its `--task-args`."""

import dataclasses
from collections.abc import Sequence
from typing import Literal, get_args

from gossip_jax.runner.util import keywords

TASK = "gossip_jax.runner.tasks.pretrained.task:finetune"
"""The value of `--task` in a fine-tuning run. Stored runs depend on this name."""

DEFAULT_STEPS = 1000
LORA_TARGETS = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")

ComputeType = Literal["auto", "bfloat16", "float32"]


@dataclasses.dataclass(frozen=True)
class FinetuneConfig:
    """The adapters, the sequences, and how the model is computed."""

    revision: str = ""
    """A branch, tag or commit on Hugging Face. Default: main. A run stays with the commit that it
    started from."""

    lora_rank: int = 8
    """Rank of the LoRA adapters, which alone are trained, exchanged and saved. 0 trains all weights."""

    lora_alpha: float | None = None
    """The adapters' output is scaled by alpha / rank. Default: twice the rank."""

    lora_targets: str = ",".join(LORA_TARGETS)
    """The linear layers that get an adapter, separated by commas."""

    context: int = 256
    """Tokens in a sequence."""

    dtype: ComputeType = "auto"
    """The compute type of training; auto is float32 on CPU, else bfloat16. Trained weights and
    evaluation are always float32."""

    remat: bool = True
    """Rematerialisation (gradient checkpointing): recompute each layer in the backward pass instead of
    storing its activations."""

    eval_file: str = ""
    """Held-out text for validation and test. Default: the end of --text-file, at most a tenth of it."""

    eval_sequences: int = 16
    """The largest number of sequences in the validation set, and in the test set."""

    prompt: str = ""
    """The text that the final sample continues. Default: the start of the held-out text."""

    sample_tokens: int = 48
    """Length of the final sample; 0 for none."""

    def check(self) -> None:
        """Raises ValueError if a setting is out of range."""
        for name, least in (
            ("lora_rank", 0),
            ("context", 1),
            ("eval_sequences", 1),
            ("sample_tokens", 0),
        ):
            value = getattr(self, name)
            if type(value) is not int or value < least:
                raise ValueError(f"--{name.replace('_', '-')} must be {least} or more; got {value}")
        if self.dtype not in get_args(ComputeType):
            raise ValueError(
                f"--dtype must be one of {', '.join(get_args(ComputeType))}; got {self.dtype}"
            )


def to_task_args(model: str, config: FinetuneConfig) -> tuple[str, ...]:
    """Returns the `--task-args` of a run. They include the defaults, which a release may change."""
    return tuple(f"{name}={value}" for name, value in {"model": model, **vars(config)}.items())


def from_task_args(arguments: Sequence[str]) -> tuple[str, FinetuneConfig]:
    """Inverts `to_task_args`."""
    given = {name: text for name, _, text in (argument.partition("=") for argument in arguments)}
    values = {
        name: given[name] if isinstance(default, str) else keywords.parse_value(given[name])
        for name, default in vars(FinetuneConfig()).items()
        if name in given
    }
    return given.get("model", ""), dataclasses.replace(FinetuneConfig(), **values)
