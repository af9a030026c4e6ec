"""The processes that the fine-tuning benchmarks time. Each imports only the library that it runs.

Given a `Job` as JSON, it answers each request with the seconds and CPU seconds of one LoRA step, and
its peak memory in bytes. Given `TRL MODEL CHATS OUT`, it makes one pass with TRL's `SFTTrainer`, as a
user's script would.
"""

import importlib
import json
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from experiments.bench import processes

OURS, PEFT, TRL = "gossip_jax", "PEFT", "TRL"
LORA = {"r": 8, "lora_alpha": 16, "target_modules": "all-linear"}
"""Our default adapters, as arguments of PEFT's `LoraConfig`."""

LEARNING_RATE = 2e-4


class Job(NamedTuple):
    """Steps of AdamW on one sequence, with adapters on all projections, in float32 on the CPU."""

    library: str
    model: str
    context: int
    remat: bool | None
    base_bits: Literal[4] | None = None


def serve(job: Job) -> None:
    """Runs the job."""
    tokens = np.random.default_rng(0).integers(0, 256, (1, job.context + 1), np.int32)
    step = (_ours if job.library == OURS else _peft)(job, tokens)
    for _ in sys.stdin:
        wall, cpu = time.perf_counter(), time.process_time()
        step()
        processes.answer(time.perf_counter() - wall, time.process_time() - cpu, _peak_bytes())


def _peak_bytes() -> int:
    if sys.platform != "linux":  # on Linux, this figure includes the parent's peak
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return 1024 * int(Path("/proc/self/status").read_bytes().partition(b"VmHWM:")[2].split()[0])


def _ours(job: Job, tokens: np.ndarray) -> Callable[[], object]:
    import jax
    import optax
    from jaxtyping import PyTree

    from gossip_jax.cli.finetune import _LARGEST_KEPT
    from gossip_jax.finetune.models.pretrained import Pretrained
    from gossip_jax.finetune.settings import FinetuneConfig
    from gossip_jax.finetune.task import Finetuning
    from gossip_jax.runner.util import memory, xla

    memory.reuse_freed_blocks(_LARGEST_KEPT)
    config = FinetuneConfig(
        context=job.context, remat=job.remat, sample_tokens=0, base_bits=job.base_bits
    )
    task, optimizer = Finetuning(Pretrained(job.model), config), optax.adamw(LEARNING_RATE)
    frozen = jax.device_put(task.frozen())

    def update(state: PyTree, batch: jax.Array, frozen: PyTree) -> PyTree:
        params, moments = state
        updates, moments = optimizer.update(jax.grad(task.loss)(params, batch, frozen), moments, params)
        return optax.apply_updates(params, updates), moments

    params = task.init(jax.random.key(0), frozen)
    state = params, optimizer.init(params)
    lowered = jax.jit(update, donate_argnums=0).lower(state, tokens, frozen)
    compiled = lowered.compile(compiler_options=xla.compiler_options("cpu"))

    def step() -> None:
        nonlocal state
        state = jax.block_until_ready(compiled(state, tokens, frozen))

    return step


def _peft(job: Job, tokens: np.ndarray) -> Callable[[], object]:
    peft, torch, transformers = map(importlib.import_module, ("peft", "torch", "transformers"))
    options = {}
    if job.base_bits:
        nf4 = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        options = {"quantization_config": nf4, "device_map": "cpu"}
    model = transformers.AutoModelForCausalLM.from_pretrained(job.model, dtype=torch.float32, **options)
    if job.remat:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    config = peft.LoraConfig(**LORA)
    model = peft.get_peft_model(model, config).train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, LEARNING_RATE)
    inputs = torch.from_numpy(tokens[:, :-1]).long()

    def step() -> None:
        model(inputs, labels=inputs, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def train_with_trl(model: str, chats: str, out: str) -> None:
    """Trains with TRL's defaults, but in float32 and with our LoRA settings, and saves the adapter."""
    datasets, peft, trl = map(importlib.import_module, ("datasets", "peft", "trl"))
    config = trl.SFTConfig(
        output_dir=out,
        num_train_epochs=1,
        learning_rate=LEARNING_RATE,
        bf16=False,
        model_init_kwargs={"dtype": "float32"},
    )
    trainer = trl.SFTTrainer(
        model,
        config,
        train_dataset=datasets.Dataset.from_json(chats),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM", **LORA),
    )
    trainer.train()
    trainer.save_model(out)


if __name__ == "__main__":
    if sys.argv[1] == TRL:
        train_with_trl(*sys.argv[2:])
    else:
        serve(Job(*json.loads(sys.argv[1])))
