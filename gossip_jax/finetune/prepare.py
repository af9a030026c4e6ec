"""Turns a `Request` into the settings of a new or resumed run. It reads and shows the data.

A run has *begun* if it is stored and now continues, or if other machines have started it without this
one. Its settings then fill in what the flags leave open. A *text* is one machine's training data, and
the *context* is the number of tokens that are predicted in a sequence. To *pin* a dataset or an adapter
is to record its commit or checksum.
"""

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gossip_jax.finetune import generation, settings
from gossip_jax.finetune.data import omissions, packing, splits, stream_sizes
from gossip_jax.finetune.data.examples import Encoder, Example, common_length
from gossip_jax.finetune.data.splits import Text, Texts
from gossip_jax.finetune.models import hub, lora
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.settings import FinetuneConfig, Request
from gossip_jax.finetune.task import Finetuning, with_template_text
from gossip_jax.runner.config import Config, Resolved, resolve
from gossip_jax.runner.config.origin import split_step
from gossip_jax.runner.config.sections import OutputConfig
from gossip_jax.runner.run import resume
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.data import Dataset, number_of
from gossip_jax.runner.tasks.records import hub as datasets
from gossip_jax.runner.util import cache, keywords
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import announce

_OPEN = "⟦"
_CLOSE = "⟧"
_MAX_NAMES = 3  # files or formats that are listed
_MAX_SHOWN = 300  # characters of one counted or uncounted part
_PLAIN_TOKENS = 64  # tokens in the example of plain text


