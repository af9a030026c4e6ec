"""Reads MNIST, Fashion-MNIST and CIFAR-10 from the files in which they were published.

The first two are four IDX files, gzipped or not. An IDX file has a big-endian header: two zero bytes,
the element type (8 for uint8), the number of dimensions, and the size of each as uint32. The elements
follow.

CIFAR-10 is a binary or a Python archive, packed or unpacked. Both hold five training batches and a test
batch. An image is 3,072 bytes: its red, green and blue plane, row by row. A binary batch has the
label's byte before each; a Python batch is a pickled dict.
"""

import gzip
import io
import lzma
import math
import os
import pickle
import re
import struct
import tarfile
import zlib
from collections.abc import Iterator
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

import numpy as np

from gossip_jax.runner.tasks import tfds
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.files import brief

IDX = {
    "train": ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"),
    "test": ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"),
}
"""The image and label file of each split. A name may also end in .gz, or have a dot before "idx"."""

MAX_BYTES = 2**29
"""The largest file, after decompression. MNIST's training images have 47 MB."""

_BATCHES = {"train": [f"data_batch_{number}" for number in range(1, 6)], "test": ["test_batch"]}
_IMAGE_BYTES = 3 * 32 * 32
_NUM_CLASSES = 10

# MNIST's and Fashion-MNIST's files have the same names, so a folder that names the dataset comes first.
_FOLDERS = {
    "mnist": ("MNIST", "mnist", ""),
    "fashion_mnist": ("FashionMNIST", "fashion_mnist", "fashion-mnist", "fashion", ""),
    "cifar10": ("cifar10", "CIFAR10", "cifar-10", ""),
}
# Folders first, since they are read faster. Keras has changed its names several times.
_CIFAR_PLACES = (
    "cifar-10-batches-bin",
    "cifar-10-batches-py",
    "cifar-10-batches-py-target/cifar-10-batches-py",
    "cifar-10-binary/cifar-10-batches-bin",
    "cifar-10-python/cifar-10-batches-py",
    "",
    "cifar-10-binary.tar.gz",
    "cifar-10-python.tar.gz",
    "cifar-10-binary.tar",
    "cifar-10-python.tar",
    "cifar-10-batches-py.tar.gz",
    "cifar-10-batches-py-target_archive",
)

# The functions and classes that the pickle of an array names, in any version of Python and NumPy.
_ARRAY_PARTS = re.compile(
    r"numpy\.(ndarray|dtype|_?core\.(multiarray\._reconstruct|numeric\._frombuffer))|_codecs\.encode"
)


class _File(NamedTuple):
    name: str
    content: bytes


def find(dataset: str, data_dir: Path) -> Path | None:
    """Returns the archive or the folder with the most of a dataset's files, or None if there are none.

    The folder may be `data_dir` itself. In a tie, the order of `_FOLDERS` and `_CIFAR_PLACES` decides.
    """
    is_cifar = dataset == "cifar10"
    files_by_split = _BATCHES if is_cifar else IDX
    names = list(chain(*files_by_split.values()))

    def num_files(place: Path) -> int:
        if is_cifar and os.path.isfile(place):  # an archive is assumed to be complete
            return len(names)
        return len(_paths_in(place, names))

    inner_places = _CIFAR_PLACES if is_cifar else ("raw", "")
    places = [data_dir / folder / place for folder in _FOLDERS[dataset] for place in inner_places]
    best = max(places, key=num_files)
    return best if num_files(best) else None


def read(dataset: str, place: Path) -> dict[str, Examples]:
    """Reads both splits, as uint8 images and int32 labels, in the order of tensorflow-datasets.

    A run therefore gives the same result from either form, and can be resumed with the other.

    Raises:
      ValueError: a file is missing or damaged, or does not match the others.
      OSError: a file cannot be read.
    """
    files_by_split, decode = (_BATCHES, _from_batches) if dataset == "cifar10" else (IDX, _from_idx)
    names = list(chain(*files_by_split.values()))
    files = dict(_read_folder(place, names) if place.is_dir() else _read_archive(place, names))
    missing = [name for name in names if name not in files]
    if missing:
        raise ValueError(f"{missing[0]} is missing")
    splits = {}
    for split in files_by_split:
        split_files = [files.pop(name) for name in files_by_split[split]]
        images, labels = decode(*split_files)
        order = tfds.order(split, len(labels))
        splits[split] = Examples(np.ascontiguousarray(images[order]), labels[order].astype(np.int32))
    return splits


