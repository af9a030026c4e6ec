"""The fine-tuning task, built on the public task interface.

The *base* is the pretrained model, and the *context* is the number of tokens that it reads in one
sequence. A token *counts* if it enters the loss; in a chat, usually only the answers count.

`config.reader` and `config.uninspected_weights` record how the release that began a run behaved, so
that the run resumes with the same tokens and weights.
"""

import dataclasses
import functools
import itertools
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jaxtyping import PyTree
from rich.filesize import decimal

from gossip_jax.finetune import export, generation, loss
from gossip_jax.finetune.data import omissions, packing, splits, stream_sizes, template
from gossip_jax.finetune.data.examples import Encoder
from gossip_jax.finetune.data.packing import Packed
from gossip_jax.finetune.data.token_cache import HoldOut
from gossip_jax.finetune.models import llama, lora, weights
from gossip_jax.finetune.models.pretrained import Pretrained
from gossip_jax.finetune.models.tokenizer import Tokenizer
from gossip_jax.finetune.settings import (
    DEFAULT_STEPS,
    DEFAULT_WARMUP,
    TRAITS,
    FinetuneConfig,
    from_task_args,
)
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.records.reader import Source
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.tasks.task import Task
from gossip_jax.runner.util import keywords, memory, numerics
from gossip_jax.runner.util.errors import DoesNotFitError
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress

LOSS = Metric(
    name="loss", label="loss (nats per token)", format=".4f", report_format=".4f", has_perplexity=True
)

# The default size of the validation set, and of the test set, if they come from the training data.
_HELD_OUT_SEQUENCES = 16
_MEASURING_CONTEXT = 4096  # tokens; the data is first read with this context, to find a suitable one
_PIPED_CONTEXT = 256  # tokens; a pipe can be read only once, so its data cannot be measured first
_PROMPT_TOKENS = 16  # the length of the held-out text that prompts a sample, if the user gives none


def finetune(model: str, **settings: keywords.Verbatim) -> Task:
    """Returns the task of fine-tuning a pretrained model on the run's `text_file`.

    Args:
      model: a Hugging Face name or a local folder.
      settings: fields of `FinetuneConfig`, as `--task-args` spells them.

    Raises:
      ValueError: the model is not found or not supported, or a setting is invalid.
    """
    unknown = settings.keys() - vars(FinetuneConfig()).keys()
    if unknown:
        raise ValueError(f"fine-tuning has no setting {min(unknown)}")
    _, config = from_task_args([f"{name}={value}" for name, value in settings.items()])
    return Finetuning(Pretrained(model, config.revision or None), config).task()


