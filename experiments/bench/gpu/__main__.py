"""`make gpu-compile`: `python -m experiments.bench.gpu --help`."""

import collections
import dataclasses
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, get_args

import jax
import optax
import tyro

import gossip_jax as gj
from experiments.bench.gpu import arrays, hlo, programs, target
from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.files import brief

Figures = dict[str, float]

_COLLECTIVES = ("permutes", "reductions", "all-gathers")
COLUMNS = {
    "step": (*_COLLECTIVES, "silent conditionals", "silent loops", "pair conditionals", "replicas"),
    "update": (*_COLLECTIVES, "fusions", "loops", "conditionals", "replicas"),
    "thesis": (*_COLLECTIVES, "silent waits", "copied replicas", "replicas", "held GiB"),
    "trainer": (*_COLLECTIVES, "conditionals", "silent waits", "copied replicas", "replicas"),
    "fine-tuning": (*_COLLECTIVES, "conditionals", "held GiB", "temporary GiB", "GiB"),
}
"""The figures in each table. replicas: temporary memory, as a multiple of the parameters'.
silent waits: the conditionals and loops in a launch of one silent step. copied replicas: its copies."""

GOSSIP_BOUNDS = {"silent conditionals": 1, "silent loops": 0, "pair conditionals": 12, "replicas": 1.17}
THESIS_BOUNDS = {"silent waits": 2, "copied replicas": 0.01}
GPT2_BOUNDS = {"permutes": 400, "fusions": 700, "loops": 20, "replicas": 1.5}
MAX_GROWTH = 2.2
"""Of temporary memory, when the context doubles."""


class Case(NamedTuple):
    """A program, and the largest figures that it may have."""

    table: str
    name: str
    build: Callable[[Sequence[Any]], programs.Built]
    bounds: Mapping[str, float] = {}
    half: str = ""  # the name of the same case with half the context


@dataclasses.dataclass(frozen=True)
class Options:
    """Compile training programs for eight NVIDIA GPUs, without needing one. Nothing is run.

    Prints their collectives, conditionals and memory on each GPU, and exits with 1 if a program does
    not compile or exceeds a bound. results/studies/gpu.md explains the tables.
    """

    gpu: target.Name = "a100"
    """The model, with 80 GB."""

    only: str = ""
    """A regular expression that selects programs by name. Default: all."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. Exits with 1 past a bound, 2 on bad input, and 130 on an interrupt."""
    options = tyro.cli(Options, prog="python -m experiments.bench.gpu", args=arguments)
    found: dict[str, Figures] = {}
    failures: list[str] = []
    with reported(ValueError, OSError):
        selected = _selected(options.only)
        with target.described(options.gpu) as devices:
            print(f"Compiled, not run: {len(devices)} x {options.gpu.upper()}, jax {jax.__version__}")
            for table, group in itertools.groupby(selected, lambda case: case.table):
                columns = COLUMNS[table]
                print(f"\n| {table} | {' | '.join(columns)} |\n| --- |{' ---: |' * len(columns)}")
                for case in group:
                    try:
                        found[case.name] = figures(case.build(devices))
                    except jax.errors.JaxRuntimeError as error:
                        cells = "failed"
                        failures.append(f"{case.name} does not compile: {brief(error)}")
                    else:
                        cells = " | ".join(f"{found[case.name][column]:g}" for column in columns)
                        failures += exceeded(case, found)
                    print(f"| {case.name} | {cells} |", flush=True)  # at once, since all take minutes
                    jax.clear_caches()
    if failures:
        sys.exit("\n".join(f"error: {failure}" for failure in failures))


