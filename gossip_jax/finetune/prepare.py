"""Turns a `Request` into the settings of a new or resumed run. It reads and shows the data."""

import contextlib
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
_MAX_NAMES = 3
_MAX_SHOWN = 300  # characters of one counted or uncounted part
_PLAIN_TOKENS = 64


def new_run(request: Request, machines: stream_sizes.Machines | None = None) -> Config:
    """Checks the settings, shows the data, downloads the model, and compares the machines' texts.

    Raises:
      ValueError: a setting, the model or the data is invalid, or the machines do not meet.
      OSError: a file cannot be read or written.
    """
    begun = _stored_settings(request.output)
    request = _as_begun(request, begun) if begun else _as_its_source(request)
    if not request.model or request.text.text_file is None:
        raise ValueError("give a model and a text: gossip-jax finetune MODEL --text-file FILE")
    text_file = request.text.text_file
    eval_file = request.finetuning.eval_file
    for name, path in (("text_file", text_file), ("eval_file", eval_file)):
        if path and not (Path(path).exists() or datasets.parsed_name(Path(path))):
            raise ValueError(f"{flag(name)} {path} does not exist")
    if None not in (request.training.steps, request.training.epochs):
        raise ValueError("give --steps or --epochs, not both")
    # The owners of the Hub's datasets may change them before the run is resumed.
    request = request.changed("text", text_file=datasets.pinned(text_file))
    if eval_file:
        request = request.changed("finetuning", eval_file=str(datasets.pinned(Path(eval_file))))
    finetuning, own = _read(request)
    _fetch_weights(finetuning, request.text.dry_run, is_new=begun is None)  # before others wait for it
    config = request.config(request.training.steps)
    texts = [own.text] * config.training.workers
    if machines and request.text.dry_run:
        announce("a dry run finds the context, steps and passes as if all machines had this data")
    elif machines and not config.asynchrony.asynchronous:  # which training refuses
        counts = machines.workers(config)
        while (agreed := stream_sizes.agree(own, machines, counts)).context != own.context:
            announce(f"reading the data again, since the machines agree on --context {agreed.context}")
            finetuning, other = _read(
                request.changed("finetuning", context=agreed.context), must_fit=True
            )
            own = other._replace(context_is=own.context_is)
        texts = agreed.texts
        if begun is None and agreed.begun is not None and agreed.begun.get("task") == settings.TASK:
            # The coordinator's settings lack the arguments that suit only one machine.
            local = [f"{name}={getattr(request.finetuning, name)}" for name in settings.TRAITS.local]
            begun = {**agreed.begun, "task_args": [*agreed.begun["task_args"], *local]}
            is_auto = request.finetuning.context == "auto"
            request = _as_begun(request, begun)
            announce("reading the data again, with the settings of the run that has begun")
            finetuning, own = _read(request, must_fit=is_auto)
            texts = texts if len(set(texts)) > 1 else [own.text] * len(texts)
    steps = request.training.steps
    epochs = request.training.epochs
    batch_size = config["batch_size"]
    if epochs is not None:
        steps = stream_sizes.steps_for(epochs, texts, batch_size)
    elif steps is None:
        steps = stream_sizes.default_steps(texts, batch_size, settings.DEFAULT_STEPS)
        request = _with_warmup(request, min(settings.DEFAULT_WARMUP, steps // 10))
    config = request.config(steps)
    stream_sizes.show(config, own.text, texts, epochs)
    if request.text.dry_run:
        return config
    settled = dataclasses.replace(
        _as_stored(finetuning.config),
        revision=finetuning.base.revision,
        chat_date=finetuning.encoder.template.date if finetuning.has_chats else "",
        worker_texts=stream_sizes.encode(texts),
    )
    arguments = settings.to_task_args(
        finetuning.base.name, settled, begun["task_args"] if begun else ()
    )
    return config.replace(task=settings.TASK, task_args=arguments)


def _read(request: Request, must_fit: bool = False) -> tuple[Finetuning, stream_sizes.Reading]:
    """Checks the settings, and reads and shows the data. With `must_fit`, no record may be too long."""
    own = lora.pinned(request.finetuning)
    config = request.config(request.training.steps)
    finetuning = Finetuning(Pretrained(request.model, own.revision or None), own)
    resolve(config.replace(task="finetune", task_object=finetuning.task()))
    reading = _show_data(finetuning, config, request, must_fit)
    is_auto = request.finetuning.context == "auto"
    return finetuning, reading if is_auto else reading._replace(context_is="fixed")


def _fetch_weights(finetuning: Finetuning, is_dry_run: bool, is_new: bool) -> None:
    """Downloads the weights. Raises ValueError if a new run cannot learn the model's template."""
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


def _as_begun(request: Request, begun: Mapping[str, Any]) -> Request:
    """Takes what the flags leave open from the settings of a run that has begun."""
    _, before = settings.from_task_args(begun["task_args"])
    own = request.finetuning
    training = request.training
    if datasets.is_pinned_as(begun.get("text_file"), request.text.text_file):
        request = request.changed("text", text_file=begun["text_file"])
    if training.steps is None and training.epochs is None:
        request = request.changed("training", steps=begun["steps"])
    if training.eval_every is None:
        request = request.changed("training", eval_every=begun["eval_every"])
    unset = [name for name in ("revision", "chat_date", "drop") if not getattr(own, name)]
    kept = {name: getattr(before, name) for name in (*unset, *settings.KEPT)} | _settled(own, before)
    return _with_warmup(request, begun["warmup"]).changed("finetuning", **kept)


def _as_its_source(request: Request) -> Request:
    """Takes the date in the chats and the model's revision from the run that `--init-from` names.

    On a later day, the same command would otherwise give other tokens, or other frozen weights.
    """
    directories = (RunDirectory(Path(one)) for one in split_step(request.training.init_from)[0])
    source = next((one.read_config() for one in directories if one.has_config), None)
    if source is None or source.data.task != settings.TASK:
        return request
    model, before = settings.from_task_args(source.data.task_args)
    names = ["chat_date"] + ["revision"] * (model == request.model)
    unset = (name for name in names if not getattr(request.finetuning, name))
    return request.changed("finetuning", **{name: getattr(before, name) for name in unset})


def _settled(given: FinetuneConfig, before: FinetuneConfig) -> dict[str, Any]:
    """Returns what auto, and a Hub dataset without its commit, have meant at the start of a run."""
    names = [name for name in ("context", "eval_sequences") if getattr(given, name) == "auto"]
    names += ["eval_file"] * datasets.is_pinned_as(before.eval_file, given.eval_file)
    return {name: getattr(before, name) for name in names}


def _with_warmup(request: Request, default: int) -> Request:
    is_given = request.optimization.warmup is not None
    return request if is_given else request.changed("optimization", warmup=default)


def _show_data(
    finetuning: Finetuning, config: Config, request: Request, must_fit: bool = False
) -> stream_sizes.Reading:
    """Reads the data and prints what it holds."""
    data = config.data
    epochs = request.training.epochs
    batch_size = config.training.batch_size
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
    announce(describe(texts, dataset, finetuning.encoder))
    dataset.train.require_batch(batch_size // config.training.workers)
    text = stream_sizes.Text.of(dataset.about["sha256"], dataset.train.num_sequences)
    return stream_sizes.Reading(text, context, "least" if texts.train.tokens.is_packed else "most")


def stored_run(path: Path) -> Resolved:
    """Returns the settings of a stored run. Raises ValueError if it is no fine-tuning run."""
    stored = resume.stored_config(path)
    if stored.data.task != settings.TASK:
        raise ValueError(f"{path} is not a fine-tuning run; resume it with gossip-jax train --resume")
    return stored


def resumed_run(path: Path, stored: Resolved, request: Request) -> Config:
    """Returns the settings with which a run continues. Raises like `new_run`.

    Args:
      path: the run's directory.
      stored: the result of `stored_run`.
      request: `Request.of_run(stored)`, with the flags that were given.
    """
    _, own = settings.from_task_args(stored.data.task_args)
    given = vars(flags := _as_stored(request.finetuning)) | _settled(flags, own)
    arguments = _with_moved_paths(stored.data.task_args, given | {"model": hub.absolute(request.model)})
    model, own = settings.from_task_args(arguments)
    if model != hub.absolute(request.model):
        raise ValueError(f"the run in {path} fine-tunes {model}, not {request.model}")
    for name, value in given.items():
        if name == "chat_template_text" and value != own.chat_template_text:
            raise ValueError(f"the run in {path} has another chat template: leave out --chat-template")
        if value != (before := getattr(own, name)):
            raise ValueError(
                f"{flag(name)} is {value}, but {'not set' if before is None else before} in the run in "
                f"{path}, and --resume cannot change it: leave it out"
            )
    config = stored.replace(**request.run_settings(), task_args=arguments)
    if datasets.is_pinned_as(stored.data.text_file, config.data.text_file):
        config = config.replace(text_file=stored.data.text_file)
    if request.training.epochs is not None and config["steps"] != stored["steps"]:
        raise ValueError("give --steps or --epochs, not both")
    if request.text.dry_run or request.training.epochs is not None:
        finetuning = Finetuning(Pretrained(model, own.revision or None), own)
        text = _show_data(finetuning, config, request).text
        epochs = request.training.epochs
        workers = stored.training.workers
        batch_size = stored.training.batch_size
        texts = stream_sizes.decode(own.worker_texts) or stream_sizes.recorded_texts(
            text, path, workers
        )
        # Without `worker_texts`, --epochs took all texts for one. Its first value keeps the length.
        at_start = texts if own.worker_texts else [text] * workers
        if (
            epochs is not None
            and stream_sizes.steps_for(epochs, at_start, batch_size) != stored["steps"]
        ):
            config = config.replace(steps=stream_sizes.steps_for(epochs, texts, batch_size))
        stream_sizes.show(stored.replace(steps=config["steps"]), text, texts, epochs)
    return config if request.text.dry_run else resume.checked(stored, config)


def _with_moved_paths(arguments: Sequence[str], given: dict[str, Any]) -> tuple[str, ...]:
    """Returns a stored run's task arguments with the `given` paths and local arguments."""
    stored = keywords.by_name(arguments) | {name: given[name] for name in settings.TRAITS.local}
    for name in settings.TRAITS.paths:
        if Path(stored.get(name, "")).is_absolute() and Path(given[name]).is_absolute():
            stored[name] = given[name]
    return tuple(f"{name}={text}" for name, text in stored.items())


def _as_stored(own: FinetuneConfig) -> FinetuneConfig:
    """Lets the run be resumed and exported from any directory."""
    if own.eval_file and not datasets.parsed_name(Path(own.eval_file)):
        own = dataclasses.replace(own, eval_file=str(Path(own.eval_file).absolute()))
    adapter = own.adapter and hub.absolute(own.adapter)
    return dataclasses.replace(with_template_text(own), adapter=adapter)


def describe(texts: Texts, dataset: Dataset, encoder: Encoder) -> str:
    """Returns lines on the files, format, records and tokens, an example, and any warnings."""
    tokens = texts.train.tokens
    context = encoder.context
    reading = tokens.reading
    total = tokens.num_sequences(context)
    held_out = [name for text in texts.held_out for name in text.tokens.reading.files]
    sizes = f"{number_of(dataset.validation)} validation and {number_of(dataset.test)} test sequences"
    kept = f", {tokens.tally.kept:,} used" if tokens.is_packed else ""
    filled = f", {tokens.total / (total * (context + 1)):.0%} full" if tokens.is_packed else ""
    empty = reading.empty - reading.unwanted
    scored = number_of(dataset.validation) + number_of(dataset.test)
    available = sum(
        {text.tokens.sha256: text.tokens.num_sequences(context) for text in texts.held_out}.values()
    )
    lines = {
        "files": _listed(reading.files),
        "left out": _listed([name for name in reading.unread() if name not in held_out]),
        "format": "; ".join(reading.formats[:_MAX_NAMES]),
        "date in the chat template": encoder.template.date if tokens.tally.chats else "",
        "records": f"{reading.records:,}" + f", {empty:,} empty" * bool(empty) + kept,
        "tokens": f"{tokens.total:,}, of which {tokens.counted / tokens.total:.1%} count in the loss",
        "sequences": f"{dataset.train.num_sequences:,} of {context:,} tokens to train on{filled}",
        "held out": f"{sizes}, from {_listed(held_out) or 'the same data'}",
        f"example ({_OPEN}what counts{_CLOSE})": "\n" + _example(texts.train, encoder),
    }
    warnings = [one for text in (texts.train, *texts.held_out) for one in _data_warnings(text, context)]
    if available > scored + 1:
        warnings.append(
            f"only {scored:,} of {available:,} held-out sequences are scored; give "
            f"{flag('eval_sequences', 'all')}"
        )
    if tokens.tally.chats and not generation.end_tokens(encoder):
        warnings.append(
            "the chat template ends answers with no special token of this model, which will not learn "
            f"to stop; give a {flag('chat_template')} that writes {{{{ eos_token }}}} after each answer"
        )
    shown = [f"{name}: {value}".replace(": \n", ":\n", 1) for name, value in lines.items() if value]
    text = "\n".join(shown + [f"warning: {one}" for one in warnings])
    # Control characters are escaped, since a terminal would obey them.
    return "".join(one if one.isprintable() or one in "\n\t" else ascii(one)[1:-1] for one in text)


def _data_warnings(text: Text, context: int) -> Iterator[str]:
    tally = text.tokens.tally
    of_all = f"of the {text.tokens.reading.records:,} records of {text.name}"
    if tally.too_long:
        yield (
            f"{tally.too_long:,} {of_all} are longer than {flag('context', context)} and are left out; "
            f"the longest, {tally.longest_place}, has at least {tally.longest:,} tokens. "
            f"{flag('context', 'auto')} fits them, if the model does"
        )
    if tally.unanswered:
        yield f"{tally.unanswered:,} {of_all} have no answer and are left out"
    unwanted = text.tokens.reading.unwanted
    if unwanted:
        yield f"{unwanted:,} {of_all} are marked as unwanted and are left out"
    yield from omissions.warnings(text)


def _example(text: Text, encoder: Encoder) -> str:
    first = text.tokens.sequences(np.array(0), encoder.context)
    if isinstance(first, packing.Packed):
        example = packing.first_example(first)
    else:
        example = Example(first[:_PLAIN_TOKENS], np.arange(len(first))[:_PLAIN_TOKENS] > 0)
    shown = ""
    done = ""
    end = 0
    for counts, group in itertools.groupby(example.counts.tolist()):
        end += len(list(group))
        # Decoded from the start each time, since a token's text may depend on those before it.
        whole = encoder.tokenizer.decode(example.tokens[:end].tolist(), keep_special=True)
        part = whole[common_length(done, whole) :]
        done = whole
        if len(part) > _MAX_SHOWN:
            part = f"{part[: _MAX_SHOWN // 2]} … {part[-_MAX_SHOWN // 2 :]}"
        shown += f"{_OPEN}{part}{_CLOSE}" if counts else part
    return "\n".join(f"  {line}" for line in shown.rstrip("\n").split("\n"))


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES:,} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more
