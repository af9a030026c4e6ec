"""Runs a command of ours, and trains one interval for each request: `ours train FLAGS`."""

import functools
import sys
import tempfile
import time
from unittest import mock

from experiments.bench import processes
from gossip_jax import cli
from gossip_jax.runner.run import frontend
from gossip_jax.runner.trainer.progress.results import EpochMetrics


class _Intervals:
    """A callback that answers like `workloads.serve`, and then waits for the next request.

    The second figure is all time between two validations, so it includes logs and checkpoints.
    """

    def __init__(self) -> None:
        self._steps, self._seconds = 0, 0.0
        self._wait()

    def __call__(self, metrics: EpochMetrics) -> None:
        seconds = metrics.seconds - self._seconds, time.perf_counter() - self._began
        processes.answer(*(one / (metrics.updates - self._steps) for one in seconds))
        self._steps, self._seconds = metrics.updates, metrics.seconds
        self._wait()

    def _wait(self) -> None:
        if not sys.stdin.readline():
            sys.exit()
        self._began = time.perf_counter()


def main(arguments: list[str]) -> None:
    """Runs the command into a temporary folder."""
    train = functools.partial(frontend.train, callback=_Intervals())
    with mock.patch.object(frontend, "train", train):
        cli.main([*arguments, "--no-cache", "--out", f"{tempfile.mkdtemp()}/run"])


if __name__ == "__main__":
    main(sys.argv[1:])
