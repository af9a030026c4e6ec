"""`gossip-jax demo`: compares protocols on handwritten digits, with a table and a plot."""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import tyro
from matplotlib.figure import Figure

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, ProtocolName, Resolved, resolve
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS, at_frequency
from gossip_jax.runner.report.document import COLORS, MARKERS
from gossip_jax.runner.run import frontend
from gossip_jax.runner.run.display import result_grid
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.results import Result
from gossip_jax.runner.trainer.setup import Setup, initial_progress, set_up
from gossip_jax.runner.util import cache, memory
from gossip_jax.runner.util.cli import make_console, new_path, reported, require_devices
from gossip_jax.runner.util.grids import percent
from gossip_jax.runner.util.messages import announce, log, redirected

# The thesis's learning rate and momentum, with a smaller model and eight images a worker and step.
SETTINGS = Config(
    width=128,
    epochs=60,
    batch_size=32,
    learning_rate=0.001,
    momentum=0.99,
    checkpoint_every=0,  # the runs are short
    backend="vmap",  # programs compile and warm up concurrently, which could deadlock on several GPUs
)
_FREQUENCY = 1 / 32  # of communication, for the protocols that can communicate rarely


@dataclasses.dataclass(frozen=True)
class Options:
    """Train four workers with each of several protocols, and compare accuracy and traffic."""

    protocols: tuple[ProtocolName, ...] = DEFAULT_PROTOCOLS
    """The protocols to compare."""

    out: Path | None = None
    """A new directory for the runs and the plot. Default: runs/demo-TIME-PID."""

    epochs: int = SETTINGS.training.epochs
    """Passes over the training set in each run."""

    seed: int = SETTINGS.training.seed
    """Random seed."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. It exits with 2 on bad input, and with 130 on an interrupt."""
    options = tyro.cli(Options, prog="gossip-jax demo", args=arguments)
    console = make_console()
    out = options.out or new_path("demo")
    cache.use()
    memory.freeze_gc()
    memory.reuse_freed_blocks()
    with reported(ValueError, OSError):
        require_devices()
        if not options.protocols:
            raise ValueError("demo: --protocols needs a name; leave it out for the usual ones")
        common = SETTINGS.replace(epochs=options.epochs, seed=options.seed)
        configs = {name: resolve(common.replace(**_settings_of(name))) for name in options.protocols}
        dataset = configs[options.protocols[0]].load()
        RunDirectory(out).make()
    results = {}
    # A terminal shows a bar while a protocol trains. Elsewhere, progress would be many lines.
    bar = make_console(quiet=not console.is_terminal or console.is_dumb_terminal)
    compiler = ThreadPoolExecutor(2)
    setups = {name: compiler.submit(_warm_up, config, dataset) for name, config in configs.items()}
    with reported(OSError, kept=out), redirected(log, bar):
        try:
            for name, setup in setups.items():
                directory = RunDirectory(out / name)
                directory.make()
                results[name] = frontend.train(Run.open(setup.result(), directory), bar).result
                announce(f"{len(results)}/{len(setups)} {name}: done")
        finally:
            compiler.shutdown(cancel_futures=True)
        plot(results).savefig(out / "accuracy.png", dpi=150)
    console.print(result_grid(results, resolve(SETTINGS).task.metric).rich(console.width))
    announce(conclusion(results))
    announce(f"plot: {out / 'accuracy.png'}")


def _settings_of(protocol: str) -> dict[str, object]:
    spec = SPECS[protocol]
    return {**spec.defaults, **at_frequency(protocol, 1 if spec.is_of_every_update else _FREQUENCY)}


def _warm_up(config: Resolved, dataset: Dataset) -> Setup:
    """Sets up a run and compiles its programs, by training one epoch that is discarded."""
    setup = set_up(config, dataset)
    next(loop.epochs_of_one(setup, initial_progress(setup)))
    return setup


def _accuracy(result: Result) -> float:
    """Returns the test accuracy, as a mean over the workers."""
    return float(np.mean(result.scores["worker_accuracy"]))


def conclusion(results: Mapping[str, Result]) -> str:
    """Compares the most accurate protocol that saves bytes with All-reduce and no communication."""
    saving = [name for name, one in results.items() if 0 < one.share_of_all_reduce_bytes < 1]
    best = max(saving or results, key=lambda name: _accuracy(results[name]))
    others = "".join(
        f"; {name} reaches {_accuracy(results[name]):.4f}"
        for name in ("all_reduce", "no_communication")
        if name in results and name != best
    )
    return (
        f"With {percent(results[best].share_of_all_reduce_bytes)} of All-reduce's bytes, the workers "
        f"of {best} reach a test accuracy of {_accuracy(results[best]):.4f} on average{others}."
    )


def plot(results: Mapping[str, Result]) -> Figure:
    """Plots each protocol's accuracy against its bytes. One that sends nothing is a line."""
    figure = Figure(figsize=(8, 4.5), layout="constrained")
    axes = figure.add_subplot(xscale="log", title="Four workers on handwritten digits")
    axes.set(xlabel="MB sent by a worker (log scale)", ylabel="test accuracy, mean over the workers")
    styles = zip(itertools.cycle(COLORS), itertools.cycle(MARKERS))
    for (name, result), (color, marker) in zip(results.items(), styles, strict=False):
        if sent := result.bytes_sent_per_worker / 1e6:
            axes.plot(sent, _accuracy(result), marker, color=color, markersize=9, label=name)
        else:
            axes.axhline(_accuracy(result), color=color, linestyle="--", label=name)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right upper", frameon=False)
    return figure
