"""Protocols on scikit-learn's digits: a table and a picture, in a minute or two on two cores."""

import dataclasses
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tyro
from matplotlib.figure import Figure

from gossip_jax.cli.train import begin, train
from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, ProtocolName
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer import loop, run
from gossip_jax.runner.trainer.progress import result_grid
from gossip_jax.runner.trainer.protocols import USUAL, as_often
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.cli import make_console, new_path, reported, require_devices

# The thesis's learning rate and momentum, on a smaller model, with batches that leave each worker
# eight of its 300 images. EASGD communicates at every 32nd update, as a worker of the others initiates.
SETTINGS = Config(
    width=128,
    epochs=60,
    batch_size=32,
    learning_rate=0.001,
    momentum=0.99,
    checkpoint_every=0,  # it takes a minute
    backend="vmap",  # several programs run at once: on several GPUs, they would wait for each other
)


@dataclasses.dataclass(frozen=True)
class Demo:
    """Train with several protocols, four workers each, and compare what they reach and send."""

    protocols: tuple[ProtocolName, ...] = USUAL
    """Which protocols, of those that gossip-jax train offers."""

    out: Path | None = None
    """A new directory for the runs and the picture; runs/demo-TIME-PROCESS where not given."""

    epochs: int = SETTINGS.training.epochs
    """Passes over the training set, of each run."""

    seed: int = SETTINGS.training.seed
    """Of each run."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command line: exits with 2 on bad input, with 130 on an interrupt."""
    options = tyro.cli(Demo, prog="gossip-jax demo", args=arguments)
    console = make_console()
    out = options.out or new_path("demo")
    cache.use()
    with reported(ValueError, OSError):
        require_devices()
        if not options.protocols:
            raise ValueError("demo: --protocols needs a name; leave it out for the usual ones")
        configs = {
            protocol: dataclasses.replace(
                SETTINGS,
                epochs=options.epochs,
                seed=options.seed,
                **{**SPECS[protocol].defaults} | as_often(protocol, 1 / 32),
            ).checked()
            for protocol in options.protocols
        }
        dataset = SETTINGS.task.load(None)
        RunDirectory(out).make()
    results = {}
    ahead = ThreadPoolExecutor(2)
    setups = {protocol: ahead.submit(compiled, config, dataset) for protocol, config in configs.items()}
    with reported(OSError, kept=out):
        try:
            for protocol, setup in setups.items():
                directory = RunDirectory(out / protocol)
                directory.make()
                course, progress = begin(setup.result(), directory, console)
                results[protocol] = train(course, progress, directory, console).result
        finally:
            ahead.shutdown(cancel_futures=True)
        picture = out / "accuracy.png"
        plot({protocol: out / protocol for protocol in configs}).savefig(picture, dpi=150)
    console.print(result_grid(results, SETTINGS.task.metric).rich(console.width))
    console.print(f"picture: {picture}", soft_wrap=True)


def compiled(config: Config, dataset: Dataset) -> run.Setup:
    """A run that finds its programs compiled, by an epoch that nobody looks at."""
    setup = run.set_up(config, dataset)
    next(loop.epochs_of_one(setup, run.start(setup)))
    return setup


def plot(runs: dict[str, Path]) -> Figure:
    """Validation accuracy over bytes sent and over updates, read from the runs' metrics.

    Args:
      runs: the run directories, by protocol.
    """
    figure = Figure(figsize=(11, 4.5), layout="constrained")
    over_bytes, over_updates = figure.subplots(1, 2, sharey=True)
    ends = []
    for label, path in runs.items():
        color = SPECS[label].color
        lines = (path / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
        epochs = [json.loads(line) for line in lines]
        updates, mean, low, high, sent = (
            [epoch[name] for epoch in epochs]
            for name in (
                "updates",
                "validation_accuracy_mean",
                "validation_accuracy_min",
                "validation_accuracy_max",
                "bytes_sent_per_worker",
            )
        )
        ends.append(mean[-1])
        over_updates.plot(updates, mean, color=color, label=label)
        over_updates.fill_between(updates, low, high, color=color, alpha=0.15, linewidth=0)
        if sent[-1] > 0:
            over_bytes.plot([size / 1e6 for size in sent], mean, color=color, label=label)
        else:
            over_bytes.axhline(mean[-1], color=color, linestyle="--", label=f"{label} (sends nothing)")
    over_bytes.set(xscale="log", xlabel="MB sent by a worker", ylabel="validation accuracy")
    over_bytes.set_ylim(0.6 if min(ends) > 0.6 else 0, 1)  # short runs end lower
    over_updates.set(xlabel="updates (band: worst to best worker)")
    figure.legend(*over_bytes.get_legend_handles_labels(), loc="outside upper center", ncols=4)
    return figure