class Finetuning:
    """The functions of the task.

    The frozen parameters are the pretrained weights. The trained parameters are LoRA adapters or,
    without LoRA, a float32 copy of the weights.
    """

    def __init__(self, base: Pretrained, config: FinetuneConfig):
        config.check()
        limit = base.architecture.max_position_embeddings
        for name in ("context", "sample_tokens"):
            length = getattr(config, name)
            if isinstance(length, int) and length > limit:
                raise ValueError(
                    f"{flag(name, length)} exceeds the model's max_position_embeddings, {limit}"
                )
        self.base = base
        self.config = with_template_text(config)
        self.lora = lora.configured(config, base.architecture)
        if self.lora is None and (config.base_bits or base.is_quantised):
            if self._quantises:
                remedy = f"leave out {flag('base_bits')}"
            else:
                remedy = "give the unquantised model"
            raise ValueError(
                f"{flag('lora_rank', 0)} cannot train weights in 4 bits: use LoRA, or {remedy}"
            )
        self._held_out: np.ndarray | Packed | None = None  # one test sequence, to prompt the sample
        self.has_chats = False

    @functools.cached_property
    def encoder(self) -> Encoder:
        """The tokenizer and the chat template."""
        config = self.config
        tokenizer = self.base.tokenizer  # this downloads the chat template too
        chat_template = template.ChatTemplate(
            self.base.folder, config.chat_template_text, config.chat_date
        )
        is_literal = config.reader <= Reader.UNREPAIRED
        if is_literal:
            tokenizer = Tokenizer(self.base.folder, self.base.architecture, is_literal=True)
        longest = min(self.base.architecture.max_position_embeddings, _MEASURING_CONTEXT)
        context = longest if config.context == "auto" else config.context
        return Encoder(tokenizer, chat_template, context, config.loss_on == "all", is_literal)

    @property
    def _quantises(self) -> bool:
        """Whether the projections are converted to 4 bits while they are loaded."""
        if self.config.uninspected_weights:  # such a run believes the config, whatever the weights are
            return bool(self.config.base_bits) and not self.base.architecture.is_quantised
        return bool(self.config.base_bits) and not self.base.is_quantised

    def _eval_sequences(self, has_held_out: bool) -> int:
        """Returns the largest number of sequences in the validation set, and in the test set.

        `has_held_out` says whether these sets have data that is separate from the training data.
        """
        setting = self.config.eval_sequences
        if setting == "auto":
            return splits.ALL if has_held_out else _HELD_OUT_SEQUENCES
        return splits.ALL if setting == "all" else setting

    def unlearnable(self) -> list[str]:
        """Returns the text of each token that ends answers, but that LoRA cannot learn.

        This reads the weights. Call it after `split`, which finds whether the data has chats.
        """
        if self.lora is None or not self.has_chats:
            return []
        checkpoint = weights.Checkpoint(self.base.folder, self.base.architecture)
        tokens = generation.indistinct(checkpoint, generation.end_tokens(self.encoder))
        return [self.encoder.tokenizer.decode([token], keep_special=True) for token in tokens]

    def task(self) -> Task:
        """Returns the task, with AdamW at the usual learning rate for LoRA or for full fine-tuning."""
        return Task(
            name="finetune",
            data=self.data,
            frozen=self.frozen,
            init=self.init,
            loss=self.loss,
            score=self.score,
            count=loss.num_counted,
            metrics=(LOSS,),
            sample=self.sample if self.config.sample_tokens else None,
            export=self.export,
            eval_batch_size=1,
            stacked=lambda params: {name: name == "layers" for name in params},
            outputs_first=None if self.config.uninspected_weights else _outputs_first,
            defaults={
                "optimizer": "adamw",
                "learning_rate": 2e-5 if self.lora is None else 2e-4,
                "schedule": "constant",  # so that --resume can add steps
                "warmup": DEFAULT_WARMUP,
                "clip": 1.0,
                "steps": DEFAULT_STEPS,
            },
        )

    def data(
        self,
        text_file: Path | None = None,
        text_encoding: str | None = None,
        text_field: str | None = None,
    ) -> Dataset:
        """Tokenises the data, unless it is cached, and splits it."""
        return self.split(self.read(text_file, text_encoding, text_field))

    def read(self, text_file: Path | None, encoding: str | None, field: str | None) -> splits.Texts:
        """Returns the tokens of the training data and of the held-out data.

        If the context is "auto", this chooses one for the data, and stores it in `self.config`.
        """
        if text_file is None:
            raise ValueError(f"fine-tuning needs {flag('text_file')}, the data to train on")
        config = self.config
        source = Source(
            Path(text_file), encoding, field, reader=config.reader, train_split=config.split
        )
        eval_file = Path(config.eval_file) if config.eval_file else None
        # Validation and test need a record each, except in older runs, in which they may share one.
        least_records = 1 if config.reader <= Reader.PARTIAL else 2
        hold_out = HoldOut(self._eval_sequences(has_held_out=False), least_records)
        if config.context != "auto":
            return splits.read(source, eval_file, self.encoder, hold_out)
        limit = self.base.architecture.max_position_embeddings
        if source.path.is_fifo() or (eval_file and eval_file.is_fifo()):
            context = _PIPED_CONTEXT
            context_name = f"the default {flag('context')} of a pipe"
        else:
            context = splits.suitable_context(source, eval_file, self.encoder, hold_out)
            context_name = "the model's context"
        self.config = dataclasses.replace(config, context=min(context, limit))
        vars(self).pop("encoder", None)  # the cached encoder has the earlier context
        texts = splits.read(source, eval_file, self.encoder, hold_out)
        splits.require_fit(texts, self.encoder.context, context_name)
        return texts

    def split(self, texts: splits.Texts) -> Dataset:
        """Returns the training stream, the validation set and the test set.

        It also sets `has_chats`, and stores a test sequence to prompt the sample. It raises ValueError
        if a part of the records would be left out that `--drop` does not name.
        """
        omissions.require_named(texts, self.config.drop)
        eval_sequences = self._eval_sequences(has_held_out=bool(texts.held_out))
        dataset = splits.split(texts, self.encoder.context, eval_sequences, self.config.reader)
        self._held_out = jax.tree.map(lambda leaf: leaf[0], dataset.test)
        self.has_chats = texts.train.tokens.tally.chats > 0
        stream = dataclasses.replace(dataset.train, texts=stream_sizes.decode(self.config.worker_texts))
        return dataclasses.replace(dataset, train=stream)

    def frozen(self, memory_limit: int | None = None) -> PyTree:
        """Loads the pretrained weights. Raises ValueError if they are damaged or cannot fit.

        `memory_limit` is the bytes that this process may use. Default: the limit of the host.
        """
        checkpoint = self.base.checkpoint
        limit = memory_limit or memory.host_limit()
        needed_bytes = checkpoint.num_bytes(self._quantises)
        if needed_bytes > limit:
            quantised_bytes = checkpoint.num_bytes(quantise=True)
            whom = ""
            remedies = "use a smaller model"
            if limit < memory.host_limit():
                whom = " to this one of the machine's processes"
                remedies += ", or fewer processes, since each holds a copy"
            if quantised_bytes < limit:
                remedies += f", or {TRAITS.quantised_by}, which needs {decimal(quantised_bytes)}"
            raise DoesNotFitError(
                f"out of memory: the pretrained weights need {decimal(needed_bytes)} on the host, and "
                f"{decimal(int(limit))} are available{whom}; {remedies}"
            )
        # Only a run with `uninspected_weights` can ask for 4 bits and not get them.
        if self.config.base_bits and not (self._quantises or self.base.is_quantised):
            progress.warning(
                f"{flag('base_bits')} has had no effect in this run, which continues as it began"
            )
        return checkpoint.load(self._quantises)

    def init(self, key: Array, frozen: PyTree) -> PyTree:
        """Returns trained parameters with which the model equals the pretrained one."""
        if self.lora is None:
            return jax.tree.map(lambda weight: llama.cast(weight, jnp.float32), frozen)
        return self.lora.init(self.base.architecture, key)

    def loss(self, params: PyTree, batch: Array | Packed, frozen: PyTree) -> Array:
        """The mean loss per counted token of sequences [B, context + 1]. The model runs in --dtype."""
        dtype = numerics.compute_type(self.config.dtype)
        remat = self.config.remat
        if remat is None:
            tokens = batch.tokens if isinstance(batch, Packed) else batch
            activation_bytes = llama.activation_bytes(self.base.architecture, tokens.size, dtype)
            remat = llama.needs_remat(activation_bytes, params, frozen)
        return loss.mean_loss(self._model(dtype, remat), self._variables(params, frozen), batch)

    def score(self, params: PyTree, batch: Array | Packed, frozen: PyTree) -> dict[str, Array]:
        """The mean loss in float32, so that it equals the loss of the exported model."""
        with jax.default_matmul_precision("float32"):
            mean = loss.mean_loss(self._model("float32"), self._variables(params, frozen), batch)
        return {LOSS.name: mean}

    def sample(self, params: PyTree, key: Array, frozen: PyTree) -> str:
        """The prompt and its continuation, up to an end-of-sequence token."""
        tokenizer = self.encoder.tokenizer
        prompt = self._prompt()
        model = self._model("float32")
        variables = self._variables(params, frozen)
        tokens = np.array(prompt, np.int32)
        generated = generation.generate(model, variables, tokens, key, self.config.sample_tokens)
        ends = {*tokenizer.end, *self.base.architecture.eos_token_ids}
        ends.update(generation.end_tokens(self.encoder))
        continuation = itertools.takewhile(lambda token: token not in ends, generated.tolist())
        return tokenizer.decode(prompt + list(continuation))

    def export(
        self,
        params: PyTree,
        folder: Path,
        merge: bool = False,
        dtype: str = "float32",
        merge_into: str = "",
    ) -> None:
        """Writes a PEFT adapter or, with `merge`, `merge_into` or without LoRA, a whole model."""
        if self.lora is None:
            if merge_into:
                raise ValueError("--merge-into needs an adapter, and this run trained all weights")
            export.write_model(self.base, None, params, folder, dtype)
        elif merge_into:
            original = export.original_of(self.base, merge_into)
            export.write_model(self.base, self.lora, params, folder, dtype, into=original)
        elif merge:
            export.write_model(self.base, self.lora, params, folder, dtype, self._quantises)
            if self._quantises or self.base.is_quantised:
                original = "original" if self._quantises else "UNQUANTISED_MODEL"
                progress.warning(
                    f"merged the adapter into the 4-bit weights that it was trained on. The result has "
                    f"the run's loss, but quantising it again can round the tuning away: for a model "
                    f"that will be quantised, use --merge-into {original}"
                )
        else:
            export.write_adapter(self.base, self.lora, params, folder, dtype)
            if self.base.is_local:
                progress.info(
                    f"the adapter names its base {self.base.folder.name}, without its path: load it "
                    f"from the folder that holds that, or with PeftModel.from_pretrained(base, adapter)"
                )
            if self._quantises:
                progress.info(
                    "the adapter was trained on a 4-bit base: load it with quantization_config="
                    'BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")'
                )
            elif self.base.is_quantised:
                progress.info("the adapter's base is stored in 4 bits: load it in PEFT without a dtype")
        export.write_as_trained(self.base, self.encoder, self.config.chat_template_text, folder)

    def _prompt(self) -> list[int]:
        """Returns the tokens that the sample continues.

        They are the user's prompt, rendered as a question if the data has chats. Without a prompt, they
        are the start of a test sequence.
        """
        tokenizer = self.encoder.tokenizer
        text = self.config.prompt
        held_out = self._held_out
        if text and self.has_chats:
            question = self.encoder.template.render(
                [{"role": "user", "content": text}], {}, to_answer=True
            )
            return tokenizer.encode(question)[-self.encoder.context :]
        prompt = tokenizer.encode(text)[-self.encoder.context :]
        if prompt or held_out is None:
            return tokenizer.started(prompt)
        if not isinstance(held_out, Packed):
            return held_out[:_PROMPT_TOKENS].tolist()
        tokens, is_counted = packing.first_example(held_out)
        # The prompt ends where the answer begins, which is at the first token that counts.
        length = _PROMPT_TOKENS if self.encoder.counts_all else is_counted.argmax()
        return tokens[:length].tolist()

    def _model(self, dtype: str, remat: bool = False) -> llama.Llama:
        lora_scale = 1.0 if self.lora is None else self.lora.scale
        return llama.Llama(self.base.architecture, jnp.dtype(dtype), lora_scale, remat)

    def _variables(self, params: PyTree, frozen: PyTree) -> dict[str, PyTree]:
        return {"params": params} if self.lora is None else {"params": frozen, "lora": params}


def _outputs_first(params: PyTree) -> dict[str, bool]:
    """Says which weights have their outputs on the first axis: all but the token embedding."""
    return {name: name != "embed_tokens" for name in params}


def with_template_text(config: FinetuneConfig) -> FinetuneConfig:
    """Replaces the path of a chat template by its text. Raises ValueError if it cannot be read."""
    if not config.chat_template:
        return config
    text = template.read_file(Path(config.chat_template))
    return dataclasses.replace(config, chat_template="", chat_template_text=text)
