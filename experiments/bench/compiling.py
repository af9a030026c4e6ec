"""Compile time and memory of the trainer's program for many workers."""

from typing import Any, NamedTuple

from experiments.bench import steps

NUM_WORKERS = 16


class Compiled(NamedTuple):
    """A program that was compiled but not run."""

    workers: int
    backend: str
    program: str
    compile_seconds: float
    memory_bytes: int  # on all devices, as the compiler reports it


def measure(num_workers: int, backend: Any, width: int) -> list[Compiled]:
    """Compiles the hand-written baseline and Elastic Gossip."""
    dataset = steps.synthetic(num_workers * steps.BATCH)
    config = steps.configured("elastic_gossip", num_workers, backend, width)
    programs = {
        "floor": steps.floor_program(dataset, num_workers, backend, width),
        "elastic_gossip": steps.protocol_program(config, dataset),
    }
    devices = 1 if backend == "vmap" else num_workers
    return [
        Compiled(num_workers, backend, name, program.compile_seconds, program.memory * devices)
        for name, program in programs.items()
    ]
