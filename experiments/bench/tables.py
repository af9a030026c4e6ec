"""The benchmark's results as tables."""

from collections.abc import Sequence

from experiments.bench import compiling, finetuning, loop
from experiments.bench.coding import Coding
from experiments.bench.commands import Command
from experiments.bench.deep import Update
from experiments.bench.exchanges import Exchange
from experiments.bench.host import Row as HostRow
from experiments.bench.limits import Rates
from experiments.bench.steps import Step
from experiments.bench.thesis import Row
from experiments.bench.tpu import Compiled
from gossip_jax.runner.util.grids import Grid, fraction


def rates(found: Rates) -> str:
    """One line on the machine's measured rates."""
    return (
        f"This machine: {found.gigaflops:,.0f} GFLOP/s in a matrix product, "
        f"{found.gigabytes_per_second:,.0f} GB/s read and written by a copy (float32)"
    )


def steps(rows: Sequence[Step]) -> Grid:
    """The cost of the trainer's step with each protocol, on one backend."""
    arithmetic, memory = rows[0].arithmetic_milliseconds, rows[0].memory_milliseconds
    lines = [
        (
            row.protocol,
            "" if row.p is None else fraction(row.p),
            f"{row.milliseconds:.2f}",
            f"{row.ratio_to_floor:.2f}",
            f"{max(arithmetic, memory) / row.milliseconds:.0%}",
            f"{row.compile_seconds:.1f}",
            f"{row.memory_bytes / 1e6:,.0f}",
        )
        for row in rows
    ]
    return Grid(
        f"Steps, W = {rows[0].workers}, {rows[0].backend}",
        ("protocol", "p", "ms", "x floor", "of limit", "compile s", "MB"),
        tuple(lines),
        f"arithmetic alone {arithmetic:.1f} ms, memory traffic alone {memory:.1f} ms",
    )


def overhead(rows: Sequence[loop.Overhead]) -> Grid:
    """Each protocol's step in the README's loop, as a multiple of the bare optimizer's."""
    lines = [
        (
            row.protocol,
            "yes" if row.is_silent else "no",
            f"{row.bare_milliseconds:.2f}",
            f"{row.update_ratio:.2f}",
            f"{row.apply_ratio:.2f}",
            f"{row.temporary_replicas:.2f}",
        )
        for row in rows
    ]
    header = ("protocol", "silent", "bare ms", "update", "apply_gradients", "temporary")
    return Grid(f"Overhead of a step, W = {rows[0].workers}, {rows[0].backend}", header, tuple(lines))


def scaling(rows: Sequence[loop.Scaling]) -> Grid:
    """How the cost of one protocol's step grows with the number of workers."""
    lines = [
        (
            str(row.workers),
            row.backend,
            str(row.devices),
            f"{row.milliseconds:.2f}",
            f"{row.milliseconds / row.workers:.3f}",
            f"{row.compile_seconds:.1f}",
            f"{row.memory_bytes / 1e6:,.0f}",
        )
        for row in rows
    ]
    header = ("W", "backend", "devices", "ms", "ms / W", "compile s", "MB")
    return Grid(f"Scaling, {rows[0].protocol}", header, tuple(lines))


def compile_times(rows: Sequence[compiling.Compiled]) -> Grid:
    """Programs that were compiled but not run."""
    lines = [
        (row.program, f"{row.compile_seconds:.1f}", f"{row.memory_bytes / 1e6:,.0f}") for row in rows
    ]
    title = f"Compilation, W = {rows[0].workers}, {rows[0].backend}"
    return Grid(title, ("program", "compile s", "MB"), tuple(lines))


def commands(rows: Sequence[Command]) -> Grid:
    """The time of whole commands, compared with their training time."""
    lines = [
        (
            row.start,
            f"{row.seconds:.1f}",
            f"{row.training_seconds:.1f}",
            f"{row.over_training:.2f}",
            f"{row.peak_bytes / 1e6:,.0f}",
        )
        for row in rows
    ]
    return Grid(
        f"gossip-jax train, {rows[0].name}",
        ("start", "s", "training s", "ratio", "peak MB"),
        tuple(lines),
        rows[-1].took,
    )


