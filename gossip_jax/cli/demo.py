"""`gossip-jax demo`: compares protocols on handwritten digits, with a table and a plot."""

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import tyro

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Config, ProtocolName, Resolved, resolve
from gossip_jax.runner.config.presets import DEFAULT_PROTOCOLS, at_frequency
from gossip_jax.runner.report.document import COLORS, MARKERS, Axis, Figure, Panel, Series, chart
from gossip_jax.runner.report.static_charts import write_png
from gossip_jax.runner.run import frontend
from gossip_jax.runner.run.display import result_grid
from gossip_jax.runner.run.run import Run
from gossip_jax.runner.storage.run_directory import RunDirectory
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.trainer import loop
from gossip_jax.runner.trainer.progress.results import Result
from gossip_jax.runner.trainer.setup import RunSpec, initial_progress, set_up
from gossip_jax.runner.util import cache, memory
from gossip_jax.runner.util.cli import make_console, new_path, reported, require_devices
from gossip_jax.runner.util.messages import announce, log, redirected
from gossip_jax.runner.util.text_tables import percent

# The thesis's learning rate and momentum, with a smaller model and eight images per worker and step.
SETTINGS = Config(
    width=128,
    epochs=60,
    batch_size=32,
    learning_rate=0.001,
    momentum=0.99,
    checkpoint_every=0,  # the runs are short
    # All workers share one device. The runs warm up concurrently, which could deadlock on several GPUs.
    backend="vmap",
)
_FREQUENCY = 1 / 32  # communications per step, for the protocols that can communicate rarely
_BASELINES = {"all_reduce": "with All-reduce", "no_communication": "without communication"}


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
    bar_console = make_console(quiet=not console.is_terminal or console.is_dumb_terminal)
    executor = ThreadPoolExecutor(2)
    setups = {name: executor.submit(_warm_up, config, dataset) for name, config in configs.items()}
    with reported(OSError, kept=out), redirected(log, bar_console):
        try:
            for name, setup in setups.items():
                directory = RunDirectory(out / name)
                directory.make()
                results[name] = frontend.train(Run.open(setup.result(), directory), bar_console).result
                announce(f"{len(results)}/{len(setups)} {name}: done")
        finally:
            executor.shutdown(cancel_futures=True)
        write_png(plot(results), out / "accuracy.png")
    console.print(result_grid(results, resolve(SETTINGS).task.metric).rich(console.width))
    announce(conclusion(results))
    announce(f"plot: {out / 'accuracy.png'}")


def _settings_of(protocol: str) -> dict[str, object]:
    """Returns the settings that choose a protocol and its defaults.

    The protocol communicates at the demo's frequency, or at every step if it needs that.
    """
    spec = SPECS[protocol]
    return {**spec.defaults, **at_frequency(protocol, 1 if spec.is_of_every_update else _FREQUENCY)}


def _warm_up(config: Resolved, dataset: Dataset) -> RunSpec:
    """Sets up a run and compiles its programs, by training one epoch that is discarded."""
    setup = set_up(config, dataset)
    next(loop.epochs_of_one(setup, initial_progress(setup)))
    return setup


def _accuracy(result: Result) -> float:
    """Returns the test accuracy, as a mean over the workers."""
    return float(np.mean(result.scores["worker_accuracy"]))


def conclusion(results: Mapping[str, Result]) -> str:
    """Returns a sentence with the range of the protocols' results, and the two baselines."""
    compared = [result for name, result in results.items() if name not in _BASELINES]
    if not compared:
        compared = list(results.values())
    traffic_range = _span(percent, [result.share_of_all_reduce_bytes for result in compared])
    accuracy_range = _span("{:.3f}".format, [_accuracy(result) for result in compared])
    baselines = [
        f"{_accuracy(results[name]):.3f} {text}" for name, text in _BASELINES.items() if name in results
    ]
    baseline_clause = f", against {' and '.join(baselines)}" if baselines else ""
    return (
        f"With {traffic_range} of All-reduce's bytes, workers reach an accuracy of "
        f"{accuracy_range}{baseline_clause}."
    )


def _span(to_text: Callable[[float], str], values: Sequence[float]) -> str:
    """Formats the range of some values, or a single value if both ends read the same."""
    lowest = to_text(min(values))
    highest = to_text(max(values))
    return lowest if lowest == highest else f"{lowest} to {highest}"


def plot(results: Mapping[str, Result]) -> Figure:
    """Plots each protocol's accuracy against its bytes. A protocol that sends nothing is a line."""
    series = []
    styles = zip(itertools.cycle(COLORS), itertools.cycle(MARKERS))
    for (name, result), (color, marker) in zip(results.items(), styles, strict=False):
        megabytes_sent = result.bytes_sent_per_worker / 1e6
        if megabytes_sent:
            series.append(Series(name, [megabytes_sent], [_accuracy(result)], color, "", marker))
        else:  # a series without x values is drawn as a horizontal line
            series.append(Series(name, [], [_accuracy(result)], color, "--", ""))
    axes = (
        Axis("MB sent by a worker (log scale)", is_log=True),
        Axis("test accuracy, mean over workers"),
    )
    return Figure(chart(*axes, [Panel("Four workers on handwritten digits", series)]), caption="")
