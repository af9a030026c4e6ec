"""The fine-tuning task, built on the public task interface."""

from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.tasks.pretrained import export, llama, sampling, splits, token_cache
from gossip_jax.runner.tasks.pretrained.lora import Lora
from gossip_jax.runner.tasks.pretrained.loss import sequence_losses
from gossip_jax.runner.tasks.pretrained.model import Pretrained
from gossip_jax.runner.tasks.pretrained.settings import DEFAULT_STEPS, FinetuneConfig
from gossip_jax.runner.tasks.task import Task

LOSS = Metric(
    name="loss", label="loss (nats per token)", format=".4f", report_format=".4f", has_perplexity=True
)

_PROMPT_TOKENS = 16  # of the held-out text, if there is no prompt


def finetune(
    model: str,
    *,
    revision: str = "",
    lora_targets: str = FinetuneConfig.lora_targets,
    eval_file: str = "",
    prompt: str = "",
    **settings: Any,
) -> Task:
    """Returns the task of fine-tuning a pretrained model on the run's `text_file`.

    The named settings are those that `--task-args` must pass as text, even if they look like numbers.

    Args:
      model: a Hugging Face name or a local folder.
      revision: see `FinetuneConfig`.
      lora_targets: see `FinetuneConfig`.
      eval_file: see `FinetuneConfig`.
      prompt: see `FinetuneConfig`.
      settings: the other fields of `FinetuneConfig`.

    Raises:
      ValueError: the model is not found or not supported, or a setting is invalid.
    """
    config = FinetuneConfig(
        revision=revision, lora_targets=lora_targets, eval_file=eval_file, prompt=prompt, **settings
    )
    return Finetuning(Pretrained(model, revision or None), config).task()


class Finetuning:
    """The functions of the task.

    The frozen parameters are the pretrained weights. The trained parameters are LoRA adapters or,
    without LoRA, a float32 copy of the weights.
    """

    def __init__(self, base: Pretrained, config: FinetuneConfig):
        config.check()
        limit = base.architecture.max_position_embeddings
        for flag, length in (("--context", config.context), ("--sample-tokens", config.sample_tokens)):
            if length > limit:
                raise ValueError(
                    f"{flag} {length} exceeds the model's max_position_embeddings, {limit}"
                )
        self.base, self.config = base, config
        self.lora = _lora(config, base.architecture.hidden_size)
        self._held_out_start: list[int] = []

    def task(self) -> Task:
        """Returns the task, with AdamW at the usual learning rate for LoRA or for full fine-tuning."""
        return Task(
            name="finetune",
            data=self.data,
            frozen=lambda: self.base.checkpoint.load(),
            init=self.init,
            loss=self.loss,
            score=self.score,
            metrics=(LOSS,),
            sample=self.sample if self.config.sample_tokens else None,
            export=self.export,
            eval_batch_size=1,
            defaults={
                "optimizer": "adamw",
                "learning_rate": 2e-5 if self.lora is None else 2e-4,
                "schedule": "constant",  # so that --resume can add steps
                "warmup": 10,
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
        """Tokenises the texts, unless they are cached, and splits them."""
        if text_file is None:
            raise ValueError("fine-tuning needs --text-file, the text to train on")

        def read(path: Path) -> splits.Text:
            tokens = token_cache.tokenise(path, self.base.tokenizer, text_encoding, text_field)
            return splits.Text(path, tokens)

        config = self.config
        if config.eval_file and Path(config.eval_file).resolve().is_relative_to(text_file.resolve()):
            raise ValueError(
                f"--eval-file {config.eval_file} is part of --text-file {text_file}, so it would be "
                f"trained on; move it elsewhere"
            )
        held_out = read(Path(config.eval_file)) if config.eval_file else None
        dataset = splits.split(read(text_file), held_out, config.context, config.eval_sequences)
        self._held_out_start = dataset.test[0, :_PROMPT_TOKENS].tolist()
        return dataset

    def init(self, key: Array, frozen: Any) -> Any:
        """Returns trained parameters with which the model equals the pretrained one."""
        if self.lora is None:
            return jax.tree.map(lambda weight: llama.cast(weight, jnp.float32), frozen)
        return self.lora.init(self.base.architecture, key)

    def loss(self, params: Any, batch: Array, frozen: Any) -> Array:
        """The mean loss per token of a batch int32 [B, context + 1], in the compute type."""
        dtype = self.config.dtype
        if dtype == "auto":
            dtype = "float32" if jax.default_backend() == "cpu" else "bfloat16"
        return sequence_losses(self._model(dtype), self._variables(params, frozen), batch).mean()

    def score(self, params: Any, batch: Array, frozen: Any) -> dict[str, Array]:
        """The same in float32, so that it equals the loss of the exported model."""
        with jax.default_matmul_precision("float32"):
            losses = sequence_losses(self._model("float32"), self._variables(params, frozen), batch)
        return {LOSS.name: losses.mean()}

    def sample(self, params: Any, key: Array, frozen: Any) -> str:
        """The prompt and its continuation, up to an end-of-sequence token."""
        tokenizer, config = self.base.tokenizer, self.config
        given = tokenizer.encode(config.prompt)[-config.context :]
        prompt = tokenizer.start + given if given else self._held_out_start
        model, variables = self._model("float32"), self._variables(params, frozen)
        tokens = np.array(prompt, np.int32)
        new = sampling.generate(model, variables, tokens, key, config.sample_tokens).tolist()
        ends = {*tokenizer.end, *self.base.architecture.eos_token_ids}
        length = next((index for index, token in enumerate(new) if token in ends), len(new))
        return tokenizer.decode(prompt + new[:length])

    def export(self, params: Any, folder: Path, merge: bool = False) -> None:
        """Writes a PEFT adapter or, with `merge` or without LoRA, a whole model."""
        if self.lora is None:
            export.write_full(self.base, params, folder)
        elif merge:
            export.write_merged(self.base, self.lora, params, folder)
        else:
            export.write_adapter(self.base, self.lora, params, folder)

    def _model(self, dtype: str) -> llama.Llama:
        scale = 1.0 if self.lora is None else self.lora.scale
        return llama.Llama(self.base.architecture, jnp.dtype(dtype), scale, self.config.remat)

    def _variables(self, params: Any, frozen: Any) -> dict[str, Any]:
        return {"params": params} if self.lora is None else {"params": frozen, "lora": params}


def _lora(config: FinetuneConfig, hidden_size: int) -> Lora | None:
    if not config.lora_rank:
        return None
    if config.lora_rank > hidden_size:
        raise ValueError(
            f"--lora-rank {config.lora_rank} exceeds the model's hidden_size, {hidden_size}; "
            f"--lora-rank 0 trains all weights"
        )
    alpha = 2.0 * config.lora_rank if config.lora_alpha is None else config.lora_alpha
    targets = dict.fromkeys(config.lora_targets.replace(",", " ").split())
    return Lora(config.lora_rank, alpha, tuple(targets))
