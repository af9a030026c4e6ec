"""The thesis's row EG-4-0.031 as a whole command.

The images are noise, and few are scored, so that no dataset is needed and the steps take most time.
"""

import json
import os
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from experiments.bench import commands

Name = Literal["mnist", "cifar10"]

_BATCH, _HELD_OUT = 128, 16
_ROWS = {  # the shape of an image, the model, and its flags
    "mnist": ((28, 28, 1), "mlp", "--learning-rate 0.001 --momentum 0.99"),
    "cifar10": ((32, 32, 3), "resnet18_thesis", "--learning-rate 0.01 --momentum 0.9 --augment"),
}


class Row(NamedTuple):
    """Seconds of the command. Its start is all that is not a step, scoring and saving included."""

    dataset: Name
    step: float  # the median, in the second epoch
    first_start: float  # with an empty compilation cache
    start: float | None  # the median of the later runs


def measure(dataset: Name, width: int, steps: int, repeats: int) -> Row:
    """Runs the command for two epochs of `steps`. Raises OSError if it fails."""
    (shape, model, flags), of_steps, starts = _ROWS[dataset], list[float](), list[float]()
    with tempfile.TemporaryDirectory() as folder:
        _write_noise(file := Path(folder, "images.npz"), shape, steps * _BATCH)
        environment = os.environ | {"XDG_CACHE_HOME": folder, "JAX_PLATFORMS": "cpu"}
        for name in ("JAX_COMPILATION_CACHE_DIR", "JAX_NUM_CPU_DEVICES"):
            environment.pop(name, None)
        ours = [sys.executable, "-m", "gossip_jax", "train", "--dataset", str(file), "--model", model]
        ours += f"{flags} --p 0.03125 --batch-size {_BATCH} --epochs 2".split()
        ours += ["--width", str(width)] if model == "mlp" else []
        for repeat in range(repeats):
            print(f"{dataset}: pass {repeat + 1} of {repeats}", end="\r", file=sys.stderr, flush=True)
            out = Path(folder, str(repeat))
            seconds = commands.run([*ours, "--out", str(out)], environment).seconds
            lines = (out / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
            first, both = (json.loads(line)["seconds"] for line in lines[-2:])
            of_steps.append((both - first) / steps)
            starts.append(seconds - 2 * (both - first))
    print(file=sys.stderr)
    later = statistics.median(starts[1:]) if starts[1:] else None
    return Row(dataset, statistics.median(of_steps), starts[0], later)


def _write_noise(file: Path, shape: tuple[int, ...], size: int) -> None:
    random, arrays = np.random.default_rng(0), {}
    for split, count in {"train": size, "val": _HELD_OUT, "test": _HELD_OUT}.items():
        arrays[f"x_{split}"] = random.integers(256, size=(count, *shape), dtype=np.uint8)
        arrays[f"y_{split}"] = np.arange(count) % 10
    np.savez(file, **arrays)
