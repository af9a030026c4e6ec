"""The sizes that all entrants share, and how they answer. It imports neither JAX nor PyTorch."""

import sys
import time
from collections.abc import Callable
from typing import NamedTuple

from experiments.bench import processes


class Workload(NamedTuple):
    """An interval of training, which ends with a validation of each worker and of the mean replica."""

    workers: int
    batch: int  # of one worker
    steps: int
    validation: int  # examples
    eval_batch: int

    @property
    def scored_batches(self) -> int:
        """The batches of a validation. A single worker is its own mean."""
        return (self.workers + (self.workers > 1)) * round(self.validation / self.eval_batch)


WORKLOADS = {
    "mlp": Workload(workers=4, batch=32, steps=400, validation=8800, eval_batch=500),
    "resnet": Workload(workers=4, batch=32, steps=350, validation=5200, eval_batch=500),
    "gpt": Workload(workers=1, batch=8, steps=16, validation=8, eval_batch=8),
    "lora": Workload(workers=1, batch=4, steps=8, validation=4, eval_batch=4),
}
"""An epoch of the thesis's two models; GPT-2 small; and LoRA on a model of Llama 3.2 1B's sizes."""

LAYERS, WIDTH, HEAD, VOCABULARY, CONTEXT = 12, 768, 64, 50_304, 1024  # of the GPT


def serve(workload: Workload, train: Callable[[], object], validate: Callable[[], object]) -> None:
    """Answers each request with the seconds a step of one interval: without and with its validation.

    Both functions must wait for the device.
    """
    for _ in sys.stdin:
        began = time.perf_counter()
        train()
        trained = time.perf_counter()
        validate()
        processes.answer(*((end - began) / workload.steps for end in (trained, time.perf_counter())))
