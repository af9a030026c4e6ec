"""Loads the classification dataset that `--dataset` names: built in, a file, a folder or from tfds.

A *standard* dataset is MNIST, Fashion-MNIST or CIFAR-10. It is read from its *published* files, as its
authors distribute them, or from a copy that tensorflow-datasets (tfds) has *prepared*.
"""

import difflib
import hashlib
import importlib.util
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from gossip_jax._base import keys
from gossip_jax.runner.tasks import data, paths, tfds
from gossip_jax.runner.tasks.data import Examples, Images
from gossip_jax.runner.tasks.images import arrays, folder, prepared, published, standard
from gossip_jax.runner.tasks.paths import errors_named
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util.files import exists
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress


class _Constants(NamedTuple):
    num_validation: int
    mean: tuple[float, ...]
    std: tuple[float, ...]


# The constants of MNIST and CIFAR-10 are from the thesis. Fashion-MNIST has the usual statistics of its
# training set.
_STANDARD = {
    "mnist": _Constants(8_800, (0.1307,), (0.3081,)),
    "fashion_mnist": _Constants(8_800, (0.2860,), (0.3530,)),
    "cifar10": _Constants(5_200, (0.4914, 0.4822, 0.4465), (0.2023, 0.1994, 0.2010)),
}

# The checksums that `_describe` gives for the published files.
_UNORDERED_SHA256 = {
    "mnist": "a60139b3965bb2a3ccd5ffefb5820fc182c91761c469e4805da21f2710964391",
    "cifar10": "0b985309ea176b03935cd04b62e81518f7eb6e90a2485d9619efd43c27b99776",
}

_IDX_FILES = "the IDX files (train-images-idx3-ubyte.gz, ...)"
_ARCHIVES = "its archive (cifar-10-binary.tar.gz or cifar-10-python.tar.gz), packed or not"

_Read = Callable[[str, Path], dict[str, Examples]]  # (dataset's name, its place) -> examples by split

NAMES = ("digits", *_STANDARD)
"""The built-in image datasets."""


def load(name: str, data_dir: Path | None = None, download: bool = False) -> Images:
    """Loads one of `NAMES`.

    Args:
      name: the dataset.
      data_dir: holds it as published, or as prepared by tensorflow-datasets. digits needs none.
        Default: $TFDS_DATA_DIR or ~/tensorflow_datasets; for cifar10, also Keras's directory.
      download: whether to download it into `data_dir` if it is not there, or is damaged.

    Raises:
      ValueError: the dataset is not there, or is damaged.
      OSError: a file cannot be read or downloaded.
    """
    if name == "digits":
        return _load_digits()
    loaded = None
    try:
        loaded = _read(name, *_find(name, data_dir))
    except ValueError:
        if not download:
            raise
    if loaded is None:
        place = published.download(name, data_dir)
        if name == "cifar10":
            place = place / published.FILES[name][0].name  # the archive is read without unpacking it
        loaded = _read(name, place, standard.read)
    train, test, about = loaded
    if about.get("is_standard") is False:
        progress.warning(
            f"this copy of {name} does not hold the standard images and labels, so results differ from "
            f"published ones. To get those, use {flag('download', True)} with an empty "
            f"{flag('data_dir')}"
        )
    return Images(train, test, num_classes=10, white=255, about=about, **_STANDARD[name]._asdict())


def blank(name: str) -> Images:
    """Returns black images in the shapes of a published dataset, to size a run before its download."""
    num_train, shape = (50_000, (32, 32, 3)) if name == "cifar10" else (60_000, (28, 28, 1))

    def black_images(num_images: int) -> Examples:
        return Examples(
            np.zeros((num_images, *shape), np.uint8), np.arange(num_images, dtype=np.int32) % 10
        )

    train = black_images(num_train)
    test = black_images(10_000)
    return Images(train, test, num_classes=10, white=255, **_STANDARD[name]._asdict())


def _find(name: str, data_dir: Path | None) -> tuple[Path, _Read]:
    """Returns where a standard dataset is, and the function that reads it there."""
    directory = data_dir or tfds.default_dir(name)
    is_cifar = name == "cifar10"
    version_folder = tfds.find(name, directory)
    published_files = standard.find(name, directory)
    if is_cifar and not (published_files or version_folder or data_dir):
        keras = os.path.expanduser(os.environ.get("KERAS_HOME") or "~/.keras")
        published_files = standard.find(name, Path(keras, "datasets"))
    # A prepared copy is preferred if tfds is installed. Otherwise the published files replace it, since
    # they need no optional package, and give the same examples in the same order.
    if published_files and not (version_folder and importlib.util.find_spec("tensorflow_datasets")):
        return published_files, standard.read
    if version_folder:
        return version_folder, prepared.read
    raise ValueError(
        f"the dataset {name} is not in {directory}. Add {flag('download', True)} to fetch it, or point "
        f"{flag('data_dir')} at a directory that holds {_ARCHIVES if is_cifar else _IDX_FILES}, or a "
        f"copy prepared by `tfds build`"
    )


