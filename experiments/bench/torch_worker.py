"""One PyTorch worker of the section `peers`. It does not import JAX.

Run as `python -m experiments.bench.torch_worker JOB RANK`, where JOB holds the fields of `Job` as JSON.
For each line of standard input, which names a library, it trains with it and prints the last loss.
"""

import dataclasses
import itertools
import json
import sys
from collections.abc import Callable
from typing import Any

from experiments.bench import processes

DDP, DECENT_DP = "PyTorch DDP", "decent-dp"


@dataclasses.dataclass(frozen=True)
class Job:
    """The settings that all workers share."""

    libraries: list[str]
    rendezvous: str  # the URL of a file that does not exist yet
    workers: int
    threads: int  # of one worker
    sizes: list[int]  # of the layers, starting with the input
    batch: int  # the examples of one worker
    learning_rate: float
    momentum: float
    steps: int  # for each line of input


def main() -> None:
    """Trains on request, until standard input ends."""
    import torch  # pyright: ignore[reportMissingImports]

    job, rank = Job(**json.loads(sys.argv[1])), int(sys.argv[2])
    torch.set_num_threads(job.threads)
    torch.set_flush_denormal(True)  # as XLA does; arithmetic on denormal numbers is slow
    torch.manual_seed(rank)
    torch.distributed.init_process_group("gloo", job.rendezvous, world_size=job.workers, rank=rank)
    steps = {library: _step(torch, job, library) for library in job.libraries}
    for line in sys.stdin:
        losses = [steps[line.strip()]() for _ in range(job.steps)]
        processes.answer(losses[-1].item())


def _step(torch: Any, job: Job, library: str) -> Callable[[], Any]:
    """Returns a function that does one training step and returns its loss."""
    nn, layers = torch.nn, []
    for fan_in, fan_out in itertools.pairwise(job.sizes):
        linear = nn.Linear(fan_in, fan_out)
        nn.init.kaiming_normal_(linear.weight)
        layers += [nn.ReLU(), nn.Dropout(0.5), linear] if layers else [nn.Dropout(0.2), linear]
    inputs, labels = torch.randn(job.batch, job.sizes[0]), torch.arange(job.batch) % job.sizes[-1]

    def sgd(params: Any) -> Any:
        return torch.optim.SGD(params, job.learning_rate, job.momentum, nesterov=True, fused=True)

    if library == DDP:
        model = nn.parallel.DistributedDataParallel(
            nn.Sequential(*layers), gradient_as_bucket_view=True
        )
        optimizer = sgd(model.parameters())
    else:
        from decent_dp.ddp import DecentralizedDataParallel  # pyright: ignore[reportMissingImports]

        model = DecentralizedDataParallel(
            nn.Sequential(*layers), lambda named: sgd([param for _, param in named]), topology="ring"
        )
        optimizer = None  # the model steps its own optimizers during the backward pass

    def step() -> Any:
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
        return loss.detach()

    return step


if __name__ == "__main__":
    main()