def new_run(request: Request, machines: stream_sizes.Machines | None = None) -> Config:
    """Checks the settings, shows the data, downloads the model, and compares the machines' texts.

    It returns the settings of the run; for a dry run, without the task. `machines` is None if the run
    has only this process.

    Raises:
      ValueError: a setting, the model or the data is invalid, or the machines do not meet.
      OSError: a file cannot be read or written.
    """
    begun = _stored_settings(request.output)  # None unless this command continues a run
    request = _as_begun(request, begun) if begun else _with_parent_settings(request)
    if not request.model or request.text.text_file is None:
        raise ValueError("give a model and a text: gossip-jax finetune MODEL --text-file FILE")
    text_file = request.text.text_file
    eval_file = request.finetuning.eval_file
    for name, path in (("text_file", text_file), ("eval_file", eval_file)):
        if path and not (Path(path).exists() or datasets.parsed_name(Path(path))):
            raise ValueError(f"{flag(name)} {path} does not exist")
    if request.training.steps is not None and request.training.epochs is not None:
        raise ValueError("give --steps or --epochs, not both")
    # The owners of the Hub's datasets may change them before the run is resumed.
    request = request.changed("text", text_file=datasets.pinned(text_file))
    if eval_file:
        request = request.changed("finetuning", eval_file=str(datasets.pinned(Path(eval_file))))
    finetuning, reading = _read(request)
    # The download comes first, so that the other machines need not wait for it.
    _fetch_weights(finetuning, request.text.dry_run, is_new=begun is None)
    config = request.config(request.training.steps)
    texts = [reading.text] * config.training.workers
    if machines and request.text.dry_run:
        announce("a dry run finds the context, steps and passes as if all machines had this data")
    elif machines and not config.asynchrony.asynchronous:  # training refuses that combination later
        worker_counts = machines.workers(config)
        agreed = stream_sizes.agree(reading, machines, worker_counts)
        while agreed.context != reading.context:
            announce(f"reading the data again, since the machines agree on --context {agreed.context}")
            agreed_request = request.changed("finetuning", context=agreed.context)
            finetuning, new_reading = _read(agreed_request, must_fit=True)
            # `_read` took the agreed context for one that the user gave, but it may still change.
            reading = new_reading._replace(context_is=reading.context_is)
            agreed = stream_sizes.agree(reading, machines, worker_counts)
        texts = agreed.texts
        if begun is None and agreed.begun is not None and agreed.begun.get("task") == settings.TASK:
            # This process joins a run. The coordinator's settings lack the arguments that may differ
            # between machines, so those are taken from this command.
            local = [f"{name}={getattr(request.finetuning, name)}" for name in settings.TRAITS.local]
            begun = {**agreed.begun, "task_args": [*agreed.begun["task_args"], *local]}
            is_auto = request.finetuning.context == "auto"
            request = _as_begun(request, begun)
            announce("reading the data again, with the settings of the run that has begun")
            finetuning, reading = _read(request, must_fit=is_auto)
            if len(set(texts)) <= 1:
                texts = [reading.text] * len(texts)
    steps = request.training.steps
    epochs = request.training.epochs
    batch_size = config["batch_size"]
    if epochs is not None:
        steps = stream_sizes.steps_for(epochs, texts, batch_size)
    elif steps is None:
        steps = stream_sizes.default_steps(texts, batch_size, settings.DEFAULT_STEPS)
        request = _with_warmup(request, min(settings.DEFAULT_WARMUP, steps // 10))
    config = request.config(steps)
    stream_sizes.show(config, reading.text, texts, epochs)
    if request.text.dry_run:
        return config
    settled = dataclasses.replace(
        _as_stored(finetuning.config),
        revision=finetuning.base.revision,
        chat_date=finetuning.encoder.template.date if finetuning.has_chats else "",
        worker_texts=stream_sizes.encode(texts),
    )
    begun_arguments = begun["task_args"] if begun else ()
    arguments = settings.to_task_args(finetuning.base.name, settled, begun_arguments)
    return config.replace(task=settings.TASK, task_args=arguments)


def _read(request: Request, must_fit: bool = False) -> tuple[Finetuning, stream_sizes.TextInContext]:
    """Checks the settings, and reads and shows the data.

    With `must_fit`, a record that is longer than the context is an error, and is not just left out.
    That is for a context that the other machines have chosen, and not the user.
    """
    pinned = lora.pinned(request.finetuning)
    config = request.config(request.training.steps)
    finetuning = Finetuning(Pretrained(request.model, pinned.revision or None), pinned)
    resolve(config.replace(task="finetune", task_object=finetuning.task()))  # only to validate
    reading = _show_data(finetuning, config, request, must_fit)
    if request.finetuning.context != "auto":
        reading = reading._replace(context_is="fixed")
    return finetuning, reading


def _fetch_weights(finetuning: Finetuning, is_dry_run: bool, is_new: bool) -> None:
    """Downloads the weights, except in a dry run, and checks them against the template and config.

    If LoRA cannot learn a token that ends answers, this raises ValueError for a new run with the
    model's chat template, and otherwise warns.
    """
    base = finetuning.base
    if not is_dry_run:
        base.download(*hub.WEIGHT_FILES)
    try:
        tokens = finetuning.unlearnable()
    except ValueError:
        if not is_dry_run:
            raise
        tokens = []  # a dry run must work without the weights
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
    """Returns the settings of the fine-tuning run that `--if-exists resume` finds, if there is one."""
    path = resume.stored_run(output)
    if path is None:
        return None
    stored = resume.stored_config(path)
    if stored.data.task != settings.TASK:
        return None
    return stored.select(("task_args", "text_file", "steps", "eval_every", "warmup"))


def _as_begun(request: Request, begun: Mapping[str, Any]) -> Request:
    """Fills in what the flags leave open, from the settings of a run that has begun."""
    _, begun_config = settings.from_task_args(begun["task_args"])
    requested = request.finetuning
    training = request.training
    if datasets.is_pinned_as(begun.get("text_file"), request.text.text_file):
        request = request.changed("text", text_file=begun["text_file"])
    if training.steps is None and training.epochs is None:
        request = request.changed("training", steps=begun["steps"])
    if training.eval_every is None:
        request = request.changed("training", eval_every=begun["eval_every"])
    unset = [name for name in ("revision", "chat_date", "drop") if not getattr(requested, name)]
    # The settings in `KEPT` have no flag, so they always come from the run.
    inherited = {name: getattr(begun_config, name) for name in (*unset, *settings.KEPT)}
    inherited.update(_settled(requested, begun_config))
    return _with_warmup(request, begun["warmup"]).changed("finetuning", **inherited)


def _with_parent_settings(request: Request) -> Request:
    """Takes the date in the chats and the model's revision from the run that `--init-from` names.

    On a later day, the same command would otherwise give other tokens, or other frozen weights.
    """
    parent = None
    candidates, _ = split_step(request.training.init_from)
    for candidate in candidates:
        directory = RunDirectory(Path(candidate))
        if directory.has_config:
            parent = directory.read_config()
            break
    if parent is None or parent.data.task != settings.TASK:
        return request
    model, parent_config = settings.from_task_args(parent.data.task_args)
    inherited = {}
    if not request.finetuning.chat_date:
        inherited["chat_date"] = parent_config.chat_date
    if model == request.model and not request.finetuning.revision:
        inherited["revision"] = parent_config.revision
    return request.changed("finetuning", **inherited)


def _settled(requested: FinetuneConfig, before: FinetuneConfig) -> dict[str, Any]:
    """Returns the values that a run chose at its start for "auto" and for an unpinned Hub dataset."""
    names = [name for name in ("context", "eval_sequences") if getattr(requested, name) == "auto"]
    if datasets.is_pinned_as(before.eval_file, requested.eval_file):
        names.append("eval_file")
    return {name: getattr(before, name) for name in names}


def _with_warmup(request: Request, default: int) -> Request:
    """Returns the request with `default` warm-up steps, unless the user has given a number."""
    if request.optimization.warmup is not None:
        return request
    return request.changed("optimization", warmup=default)


def _show_data(
    finetuning: Finetuning, config: Config, request: Request, must_fit: bool = False
) -> stream_sizes.TextInContext:
    """Reads the data, prints what it holds, and returns its name, size and context."""
    data = config.data
    epochs = request.training.epochs
    batch_size = config.training.batch_size
    if epochs is not None and not 0 < epochs <= 1e6:
        raise ValueError(f"--epochs must be above 0 and at most 1e6; got {epochs}")
    if config.output.cache:
        cache.use()
    path = paths.locate(data.text_file, data.task_dir) if data.text_file else None
    texts = finetuning.read(path, data.text_encoding, data.text_field)
    context = finetuning.encoder.context
    if must_fit:
        splits.require_fit(texts, context, "the context of the run")
    dataset = finetuning.split(texts)
    announce(describe(texts, dataset, finetuning.encoder))
    dataset.train.require_batch(batch_size // config.training.workers)
    text = stream_sizes.WorkerText.of(dataset.about["sha256"], dataset.train.num_sequences)
    # Packed examples need at least this context, whereas plain text can take a smaller one.
    return stream_sizes.TextInContext(
        text, context, "least" if texts.train.tokens.is_packed else "most"
    )


def stored_run(path: Path) -> Resolved:
    """Returns the settings of a stored run. Raises ValueError if it is no fine-tuning run."""
    stored = resume.stored_config(path)
    if stored.data.task != settings.TASK:
        raise ValueError(f"{path} is not a fine-tuning run; resume it with gossip-jax train --resume")
    return stored


def resumed_run(path: Path, stored: Resolved, request: Request) -> Config:
    """Returns the settings with which a run continues. Raises ValueError or OSError.

    Args:
      path: the run's directory.
      stored: the result of `stored_run`.
      request: `Request.of_run(stored)`, with the flags that were given.
    """
    _, stored_finetuning = settings.from_task_args(stored.data.task_args)
    flags = _as_stored(request.finetuning)
    requested = vars(flags) | _settled(flags, stored_finetuning)
    requested_model = hub.absolute(request.model)
    arguments = _with_moved_paths(stored.data.task_args, requested | {"model": requested_model})
    model, resumed = settings.from_task_args(arguments)
    if model != requested_model:
        raise ValueError(f"the run in {path} fine-tunes {model}, not {request.model}")
    for name, value in requested.items():
        stored_value = getattr(resumed, name)
        if value == stored_value:
            continue
        if name == "chat_template_text":
            raise ValueError(f"the run in {path} has another chat template: leave out --chat-template")
        raise ValueError(
            f"{flag(name)} is {value}, but {'not set' if stored_value is None else stored_value} in "
            f"the run in {path}, and --resume cannot change it: leave it out"
        )
    config = stored.replace(**request.run_settings(), task_args=arguments)
    if datasets.is_pinned_as(stored.data.text_file, config.data.text_file):
        config = config.replace(text_file=stored.data.text_file)
    # The stored steps are the default of --steps, so other steps show that the flag was given.
    if request.training.epochs is not None and config["steps"] != stored["steps"]:
        raise ValueError("give --steps or --epochs, not both")
    if request.text.dry_run or request.training.epochs is not None:
        finetuning = Finetuning(Pretrained(model, resumed.revision or None), resumed)
        text = _show_data(finetuning, config, request).text
        epochs = request.training.epochs
        workers = stored.training.workers
        batch_size = stored.training.batch_size
        texts = stream_sizes.decode(resumed.worker_texts)
        if not texts:
            texts = stream_sizes.recorded_texts(text, path, workers)
        # A run without `worker_texts` counted its steps as if all workers had the same text. Repeating
        # its --epochs must not change its length.
        initial_texts = texts if resumed.worker_texts else [text] * workers
        if (
            epochs is not None
            and stream_sizes.steps_for(epochs, initial_texts, batch_size) != stored["steps"]
        ):
            config = config.replace(steps=stream_sizes.steps_for(epochs, texts, batch_size))
        stream_sizes.show(stored.replace(steps=config["steps"]), text, texts, epochs)
    return config if request.text.dry_run else resume.checked(stored, config)


def _with_moved_paths(arguments: Sequence[str], requested: dict[str, Any]) -> tuple[str, ...]:
    """Returns a stored run's task arguments with the requested paths and machine-specific arguments.

    Only an absolute path is replaced, and only by another one, so a Hub name stays as it is stored.
    """
    stored = keywords.by_name(arguments) | {name: requested[name] for name in settings.TRAITS.local}
    for name in settings.TRAITS.paths:
        if Path(stored.get(name, "")).is_absolute() and Path(requested[name]).is_absolute():
            stored[name] = requested[name]
    return tuple(f"{name}={text}" for name, text in stored.items())


def _as_stored(config: FinetuneConfig) -> FinetuneConfig:
    """Returns the settings without relative paths, so that the run resumes from any directory.

    The path of a chat template is replaced by the template's text.
    """
    if config.eval_file and not datasets.parsed_name(Path(config.eval_file)):
        config = dataclasses.replace(config, eval_file=str(Path(config.eval_file).absolute()))
    if config.adapter:
        config = dataclasses.replace(config, adapter=hub.absolute(config.adapter))
    return with_template_text(config)


def describe(texts: Texts, dataset: Dataset, encoder: Encoder) -> str:
    """Returns lines on the files, format, records and tokens, an example, and any warnings."""
    tokens = texts.train.tokens
    context = encoder.context
    reading = tokens.reading
    held_out = [name for text in texts.held_out for name in text.tokens.reading.files]
    sizes = f"{number_of(dataset.validation)} validation and {number_of(dataset.test)} test sequences"
    records = f"{reading.records:,}"
    num_empty = reading.empty - reading.unwanted  # `empty` includes the unwanted records
    if num_empty:
        records += f", {num_empty:,} empty"
    sequences = f"{dataset.train.num_sequences:,} of {context:,} tokens to train on"
    if tokens.is_packed:
        capacity = tokens.num_sequences(context) * (context + 1)
        records += f", {tokens.tally.kept:,} used"
        sequences += f", {tokens.total / capacity:.0%} full"
    lines = {
        "files": _listed(reading.files),
        "left out": _listed([name for name in reading.unread() if name not in held_out]),
        "format": "; ".join(reading.formats[:_MAX_NAMES]),
        "date in the chat template": encoder.template.date if tokens.tally.chats else "",
        "records": records,
        "tokens": f"{tokens.total:,}, of which {tokens.counted / tokens.total:.1%} count in the loss",
        "sequences": sequences,
        "held out": f"{sizes}, from {_listed(held_out) or 'the same data'}",
    }
    shown = [f"{name}: {value}" for name, value in lines.items() if value]
    shown.append(f"example ({_OPEN}what counts{_CLOSE}):\n{_example(texts.train, encoder)}")
    warnings: list[str] = []
    for text in (texts.train, *texts.held_out):
        warnings.extend(_data_warnings(text, context))
    scored = number_of(dataset.validation) + number_of(dataset.test)
    distinct = {text.tokens.sha256: text.tokens for text in texts.held_out}
    available = sum(held_out_tokens.num_sequences(context) for held_out_tokens in distinct.values())
    if available > scored + 1:  # two sets of equal size may leave one sequence over
        warnings.append(
            f"only {scored:,} of {available:,} held-out sequences are scored; give "
            f"{flag('eval_sequences', 'all')}"
        )
    if tokens.tally.chats and not generation.end_tokens(encoder):
        warnings.append(
            "the chat template ends answers with no special token of this model, which will not learn "
            f"to stop; give a {flag('chat_template')} that writes {{{{ eos_token }}}} after each answer"
        )
    shown.extend(f"warning: {warning}" for warning in warnings)
    return "".join(_escaped(character) for character in "\n".join(shown))


def _escaped(character: str) -> str:
    """Escapes a control character, since a terminal would obey it."""
    if character.isprintable() or character in "\n\t":
        return character
    return ascii(character)[1:-1]


def _data_warnings(text: Text, context: int) -> Iterator[str]:
    """Yields a line for each reason for which records, or parts of them, are left out."""
    tally = text.tokens.tally
    all_records = f"of the {text.tokens.reading.records:,} records of {text.name}"
    if tally.too_long:
        yield (
            f"{tally.too_long:,} {all_records} are longer than {flag('context', context)} and are left "
            f"out; the longest, {tally.longest_place}, has at least {tally.longest:,} tokens. "
            f"{flag('context', 'auto')} fits them, if the model does"
        )
    if tally.unanswered:
        yield f"{tally.unanswered:,} {all_records} have no answer and are left out"
    unwanted = text.tokens.reading.unwanted
    if unwanted:
        yield f"{unwanted:,} {all_records} are marked as unwanted and are left out"
    yield from omissions.warnings(text)


def _example(text: Text, encoder: Encoder) -> str:
    """Returns the indented text of the first example, with brackets around what counts in the loss."""
    first = text.tokens.sequences(np.array(0), encoder.context)
    if isinstance(first, packing.Packed):
        example = packing.first_example(first)
    else:
        tokens = first[:_PLAIN_TOKENS]
        example = Example(tokens, np.arange(len(tokens)) > 0)  # all tokens but the first are predicted
    shown = ""
    decoded = ""
    end = 0
    for counts, stretch in itertools.groupby(example.counts.tolist()):
        end += len(list(stretch))
        # The tokens are decoded from the start each time, since one's text may depend on earlier ones.
        whole = encoder.tokenizer.decode(example.tokens[:end].tolist(), keep_special=True)
        part = whole[common_length(decoded, whole) :]
        decoded = whole
        if len(part) > _MAX_SHOWN:
            part = f"{part[: _MAX_SHOWN // 2]} … {part[-_MAX_SHOWN // 2 :]}"
        shown += f"{_OPEN}{part}{_CLOSE}" if counts else part
    return "\n".join(f"  {line}" for line in shown.rstrip("\n").split("\n"))


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more
