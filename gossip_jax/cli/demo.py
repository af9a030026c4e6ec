"""`gossip-jax demo`: compares protocols on handwritten digits, with a table and a plot."""

import dataclasses
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tyro
from matplotlib.figure import Figure

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, ProtocolName, Resolved, resolve
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS, at_frequency
from gossip_jax.runner.run import frontend
from gossip_jax.runner.run.display import result_grid
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.setup import Setup, initial_progress, set_up
from gossip_jax.runner.util import cache, memory
from gossip_jax.runner.util.cli import make_console, new_path, reported, require_devices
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
    records = {}
    # A terminal shows a bar while a protocol trains. Elsewhere, progress would be many lines.
    bar = make_console(quiet=not console.is_terminal or console.is_dumb_terminal)
    compiler = ThreadPoolExecutor(2)
    setups = {name: compiler.submit(_warm_up, config, dataset) for name, config in configs.items()}
    with reported(OSError, kept=out), redirected(log, bar):
        try:
            for name, setup in setups.items():
                directory = RunDirectory(out / name)
                directory.make()
                records[name] = frontend.train(Run.open(setup.result(), directory), bar)
                announce(f"{len(records)}/{len(setups)} {name}: done")
        finally:
            compiler.shutdown(cancel_futures=True)
        plot(records).savefig(out / "accuracy.png", dpi=150)
    results = {name: record.result for name, record in records.items()}
    console.print(result_grid(results, resolve(SETTINGS).task.metric).rich(console.width))
    announce(f"plot: {out / 'accuracy.png'}")


def _settings_of(protocol: str) -> dict[str, object]:
    spec = SPECS[protocol]
    return {**spec.defaults, **at_frequency(protocol, 1 if spec.is_of_every_update else _FREQUENCY)}


def _warm_up(config: Resolved, dataset: Dataset) -> Setup:
    """Sets up a run and compiles its programs, by training one epoch that is discarded."""
    setup = set_up(config, dataset)
    next(loop.epochs_of_one(setup, initial_progress(setup)))
    return setup


def plot(records: Mapping[str, Record]) -> Figure:
    """Plots each protocol's validation accuracy against bytes sent and against steps."""
    figure = Figure(figsize=(11, 4.5), layout="constrained")
    over_bytes, over_steps = figure.subplots(1, 2, sharey=True)
    final = []
    for number, (name, record) in enumerate(records.items()):
        color, epochs = f"C{number}", record.metrics
        steps = [epoch.updates for epoch in epochs]
        megabytes = [epoch.bytes_sent_per_worker / 1e6 for epoch in epochs]
        mean, low, high = (
            [epoch.scores[f"validation_accuracy_{reduction}"] for epoch in epochs]
            for reduction in ("mean", "min", "max")
        )
        final.append(mean[-1])
        over_steps.plot(steps, mean, color=color, label=name)
        over_steps.fill_between(steps, low, high, color=color, alpha=0.15, linewidth=0)
        if megabytes[-1] > 0:
            over_bytes.plot(megabytes, mean, color=color, label=name)
        else:
            over_bytes.axhline(mean[-1], color=color, linestyle="--", label=f"{name} (sends nothing)")
    over_bytes.set(xscale="log", xlabel="MB sent by a worker", ylabel="validation accuracy")
    over_bytes.set_ylim(0.6 if min(final) > 0.6 else 0, 1)  # short runs end lower
    over_steps.set(xlabel="steps (band: worst to best worker)")
    figure.legend(*over_bytes.get_legend_handles_labels(), loc="outside upper center", ncols=4)
    return figure