def _read(name: str, place: Path, read: _Read) -> tuple[Examples, Examples, dict[str, str | bool]]:
    """Returns the training set, the test set and the description of a standard dataset."""
    with errors_named(f"{name} in {place}"):
        splits = read(name, place)
        if "test" not in splits:
            raise ValueError(f"it has no test set; give another {flag('data_dir')}")
    about = _describe(name, splits["train"], splits["test"])
    if name != "mnist" and about["unordered_sha256"] == _UNORDERED_SHA256["mnist"]:
        raise ValueError(  # the files of both have the same names
            f"the files in {place} hold mnist, not {name}. Add {flag('download', True)} to fetch it, "
            f"or give another {flag('data_dir')}"
        )
    return splits["train"], splits["test"], about


def _describe(name: str, *splits: Examples) -> dict[str, str | bool]:
    """Returns two checksums of the examples, and whether the examples are the standard ones.

    Only `sha256` depends on the order of the examples. `is_standard` is left out for a dataset whose
    checksum is not known.
    """
    ordered = hashlib.sha256()
    unordered = hashlib.sha256()
    for images, labels in splits:
        digests = [
            hashlib.sha256(b"%d " % label + image.tobytes()).digest()
            for image, label in zip(np.asarray(images), labels.tolist(), strict=True)
        ]
        ordered.update(hashlib.sha256(b"".join(digests)).digest())
        unordered.update(hashlib.sha256(b"".join(sorted(digests))).digest())
    about: dict[str, str | bool] = {
        "dataset": name,
        "sha256": ordered.hexdigest(),
        "unordered_sha256": unordered.hexdigest(),
    }
    if name in _UNORDERED_SHA256:
        about["is_standard"] = unordered.hexdigest() == _UNORDERED_SHA256[name]
    return about


def may_be_prepared(dataset: str) -> bool:
    """Whether a value of `--dataset` has the form of a name of tensorflow-datasets."""
    return bool(tfds.NAME.fullmatch(dataset)) and not dataset.lower().endswith(".npz")


def load_user_dataset(
    dataset: str,
    data_dir: Path | None = None,
    task_dir: Path | None = None,
    image_size: int | None = None,
    built_in: Sequence[str] = NAMES,
    reader: int = Reader.WHOLE,
) -> Images:
    """Loads an .npz file, a folder of images, or any prepared classification dataset.

    A name is looked up in `data_dir`, and then as a path. Without `data_dir`, it is looked up as a
    path, and then in tensorflow-datasets' default directory.

    Args:
      dataset: a path or a name.
      data_dir: the directory of prepared datasets.
      task_dir: the directory that a relative path starts from.
      image_size: the side of the square that images are scaled to, except in an .npz file.
      built_in: the names to suggest if nothing is found.
      reader: the version of the reader.

    Raises:
      ValueError: it is not there, is damaged or past a limit, or is no classification dataset.
      OSError: a file cannot be read.
    """
    path = paths.locate(Path(dataset), task_dir)
    is_name = may_be_prepared(dataset)
    directory = data_dir or tfds.default_dir(dataset)
    is_partial = reader <= Reader.PARTIAL
    version_folder = None
    if is_name and (data_dir or not os.path.lexists(path)):
        version_folder = tfds.find(dataset, directory)
    if version_folder is None:
        with errors_named(dataset):
            is_there = exists(path)
            version_folder = tfds.version_in(path)
        if not is_there:
            raise ValueError(_not_found(dataset, directory, built_in))
        if is_name and data_dir:
            progress.warning(f"{flag('data_dir')} has no effect: the dataset is read from {path}")
    with errors_named(f"{dataset} in {version_folder}" if version_folder else dataset):
        if version_folder:
            splits = prepared.read(dataset, version_folder, image_size, is_partial)
        elif path.is_dir():
            splits = folder.read(path, image_size, is_partial)
        else:
            splits = arrays.read_npz(path, is_partial)
        return arrays.to_dataset(path.name, splits, is_partial)


def _not_found(dataset: str, directory: Path, built_in: Sequence[str]) -> str:
    message = f"{flag('dataset', dataset)}: there is no such file or folder"
    if not may_be_prepared(dataset):
        return message
    message += f", and no such dataset is built in ({', '.join(built_in)}) or prepared in {directory}"
    close_names = difflib.get_close_matches(dataset.lower(), built_in, n=1, cutoff=0.75)
    if close_names:
        message += f". Did you mean {close_names[0]}? Otherwise"
    else:
        message += ". To use one of tensorflow-datasets"
    return (
        f"{message}, give {flag('data_dir')}, or prepare it: {tfds.how_to_prepare(dataset, directory)}"
    )


def _load_digits() -> Images:
    """Loads 1,797 handwritten digits of 8 x 8 pixels (see digits.NOTICE). A fixed 360 are for tests."""
    rows = np.loadtxt(Path(__file__).with_name("digits.csv.gz"), np.uint8, delimiter=",")
    everything = Examples(rows[:, :-1].reshape(-1, 8, 8, 1), rows[:, -1].astype(np.int32))
    with jax.threefry_partitionable(True):  # the split must not depend on the user's setting
        train, test = data.hold_out(everything, 360, keys.run_key(0))
    # Holding out 237 examples for validation leaves 1,200 to train on.
    return Images(train, test, 237, num_classes=10, white=16, mean=(0.3053,), std=(0.3760,))
