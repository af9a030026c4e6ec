"""The flags of `gossip-jax finetune`, except those for processes, and its task's `--task-args`."""

import dataclasses
import datetime
from collections.abc import Sequence
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any, Literal, Self, get_args

import tyro
from tyro.conf import DisallowNone, Suppress

from gossip_jax.runner.config import DEFAULTS, Config
from gossip_jax.runner.config.sections import (
    AsynchronousConfig,
    CommunicationConfig,
    FaultConfig,
    OptimizerConfig,
    OutputConfig,
    ProtocolOptions,
    TrainingConfig,
)
from gossip_jax.runner.tasks import registry
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util import keywords
from gossip_jax.runner.util.cli import IntOrAuto
from gossip_jax.runner.util.flag_names import flag

TASK = registry.FINETUNE
TRAITS = registry.traits_of(TASK)

DEFAULT_STEPS = 1000
"""The default length of a run, unless it would make more than a few passes over the data."""

DEFAULT_WARMUP = 10
LORA_TARGETS = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")

KEPT = ("reader", "uninspected_weights")
"""The settings that have no flag: only a stored run sets them, and it retains them when it resumes."""

DROP_ALL = "all"
"""The value of `--drop` that lets any part of the records be left out."""

ComputeType = Literal["auto", "bfloat16", "float32"]
LossOn = Literal["answers", "all"]

# For each setting: the least integer that it takes, or None if it takes no integer; and the words that
# it takes.
_ALLOWED = {
    "lora_rank": (0, ()),
    "context": (1, ("auto",)),
    "eval_sequences": (1, ("auto", "all")),
    "sample_tokens": (0, ()),
    "dtype": (None, get_args(ComputeType)),
    "loss_on": (None, get_args(LossOn)),
}
_SEQUENCES_PER_WORKER = 4

# These flags are not settings of `Config`. Here `epochs` counts passes over the data, whereas an epoch
# of `Config` is the interval between two evaluations.
_FINETUNE_ONLY_FLAGS = ("dry_run", "epochs")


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
    """The linear layers that get an adapter, separated by commas, or all-linear."""

    adapter: str = ""
    """A PEFT LoRA adapter to start from: a folder or a Hugging Face name. It sets rank, alpha and
    targets."""

    adapter_checksum: Suppress[str] = ""
    """Identifies the weights of the adapter that a stored run started from."""

    context: int | Literal["auto"] = "auto"
    """Tokens in a sequence. auto fits the longest chat or instruction, and is at most 1,024 for plain
    text. With a number, longer records are left out; they are never cut."""

    split: str = ""
    """The split of a dataset to train on, such as train_sft. Default: train."""

    drop: str = ""
    """What may be left out of the records, separated by commas: fields with prose, and what the chat
    template omits, such as system, reasoning or tools; or all. Default: such data is refused."""

    loss_on: LossOn = "answers"
    """The tokens of chats and instructions that count in the loss. In plain text all do."""

    chat_template: str = ""
    """A Jinja file that replaces the model's chat template. The run and its exports keep a copy."""

    chat_date: str = ""
    """The date for a chat template that asks for it, as YYYY-MM-DD. Default: the day the run starts."""

    chat_template_text: Suppress[str] = ""
    """The content of `chat_template`, which a run stores in its place."""

    reader: Suppress[int] = Reader.WHOLE.value
    """The `Reader` with which the run began, so that it resumes on the same tokens."""

    worker_texts: Suppress[str] = ""
    """The text of each worker, if machines have different ones; see `stream_sizes.encode`."""

    dtype: ComputeType = "auto"
    """The compute type of training; auto is bfloat16, but float32 on CPUs and on GPUs older than
    Ampere. Trained weights and evaluation are always float32."""

    remat: DisallowNone[bool | None] = None
    """Rematerialisation (gradient checkpointing): recompute each layer in the backward pass instead of
    storing its activations. Default: only if memory requires it."""

    eval_file: str = ""
    """Held-out data for validation and test. Default: the validation and test files of --text-file, or
    else at most a tenth of it."""

    eval_sequences: int | Literal["auto", "all"] = "auto"
    """The largest number of sequences in the validation set, and in the test set. auto scores all of
    your held-out data, or else holds out 16 for each."""

    prompt: str = ""
    """The text that the final sample continues, or after chats answers. Default: held-out data."""

    sample_tokens: int = 48
    """Length of the final sample; 0 for none."""

    base_bits: DisallowNone[Literal[4] | None] = None
    """Hold the frozen projections in 4 bits (NF4, as in QLoRA), in 28% of their memory in bfloat16.
    Default: as the model stores them."""

    uninspected_weights: Suppress[bool] = False
    """Reproduces the behaviour of older runs: Muon takes a weight's inputs for its outputs, and
    `base_bits` has no effect if the config has a quantization_config, even beside weights that are not
    quantised."""

    def check(self) -> None:
        """Raises ValueError if a setting is out of range."""
        for name, (least, words) in _ALLOWED.items():
            value = getattr(self, name)
            is_valid_number = least is not None and type(value) is int and value >= least
            if value not in words and not is_valid_number:
                wanted = f"one of {', '.join(words)}" if least is None else f"{least} or more"
                raise ValueError(f"{flag(name)} must be {wanted}; got {value}")
        if self.base_bits not in (None, 4):
            raise ValueError(f"{flag('base_bits')} must be 4; got {self.base_bits}")
        try:
            datetime.date.fromisoformat(self.chat_date or "2000-01-01")
        except ValueError:
            raise ValueError(f"{flag('chat_date')} must be YYYY-MM-DD; got {self.chat_date}") from None