def cases() -> Iterator[Case]:
    """All programs. One with half the context comes before the one that it bounds."""
    adamw = optax.adamw(1e-3)
    yield Case("step", "AdamW alone", partial(programs.step, optimizer=adamw, layers=6))
    for schedule, layers in ((gj.uniform_peers, 6), (gj.uniform_peers, 12), (gj.pairing, 6)):
        optimizer = gj.decentralise(adamw, gj.elastic_gossip(0.5), schedule(target.COUNT, 1 / 32))
        build = partial(programs.step, optimizer=optimizer, layers=layers)
        yield Case(
            "step", f"Elastic Gossip, {schedule.__name__}, {layers} layers", build, GOSSIP_BOUNDS
        )

    for model, shapes in (("GPT-2", arrays.transformer()), ("ResNet-50", arrays.resnet50())):
        for name in get_args(programs.Update):
            build = partial(programs.update, name=name, shapes=shapes)
            yield Case("update", f"{model}, {name}", build, GPT2_BOUNDS if model == "GPT-2" else {})

    for dataset, row in itertools.product(programs.THESIS_DATA, ("EG-4-0.031", "AR-4")):
        build = partial(programs.thesis_row, dataset=dataset, label=row)
        yield Case("thesis", f"{dataset}, {row}", build, THESIS_BOUNDS)

    for model, protocols in (
        ("mlp", gj.protocols.SPECS),
        ("resnet18", ("all_reduce", "elastic_gossip")),
    ):
        for protocol in protocols:
            build = partial(programs.classifier, model=model, protocol=protocol)
            yield Case("trainer", f"{model}, {protocol}", build)

    def finetuning(model: str, batch_size: int, context: int, note: str = "", **settings: Any) -> Case:
        build = partial(programs.finetuning, model=model, batch_size=batch_size, context=context)
        return Case(
            "fine-tuning", f"{model}, {batch_size} x {context}{note}", partial(build, **settings)
        )

    for model, batch_size, limit in (("Llama 1B", 4, 12), ("Llama 8B", 1, 8), ("Gemma 3 1B", 4, 12)):
        yield (half := finetuning(model, batch_size, 4096))
        yield finetuning(model, batch_size, 8192)._replace(
            bounds={"temporary GiB": limit}, half=half.name
        )
    evaluation = finetuning("Llama 8B", 1, 8192, ", evaluation", is_evaluation=True)
    yield evaluation._replace(bounds={"temporary GiB": 8})
    yield finetuning("Llama 8B", 4, 8192, ", FSDP over 4", devices_per_worker=4)
    yield finetuning("Llama 1B", 4, 8192, ", FSDP over 4, no LoRA", devices_per_worker=4, lora_rank=0)
    for note, is_evaluation in ((", 4-bit base", False), (", 4-bit base, evaluation", True)):
        case = finetuning("Llama 8B", 1, 2048, note, in_4_bits=True, is_evaluation=is_evaluation)
        yield case._replace(bounds={"GiB": 9})  # what JAX uses of a 12 GB card
    yield finetuning(
        "Llama 8B", 2, 2048, ", 4-bit base, FSDP over 2", in_4_bits=True, devices_per_worker=2
    )


def figures(built: programs.Built) -> Figures:
    """What `COLUMNS` names, for one GPU."""
    texts, (held, temporary) = [one.as_text() or "" for one in built.compiled], built.memory
    every, silent, pair = (
        sum((hlo.count(text, path) for text in texts), collections.Counter[str]())
        for path in ("all", "silent", "exchange")
    )
    return {
        "permutes": every["collective-permute"],
        "reductions": every["all-reduce"] + every["reduce-scatter"],
        "all-gathers": every["all-gather"] + every["all-to-all"],
        "fusions": every["fusion"],
        "loops": every["while"],
        "conditionals": every["conditional"],
        "silent conditionals": silent["conditional"],
        "silent loops": silent["while"],
        "silent waits": silent["conditional"] + silent["while"],
        "copied replicas": round(silent["copied bytes"] / built.replica_bytes, 2),
        "pair conditionals": pair["conditional"],
        "replicas": round(temporary / built.replica_bytes, 2),
        "held GiB": round(held / 2**30, 2),
        "temporary GiB": round(temporary / 2**30, 2),
        "GiB": round((held + temporary) / 2**30, 2),
    }


def exceeded(case: Case, found: Mapping[str, Figures]) -> list[str]:
    """A line for each bound that a case exceeds."""
    bounds = list(case.bounds.items())
    if case.half in found:
        bounds.append(("temporary GiB", MAX_GROWTH * found[case.half]["temporary GiB"]))
    own = found[case.name]
    return [
        f"{case.name}: {name} {own[name]:g} > {most:g}" for name, most in bounds if own[name] > most
    ]


def _selected(pattern: str) -> list[Case]:
    try:
        selected = [case for case in cases() if re.search(pattern, case.name)]
    except re.error as error:
        raise ValueError(f"--only {pattern!r} is not a regular expression: {error}") from error
    if not selected:
        raise ValueError(f"--only {pattern!r} matches no program, such as 'mlp, diloco' or 'Llama 1B'")
    return selected


if __name__ == "__main__":
    main()
