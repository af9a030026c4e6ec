"""The speed of fine-tuning with LoRA, beside transformers with PEFT."""

import importlib.util
import json
import os
import subprocess
import sys
from typing import NamedTuple

from experiments.bench.finetune_worker import OURS, PEFT, Cost, Job


class Speed(NamedTuple):
    """One library's speed with one setting."""

    library: str
    context: int
    remat: bool
    tokens_per_second: float
    tokens_per_cpu_second: float
    peak_bytes: int


def installed() -> list[str]:
    """Returns the libraries that can be measured."""
    has_peft = all(map(importlib.util.find_spec, ("peft", "torch", "transformers")))
    return [OURS, PEFT] if has_peft else [OURS]


def measure(model: str, context: int, repeats: int) -> list[Speed]:
    """Times each library on the CPU, with and without rematerialisation.

    Raises:
      OSError: a library failed, for example because the model was not found.
    """
    rows = []
    for library in installed():
        for remat in (True, False):
            print(f"fine-tuning: {library}, context {context}, remat {remat}", file=sys.stderr)
            cost = _in_child(Job(library, model, context, remat, repeats))
            rates = context / cost.seconds, context / cost.cpu_seconds
            rows.append(Speed(library, context, remat, *rates, cost.peak_bytes))
    return rows


def _in_child(job: Job) -> Cost:
    command = [sys.executable, "-m", "experiments.bench.finetune_worker", json.dumps(job)]
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        cause = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
        raise OSError(f"fine-tuning with {job.library} failed: {cause}")
    return Cost(*json.loads(done.stdout.splitlines()[-1]))
