"""Times LoRA steps of one library, in a process of its own: the arguments are a `Job` as JSON."""

import importlib
import json
import resource
import statistics
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

OURS, PEFT = "gossip_jax", "PEFT"
_RANK, _LEARNING_RATE = 8, 2e-4


class Job(NamedTuple):
    """Steps of AdamW on one sequence, with adapters on all projections, in float32 on the CPU."""

    library: str
    model: str
    context: int
    remat: bool
    repeats: int


class Cost(NamedTuple):
    """The medians of a step, after one that warms up."""

    seconds: float
    cpu_seconds: float
    peak_bytes: int  # of the process


def measure(job: Job) -> Cost:
    """Runs the job."""
    tokens = np.random.default_rng(0).integers(0, 256, (1, job.context + 1), np.int32)
    step = (_ours if job.library == OURS else _peft)(job, tokens)
    step()
    times = []
    for _ in range(job.repeats):
        wall, cpu = time.perf_counter(), time.process_time()
        step()
        times.append((time.perf_counter() - wall, time.process_time() - cpu))
    seconds, cpu_seconds = map(statistics.median, zip(*times, strict=True))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (
        1 if sys.platform == "darwin" else 1024
    )
    return Cost(seconds, cpu_seconds, peak)


def _ours(job: Job, tokens: np.ndarray) -> Callable[[], object]:
    import jax
    import optax
    from jaxtyping import PyTree

    from gossip_jax.runner.tasks.pretrained.model import Pretrained
    from gossip_jax.runner.tasks.pretrained.settings import FinetuneConfig
    from gossip_jax.runner.tasks.pretrained.task import Finetuning
    from gossip_jax.runner.util import xla

    xla.configure()
    config = FinetuneConfig(lora_rank=_RANK, context=job.context, remat=job.remat, sample_tokens=0)
    task, optimizer = Finetuning(Pretrained(job.model), config), optax.adamw(_LEARNING_RATE)
    frozen = jax.device_put(task.base.checkpoint.load())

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
    model = transformers.AutoModelForCausalLM.from_pretrained(job.model, dtype=torch.float32)
    if job.remat:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    config = peft.LoraConfig(r=_RANK, lora_alpha=2 * _RANK, target_modules="all-linear")
    model = peft.get_peft_model(model, config).train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, _LEARNING_RATE)
    inputs = torch.from_numpy(tokens[:, :-1]).long()

    def step() -> None:
        model(inputs, labels=inputs, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


if __name__ == "__main__":
    print(json.dumps(measure(Job(*json.loads(sys.argv[1])))))
