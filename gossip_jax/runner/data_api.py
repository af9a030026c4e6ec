"""`load_dataset`: the built-in datasets, for a user's own model."""

import os
from pathlib import Path

import numpy as np

from gossip_jax.runner.tasks.data import Dataset, Examples
from gossip_jax.runner.tasks.images import datasets
from gossip_jax.runner.util.spelling import in_python


def load_dataset(
    name: str, data_dir: str | os.PathLike[str] | None = None, download: bool = False
) -> Dataset:
    """Returns a built-in image dataset as the built-in models see it.

    Each split is `(images, labels)`: normalised float32 [n, height, width, channels], and int32 [n]. A
    run holds out the same validation examples as it does with `--dataset`.

    Args:
      name: digits, mnist, fashion_mnist or cifar10.
      data_dir: holds the dataset, as `--data-dir` does. digits needs none.
      download: whether to download the dataset if it is not there.

    Raises:
      ValueError: there is no such dataset, it is not in `data_dir`, or it is damaged.
      OSError: a file cannot be read or downloaded.

    Examples:
      >>> images, labels = load_dataset("digits").test
      >>> images.shape, labels.shape
      ((360, 8, 8, 1), (360,))
    """
    if name not in datasets.NAMES:
        raise ValueError(f"load_dataset: name must be one of {', '.join(datasets.NAMES)}; got {name!r}")
    directory = None if data_dir is None else Path(os.path.expanduser(data_dir))
    with in_python():
        found = datasets.load(name, directory, download)

    def normalised(examples: Examples) -> tuple[np.ndarray, np.ndarray]:
        images = np.array(examples.image, np.float32)
        images /= found.white
        images -= np.array(found.mean, np.float32)
        images /= np.array(found.std, np.float32)
        return images, np.array(examples.label, np.int32)

    return Dataset(normalised(found.train), normalised(found.test), found.num_validation)