def _paths_in(folder: Path, names: list[str]) -> dict[str, Path]:
    """Returns the paths of the files that a folder has. If it has several spellings, the last wins."""
    paths = {}
    for name in names:
        for stem in (name.replace("-idx", ".idx"), name):
            for ending in (".gz", "", ".bin"):
                path = folder / f"{stem}{ending}"
                if os.path.isfile(path):
                    paths[name] = path
    return paths


def _read_folder(folder: Path, names: list[str]) -> Iterator[tuple[str, _File]]:
    """Yields the files with these names. A file that starts with gzip's magic bytes is decompressed."""
    for name, path in _paths_in(folder, names).items():
        with path.open("rb") as stream:
            unpacked = (
                gzip.GzipFile(fileobj=stream) if stream.peek(2).startswith(b"\x1f\x8b") else stream
            )
            with prefixed(f"{path.name} is damaged", gzip.BadGzipFile, EOFError, zlib.error):
                yield name, _read_limited(path.name, unpacked)


def _read_archive(path: Path, names: list[str]) -> Iterator[tuple[str, _File]]:
    try:
        with tarfile.open(path) as archive:
            for member in archive:
                stored_name = PurePosixPath(member.name).name
                name = stored_name.removesuffix(".bin")
                if name not in names or not member.isfile():
                    continue
                stream = archive.extractfile(member)
                if stream is not None:
                    yield name, _read_limited(stored_name, stream)
            archive.fileobj.read(MAX_BYTES)  # gzip verifies its checksum at the end
    except (tarfile.TarError, gzip.BadGzipFile, EOFError, zlib.error, lzma.LZMAError) as error:
        raise ValueError(f"it is damaged, or is no tar archive: {brief(error)}") from error


def _read_limited(name: str, stream: IO[bytes] | gzip.GzipFile) -> _File:
    content = stream.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise ValueError(f"{name} holds more than {MAX_BYTES >> 20} MiB, which is the limit")
    return _File(name, content)


def _from_idx(image_file: _File, label_file: _File) -> Examples:
    images = _idx_array(*image_file, 3)
    labels = _idx_array(*label_file, 1)
    if images.shape[1:] != (28, 28):
        raise ValueError(
            f"{image_file.name} has images of {_shape_text(images.shape[1:])} pixels instead of 28 × 28"
        )
    if not 0 < len(images) == len(labels):
        raise ValueError(
            f"{image_file.name} has {len(images)} images, and {label_file.name} {len(labels)} labels: "
            f"the counts must be equal and not zero"
        )
    if labels.max() >= _NUM_CLASSES:
        raise ValueError(f"{label_file.name} has labels up to {labels.max()} instead of 9")
    return Examples(images[..., None], labels)


def _idx_array(name: str, content: bytes, num_dimensions: int) -> np.ndarray:
    """Decodes a uint8 array of this rank."""
    expected_magic = bytes([0, 0, 8, num_dimensions])
    header_bytes = 4 * (1 + num_dimensions)
    if content[:4] != expected_magic:
        noun = "dimensions" if num_dimensions > 1 else "dimension"
        raise ValueError(
            f"{name} begins with {content[:4].hex() or 'nothing'} instead of {expected_magic.hex()}: "
            f"it is not an IDX file of bytes in {num_dimensions} {noun}"
        )
    data_bytes = len(content) - header_bytes
    if data_bytes < 0:
        raise ValueError(f"{name} has {len(content)} bytes, less than its header of {header_bytes}")
    shape = struct.unpack(f">{num_dimensions}I", content[4:header_bytes])
    if data_bytes != math.prod(shape):
        raise ValueError(
            f"{name} has {data_bytes} bytes after its header, which gives {_shape_text(shape)}"
        )
    return np.frombuffer(content, np.uint8, offset=header_bytes).reshape(shape)


def _shape_text(sizes: tuple[int, ...]) -> str:
    return " × ".join(map(str, sizes))


def _from_batches(*files: _File) -> Examples:
    batches = [_decode_batch(file.name, file.content) for file in files]
    rows = np.concatenate([batch_rows for batch_rows, _ in batches])
    labels = np.concatenate([batch_labels for _, batch_labels in batches])
    return Examples(rows.reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1), labels)


