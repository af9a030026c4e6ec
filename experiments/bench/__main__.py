"""Benchmarks of a training step: `python -m experiments.bench --help`."""

import dataclasses
import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, get_args

import jax
import tyro

import gossip_jax as gj
from experiments.bench import (
    arrays,
    coding,
    commands,
    compiling,
    deep,
    exchanges,
    finetuning,
    host,
    limits,
    loop,
    steps,
    tables,
    thesis,
    tpu,
)
from experiments.bench.limits import Rates
from gossip_jax._base import checks
from gossip_jax._base.limits import checked_workers
from gossip_jax.runner.config import ProtocolName
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS
from gossip_jax.runner.storage.provenance import describe_environment
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.cli import (
    make_console,
    make_cpu_devices,
    new_path,
    reported,
    require_devices,
)
from gossip_jax.runner.util.files import write_atomically
from gossip_jax.runner.util.grids import Grid
from gossip_jax.runner.util.spelling import flag
from gossip_jax.schedules import traffic

Section = Literal[
    "steps",
    "overhead",
    "scaling",
    "compile",
    "exchanges",
    "coding",
    "deep",
    "commands",
    "thesis",
    "host",
    "finetune",
    "qlora",
    "tpu",
]
BackendName = Literal["pmap", "shard_map", "vmap"]
_SCALED = ("all_reduce", "elastic_gossip", "diloco")
_EXCHANGED = ((4, 1), (4, 10), (4, 100), (2, 1), (8, 1), (16, 1))  # workers, leaves


