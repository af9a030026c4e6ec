"""What --overlap and --balance gain: `python -m experiments.two_hosts.unequal --help`."""

import resource
import statistics
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import tyro

from experiments.links.namespaces import UNLIMITED
from experiments.two_hosts.runs import Measured, run, write_page
from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.grids import Grid

_PROGRAM = "python -m experiments.two_hosts.unequal"
_STEPS, _PERIOD, _BATCH, _SLOWDOWN, _SEEDS = 4_800, 80, 256, 4, range(3)
_LEARNING_RATES = 0.0025, 0.005, 0.01, 0.02
_EXCHANGE = 0.7  # of a period's computation, on the slow link
_LOCAL_SGD, _OVERLAP = f"--protocol local_sgd --period {_PERIOD}", f"--overlap {_PERIOD}"
_SILENT = "--protocol no_communication"

_METHOD = f"""`{_PROGRAM}`

An MLP of 0.3 million parameters predicts the next byte of Python's standard library, with AdamW, a
cosine schedule and {_BATCH} examples a worker. Two hosts take {_STEPS:,} steps of local SGD with a
period of {_PERIOD}. Times are those of the steps and exchanges. The slow link's rate is set so that an
exchange takes {_EXCHANGE:.0%} of a period's computation.
The slow host runs for 1/{_SLOWDOWN} of the time."""


def main(out: Path = Path("runs/unequal")) -> None:
    """Train a small language model behind a slow link, and with a slow host.

    It needs root and iproute2. After an interrupt, the same command does the runs that are missing.

    Args:
      out: Folder for the measurements, and for the page unequal.md.
    """
    with reported(ValueError, OSError, kept=out):
        tuned, tuning = _tune(out)
        tables = [*_speed_and_loss(out, tuned), tuning, _bias(out, tuned), _memory()]
        write_page(out / "unequal.md", "A slow link and a slow host", _METHOD, tables)


def _train(flags: str, steps: int = _STEPS, batch: int = 2 * _BATCH) -> str:
    length = f"--steps {steps} --eval-every {steps} --batch-size {batch}"
    return f"train --task experiments.two_hosts.task:task {length} {flags}"


def _alone(out: Path, flags: str, steps: int = _STEPS) -> Measured:
    return run(out, _train(f"{_SILENT} {flags}", steps, _BATCH), num_hosts=1)


def _tune(out: Path) -> tuple[str, Grid]:
    """Returns the flag of the learning rate that is best for one host, and the table of all."""
    choices = [f"--learning-rate {one}" for one in _LEARNING_RATES]
    losses = {flag: _alone(out, f"{flag} --seed {len(_SEEDS)}").loss() for flag in choices}
    return min(choices, key=lambda flag: losses[flag]), Grid(
        "Learning rate",
        ("flag", "loss of the fast one alone"),
        tuple((flag, f"{loss:.3f}") for flag, loss in losses.items()),
        "With a seed of its own. One host and two both use the best.",
    )


def _speed_and_loss(out: Path, tuned: str) -> list[Grid]:
    probe = run(out, _train(_LOCAL_SGD, _PERIOD), slowdown=_SLOWDOWN)
    bits = 8 * probe.result.bytes_sent_per_worker / probe.result.exchanges
    shares, losses = dict[tuple[str, str], list[float]](), list[tuple[str, ...]]()

    def note(case: str, flags: str, measured: Measured, base: Measured) -> None:
        shares.setdefault((case, flags), []).append(measured.rate() / base.rate())

    def in_equal_time(case: str, flags: str, seed: int, pair: Measured, own_rate: float) -> Measured:
        steps = max(round(pair.seconds * own_rate), _STEPS)
        alone = _alone(out, f"{tuned} --seed {seed}", steps)
        found = f"{pair.loss():.3f}", f"{alone.loss():.3f}", f"{steps:,}"
        losses.append((case, flags, str(seed), *found))
        return alone

    for seed in _SEEDS:
        common = f"{tuned} --seed {seed}"
        local_sgd, silent = f"{_LOCAL_SGD} {common}", run(out, _train(f"{_SILENT} {common}"))
        rate = f"{bits * silent.rate() / _PERIOD / _EXCHANGE / 1e6:.1f}mbit"
        if seed == 0:
            note("slow link", "", run(out, _train(local_sgd, 4 * _PERIOD), rate=rate), silent)
        pair, alone = run(out, _train(f"{local_sgd} {_OVERLAP}"), rate=rate), _alone(out, common)
        note("slow link", _OVERLAP, pair, silent)
        in_equal_time("slow link", _OVERLAP, seed, pair, alone.rate())
        if seed == 0:
            note("slow host", "", probe, alone)
        for case, flags, link in (
            ("slow host", "--balance", UNLIMITED),
            ("slow host", f"--balance --overlap {_PERIOD // 4}", UNLIMITED),
            ("slow host and link", f"--balance {_OVERLAP}", rate),
        ):
            pair = run(out, _train(f"{local_sgd} {flags}"), rate=link, slowdown=_SLOWDOWN)
            note(case, flags, pair, alone)
            # Speeds drift, so the next case is compared with this latest run.
            alone = in_equal_time(case, flags, seed, pair, alone.rate())
    return [
        Grid(
            "Speed",
            ("case", "flags", "rate kept"),
            tuple((*case, _median(values)) for case, values in shares.items()),
            "The fast host's steps a second, as a share of two hosts without communication "
            "(slow link), or of itself alone. Median and range of three seeds; "
            "without flags, one short run.",
        ),
        Grid(
            "Held-out loss in equal time",
            ("case", "flags", "seed", "two hosts", "fast one alone", "its steps"),
            tuple(sorted(losses)),
            "Nats a byte. Alone, the fast host runs a whole schedule of as many steps as it takes in "
            f"the time of the two, and at least {_STEPS:,}.",
        ),
    ]


def _median(values: Sequence[float], form: str = ".0%") -> str:
    spread = f" ({min(values):{form}} to {max(values):{form}})" * (len(values) > 1)
    return f"{statistics.median(values):{form}}{spread}"


def _bias(out: Path, tuned: str) -> Grid:
    lines = []
    for flags in ("", f"--balance --shares {_PERIOD} {_PERIOD // _SLOWDOWN}"):
        scores = run(out, _train(f"{_LOCAL_SGD} {tuned} {flags} --task-args texts=2")).result.scores
        lines.append((flags, *(f"{scores[f'aggregate_{text}']:.3f}" for text in ("first", "second"))))
    return Grid(
        "Different texts",
        ("flags", "fast host: source code", "slow host: documentation"),
        tuple(lines),
        "The final model's loss on each host's held-out text, after the same steps of the fast host. "
        "One seed.",
    )


def _memory() -> Grid:
    peaks = {flags: list[float]() for flags in ("", "--overlap 2")}
    # The kernel keeps one maximum for all children of a process.
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as fresh:
        for flags in [*peaks] * 3:
            peaks[flags].append(fresh.submit(_peak_replicas, flags).result())
    return Grid(
        "Memory",
        ("flags", "peak, in replicas"),
        tuple((flags, _median(values, ".1f")) for flags, values in peaks.items()),
        "Resident memory of the largest process, libraries included, with a replica of 51 MB and "
        "default checkpoints. Median and range of three runs.",
    )


def _peak_replicas(flags: str) -> float:
    large = f"--protocol local_sgd --period 2 {flags} --task-args width=20000"
    result = run(None, _train(large, steps=8, batch=16)).result
    peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024
    return peak * result.exchanges / result.bytes_sent_per_worker


if __name__ == "__main__":
    tyro.cli(main, prog=_PROGRAM)
