"""Reads CIFAR-10 from its binary or its Python archive, packed or unpacked.

Both hold five training batches and a test batch. An image is 3,072 bytes: its red, green and blue
plane, row by row. A binary batch has the label's byte before each; a Python batch is a pickled dict.
"""

import gzip
import io
import os
import pickle
import re
import tarfile
import zlib
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import numpy as np

from gossip_jax.runner.tasks import tfds
from gossip_jax.runner.tasks.data import Examples
from gossip_jax.runner.util.files import brief

FORMS = "its binary or Python archive (cifar-10-binary.tar.gz, cifar-10-python.tar.gz), packed or not"

MAX_BYTES = 2**27
"""The largest batch. A published one has 31 MB."""

_BATCHES = {"train": [f"data_batch_{number}" for number in range(1, 6)], "test": ["test_batch"]}
_NAMES = [*_BATCHES["train"], *_BATCHES["test"]]
_IMAGE_BYTES = 3 * 32 * 32
_NUM_CLASSES = 10

_PARENTS = ("cifar10", "CIFAR10", "cifar-10", "")
# Folders first, since they are read faster. Keras has changed its names several times.
_PLACES = (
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

# What the pickle of an array names, in any version of Python and NumPy.
_ARRAY_PARTS = re.compile(
    r"numpy\.(ndarray|dtype|_?core\.(multiarray\._reconstruct|numeric\._frombuffer))|_codecs\.encode"
)


def find(data_dir: Path) -> Path | None:
    """Returns the archive or the folder with the most batches. `data_dir` may itself be either."""

    def count(place: Path) -> int:
        return len(_NAMES) if os.path.isfile(place) else len(_files_in(place))

    places = [data_dir / parent / place for parent in _PARENTS for place in _PLACES]
    return max(filter(count, places), key=count, default=None)


def read(place: Path) -> dict[str, Examples]:
    """Reads both splits, as uint8 [n, 32, 32, 3] and int32 [n], in the order of tensorflow-datasets.

    Raises:
      ValueError: a batch is missing or damaged.
      OSError: a file cannot be read.
    """
    if place.is_dir():
        batches = {}
        for name, file in _files_in(place).items():
            _check_size(file.name, file.stat().st_size)
            batches[name] = _decode(file.name, file.read_bytes())
    else:
        batches = _read_archive(place)
    if missing := [name for name in _NAMES if name not in batches]:
        raise ValueError(f"it lacks {', '.join(missing)}")
    splits = {}
    for split, names in _BATCHES.items():
        rows, labels = map(np.concatenate, zip(*(batches.pop(name) for name in names), strict=True))
        order = tfds.order(split, len(labels))
        images = rows[order].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
        splits[split] = Examples(np.ascontiguousarray(images), labels[order].astype(np.int32))
    return splits


def _files_in(folder: Path) -> dict[str, Path]:
    files = [(name, folder / f"{name}{ending}") for name in _NAMES for ending in ("", ".bin")]
    return {name: file for name, file in files if os.path.isfile(file)}


def _read_archive(file: Path) -> dict[str, tuple[np.ndarray, np.ndarray]]:
    """Decodes the batches of a tar file, gzipped or not. Nothing is written to disk."""
    batches = {}
    with file.open("rb") as stream:
        source = gzip.GzipFile(fileobj=stream) if stream.peek(2).startswith(b"\x1f\x8b") else stream
        try:
            with tarfile.open(fileobj=source, mode="r:") as archive:
                for member in archive:
                    path = PurePosixPath(member.name)
                    name = path.name.removesuffix(".bin")
                    if name in _NAMES and member.isfile() and (content := archive.extractfile(member)):
                        _check_size(path.name, member.size)
                        batches[name] = _decode(path.name, content.read())
            source.read(MAX_BYTES)  # gzip verifies its checksum at the end
        except (tarfile.TarError, gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise ValueError(f"it is damaged, or is no tar archive: {brief(error)}") from error
    return batches


def _check_size(name: str, size: int) -> None:
    if size > MAX_BYTES:
        raise ValueError(f"{name} holds more than {MAX_BYTES >> 20} MiB, which is the limit")


def _decode(name: str, content: bytes) -> tuple[np.ndarray, np.ndarray]:
    """Returns the images [n, 3072] and the labels of the batch in a file."""
    if name.endswith(".bin"):
        if not content or len(content) % (1 + _IMAGE_BYTES):
            raise ValueError(f"{name} has {len(content):,} bytes, but an example has 3,073")
        examples = np.frombuffer(content, np.uint8).reshape(-1, 1 + _IMAGE_BYTES)
        rows, labels = examples[:, 1:], examples[:, 0]
    else:
        rows, labels = integer_arrays(name, content, ("data", "labels"))
        if rows.dtype != np.uint8 or labels.ndim != 1 or rows.shape != (len(labels), _IMAGE_BYTES):
            raise ValueError(
                f"{name} has data of {rows.dtype} {list(rows.shape)} and labels {list(labels.shape)}, "
                f"instead of uint8 [n, {_IMAGE_BYTES}] and [n]"
            )
    if not len(labels) or not 0 <= labels.min() <= labels.max() < _NUM_CLASSES:
        raise ValueError(f"{name} must have labels from 0 to 9; got {np.unique(labels)}")
    return rows, labels


class _Call:
    """Stands in for each function and class of a pickle, and only keeps what it is given."""

    state: object = None

    def __init__(self, *arguments: object) -> None:
        self.arguments = arguments

    def __setstate__(self, state: object) -> None:
        self.state = state


class _Unpickler(pickle._Unpickler):  # the one in C allocates as much memory as a damaged index says
    def find_class(self, module: str, name: str) -> type[_Call]:
        if not _ARRAY_PARTS.fullmatch(named := f"{module}.{name}"):
            raise ValueError(f"it names {named!r:.80}, and only plain values and arrays are read")
        return _Call


def integer_arrays(name: str, content: bytes, keys: Sequence[str]) -> list[np.ndarray]:
    """Returns the values of these keys of a pickled dict, which are arrays or lists of integers.

    It imports and calls nothing that the pickle names.

    Raises:
      ValueError: the file `name` with this content is damaged, or holds something else.
    """
    try:
        found = _Unpickler(io.BytesIO(content), encoding="latin1").load()
    except Exception as error:  # a damaged pickle raises many kinds
        raise ValueError(f"{name} cannot be unpickled: {brief(error)}") from error
    values = {_bytes(key): value for key, value in found.items()} if isinstance(found, dict) else {}
    arrays = []
    for key in keys:
        try:
            arrays.append(_array(values.get(key.encode())))
        except (ValueError, TypeError, OverflowError) as error:
            raise ValueError(f"{name} has no array of integers under the key {key!r}") from error
    return arrays


def _array(value: object) -> np.ndarray:
    match value:
        case list() if all(type(item) is int for item in value):
            return np.array(value, np.int64)
        case _Call(state=(_, tuple(shape), dtype, is_fortran, content)):
            pass
        case _Call(arguments=(content, dtype, tuple(shape), order)):  # protocol 5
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
        case str(text) | _Call(arguments=(str(text), "latin1")):  # Python 2, or 3 with protocol 2
            return text.encode("latin1", "replace")
    return b""


def _integer_dtype(dtype: object) -> np.dtype:
    match dtype:
        case _Call(arguments=(str(code), *_), state=(_, str(byte_order), *_)):
            if re.fullmatch(r"[<>|][iu][1248]", byte_order + code):
                return np.dtype(byte_order + code)
    raise TypeError("not integers")
