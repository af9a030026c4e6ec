"""MNIST and its like from IDX files, the format that it was published in: four files, gzipped or not.

A file has a header, big-endian: two zeros, the type of its numbers (8: bytes), how many dimensions
there are, and the size of each as uint32. The numbers follow.
"""

import gzip
import hashlib
import math
import os
import struct
import zlib
from pathlib import Path

import numpy as np

FILES = {
    "train": ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"),
    "test": ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"),
}
"""By split: the names of images and labels. They may end with .gz, and have a dot before "idx"."""

_PIXELS = (28, 28)
_NUM_CLASSES = 10


def are_in(directory: Path) -> bool:
    """Whether a directory has any of the files."""
    return any(_found(directory, name) for names in FILES.values() for name in names)


def read(directory: Path, split: str) -> tuple[np.ndarray, np.ndarray]:
    """Reads the images and labels of a split, in the order that tensorflow-datasets gives them.

    A run is then the same from either source, and can be begun with one and go on with the other.

    Returns:
      uint8 [n, 28, 28, 1] and int32 [n].

    Raises:
      ValueError: a file is missing, damaged, or does not fit the other; it names it.
      OSError: a file cannot be read.
    """
    files = [_found(directory, name) for name in FILES[split]]
    for file, name in zip(files, FILES[split], strict=True):
        if file is None:
            raise ValueError(f"{name} is missing, as is {name}.gz")
    image_file, label_file = (file for file in files if file is not None)
    image, label = _read_array(image_file, 3), _read_array(label_file, 1)
    if image.shape[1:] != _PIXELS:
        raise ValueError(
            f"{image_file.name} has images of {_times(image.shape[1:])} pixels instead of "
            f"{_times(_PIXELS)}"
        )
    if not 0 < len(image) == len(label):
        raise ValueError(
            f"{image_file.name} has {len(image)} images, and {label_file.name} {len(label)} labels: "
            f"there must be as many, and one at least"
        )
    if label.max() >= _NUM_CLASSES:
        raise ValueError(f"{label_file.name} has labels up to {label.max()} instead of 9")
    order = _order(split, len(image))
    return image[order][..., None], label[order].astype(np.int32)


def _found(directory: Path, name: str) -> Path | None:
    """A file, by any of its names; None where there is none."""
    names = (f"{of}{ending}" for of in (name, name.replace("-idx", ".idx")) for ending in ("", ".gz"))
    return next((directory / of for of in names if os.path.isfile(directory / of)), None)


def _read_array(file: Path, num_dimensions: int) -> np.ndarray:
    """The bytes of a file, in so many dimensions."""
    content = _content(file)
    wanted = bytes([0, 0, 8, num_dimensions])
    if content[:4] != wanted:
        raise ValueError(
            f"{file.name} begins with {content[:4].hex() or 'nothing'} instead of {wanted.hex()}: it "
            f"is no IDX file of bytes in {num_dimensions} dimension{'s' * (num_dimensions > 1)}"
        )
    header = 4 * (1 + num_dimensions)
    if len(content) < header:
        raise ValueError(f"{file.name} has {len(content)} bytes, less than its header of {header}")
    shape = struct.unpack(f">{num_dimensions}I", content[4:header])
    if len(content) - header != math.prod(shape):
        raise ValueError(
            f"{file.name} has {len(content) - header} bytes after its header, which says that there "
            f"are {_times(shape)}"
        )
    return np.frombuffer(content, np.uint8, offset=header).reshape(shape)


def _content(file: Path) -> bytes:
    """What is in a file, unpacked where it is gzipped, whatever its name says."""
    content = file.read_bytes()
    if not content.startswith(b"\x1f\x8b"):
        return content
    try:
        return gzip.decompress(content)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise ValueError(f"{file.name} is damaged: {error}") from error


def _order(split: str, num_examples: int) -> list[int]:
    """Where the examples of tensorflow-datasets are in the files: it sorts by a hash of that.

    tensorflow_datasets/core/hashing.py: MD5 of the split's name, and the index in digits.
    """
    salt = hashlib.md5(split.encode(), usedforsecurity=False)

    def key(index: int) -> bytes:
        hashed = salt.copy()
        hashed.update(str(index).encode())
        return hashed.digest()

    return sorted(range(num_examples), key=key)


def _times(sizes: tuple[int, ...]) -> str:
    return " × ".join(map(str, sizes))
