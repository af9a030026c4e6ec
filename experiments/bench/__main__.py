"""The benchmarks: `python -m experiments.bench --help`."""

import dataclasses
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, get_args

import jax
import tyro

import gossip_jax as gj
from experiments.bench import feed, finetuning, host, many_workers, tables, thesis, tpu
from experiments.bench.interfaces import library, ratios, trainer
from experiments.bench.interfaces.ratios import Interface, Size, Timing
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
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.text_tables import Grid

Section = Literal["interfaces", "many", "thesis", "host", "feed", "finetune", "qlora", "tpu"]


@dataclasses.dataclass(frozen=True)
class Bench:
    """Measure gossip_jax on this machine, beside plain code that does the same work.

    Times are medians over several repeats, in each of which every case runs once. Ratios are more
    reliable than the times themselves. results/studies/speed.md explains the tables.
    """

    sections: tuple[Section, ...] = ("interfaces",)
    """What to measure. interfaces: each function, protocol, call and command, worst ratio first.
    many: the functions, the protocols, the trainer and a table, with many workers on one device.
    thesis: the row EG-4-0.031 of both datasets on the CPU, as a whole command.
    host: what a step of the thesis's rows costs the host of an accelerator, beside a plain lax.scan.
    feed: the time and the memory of sources, streams and repeated calls.
    finetune: LoRA steps on the CPU beside PEFT; needs pip install '.[finetune,oracles]'.
    qlora: the same with and without a 4-bit base, beside PEFT with bitsandbytes.
    tpu: compiles for TPUs without needing one; needs pip install '.[tpu]'."""

    interfaces: tuple[Interface, ...] = get_args(Interface)
    """The interfaces to time. peers are the asynchronous ones, in threads."""

    sizes: tuple[Size, ...] = get_args(Size)
    """The inputs of interfaces."""

    protocols: tuple[ProtocolName, ...] | None = None
    """Protocols to measure. Default: all for optax and many, and a few common ones for tpu."""

    backend: Literal["vmap", "pmap", "shard_map"] = "vmap"
    """How functions and optax map their four workers."""

    workers: tuple[int, ...] = (4, 8)
    """Numbers of workers for host. Those that exceed the devices are skipped."""

    many: tuple[int, ...] = (32, 256)
    """Even numbers of workers for the section many."""

    width: int = 1024
    """Units in each hidden layer of the MLP of thesis."""

    updates: int = 16
    """Sets the length of an epoch of thesis: 8 times as many steps for MNIST, and half for CIFAR-10."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """The pretrained model of finetune: a Hugging Face name or a folder."""

    contexts: tuple[int, ...] = (256, 2048)
    """Tokens in the one sequence of a step of finetune."""

    repeats: int = 3
    """Timings of each case."""

    out: Path | None = None
    """New JSON file for the results. Default: runs/bench-TIME-PROCESS.json."""

    def check(self) -> None:
        """Raises ValueError if a setting is out of range."""
        for name in ("width", "updates", "repeats"):
            checks.at_least_one("bench", flag(name), getattr(self, name))
        for context in self.contexts:
            checks.at_least_one("bench", "--contexts", context)
        for number in self.workers:
            checked_workers("bench", number, "--workers")
        for number in self.many:
            if checked_workers("bench", number, "--many") % 2:
                raise ValueError(f"--many must be even, since workers form pairs; got {number}")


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
        if "interfaces" in bench.sections:  # leave GPU memory for the child processes
            os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
        make_cpu_devices(max((library.WORKERS, *(bench.workers if "host" in bench.sections else ()))))
        require_devices()
        found: dict[str, Any] = {"options": dataclasses.asdict(bench) | {"out": str(out)}}
        found["made_on"] = describe_environment(gj.place(1, devices=jax.devices()[:1]))
        write_atomically(out, strict_json.dumps(found, indent=1) + "\n")
    with reported(ValueError, OSError, kept=out):
        for section, rows, grid in _measure(bench):
            found.setdefault(section, []).extend(row._asdict() for row in rows)
            write_atomically(out, strict_json.dumps(found, indent=1) + "\n")
            console.print(grid.rich(console.width), "")
            if section in ("interfaces", "many"):
                console.print(ratios.summary(rows), "", sep="\n", soft_wrap=True)
    console.print(f"see {out}", soft_wrap=True)


def _measure(bench: Bench) -> Iterator[tuple[Section, Sequence[Any], Grid]]:
    """Runs the selected sections, and yields each table with its section and rows."""
    if "interfaces" in bench.sections and (rows := ratios.medians(_interfaces(bench))):
        yield "interfaces", rows, ratios.table(rows)
    if "many" in bench.sections and (rows := ratios.medians(_many_workers(bench))):
        yield "many", rows, ratios.table(rows)
    if "thesis" in bench.sections:
        counts: dict[thesis.Name, int] = {
            "mnist": 8 * bench.updates,
            "cifar10": bench.updates // 2 or 1,
        }
        rows = [thesis.measure(name, bench.width, n, bench.repeats) for name, n in counts.items()]
        yield "thesis", rows, tables.thesis(rows)
    if "host" in bench.sections:
        cases = itertools.product(host.MODELS, [n for n in bench.workers if n <= len(jax.devices())])
        rows = [host.measure(name, number, bench.repeats) for name, number in cases]
        yield "host", rows, tables.host(rows)
    if "feed" in bench.sections:
        rows = []
        for row in feed.measure(bench.repeats):
            print(f"{row.case}: {row.measured / row.reference:.2f}", file=sys.stderr)
            rows.append(row)
        yield "feed", rows, tables.feed(rows)
    for section in ("finetune", "qlora"):
        for context in bench.contexts if section in bench.sections else ():
            rows = finetuning.measure(bench.model, context, bench.repeats, in_4_bits=section == "qlora")
            yield section, rows, tables.finetune(rows)
    if "tpu" in bench.sections:
        for number in tpu.TOPOLOGIES:
            rows = tpu.measure(
                number, DEFAULT_PROTOCOLS if bench.protocols is None else bench.protocols
            )
            yield "tpu", rows, tables.tpu(rows)


def _interfaces(bench: Bench) -> Iterator[Timing]:
    return _shown(timing for size in bench.sizes for timing in _of_size(bench, size))


def _many_workers(bench: Bench) -> Iterator[Timing]:
    names = tuple(gj.protocols.SPECS) if bench.protocols is None else bench.protocols
    for count in bench.many:
        timings = many_workers.measure(count, bench.interfaces, names, bench.repeats)
        yield from _shown(timing._replace(size=f"{count} workers") for timing in timings)


def _shown(timings: Iterable[Timing]) -> Iterator[Timing]:
    """Passes timings on, and reports each on standard error."""
    began = time.monotonic()
    for timing in timings:
        case = f"{timing.size} {timing.interface}: {timing.case}"
        print(f"{time.monotonic() - began:4.0f} s  {case}, ratio {timing.ratio:.1f}", file=sys.stderr)
        yield timing


def _of_size(bench: Bench, size: Size) -> Iterator[Timing]:
    workers = gj.place(library.WORKERS, bench.backend)
    if "functions" in bench.interfaces:
        yield from library.functions(size, workers, bench.repeats)
    if "optax" in bench.interfaces:
        names = tuple(gj.protocols.SPECS) if bench.protocols is None else bench.protocols
        yield from library.transformations(size, workers, bench.repeats, names)
    for _ in range(bench.repeats):
        if "peers" in bench.interfaces:
            yield library.peers(size)
        with tempfile.TemporaryDirectory() as folder:
            if "commands" in bench.interfaces:
                yield from trainer.of_commands(size, Path(folder))
            if "runner" in bench.interfaces:  # after the commands, which fill its cache
                yield from trainer.of_runner(size, Path(folder))


if __name__ == "__main__":
    main()