def to_task_args(model: str, config: FinetuneConfig, begun: Sequence[str] = ()) -> tuple[str, ...]:
    """Returns the `--task-args` of a run. They include the defaults, which a release may change.

    `begun` holds the arguments of a run that has begun. If those name other settings, as after an
    upgrade, the result has their form, and differs from them only where a value has changed.
    """
    values = {"model": model, **vars(config)}
    if begun and keywords.by_name(begun).keys() != values.keys():
        _, begun_config = from_task_args(begun)
        begun_values = {"model": None, **vars(begun_config)}  # so the model always counts as changed
        changed = {name: value for name, value in values.items() if value != begun_values[name]}
        values = keywords.by_name(begun) | changed
    return tuple(f"{name}={value}" for name, value in values.items())


def from_task_args(arguments: Sequence[str]) -> tuple[str, FinetuneConfig]:
    """Returns the model's name and the settings that a run's `--task-args` hold."""
    texts = keywords.by_name(arguments)
    if "reader" in texts:  # a stored run; up to 0.9.0 it had no `drop`, and could leave out anything
        texts.setdefault("drop", DROP_ALL)
    # Arguments that were written by hand name no reader, so their runs need one that never changes.
    texts.setdefault("reader", str(Reader.PIECEWISE.value))
    values: dict[str, Any] = {}
    for setting in dataclasses.fields(FinetuneConfig):
        if setting.name in texts:
            text = texts[setting.name]
            is_text = setting.type in (str, Suppress[str])
            values[setting.name] = text if is_text else keywords.parse_value(text)
    return texts.get("model", ""), FinetuneConfig(**values)


@dataclasses.dataclass(frozen=True)
class _Text:
    """The training data."""

    text_file: Path | None = None
    """Text, chats or instructions: a file (plain, JSON, JSON Lines, CSV, TSV, Parquet or Arrow, maybe
    compressed), a folder, or a Hugging Face dataset as OWNER/NAME. Each machine may have its own."""

    text_encoding: str | None = None
    """The encoding of the text, such as cp1250 or shift_jis. Default: UTF-8, or what a byte order mark
    says."""

    text_field: str | None = None
    """The field of each record that holds the text or the chat; several fields of text, as in
    title,body; or a question and its answer, as in user=problem,assistant=solution. Default:
    detected."""

    dry_run: bool = False
    """Show what is read, with an example, and stop."""


@dataclasses.dataclass(frozen=True)
class _Training(TrainingConfig):
    """The workers, the length of the run, and evaluation."""

    workers: IntOrAuto = 2
    """Number of workers, W, or auto: one for each device, and at least two."""

    steps: int | None = None
    """Number of training steps. Default: about three passes over the data, and at most 1000."""

    epochs: float | None = None  # pyright: ignore[reportIncompatibleVariableOverride]
    """Instead of --steps: the number of passes that the workers together make over the data. If
    machines have their own, each text gets at least this many."""

    eval_every: int | None = None
    """Steps between evaluations. Other flags call this interval an epoch. Default: a tenth of
    --steps, between 10 and 500."""

    batch_size: int | None = None  # pyright: ignore[reportIncompatibleVariableOverride]
    """Sequences in a step, over all workers. Default: 4 for each worker."""

    aggregate_statistics: tyro.conf.Suppress[Any] = TrainingConfig.aggregate_statistics


