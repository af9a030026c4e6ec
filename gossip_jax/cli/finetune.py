"""`gossip-jax finetune`: fine-tunes a pretrained language model on a text."""

import dataclasses
from collections.abc import Sequence
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from gossip_jax.cli import train
from gossip_jax.runner import resume
from gossip_jax.runner.config import Config
from gossip_jax.runner.config.groups import (
    AsynchronousConfig,
    CommunicationConfig,
    FaultConfig,
    OptimizerConfig,
    OutputConfig,
    TrainingConfig,
)
from gossip_jax.runner.config.protocol_options import ProtocolOptions
from gossip_jax.runner.elastic.options import ProcessOptions
from gossip_jax.runner.tasks.pretrained import settings
from gossip_jax.runner.tasks.pretrained.settings import FinetuneConfig
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.cli import flag, make_console, reported

_PROGRAM = "gossip-jax finetune"
_SEQUENCES_PER_WORKER = 4


@dataclasses.dataclass(frozen=True)
class _Text:
    """The training text."""

    text_file: Path | None = None
    """A file or folder: plain text or JSON Lines, maybe compressed. Each machine may have its own."""

    text_encoding: str | None = None
    """The encoding of the text, such as cp1250 or shift_jis. Default: detected."""

    text_field: str | None = None
    """The field of each JSON record that holds the text, or several, as in prompt,completion. Default:
    text, content or body, or else the only string."""


@dataclasses.dataclass(frozen=True)
class _Training(TrainingConfig):
    """The workers, the length of the run, and evaluation."""

    workers: int = 2
    """Number of workers, W."""

    steps: int | None = settings.DEFAULT_STEPS
    """Number of training steps."""

    eval_every: int | None = None
    """Steps between evaluations. Checkpoints and recovery use the same interval, which other flags call
    an epoch. Default: a tenth of --steps, between 10 and 500."""

    batch_size: int | None = None  # pyright: ignore[reportIncompatibleVariableOverride]
    """Sequences in a step, over all workers. Default: 4 for each worker."""

    epochs: tyro.conf.Suppress[int] = TrainingConfig.epochs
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
    """Number of warm-up steps. Default: 10."""

    clip: float | None = None
    """Clip gradients to this global norm; 0 disables clipping. Default: 1."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Fine-tune a pretrained language model (Llama, SmolLM2, Qwen2) on several workers."""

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
    processes: ProcessOptions = field(default_factory=ProcessOptions)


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
"""The groups of `Options` whose fields are settings of `Config`."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Its exit codes are those of `gossip-jax train`."""
    make_console()  # messages may hold any path
    options = _parse(arguments, Options())
    with reported(ValueError, OSError):
        for module in ("huggingface_hub", "tokenizers"):
            extras.require(module, "finetune", _PROGRAM)
        if options.output.resume is None:
            config = _new_run(options)
        else:
            config = _resumed_run(options.output.resume, arguments)
    train.run(config, options.processes)


def _parse(arguments: Sequence[str] | None, defaults: Options) -> Options:
    markers = (tyro.conf.OmitArgPrefixes,)
    return tyro.cli(Options, prog=_PROGRAM, args=arguments, default=defaults, config=markers)


def _new_run(options: Options) -> Config:
    """Checks all that can be checked cheaply, then downloads the model and pins its revision."""
    from gossip_jax.runner.tasks.pretrained import hub, task  # these need the extra
    from gossip_jax.runner.tasks.pretrained.model import Pretrained

    if not options.model or options.text.text_file is None:
        raise ValueError(f"give a model and a text: {_PROGRAM} MODEL --text-file FILE")
    own = options.finetuning
    for name, path in (("text_file", options.text.text_file), ("eval_file", own.eval_file)):
        if path and not Path(path).exists():
            raise ValueError(f"{flag(name)} {path} does not exist")
    base = Pretrained(options.model, own.revision or None)
    training = options.training
    steps = settings.DEFAULT_STEPS if training.steps is None else training.steps
    defaults = {
        "steps": steps,
        "batch_size": _SEQUENCES_PER_WORKER * training.workers,
        "eval_every": min(steps, max(steps // 10, 10), 500),
    }
    given = _run_settings(options)
    config = Config(**given | {name: value for name, value in defaults.items() if given[name] is None})
    config.replace(task="finetune", task_object=task.Finetuning(base, own).task()).checked()
    base.download(*hub.TOKENIZER_FILES, *hub.WEIGHT_FILES)  # before other processes wait for this one
    own = dataclasses.replace(_with_absolute_paths(own), revision=base.revision)
    return config.replace(task=settings.TASK, task_args=settings.to_task_args(base.name, own))


def _resumed_run(path: Path, arguments: Sequence[str] | None) -> Config:
    stored = resume.stored_config(path)
    if stored.data.task != settings.TASK:
        raise ValueError(f"{path} is not a fine-tuning run; resume it with gossip-jax train --resume")
    model, own = settings.from_task_args(stored.data.task_args)
    # Parsed again, so that flags that were not given keep their stored values.
    groups = {name: getattr(Options(), name) for name in _RUN_GROUPS}
    groups = {name: type(group)(**stored.select(vars(group))) for name, group in groups.items()}
    options = _parse(arguments, Options(model, finetuning=own, **groups))
    if model not in (options.model, str(Path(options.model).expanduser().absolute())):
        raise ValueError(f"the run in {path} fine-tunes {model}, not {options.model}")
    for name, value in vars(_with_absolute_paths(options.finetuning)).items():
        if value != getattr(own, name):
            raise ValueError(
                f"{flag(name)} is {value}, but {getattr(own, name)} in the run in {path}, and "
                f"--resume cannot change it: leave it out"
            )
    return resume.checked(stored, stored.replace(**_run_settings(options)))


def _run_settings(options: Options) -> dict[str, Any]:
    return {
        name: value for group in _RUN_GROUPS for name, value in vars(getattr(options, group)).items()
    }


def _with_absolute_paths(own: FinetuneConfig) -> FinetuneConfig:
    """Lets the run be resumed and exported from any directory."""
    return dataclasses.replace(own, eval_file=own.eval_file and str(Path(own.eval_file).absolute()))
