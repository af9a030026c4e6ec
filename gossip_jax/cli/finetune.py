"""`gossip-jax finetune`: fine-tunes a pretrained language model on text or chats."""

import contextlib
import dataclasses
import sys
from collections.abc import Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from gossip_jax.cli import _auto_workers, _passes, train
from gossip_jax.cluster import discovery
from gossip_jax.cluster.options import ProcessOptions
from gossip_jax.finetune import readers, settings
from gossip_jax.finetune.settings import FinetuneConfig
from gossip_jax.runner.config import DEFAULTS, Config
from gossip_jax.runner.config.groups import (
    AsynchronousConfig,
    CommunicationConfig,
    FaultConfig,
    OptimizerConfig,
    OutputConfig,
    TrainingConfig,
)
from gossip_jax.runner.config.protocol_options import ProtocolOptions
from gossip_jax.runner.run import resume
from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.records import hub as datasets
from gossip_jax.runner.util import cache, extras, memory
from gossip_jax.runner.util.cli import IntOrAuto, announce, make_console, reported
from gossip_jax.runner.util.spelling import flag

if TYPE_CHECKING:
    from gossip_jax.finetune.task import Finetuning

_LARGEST_KEPT = 2**27  # bytes of a freed block: for a large model, memory matters more than speed
_PROGRAM = "gossip-jax finetune"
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
class Options:
    """Fine-tune a language model (Llama, Mistral, Qwen, SmolLM, Gemma 3) on several workers."""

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
"""The groups of `Options` whose fields are settings of `Config`, but for `_OWN_FLAGS`."""

