"""A checkpoint beside a plain write of its bytes: `python -m experiments.bench.saving --help`."""

import os
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np
import tyro

from gossip_jax._base import checks
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.util.cli import reported
from gossip_jax.runner.util.position import Position
from gossip_jax.runner.util.snapshots import SnapshotStore

_ARRAYS = 100


def main(folder: Path = Path(), megabytes: int = 1000, repeats: int = 5) -> None:
    """Time a plain write, a snapshot, a checkpoint and its reading, taking turns.

    Args:
      folder: On the disk to measure.
      megabytes: Size of the state.
      repeats: Number of turns.
    """
    with reported(ValueError, OSError):
        checks.at_least_one("saving", "--megabytes", megabytes)
        checks.at_least_one("saving", "--repeats", repeats)
        rng, store, turns = np.random.default_rng(0), SnapshotStore(), list[dict[str, float]]()
        state = {str(i): rng.random(megabytes * 250_000 // _ARRAYS, np.float32) for i in range(_ARRAYS)}
        for _ in range(repeats):
            with tempfile.TemporaryDirectory(dir=folder) as own:
                turns.append(_turn(state, store, Path(own)))
    for name in turns[0]:
        seconds = [turn[name] for turn in turns]
        print(f"{name}: {statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})")


def _turn(state: dict[str, np.ndarray], store: SnapshotStore, folder: Path) -> dict[str, float]:
    checkpoints, seconds = Checkpoints(folder), dict[str, float]()

    def plain() -> None:
        with (folder / "plain").open("wb") as file:
            file.writelines(array.data for array in state.values())
            file.flush()
            os.fsync(file.fileno())

    for name, action in {
        "plain write and fsync": plain,
        "snapshot": lambda: store.write(Position(1), {}, state.items()),
        "checkpoint": lambda: checkpoints.save(1, store.arrays(), {}),
        "verifying and reading": lambda: checkpoints.open(1).arrays(""),
    }.items():
        began = time.perf_counter()
        action()
        seconds[name] = time.perf_counter() - began
    return seconds


if __name__ == "__main__":
    tyro.cli(main, prog="python -m experiments.bench.saving")
