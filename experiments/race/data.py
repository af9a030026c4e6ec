"""The file that every entrant trains from. It needs only NumPy, so PyTorch's entrants can read it.

All start from the same weights and see the same examples in the same order.
"""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

FILE, MODEL, RUN, LOOP = "data.npz", "model.safetensors", "run", "loop.json"
"""On a host's disk: the input, the output, our run directory, and the times of PyTorch's loop."""

WORKERS, BATCH, MOMENTUM, LAYERS = 4, 32, 0.9, 4


class Examples(NamedTuple):
    """Flat images and their classes."""

    pixels: np.ndarray  # uint8 [..., inputs]
    labels: np.ndarray  # int32 [...]


@dataclasses.dataclass(frozen=True)
class Data:
    """The examples, and the initial weights of an MLP."""

    shards: Examples  # [WORKERS, n, ...], each in random order
    validation: Examples
    test: Examples
    mean: float
    std: float
    params: dict[str, np.ndarray]  # kernel0 [inputs, width], bias0, ...

    def save(self, path: Path) -> None:
        """Writes the file."""
        splits = {"shards": self.shards, "validation": self.validation, "test": self.test}
        arrays = {f"{name}{i}": array for name, pair in splits.items() for i, array in enumerate(pair)}
        np.savez(path, allow_pickle=False, mean=self.mean, std=self.std, **arrays, **self.params)

    @classmethod
    def load(cls, path: Path) -> "Data":
        """Reads the file."""
        with np.load(path) as file:
            shards, validation, test = (
                Examples(file[f"{name}0"], file[f"{name}1"])
                for name in ("shards", "validation", "test")
            )
            params = {name: file[name] for name in file if name.startswith(("kernel", "bias"))}
            return cls(shards, validation, test, float(file["mean"]), float(file["std"]), params)

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Examples:
        """Cycles through a worker's shard, from where the seed says. `Data` is thus a stream."""
        start = np.random.default_rng([seed, worker]).integers(self.shards.labels.shape[1]) * (seed > 0)
        chosen = start + (first_step - 1) * batch_size + np.arange(num_steps * batch_size)
        chosen = chosen.reshape(num_steps, batch_size) % self.shards.labels.shape[1]
        return Examples(self.shards.pixels[worker, chosen], self.shards.labels[worker, chosen])

    def accuracy(self, params: Mapping[str, np.ndarray], examples: Examples) -> float:
        """Scores a model independently of the program that trained it."""
        x = (examples.pixels.astype(np.float32) - self.mean) / self.std
        with np.errstate(all="ignore"):  # a model that has diverged scores as badly as a guess
            for layer in range(LAYERS):
                kernel, bias = params[f"kernel{layer}"], params[f"bias{layer}"]
                x = (np.maximum(x, 0) if layer else x) @ kernel + bias
        return float(np.mean(x.argmax(axis=-1) == examples.labels))
