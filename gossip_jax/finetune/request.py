"""`Request`: the flags of `gossip-jax finetune`, but for those that connect processes."""

import dataclasses
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import tyro

from gossip_jax.finetune import settings
from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.runner.config import DEFAULTS, Config
from gossip_jax.runner.config.groups import (
    AsynchronousConfig,
    CommunicationConfig,
    FaultConfig,
    OptimizerConfig,
    OutputConfig,
    ProtocolOptions,
    TrainingConfig,
)
from gossip_jax.runner.util.cli import IntOrAuto

_SEQUENCES_PER_WORKER = 4


@dataclasses.dataclass(frozen=True)
class _Text:
    """The training data."""

    text_file: Path | None = None
    """Text, chats or instructions: a file (plain, JSON, JSON Lines, CSV, TSV, Parquet or Arrow, maybe
    compressed), a folder, or a Hugging Face dataset as OWNER/NAME. Each machine may have its own."""

    text_encoding: str | None = None
    """The encoding of the text, such as cp1250 or shift_jis. Default: detected."""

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
    machines have their own, each text gets at least so many."""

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
        model, own = settings.from_task_args(stored.data.task_args)
        empty = {name: getattr(cls(), name) for name in _RUN_GROUPS}
        groups = {name: type(one)(**stored.select(_settings_of(one))) for name, one in empty.items()}
        return cls(model, finetuning=own, **groups)

    def changed(self, group: str, **values: object) -> Self:
        """Returns it with other values in one of its groups."""
        return dataclasses.replace(self, **{group: dataclasses.replace(getattr(self, group), **values)})

    def run_settings(self) -> dict[str, Any]:
        """Returns those of its values that are settings of `Config`."""
        groups = (_settings_of(getattr(self, group)) for group in _RUN_GROUPS)
        return {name: value for group in groups for name, value in group.items()}

    def config(self, steps: int | None) -> Config:
        """Returns the settings of a run of so many steps, without its task."""
        steps = settings.DEFAULT_STEPS if steps is None else steps
        defaults = {
            "batch_size": _SEQUENCES_PER_WORKER * self.training.workers,
            "eval_every": min(steps, max(steps // 10, 10), 500),
        }
        given = self.run_settings() | {"steps": steps}
        given |= {name: value for name, value in defaults.items() if given[name] is None}
        # A setting that is named would replace the default with which a stored run has begun.
        return Config(**{name: value for name, value in given.items() if value != DEFAULTS[name]})


_RUN_GROUPS = (
    "text",
    "training",
    "optimization",
    "communication",
    "protocol",
    "asynchronous",
    "faults",
    "output",
)
"""The groups of `Request` whose fields are settings of `Config`, but for `_OWN_FLAGS`."""

_OWN_FLAGS = ("dry_run", "epochs")  # a run's own epochs are its intervals between evaluations


def _settings_of(group: object) -> dict[str, Any]:
    return {name: value for name, value in vars(group).items() if name not in _OWN_FLAGS}
