"""The benchmark's results as tables."""

from collections.abc import Sequence

from experiments.bench import finetuning
from experiments.bench.feed import Row as FeedRow
from experiments.bench.host import Row as HostRow
from experiments.bench.thesis import Row
from experiments.bench.tpu import Compiled
from gossip_jax.runner.util.text_tables import Grid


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


def feed(rows: Sequence[FeedRow]) -> Grid:
    """Each case of the feed beside its reference."""
    lines = [
        (case, f"{measured:.4g} {unit}", f"{reference:.4g} {unit}", f"{measured / reference:.2f}")
        for case, unit, measured, reference in rows
    ]
    header = "case", "measured", "reference", "ratio"
    return Grid("Sources, streams and repeated calls", header, tuple(lines))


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
