"""`gossip-jax evaluate`: scores the replicas of a stored run again."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import numpy as np
import tyro

from gossip_jax.runner.run import rescoring
from gossip_jax.runner.util.cli import make_console, reported, require_devices
from gossip_jax.runner.util.messages import announce


@dataclasses.dataclass(frozen=True)
class Options:
    """Score the workers and the mean replica of a run's last checkpoint, with the task as it is now.

    It prints a line for each score, by its name in the run's result. It trains and writes nothing.
    """

    run: Annotated[Path, tyro.conf.Positional]
    """The run's directory."""
    task: str | None = None
    """A task with the run's model, as FILE.py:NAME or MODULE:NAME. It may have another score and other
    data, and gets the run's --task-args. Default: the run's own, if you have trained the run."""
    split: rescoring.Split = "test"
    """The examples to score."""
    data_dir: Path | None = None
    """The directory that holds the dataset. Default: the one that the run used."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command. It exits with 2 on bad input."""
    options = tyro.cli(Options, prog="gossip-jax evaluate", args=arguments)
    make_console()  # makes the output escape what it cannot encode, since messages may hold any path
    with reported(ValueError, OSError):
        require_devices()
        scores = rescoring.scores(options.run, options.task, options.split, options.data_dir)
    for name, values in scores.items():
        numbers = " ".join(f"{value:.7g}" for value in np.ravel(values))
        announce(f"{name}: {numbers}")
