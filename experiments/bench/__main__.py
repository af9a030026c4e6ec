"""Measures what an update costs: `python -m experiments.bench --help`."""

import dataclasses
import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

import jax
import tyro

import gossip_jax as gj
from experiments.bench import commands, compiling, exchanges, limits, steps, tables, tpu
from experiments.bench.limits import Rates
from gossip_jax import checks, traffic
from gossip_jax.runner.config import ProtocolName
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS
from gossip_jax.runner.storage.provenance import describe_environment
from gossip_jax.runner.util import strict_json, xla
from gossip_jax.runner.util.cli import (
    flag,
    make_console,
    make_cpu_devices,
    new_path,
    reported,
    require_devices,
)
from gossip_jax.runner.util.files import write_atomically
from gossip_jax.runner.util.grids import Grid

Section = Literal["steps", "compile", "exchanges", "commands", "tpu"]
BackendName = Literal["pmap", "shard_map", "vmap"]
_EXCHANGED = ((4, 1), (4, 10), (4, 100), (2, 1), (8, 1), (16, 1))  # workers, leaves


@dataclasses.dataclass(frozen=True)
class Bench:
    """Measure the cost of an update and of an exchange, on this machine.

    Times are medians of several turns, in each of which every case runs once. Their ratios to the floor
    (the same update, written by hand in plain JAX) say more than the times. docs/speed.md says how to
    read it.
    """

    sections: tuple[Section, ...] = ("steps", "exchanges")
    """What to measure. commands runs experiments.train as a user does, on an empty cache and again, and
    tensorflow-datasets must find MNIST for it; tpu compiles for TPUs, of which none need be here, and
    wants the extra of this name: pip install '.[tpu]'."""

    protocols: tuple[ProtocolName, ...] = DEFAULT_PROTOCOLS
    """Whose steps to measure, and to compile for eight TPUs."""

    workers: tuple[int, ...] = (4, 8)
    """Numbers of workers to measure the steps with."""

    backends: tuple[BackendName, ...] = ("pmap", "vmap")
    """pmap and shard_map are skipped if there are fewer devices than workers. They cost the same."""

    width: int = 1024
    """Units in each of the three hidden layers."""

    updates: int = 16
    """In one dispatch."""

    repeats: int = 3
    """Turns that count."""

    out: Path | None = None
    """A new file for the figures, as JSON; runs/bench-TIME-PROCESS.json where not given."""

    def check(self) -> None:
        """Raises ValueError where a setting is out of range."""
        for name in ("width", "updates", "repeats"):
            checks.at_least_one("bench", flag(name), getattr(self, name))
        for number in self.workers:
            checks.at_least_one("bench", flag("workers"), number)


def main() -> None:
    """Runs the command line: exits with 2 on bad input, with 130 on an interrupt."""
    xla.configure()
    bench = tyro.cli(Bench, prog="python -m experiments.bench")
    console = make_console()
    jax.config.update("jax_enable_compilation_cache", False)  # what is timed is to be compiled
    with reported(ValueError, OSError):
        bench.check()
        if "tpu" in bench.sections:
            tpu.prepare()
        out = bench.out or new_path("bench").with_suffix(".json")
        if out.exists():
            raise ValueError(f"--out {out} is there already; name a new file")
        if "commands" in bench.sections:  # else this process would leave them little of a GPU's memory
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
    """The sections that are asked for, part by part, each with its table."""
    if "steps" in bench.sections:
        for number, backend in itertools.product(bench.workers, bench.backends):
            if _fits(number, backend):
                rows = steps.measure(
                    bench.protocols, number, backend, bench.width, bench.updates, bench.repeats, rates
                )
                yield "steps", rows, tables.steps(rows)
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
    if "commands" in bench.sections:
        for name in commands.CASES:
            rows = commands.measure(name, bench.repeats)
            yield "commands", rows, tables.commands(rows)
    if "tpu" in bench.sections:
        for number in tpu.TOPOLOGIES:
            rows = tpu.measure(number, bench.protocols)
            yield "tpu", rows, tables.tpu(rows)


def _fits(num_workers: int, backend: BackendName) -> bool:
    return backend == "vmap" or num_workers <= len(jax.devices())


if __name__ == "__main__":
    main()
