"""The file that every entrant trains from. It needs only NumPy, so PyTorch's entrants can read it.

All start from the same weights and see the same examples in the same order.
"""

import dataclasses
from pathlib import Path
from typing import NamedTuple

import numpy as np

FILE, MODEL, RUN = "data.npz", "model.safetensors", "run"
"""On a host's disk: the input, the output, and our run directory."""
LOOP, SCORES = "loop.json", "scores.txt"
"""What PyTorch's entrants write there: the times of the loop, and a line for each validation."""

WORKERS = 4
MLP_LAYERS, MOMENTUM = 4, 0.9
BLOCKS, HEADS, CONTEXT = 2, 4, 64
ADAM_BETAS, WEIGHT_DECAY = (0.9, 0.95), 0.01
_SPLITS = "shards", "validation", "test"


class Examples(NamedTuple):
    """Flat images and their classes, or bytes of text and the bytes that follow them."""

    inputs: np.ndarray  # uint8 [..., pixels] or [..., CONTEXT]
    labels: np.ndarray  # int32 [...] or [..., CONTEXT]


@dataclasses.dataclass(frozen=True)
class Data:
    """The examples, and the initial weights of an MLP or a transformer."""

    shards: Examples  # [WORKERS, n, ...], each in random order
    validation: Examples
    test: Examples
    params: dict[str, np.ndarray]  # in the order of the layers
    mean: float = 0.0  # of the pixels
    std: float = 1.0

    @property
    def is_text(self) -> bool:
        """Whether the model is the transformer."""
        return self.test.labels.ndim == 2

    def save(self, path: Path) -> None:
        """Writes the file."""
        arrays = {f"{name}{i}": one for name in _SPLITS for i, one in enumerate(getattr(self, name))}
        arrays |= {f"params.{name}": one for name, one in self.params.items()}
        np.savez(path, allow_pickle=False, mean=self.mean, std=self.std, **arrays)

    @classmethod
    def load(cls, path: Path) -> "Data":
        """Reads the file."""
        with np.load(path) as file:
            shards, validation, test = (
                Examples(file[f"{name}0"], file[f"{name}1"]) for name in _SPLITS
            )
            params = {name.removeprefix("params."): file[name] for name in file if "." in name}
            return cls(shards, validation, test, params, float(file["mean"]), float(file["std"]))

    def batches(
        self, worker: int, num_workers: int, first_step: int, num_steps: int, batch_size: int, seed: int
    ) -> Examples:
        """Cycles through a worker's shard, from where the seed says. `Data` is thus a stream."""
        start = np.random.default_rng([seed, worker]).integers(self.shards.labels.shape[1]) * (seed > 0)
        chosen = start + (first_step - 1) * batch_size + np.arange(num_steps * batch_size)
        chosen = chosen.reshape(num_steps, batch_size) % self.shards.labels.shape[1]
        return Examples(self.shards.inputs[worker, chosen], self.shards.labels[worker, chosen])