@dataclasses.dataclass(frozen=True)
class Bench:
    """Measure the cost of a training step and of an exchange on this machine.

    Times are medians over several repeats, in each of which every case runs once. Ratios to a baseline
    are more reliable than the times themselves. docs/speed.md explains the tables.
    """

    sections: tuple[Section, ...] = ("steps", "exchanges")
    """What to measure. steps: the trainer's step against a hand-written one. overhead: a protocol's
    silent step against the bare optimizer, in the README's loop. scaling: that loop with more and more
    workers.
    compile: the trainer's compile time for 16 workers. exchanges: communication alone.
    coding: the arithmetic of --wire-bits, beside a copy. deep: compiling and running an update with the
    most of --workers. These two use the arrays of a transformer and of ResNet-50, scaled by --width.
    commands: whole training commands with a cold and a warm cache; needs MNIST in tensorflow-datasets.
    thesis: the row EG-4-0.031 of both datasets on the CPU, as a whole command.
    host: what a step of the thesis's rows costs the host of an accelerator, beside a plain lax.scan.
    finetune: LoRA steps on the CPU beside PEFT; needs pip install '.[finetune,oracles]'.
    qlora: the same with and without a 4-bit base, beside PEFT with bitsandbytes.
    tpu: compiles for TPUs without needing one; needs pip install '.[tpu]'."""

    protocols: tuple[ProtocolName, ...] | None = None
    """Protocols to measure. Default: all for overhead, and a few common ones for the other sections."""

    deep_cases: tuple[deep.Name, ...] = get_args(deep.Name)
    """The updates of deep. Compile times are also given relative to the first."""

    workers: tuple[int, ...] = (4, 8)
    """Numbers of workers for steps, overhead and host."""

    scaling_workers: tuple[int, ...] = (4, 16, 64, 256)
    """Numbers of workers for scaling, which uses a quarter of --width so that they fit in memory."""

    backends: tuple[BackendName, ...] = ("pmap", "vmap")
    """Backends to measure. pmap and shard_map cost the same. They are skipped if there are fewer
    devices than workers, except in scaling, which then puts several workers on each device.
    """

    width: int = 1024
    """Units in each of the three hidden layers."""

    updates: int = 16
    """Steps in one timing."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """The pretrained model of finetune: a Hugging Face name or a folder."""

    contexts: tuple[int, ...] = (256, 2048)
    """Tokens in the one sequence of a step of finetune."""

    repeats: int = 3
    """Timings of each case, after one warm-up."""

    out: Path | None = None
    """New JSON file for the results. Default: runs/bench-TIME-PROCESS.json."""

    def check(self) -> None:
        """Raises ValueError if a setting is out of range."""
        for name in ("width", "updates", "repeats"):
            checks.at_least_one("bench", flag(name), getattr(self, name))
        for context in self.contexts:
            checks.at_least_one("bench", "--contexts", context)
        for name in ("workers", "scaling_workers"):
            for number in getattr(self, name):
                checked_workers("bench", number, flag(name))


def main() -> None:
    """Runs the command. Exits with 2 on bad input, and with 130 on an interrupt."""
    bench = tyro.cli(Bench, prog="python -m experiments.bench")
    console = make_console()
    jax.config.update("jax_enable_compilation_cache", False)  # compile times are measured
    with reported(ValueError, OSError):
        bench.check()
        if "tpu" in bench.sections:
            tpu.prepare()
        out = bench.out or new_path("bench").with_suffix(".json")
        if out.exists():
            raise ValueError(f"--out {out} already exists; name a new file")
        if "commands" in bench.sections:  # leave GPU memory for the child processes
            os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
        make_cpu_devices(max(*bench.workers, *(number for number, _ in _EXCHANGED)))
        require_devices()
        found: dict[str, Any] = {"options": dataclasses.asdict(bench) | {"out": str(out)}}
        found["made_on"] = describe_environment(gj.place(1, devices=jax.devices()[:1]))
        write_atomically(out, strict_json.dumps(found, indent=1) + "\n")
    with reported(ValueError, OSError, kept=out):
        rates = limits.rates(bench.repeats)
        found["rates"] = rates._asdict()
        console.print(tables.rates(rates), soft_wrap=True)
        for section, rows, grid in _measure(bench, rates):
            found.setdefault(section, []).extend(row._asdict() for row in rows)
            write_atomically(out, strict_json.dumps(found, indent=1) + "\n")
            console.print(grid.rich(console.width), "")
    console.print(f"see {out}", soft_wrap=True)


def _measure(bench: Bench, rates: Rates) -> Iterator[tuple[Section, Sequence[Any], Grid]]:
    """Runs the selected sections, and yields each table with its section and rows."""
    protocols = DEFAULT_PROTOCOLS if bench.protocols is None else bench.protocols
    if "steps" in bench.sections:
        for number, backend in itertools.product(bench.workers, bench.backends):
            if _fits(number, backend):
                rows = steps.measure(
                    protocols, number, backend, bench.width, bench.updates, bench.repeats, rates
                )
                yield "steps", rows, tables.steps(rows)
    if "overhead" in bench.sections:
        names = bench.protocols or tuple(gj.protocols.SPECS)
        for number, backend in itertools.product(bench.workers, bench.backends):
            if _fits(number, backend):
                workers = gj.place(number, backend, devices=jax.devices()[:number])
                rows = loop.overhead(names, workers, bench.width, bench.updates, bench.repeats)
                yield "overhead", rows, tables.overhead(rows)
    if "scaling" in bench.sections:
        timing = max(bench.width // 4, 1), bench.updates, bench.repeats
        for name, backend in itertools.product(bench.protocols or _SCALED, bench.backends):
            layout = "vmap" if backend == "vmap" else "auto"
            placements = [gj.place(n, layout, devices=jax.devices()) for n in bench.scaling_workers]
            if rows := [loop.scaling(name, workers, *timing) for workers in placements]:
                yield "scaling", rows, tables.scaling(rows)
    if "compile" in bench.sections:
        for backend in bench.backends:
            if _fits(compiling.NUM_WORKERS, backend):
                rows = compiling.measure(compiling.NUM_WORKERS, backend, bench.width)
                yield "compile", rows, tables.compile_times(rows)
    if "exchanges" in bench.sections:
        size = traffic.num_bytes(steps.params(bench.width)) // 4
        for backend in bench.backends:
            rows = [
                row
                for number, leaves in _EXCHANGED
                if _fits(number, backend)
                for row in exchanges.measure(number, backend, leaves, size, bench.repeats)
            ]
            if rows:  # a machine may have a single device
                yield "exchanges", rows, tables.exchanges(rows)
    if "coding" in bench.sections:
        for model, shapes in arrays.narrowed(bench.width).items():
            rows = coding.measure(model, shapes, bench.repeats)
            yield "coding", rows, tables.coding(rows)
    if "deep" in bench.sections and bench.deep_cases:
        number = min(max(bench.workers), len(jax.devices()))
        for model, shapes in arrays.narrowed(bench.width).items():
            rows = [deep.measure(model, shapes, one, number, bench.repeats) for one in bench.deep_cases]
            yield "deep", rows, tables.deep(rows, number)
    if "commands" in bench.sections:
        for name in commands.CASES:
            rows = commands.measure(name, bench.repeats)
            yield "commands", rows, tables.commands(rows)
    if "thesis" in bench.sections:
        counts: dict[thesis.Name, int] = {
            "mnist": 8 * bench.updates,
            "cifar10": bench.updates // 2 or 1,
        }
        rows = [thesis.measure(name, bench.width, n, bench.repeats) for name, n in counts.items()]
        yield "thesis", rows, tables.thesis(rows)
    if "host" in bench.sections:
        cases = itertools.product(host.MODELS, [one for one in bench.workers if _fits(one, "pmap")])
        rows = [host.measure(name, number, bench.repeats) for name, number in cases]
        yield "host", rows, tables.host(rows)
    for section in ("finetune", "qlora"):
        for context in bench.contexts if section in bench.sections else ():
            rows = finetuning.measure(bench.model, context, bench.repeats, in_4_bits=section == "qlora")
            yield section, rows, tables.finetune(rows)
    if "tpu" in bench.sections:
        for number in tpu.TOPOLOGIES:
            rows = tpu.measure(number, protocols)
            yield "tpu", rows, tables.tpu(rows)


def _fits(num_workers: int, backend: BackendName) -> bool:
    return backend == "vmap" or num_workers <= len(jax.devices())


if __name__ == "__main__":
    main()