def _decode_batch(name: str, content: bytes) -> tuple[np.ndarray, np.ndarray]:
    """Returns the images [n, 3072] and the labels of the batch in a file."""
    if name.endswith(".bin"):
        if not content or len(content) % (1 + _IMAGE_BYTES):
            raise ValueError(f"{name} has {len(content):,} bytes, but an example has 3,073")
        examples = np.frombuffer(content, np.uint8).reshape(-1, 1 + _IMAGE_BYTES)
        rows = examples[:, 1:]
        labels = examples[:, 0]
    else:
        rows, labels = _unpickled(name, content)
        if rows.dtype != np.uint8 or labels.ndim != 1 or rows.shape != (len(labels), _IMAGE_BYTES):
            raise ValueError(
                f"{name} has data of {rows.dtype} {list(rows.shape)} and labels {list(labels.shape)}, "
                f"instead of uint8 [n, {_IMAGE_BYTES}] and [n]"
            )
    if not len(labels) or not 0 <= labels.min() <= labels.max() < _NUM_CLASSES:
        raise ValueError(f"{name} must have labels from 0 to 9; got {np.unique(labels)}")
    return rows, labels


class _Call:
    """Stands in for each function and class of a pickle, and only records its arguments and state."""

    state: object = None

    def __init__(self, *arguments: object) -> None:
        self.arguments = arguments

    def __setstate__(self, state: object) -> None:
        self.state = state


class _Unpickler(pickle._Unpickler):
    """Loads plain values, and `_Call`s in place of arrays. It refuses any other class or function.

    The base is pickle's Python implementation. The C implementation holds the memo in an array, so one
    damaged index into the memo can make it allocate gigabytes.
    """

    def find_class(self, module: str, name: str) -> type[_Call]:
        full_name = f"{module}.{name}"
        if not _ARRAY_PARTS.fullmatch(full_name):
            raise ValueError(f"it names {full_name!r:.80}, and only plain values and arrays are read")
        return _Call


def _unpickled(name: str, content: bytes) -> Iterator[np.ndarray]:
    """Yields the data and the labels of a pickled batch, without running what the pickle names."""
    try:
        batch = _Unpickler(io.BytesIO(content), encoding="latin1").load()
    except Exception as error:  # a damaged pickle raises many kinds
        raise ValueError(f"{name} cannot be unpickled: {brief(error)}") from error
    values = {_bytes(key): value for key, value in batch.items()} if isinstance(batch, dict) else {}
    for key in ("data", "labels"):
        try:
            yield _array(values.get(key.encode()))
        except (ValueError, TypeError, OverflowError) as error:
            raise ValueError(f"{name} has no array of integers under the key {key!r}") from error


def _array(value: object) -> np.ndarray:
    """Rebuilds an integer array from a list, or from the `_Call` that stands for a NumPy array."""
    match value:
        case list() if all(type(item) is int for item in value):
            return np.array(value, np.int64)
        case _Call(state=(_, tuple(shape), dtype, is_fortran, content)):  # as `ndarray.__setstate__`
            pass
        case _Call(arguments=(content, dtype, tuple(shape), order)):  # `_frombuffer`, in protocol 5
            is_fortran = order == "F"
        case _:
            raise TypeError("not an array")
    array = np.frombuffer(_bytes(content), _integer_dtype(dtype))
    return array.reshape(shape, order="F" if is_fortran else "C")


def _bytes(content: object) -> bytes:
    """Returns a string or bytes as bytes; anything else as empty."""
    match content:
        case bytes() | bytearray():
            return bytes(content)
        # Bytes that Python 2 pickled are loaded as a string. With protocol 2, Python 3 pickles bytes as
        # the call `_codecs.encode(text, "latin1")`.
        case str(text) | _Call(arguments=(str(text), "latin1")):
            return text.encode("latin1", "replace")
    return b""


def _integer_dtype(dtype: object) -> np.dtype:
    """Rebuilds an integer dtype from the `_Call` that stands for it, or raises TypeError."""
    match dtype:
        case _Call(arguments=(str(type_code), *_), state=(_, str(byte_order), *_)):
            if re.fullmatch(r"[<>|][iu][1248]", byte_order + type_code):
                return np.dtype(byte_order + type_code)
    raise TypeError("not integers")