def thesis(rows: Sequence[Row]) -> Grid:
    """The thesis's row of each dataset."""
    lines = [
        (
            row.dataset,
            f"{row.step * 1e3:,.1f}",
            f"{row.first_start:.1f}",
            "" if row.start is None else f"{row.start:.1f}",
        )
        for row in rows
    ]
    header = "dataset", "step ms", "first start s", "later start s"
    return Grid("EG-4-0.031", header, tuple(lines), "The start is all but the steps.")


def host(rows: Sequence[HostRow]) -> Grid:
    """The host's share of a step."""
    lines = [
        (
            row.dataset,
            str(row.workers),
            *(f"{seconds * 1e3:.2f}" for seconds in (row.single, row.trainer, row.scan)),
            f"{row.over_scan:.2f}",
        )
        for row in rows
    ]
    return Grid(
        "A step of Elastic Gossip without its arithmetic",
        ("dataset", "workers", "one step a launch, ms", "default, ms", "scan, ms", "x scan"),
        tuple(lines),
        "Validation is included, and the trainer's checkpoints.",
    )


def exchanges(rows: Sequence[Exchange]) -> Grid:
    """The cost of exchanges alone."""
    lines = [
        (
            row.kind,
            str(row.workers),
            str(row.leaves),
            f"{row.milliseconds:.2f}",
            f"{row.gigabytes_per_second:.1f}" if row.gigabytes_per_second else "",
            f"{row.share_of_copy:.0%}" if row.gigabytes_per_second else "",
        )
        for row in rows
    ]
    header = ("what", "W", "leaves", "ms", "GB/s sent", "of copy")
    return Grid(f"Exchanges, {rows[0].backend}", header, tuple(lines))


def coding(rows: Sequence[Coding]) -> Grid:
    """The speed and the error of exchanges in a few bits."""
    lines = [
        (str(row.bits), f"{row.megabytes_per_second:,.0f}", f"{row.relative_error:.2f}") for row in rows
    ]
    note = f"a copy: {rows[0].copy_megabytes_per_second:,.0f} MB/s"
    return Grid(
        f"Coding and decoding, {rows[0].model}", ("bits", "MB/s", "relative error"), tuple(lines), note
    )


def deep(rows: Sequence[Update], num_workers: int) -> Grid:
    """The cost of updates for one model with many arrays."""
    lines = [
        (
            row.name,
            f"{row.compile_seconds:.1f}",
            f"{row.compile_seconds / rows[0].compile_seconds:.1f}",
            f"{row.odd_step_ms:.0f}",
            f"{row.even_step_ms:.0f}",
        )
        for row in rows
    ]
    header = ("update", "compile s", f"x {rows[0].name}", "odd step ms", "even step ms")
    note = "CPU time; that of steps for each worker. Protocols with a period communicate at even steps."
    return Grid(f"Updates, {rows[0].model}, {num_workers} workers", header, tuple(lines), note)


def finetune(rows: Sequence[finetuning.Speed]) -> Grid:
    """The speed of LoRA steps at one context."""
    lines = [
        (
            row.library + ", 4-bit base" * bool(row.base_bits),
            {None: "automatic", True: "yes", False: "no"}[row.remat],
            "kept" if row.keeps_memory else "returned",
            f"{row.tokens_per_second:.0f}",
            f"{row.tokens_per_cpu_second:.0f}",
            f"{row.peak_bytes / 1e6:,.0f}",
        )
        for row in rows
    ]
    is_alone = len({row.library for row in rows}) == 1
    note = "Not installed: PEFT. In a checkout, run pip install '.[oracles]'" if is_alone else ""
    header = ("library", "remat", "freed memory", "tokens/s", "tokens/CPU s", "peak MB")
    return Grid(f"Fine-tuning, context {rows[0].context}", header, tuple(lines), note)


def tpu(rows: Sequence[Compiled]) -> Grid:
    """Steps compiled for a TPU."""
    lines = [
        (
            row.program,
            f"{row.compile_seconds:.1f}",
            str(row.permutes),
            f"{row.overlapped / row.permutes:.0%}" if row.permutes else "",
            str(row.collectives),
            f"{row.code_bytes / 1e6:.1f}",
            f"{row.temporary_replicas:.2f}",
        )
        for row in rows
    ]
    header = ("program", "compile s", "permutes", "overlapped", "others", "code MB", "temporary")
    return Grid(f"{rows[0].topology}, W = {rows[0].workers}", header, tuple(lines))
