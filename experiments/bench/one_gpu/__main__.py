"""`python -m experiments.bench.one_gpu`: prints the milliseconds of a step on one GPU."""

import contextlib
import dataclasses
import json
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import numpy as np
import tyro

from experiments.bench import processes
from experiments.bench.one_gpu.workloads import CONTEXT, WORKLOADS
from gossip_jax.runner.util.cli import reported

_PACKAGE = "experiments.bench.one_gpu"
_GRAPHS = (
    "--xla_gpu_enable_command_buffer=+WHILE,+CONDITIONAL,+CONVOLUTION "
    "--xla_gpu_command_buffer_scheduling_mode=CONCURRENT"
)


@dataclasses.dataclass(frozen=True)
class Options:
    """Time the thesis's two models, a GPT and LoRA on one GPU, beside plain JAX and PyTorch.

    All entrants compile side by side, which needs about 100 GB on the GPU, and are then timed one at a
    time. results/studies/gpu.md explains the table.
    """

    data_dir: Path
    """Holds MNIST and CIFAR-10."""

    tokenizer: Path
    """The folder of a Hugging Face tokenizer with a chat template, for LoRA."""

    torch_python: str = sys.executable
    """A Python that has PyTorch, transformers and PEFT."""

    only: str = ""
    """A regular expression that selects entrants by name. Default: all."""

    repeats: int = 3
    """Intervals whose median is printed."""


class Entrant(NamedTuple):
    """A process that answers like `workloads.serve`."""

    name: str
    arguments: str  # a module of this package, and its arguments
    variables: Mapping[str, str] = {}


def entrants(data_dir: Path, llama: Path) -> Iterator[Entrant]:
    """Yields all entrants."""
    thesis = {
        "mlp": "--dataset mnist",
        "resnet": "--dataset cifar10 --model resnet18_thesis --augment --learning-rate 0.01 "
        "--momentum 0.9 --validation-examples 5200 --aggregate-statistics rank0",
    }
    for name, flags in thesis.items():
        ours = f"ours train {flags} --data-dir {data_dir} --epochs 100"
        yield Entrant(f"{name}, Elastic Gossip", ours)
        yield Entrant(f"{name}, All-reduce", f"{ours} --protocol all_reduce")
        for mapping in ("vmap", "apart"):
            yield Entrant(f"{name}, JAX {mapping}", plain := f"plain {name} {mapping}")
            yield Entrant(f"{name}, JAX {mapping} in a graph", plain, {"XLA_FLAGS": _GRAPHS})
        for mode in ("eager", "graph", "compiled"):
            yield Entrant(f"{name}, PyTorch {mode}", f"pytorch {name} {mode}")

    def alone(name: str) -> str:
        sizes = WORKLOADS[name]
        length = f"--steps {100 * sizes.steps} --eval-every {sizes.steps} --checkpoint-every 0"
        return f"--workers 1 --protocol no_communication --batch-size {sizes.batch} {length}"

    yield Entrant("gpt, ours", f"ours train --task {_PACKAGE}.gpt:task {alone('gpt')}")
    yield Entrant("gpt, JAX", "plain gpt apart")
    for mode in ("eager", "compiled"):
        yield Entrant(f"gpt, PyTorch {mode}", f"pytorch gpt {mode}")
    sizes = f"--context {CONTEXT} --eval-sequences {WORKLOADS['lora'].validation} {alone('lora')}"
    for kind in ("text", "chats"):
        yield Entrant(
            f"lora, {kind}", f"ours finetune {llama} --text-file {llama}/{kind}.jsonl {sizes}"
        )
    yield Entrant("lora, PEFT", f"pytorch lora eager {llama}")


def write_llama(folder: Path, tokenizer: Path, torch_python: str) -> None:
    """Writes a random model with a tokenizer, a text, and chats that are packed into sequences."""
    subprocess.run([torch_python, "-m", f"{_PACKAGE}.pytorch", "llama", folder], check=True)
    for file in tokenizer.glob("*token*.json"):
        shutil.copy(file, folder)
    rng, words = np.random.default_rng(0), (Options.__doc__ or "").split()

    def turn(role: str) -> dict[str, str]:
        return {"role": role, "content": " ".join(rng.choice(words, rng.integers(20, 150)))}

    chats = [[turn("user"), turn("assistant")] for _ in range(4000)]
    texts = ({"text": " ".join(one["content"] for one in chat)} for chat in chats)
    for name, records in (("chats", ({"messages": chat} for chat in chats)), ("text", texts)):
        (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, records)), encoding="utf-8")


def race(selected: Sequence[Entrant], torch_python: str, repeats: int) -> bool:
    """Prints a line for each entrant, and returns whether all have run."""
    with contextlib.ExitStack() as held, ThreadPoolExecutor(len(selected)) as threads:
        scratch, workers = held.enter_context(tempfile.TemporaryDirectory()), []
        for name, arguments, variables in selected:
            variables = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TMPDIR": scratch, **variables}
            python = torch_python if arguments.startswith("pytorch") else sys.executable
            started = processes.started(name, f"{_PACKAGE}.{arguments}".split(), variables, python)
            workers.append(held.enter_context(started))
        warm_ups = [threads.submit(processes.ask, [worker]) for worker in workers]
        errors = [one.exception() for one in warm_ups]
        print("| entrant | ms a step | with validation |\n| --- | ---: | ---: |")
        for worker, error in zip(workers, errors, strict=True):
            if error is None:
                answers = (processes.ask([worker])[0] for _ in range(repeats))
                times = (1e3 * statistics.median(one) for one in zip(*answers, strict=True))
                print(f"| {worker.name} | {' | '.join(f'{one:.3g}' for one in times)} |", flush=True)
                worker.process.kill()  # it may be writing a checkpoint
            else:
                print(f"error: {error}", file=sys.stderr)
    return not any(errors)


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with 1 if an entrant fails, and with 2 on bad input."""
    options = tyro.cli(Options, prog=f"python -m {_PACKAGE}", args=arguments)
    errors = ValueError, OSError, re.error, subprocess.CalledProcessError
    with reported(*errors), tempfile.TemporaryDirectory() as llama:
        every = entrants(options.data_dir, Path(llama))
        if not (selected := [one for one in every if re.search(options.only, one.name)]):
            raise ValueError(f"--only {options.only} selects no entrant")
        if any(one.name.startswith("lora") for one in selected):
            write_llama(Path(llama), options.tokenizer, options.torch_python)
        sys.exit(not race(selected, options.torch_python, options.repeats))


if __name__ == "__main__":
    main()