_OWN_FLAGS = ("dry_run", "epochs")  # a run's own epochs are its intervals between evaluations


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Its exit codes are those of `gossip-jax train`."""
    make_console()  # messages may hold any path
    memory.reuse_freed_blocks(_LARGEST_KEPT)  # before the tokenizer starts its threads
    options = _parse(arguments, Options())
    with reported(ValueError, OSError):
        for module in ("huggingface_hub", "jinja2", "tokenizers"):
            extras.require(module, "finetune", _PROGRAM)
        if options.output.resume is None:
            config, processes = _new_run(options)
            config = config.as_typed(sys.argv[1:] if arguments is None else arguments)
        else:
            config, processes = _resumed_run(options.output.resume, arguments), options.processes
    if not options.text.dry_run:
        is_scheduled = options.processes.process_id is None
        train.run(config, processes, is_scheduled=is_scheduled, largest_kept=_LARGEST_KEPT)


def _parse(arguments: Sequence[str] | None, defaults: Options) -> Options:
    markers = (tyro.conf.OmitArgPrefixes,)
    given = tyro.cli(Options, prog=_PROGRAM, args=arguments, default=defaults, config=markers)
    training, processes = _auto_workers.resolved(
        given.training, given.processes, given.asynchronous, given.output, not given.text.dry_run
    )
    return dataclasses.replace(given, training=training, processes=processes)


def _new_run(options: Options) -> tuple[Config, ProcessOptions]:
    """Checks the settings, shows the data, downloads the model, and compares the processes' texts."""
    begun = _stored_settings(options.output)
    options = _as_begun(options, begun)
    if not options.model or options.text.text_file is None:
        raise ValueError(f"give a model and a text: {_PROGRAM} MODEL --text-file FILE")
    for name, path in (
        ("text_file", options.text.text_file),
        ("eval_file", options.finetuning.eval_file),
    ):
        if path and not (Path(path).exists() or datasets.is_name(Path(path))):
            raise ValueError(f"{flag(name)} {path} does not exist")
    if None not in (options.training.steps, options.training.epochs):
        raise ValueError("give --steps or --epochs, not both")
    options = _with_commits(options)
    finetuning, own = _read(options)
    _fetch_weights(finetuning, options.text.dry_run, is_new=begun is None)  # before others wait for it
    config, processes = _configured(options, options.training.steps), options.processes
    texts = [own.text] * config.training.workers
    if processes.is_distributed and options.text.dry_run:
        announce("a dry run finds the context, steps and passes as if all machines had this data")
    elif processes.is_distributed and not config.asynchrony.asynchronous:  # which `train.run` refuses
        processes = discovery.resolve(processes.checked())
        counts = train.workers_per_process(config, processes)
        while (agreed := _passes.agree(own, processes, counts)).context != own.context:
            announce(f"reading the data again, since the machines agree on --context {agreed.context}")
            finetuning, other = _read(_with_context(options, agreed.context), must_fit=True)
            own = other._replace(context_is=own.context_is)
        texts = agreed.texts
        if begun is None and agreed.begun is not None and agreed.begun.get("task") == settings.TASK:
            # The coordinator's settings lack the arguments that suit only one machine.
            local = [f"{name}={getattr(options.finetuning, name)}" for name in settings.ARGUMENTS.local]
            begun = {**agreed.begun, "task_args": [*agreed.begun["task_args"], *local]}
            is_auto, options = options.finetuning.context == "auto", _as_begun(options, begun)
            announce("reading the data again, with the settings of the run that has begun")
            finetuning, own = _read(options, must_fit=is_auto)
            texts = texts if len({*texts}) > 1 else [own.text] * len(texts)
    steps, epochs, batch_size = options.training.steps, options.training.epochs, config["batch_size"]
    if epochs is not None:
        steps = readers.steps_for(epochs, texts, batch_size)
    elif steps is None:
        steps = readers.default_steps(texts, batch_size, settings.DEFAULT_STEPS)
        options = _with_warmup(options, min(settings.DEFAULT_WARMUP, steps // 10))
    config = _configured(options, steps)
    _passes.show(config, own.text, texts, epochs)
    if options.text.dry_run:
        return config, processes
    settled = dataclasses.replace(
        _as_stored(finetuning.config),
        revision=finetuning.base.revision,
        chat_date=finetuning.encoder.template.date if finetuning.has_chats else "",
        worker_texts=readers.encode(texts),
    )
    arguments = settings.to_task_args(
        finetuning.base.name, settled, begun["task_args"] if begun else ()
    )
    return config.replace(task=settings.TASK, task_args=arguments), processes


def _read(options: Options, must_fit: bool = False) -> tuple["Finetuning", _passes.Reading]:
    """Checks the settings, and reads and shows the data. With `must_fit`, no record may be too long."""
    from gossip_jax.finetune import (
        lora,  # these need the extra
        task,  # these need the extra
    )
    from gossip_jax.finetune.model import Pretrained

    own, config = lora.pinned(options.finetuning), _configured(options, options.training.steps)
    finetuning = task.Finetuning(Pretrained(options.model, own.revision or None), own)
    config.replace(task="finetune", task_object=finetuning.task()).checked()
    reading = _show_data(finetuning, config, options, must_fit)
    return finetuning, reading if options.finetuning.context == "auto" else reading._replace(
        context_is="fixed"
    )


def _fetch_weights(finetuning: "Finetuning", is_dry_run: bool, is_new: bool) -> None:
    """Downloads the weights. Raises ValueError if a new run cannot learn the model's template."""
    from gossip_jax.finetune import hub

    base = finetuning.base
    if not is_dry_run:
        base.download(*hub.WEIGHT_FILES)
    tokens = list[str]()
    with contextlib.suppress(*[ValueError] * is_dry_run):  # which needs no weights
        tokens = finetuning.unlearnable()
    for token in tokens:
        problem = (
            f"answers end with {token!r}, which this model has not been trained on, and LoRA cannot "
            f"learn: the result would not stop. Use the model's instruction-tuned version, "
            f"--lora-rank 0, or a --chat-template that ends answers with its eos_token"
        )
        if is_new and not finetuning.config.chat_template_text:
            raise ValueError(problem)
        announce(f"warning: {problem}")
    if base.architecture.is_quantised and not (is_dry_run or base.is_quantised):
        announce(
            f"warning: the weights of {base.name} are not quantised, so the quantization_config in its "
            f"{hub.CONFIG} is ignored. Remove it before you load an adapter for this model in PEFT"
        )


def _stored_settings(output: OutputConfig) -> Mapping[str, Any] | None:
    """Returns those of the fine-tuning run that `--if-exists resume` finds, if there is one."""
    path = resume.stored_run(output)
    if path is None or (stored := resume.stored_config(path)).data.task != settings.TASK:
        return None
    return stored.select(("task_args", "text_file", "steps", "eval_every", "warmup"))


def _as_begun(options: Options, begun: Mapping[str, Any] | None) -> Options:
    """Takes what the flags leave open from the settings of a run that has begun."""
    if begun is None:
        return options
    _, before = settings.from_task_args(begun["task_args"])
    text, own, training = options.text, options.finetuning, options.training
    if datasets.is_pinned_as(begun.get("text_file"), text.text_file):
        text = dataclasses.replace(text, text_file=begun["text_file"])
    unset = [name for name in ("revision", "chat_date") if not getattr(own, name)]
    unset += [name for name in ("context", "eval_sequences") if getattr(own, name) == "auto"]
    unset += ["eval_file"] * datasets.is_pinned_as(before.eval_file, own.eval_file)
    kept = {name: getattr(before, name) for name in (*unset, *settings.OF_EARLIER_RUNS)}
    if training.steps is None and training.epochs is None:
        training = dataclasses.replace(training, steps=begun["steps"])
    if training.eval_every is None:
        training = dataclasses.replace(training, eval_every=begun["eval_every"])
    options = _with_warmup(options, begun["warmup"])
    own = dataclasses.replace(own, **kept)
    return dataclasses.replace(options, text=text, finetuning=own, training=training)


def _with_context(options: Options, context: int) -> Options:
    return dataclasses.replace(
        options, finetuning=dataclasses.replace(options.finetuning, context=context)
    )


def _with_warmup(options: Options, default: int) -> Options:
    if options.optimization.warmup is not None:
        return options
    return dataclasses.replace(
        options, optimization=dataclasses.replace(options.optimization, warmup=default)
    )


def _with_commits(options: Options) -> Options:
    """Pins the Hub's datasets, whose owners may change them before the run is resumed."""
    text, own = options.text, options.finetuning
    text = dataclasses.replace(text, text_file=text.text_file and datasets.pinned(text.text_file))
    own = dataclasses.replace(
        own, eval_file=own.eval_file and str(datasets.pinned(Path(own.eval_file)))
    )
    return dataclasses.replace(options, text=text, finetuning=own)


def _configured(options: Options, steps: int | None) -> Config:
    steps = settings.DEFAULT_STEPS if steps is None else steps
    defaults = {
        "batch_size": _SEQUENCES_PER_WORKER * options.training.workers,
        "eval_every": min(steps, max(steps // 10, 10), 500),
    }
    given = _run_settings(options) | {"steps": steps}
    given |= {name: value for name, value in defaults.items() if given[name] is None}
    # A setting that is named would replace the default with which a stored run has begun.
    return Config(**{name: value for name, value in given.items() if value != DEFAULTS[name]})


def _show_data(
    finetuning: "Finetuning", config: Config, options: Options, must_fit: bool = False
) -> _passes.Reading:
    """Reads the data and prints what it holds."""
    from gossip_jax.finetune import splits, summary

    data, epochs, batch_size = config.data, options.training.epochs, config.training.batch_size
    if epochs is not None and not 0 < epochs <= 1e6:
        raise ValueError(f"--epochs must be above 0 and at most 1e6; got {epochs}")
    if config.output.cache:
        cache.use()
    path = data.text_file and paths.locate(data.text_file, data.task_dir)
    texts = finetuning.read(path, data.text_encoding, data.text_field)
    context = finetuning.encoder.context
    if must_fit:
        splits.require_fit(texts, context, "the context of the run")
    dataset = finetuning.split(texts)
    announce(summary.describe(texts, dataset, finetuning.encoder))
    dataset.train.require_batch(batch_size // config.training.workers)
    text = readers.Text.of(dataset.about["sha256"], dataset.train.num_sequences)
    return _passes.Reading(text, context, "least" if texts.train.tokens.is_packed else "most")


def _resumed_run(path: Path, arguments: Sequence[str] | None) -> Config:
    from gossip_jax.finetune import hub

    stored = resume.stored_config(path)
    if stored.data.task != settings.TASK:
        raise ValueError(f"{path} is not a fine-tuning run; resume it with gossip-jax train --resume")
    model, own = settings.from_task_args(stored.data.task_args)
    # Parsed again, so that flags that were not given keep their stored values.
    groups = {name: getattr(Options(), name) for name in _RUN_GROUPS}
    groups = {name: type(group)(**stored.select(_settings_of(group))) for name, group in groups.items()}
    options = _parse(arguments, Options(model, finetuning=own, **groups))
    given = {**vars(_as_stored(options.finetuning))}
    # The flags that started the run mean what they meant then.
    given |= {
        name: getattr(own, name) for name in ("context", "eval_sequences") if given[name] == "auto"
    }
    if datasets.is_pinned_as(own.eval_file, given["eval_file"]):
        given["eval_file"] = own.eval_file
    arguments = _with_moved_paths(stored.data.task_args, given | {"model": hub.absolute(options.model)})
    model, own = settings.from_task_args(arguments)
    if model != hub.absolute(options.model):
        raise ValueError(f"the run in {path} fine-tunes {model}, not {options.model}")
    for name, value in given.items():
        if name == "chat_template_text" and value != own.chat_template_text:
            raise ValueError(f"the run in {path} has another chat template: leave out --chat-template")
        if value != (before := getattr(own, name)):
            raise ValueError(
                f"{flag(name)} is {value}, but {'not set' if before is None else before} in the run in "
                f"{path}, and --resume cannot change it: leave it out"
            )
    config = stored.replace(**_run_settings(options), task_args=arguments)
    if datasets.is_pinned_as(stored.data.text_file, config.data.text_file):
        config = config.replace(text_file=stored.data.text_file)
    if options.training.epochs is not None and config["steps"] != stored["steps"]:
        raise ValueError("give --steps or --epochs, not both")
    if options.text.dry_run or options.training.epochs is not None:
        from gossip_jax.finetune import task
        from gossip_jax.finetune.model import Pretrained

        finetuning = task.Finetuning(Pretrained(model, own.revision or None), own)
        text, epochs = _show_data(finetuning, config, options).text, options.training.epochs
        workers, batch_size = stored.training.workers, stored.training.batch_size
        texts = readers.decode(own.worker_texts) or _passes.recorded_texts(text, path, workers)
        # Up to 0.5.0, --epochs took all texts for one. The value that started a run keeps its length.
        at_start = texts if own.worker_texts else [text] * workers
        if epochs is not None and readers.steps_for(epochs, at_start, batch_size) != stored["steps"]:
            config = config.replace(steps=readers.steps_for(epochs, texts, batch_size))
        _passes.show(stored.replace(steps=config["steps"]), text, texts, epochs)
    return config if options.text.dry_run else resume.checked(stored, config)


def _with_moved_paths(arguments: Sequence[str], given: dict[str, Any]) -> tuple[str, ...]:
    """Returns a stored run's task arguments with the `given` paths and remat in place of its own."""
    stored = settings.by_name(arguments) | {"remat": given["remat"]}
    for name in settings.PATHS:
        if Path(stored.get(name, "")).is_absolute() and Path(given[name]).is_absolute():
            stored[name] = given[name]
    return tuple(f"{name}={text}" for name, text in stored.items())


def _run_settings(options: Options) -> dict[str, Any]:
    groups = (_settings_of(getattr(options, group)) for group in _RUN_GROUPS)
    return {name: value for group in groups for name, value in group.items()}


def _settings_of(group: object) -> dict[str, Any]:
    return {name: value for name, value in vars(group).items() if name not in _OWN_FLAGS}


def _as_stored(own: FinetuneConfig) -> FinetuneConfig:
    """Lets the run be resumed and exported from any directory."""
    from gossip_jax.finetune import hub, task

    if own.eval_file and not datasets.is_name(Path(own.eval_file)):
        own = dataclasses.replace(own, eval_file=str(Path(own.eval_file).absolute()))
    adapter = own.adapter and hub.absolute(own.adapter)
    return dataclasses.replace(task.with_template_text(own), adapter=adapter)
