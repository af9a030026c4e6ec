"""Prepares the examples and the initial weights of a course."""

import itertools
from pathlib import Path

import numpy as np

from experiments.race.courses import DIRICHLET_ALPHA, Course
from experiments.race.data import BLOCKS, CONTEXT, WORKERS, Data, Examples
from gossip_jax._base import keys
from gossip_jax.runner.tasks import data, shards
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.tasks.text import corpus

_MAX_VALIDATION, _HELD_OUT_WINDOWS, _NUM_BYTES = 2_000, 256, 256


def prepare(course: Course, data_dir: Path | None) -> Data:
    """Returns the workers' shards and the weights. Raises ValueError if the data cannot be read."""
    rng = np.random.default_rng(0)
    return _text(course.width, rng) if course.dataset == "text" else _images(course, data_dir, rng)


def _images(course: Course, data_dir: Path | None, rng: np.random.Generator) -> Data:
    images, key = datasets.load(course.dataset, data_dir), keys.run_key(0)
    train, test = (
        Examples(split.image.reshape(len(split.image), -1), split.label.astype(np.int32))
        for split in (images.train, images.test)
    )
    train, validation = data.hold_out(train, min(len(train.labels) // 10, _MAX_VALIDATION), key)
    train = data.first(train, len(train.labels) // WORKERS * WORKERS)
    divided = shards.divide(train, train.labels, WORKERS, "dirichlet", DIRICHLET_ALPHA, key)
    order = rng.permutation(divided.labels.shape[1])
    sizes, params = [train.inputs.shape[1], *[course.width] * 3, images.num_classes], {}
    for layer, shape in enumerate(itertools.pairwise(sizes)):
        params[f"kernel{layer}"] = rng.normal(0, (2 / shape[0]) ** 0.5, shape).astype(np.float32)
        params[f"bias{layer}"] = np.zeros(shape[1], np.float32)
    mean, std = images.mean[0] * images.white, images.std[0] * images.white
    shuffled = Examples(*(leaf[:, order] for leaf in divided))
    return Data(shuffled, validation, test, params, mean, std)


def _text(width: int, rng: np.random.Generator) -> Data:
    text = corpus.standard_library()
    windows = rng.permutation(text.pieces(np.arange(0, text.size - CONTEXT, CONTEXT), CONTEXT + 1))
    held_out, train = np.split(windows, [_HELD_OUT_WINDOWS])
    train = train[: len(train) // WORKERS * WORKERS].reshape(WORKERS, -1, CONTEXT + 1)
    train, held_out = (
        Examples(one[..., :-1], one[..., 1:].astype(np.int32)) for one in (train, held_out)
    )
    shapes = {"embedding": (_NUM_BYTES, width), "positions": (CONTEXT, width)}
    for block in range(BLOCKS):
        sizes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}
        shapes |= {f"{name}{block}": (m * width, n * width) for name, (m, n) in sizes.items()}
    shapes["head"] = width, _NUM_BYTES
    params = {name: rng.normal(0, 0.02, shape).astype(np.float32) for name, shape in shapes.items()}
    # Two sets of this size would differ in their loss by more than hundreds of steps change it.
    return Data(train, held_out, held_out, params)