@dataclasses.dataclass(frozen=True)
class _Optimizer(OptimizerConfig):
    """Each worker's local optimizer and its learning rate."""

    optimizer: str | None = None
    """Any optax optimizer that takes a learning rate. Default: adamw."""

    learning_rate: float | None = None
    """Peak learning rate. Default: 2e-4 with LoRA, else 2e-5."""

    schedule: Literal["constant", "cosine"] | None = None
    """Learning-rate schedule. cosine decays to a tenth, and rules out adding steps later. Default:
    constant."""

    warmup: int | None = None
    """Number of warm-up steps. Default: 10, but at most a tenth of a run of the default length."""

    decay_for: Annotated[int | str | None, tyro.conf.arg(metavar="STEPS|PERCENT")] = None
    """With --schedule cosine: keep the peak rate until this many steps are left, such as 200 or 20%
    (warmup-stable-decay). Default: the decay begins after the warm-up."""

    final_rate: float | None = None
    """With --schedule cosine: the fraction of the peak rate to which it decays. Default: 0.1."""

    clip: float | None = None
    """Clip gradients to this global norm; 0 disables clipping. Default: 1."""


@dataclasses.dataclass(frozen=True)
class Request:
    """What to fine-tune, on which data, and how."""

    model: Annotated[tyro.conf.Positional[str], tyro.conf.arg(metavar="MODEL")] = ""
    """A Hugging Face name, such as HuggingFaceTB/SmolLM2-135M-Instruct, or a local folder."""

    text: _Text = field(default_factory=_Text)
    finetuning: FinetuneConfig = field(default_factory=FinetuneConfig)
    training: _Training = field(default_factory=_Training)
    optimization: _Optimizer = field(default_factory=_Optimizer)
    communication: CommunicationConfig = field(default_factory=CommunicationConfig)
    protocol: ProtocolOptions = field(default_factory=ProtocolOptions)
    asynchronous: AsynchronousConfig = field(default_factory=AsynchronousConfig)
    faults: FaultConfig = field(default_factory=FaultConfig)
    output: OutputConfig = field(default_factory=OutputConfig)

    @classmethod
    def of_run(cls, stored: Config) -> Self:
        """Returns the request that gives the settings of a stored fine-tuning run."""
        model, finetuning = from_task_args(stored.data.task_args)
        defaults = cls()
        sections: dict[str, Any] = {}
        for name in _RUN_SECTIONS:
            section = getattr(defaults, name)
            values = stored.select(_settings_of(section))
            sections[name] = type(section)(**values)
        return cls(model, finetuning=finetuning, **sections)

    def changed(self, section: str, **values: object) -> Self:
        """Returns a copy with other values in one section."""
        replaced = dataclasses.replace(getattr(self, section), **values)
        return dataclasses.replace(self, **{section: replaced})

    def run_settings(self) -> dict[str, Any]:
        """Returns those of its values that are settings of `Config`."""
        values: dict[str, Any] = {}
        for name in _RUN_SECTIONS:
            values.update(_settings_of(getattr(self, name)))
        return values

    def config(self, steps: int | None) -> Config:
        """Returns the settings of a run of `steps` steps, without its task."""
        if steps is None:
            steps = DEFAULT_STEPS
        values = self.run_settings()
        values["steps"] = steps
        if values["batch_size"] is None:
            values["batch_size"] = _SEQUENCES_PER_WORKER * self.training.workers
        if values["eval_every"] is None:
            values["eval_every"] = min(steps, max(steps // 10, 10), 500)
        # Defaults are left out, since giving a setting would replace the value that a stored run has.
        return Config(**{name: value for name, value in values.items() if value != DEFAULTS[name]})


_RUN_SECTIONS = [name for name in vars(Request()) if name not in ("model", "finetuning")]
"""The sections of `Request` whose fields are settings of `Config`, except `_FINETUNE_ONLY_FLAGS`."""


def _settings_of(section: object) -> dict[str, Any]:
    return {name: value for name, value in vars(section).items() if name not in _FINETUNE_ONLY_FLAGS}
