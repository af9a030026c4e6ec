"""The speed of a LoRA step, beside transformers with PEFT."""

import contextlib
import importlib.util
import json
import statistics
import sys
from typing import NamedTuple

from experiments.bench import processes
from experiments.bench.finetune_worker import OURS, PEFT, Job

WORKER = "experiments.bench.finetune_worker"
ON_CPU = {"JAX_PLATFORMS": "cpu", "CUDA_VISIBLE_DEVICES": ""}
_KEEP_MEMORY = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**40)}
"""What the trainer's `memory.reuse_freed_blocks` sets, for a process that must not import JAX."""

_SHORT = 512  # the longest context at which the slower settings are timed too


class Speed(NamedTuple):
    """One library's speed with one setting: medians over the repeats."""

    library: str
    context: int
    remat: bool | None  # None is our default
    keeps_memory: bool  # whether glibc keeps freed memory
    tokens_per_second: float
    tokens_per_cpu_second: float
    peak_bytes: int


def installed() -> list[str]:
    """Returns the libraries that can be measured."""
    has_peft = all(map(importlib.util.find_spec, ("peft", "torch", "transformers")))
    return [OURS, PEFT] if has_peft else [OURS]


def measure(model: str, context: int, repeats: int) -> list[Speed]:
    """Times each library on the CPU. Their processes take turns, step by step.

    Raises:
      OSError: a library failed, for example because the model was not found.
    """
    settings = [(OURS, None, True), (PEFT, False, True)]
    if context <= _SHORT:
        settings += [(PEFT, False, False), (OURS, True, True), (PEFT, True, True)]
    settings = [one for one in settings if one[0] in installed()]
    with contextlib.ExitStack() as stack:
        workers, turns = [], []
        for library, remat, keeps_memory in settings:
            job = json.dumps(Job(library, model, context, remat))
            variables = ON_CPU | (_KEEP_MEMORY if keeps_memory else {})
            worker = processes.started(f"fine-tuning with {library}", [WORKER, job], variables)
            workers.append(stack.enter_context(worker))
        for turn in range(repeats + 1):  # the first warms up
            print(f"fine-tuning: context {context}, turn {turn + 1} of {repeats + 1}", file=sys.stderr)
            turns.append([processes.ask([worker])[0] for worker in workers])
    rows = []
    for (library, remat, keeps_memory), *costs in zip(settings, *turns[1:], strict=True):
        seconds, cpu_seconds, peaks = zip(*costs, strict=True)
        rates = context / statistics.median(seconds), context / statistics.median(cpu_seconds)
        rows.append(Speed(library, context, remat, keeps_memory, *rates, max(peaks)))
    return rows
