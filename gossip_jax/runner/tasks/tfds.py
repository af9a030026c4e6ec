"""Finds and reads datasets that tensorflow-datasets has prepared, without TensorFlow or a network."""

import contextlib
import hashlib
import json
import logging
import os
import re
import shlex
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.files import brief, checksum, exists
from gossip_jax.runner.util.flag_names import flag

NAME = re.compile(r"[a-zA-Z]\w*(/\w[\w.+-]*)?(:\d+\.\d+\.\d+)?")
"""The form of a dataset's name: NAME[/CONFIG][:VERSION]."""

_VERSION = re.compile(r"\d+\.\d+\.\d+")
_INFO = "dataset_info.json"
_READ_AT_ONCE = 1_000  # examples decoded together, which bounds the memory


def default_dir(name: str) -> Path:
    """Returns the first of $TFDS_DATA_DIR and ~/tensorflow_datasets that has the dataset.

    If neither has it, the result is $TFDS_DATA_DIR if that is set.
    """
    home = Path.home() / "tensorflow_datasets"
    preferred = Path(os.path.expanduser(os.environ.get("TFDS_DATA_DIR") or home))
    for directory in (preferred, home):
        if os.path.isdir(_folder(name, directory)):
            return directory
    return preferred


def find(name: str, data_dir: Path) -> Path | None:
    """Returns the folder of a prepared dataset, by default of its newest version; None if it has none.

    Raises:
      ValueError: it has several configs, and `name` selects none.
      OSError: a folder cannot be read.
    """
    with paths.errors_named(f"{name} in {data_dir}"):
        return version_in(_folder(name, data_dir))


def version_in(folder: Path) -> Path | None:
    """Returns the folder of the prepared version to read, or None if there is none.

    `folder` is the folder of a dataset, of one of its configs or of a version. Raises like `find`.
    """
    if not (exists(folder) and folder.is_dir()):
        return None
    if exists(folder / _INFO) and _VERSION.fullmatch(folder.resolve().name):
        return folder
    versions = _versions(folder)
    if versions:
        return versions[-1]
    configs: dict[str, Path] = {}  # the newest version of each
    for path in paths.entries(folder):
        config_versions = _versions(path)
        if config_versions:
            configs[path.name] = config_versions[-1]
    if not configs:
        return None
    if len(configs) == 1:
        (version,) = configs.values()
        return version
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        metadata = json.loads((folder / ".config" / "metadata.json").read_bytes())
        return configs[metadata["default_config_name"]]
    raise ValueError(f"{folder} holds several datasets or configs; name one: {', '.join(configs)}")


def how_to_prepare(name: str, data_dir: Path | str) -> str:
    """Returns the commands that prepare a dataset."""
    return (
        f"pip install tensorflow tensorflow-datasets; tfds build {name} --file_format=array_record "
        f"--data_dir={shlex.quote(str(data_dir))}"
    )


class Prepared:
    """Opens a dataset in the folder of its version.

    Attributes:
      info: its `DatasetInfo`.

    Raises:
      ValueError: the extra `tfds` is missing, or the dataset is damaged or in an unsupported format.
      OSError: a file cannot be read.
    """

    def __init__(self, name: str, folder: Path):
        extras.require("tensorflow_datasets", "tfds", "a prepared dataset")
        # The library would log every optional package that is missing.
        logging.getLogger("absl").setLevel(logging.CRITICAL)
        import tensorflow_datasets

        self._name = name
        self._files = list(paths.files(folder))
        for file in self._files:  # the library would take an unreadable file for a missing one
            file.open("rb").close()
        with self._failures_explained():
            self._builder: Any = tensorflow_datasets.builder_from_directory(folder)
            self.info = self._builder.info

    def examples(self, split: str) -> Iterator[dict[str, Any]]:
        """Yields the decoded examples of a split, in stored order. It raises the class's errors."""
        with self._failures_explained():
            count = 0
            total = self.info.splits[split].num_examples
            for count, example in enumerate(self._decoded(split), 1):
                if count > total:
                    break
                yield example
            if count != total:
                raise ValueError(f"{split} does not have the {total} examples of its description")

    def _decoded(self, split: str) -> Iterator[dict[str, Any]]:
        file_format = getattr(self.info.file_format, "value", "tfrecord")
        if file_format == "tfrecord":
            for file in self.info.splits[split].filepaths:
                yield from map(self.info.features.deserialize_example_np, _tf_records(Path(file)))
            return
        try:
            source = self._builder.as_data_source(split=split)
        except NotImplementedError as error:
            raise ValueError(f"it is prepared as {file_format}, which needs TensorFlow") from error
        for start in range(0, len(source), _READ_AT_ONCE):
            end = min(start + _READ_AT_ONCE, len(source))
            yield from source.__getitems__(range(start, end))

    @contextlib.contextmanager
    def _failures_explained(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # the library raises many types of errors
            # It also reports an I/O error as damage. Reading the files raises the true OSError.
            for file in self._files:
                checksum(file)
            raise ValueError(
                f"{brief(error)}. Point {flag('data_dir')} at another copy, or prepare it in another "
                f"directory: {how_to_prepare(self._name, 'DIRECTORY')}"
            ) from error


def order(split: str, num_examples: int) -> list[int]:
    """Returns the indices of published examples in the order of tensorflow-datasets: sorted by a hash.

    The hash is the MD5 of the split's name and the decimal index (tensorflow_datasets/core/hashing.py).
    """
    return sorted(
        range(num_examples),
        key=lambda index: hashlib.md5(f"{split}{index}".encode(), usedforsecurity=False).digest(),
    )


def _tf_records(file: Path) -> Iterator[bytes]:
    """Yields the records of a TFRecord file, without verifying their checksums.

    A record is a uint64 length, a checksum, the data and another checksum. Each checksum has 4 bytes.
    """
    file_bytes = file.stat().st_size
    with file.open("rb") as stream:
        while header := stream.read(12):
            # A header that is cut short is padded, and then fails the check below.
            (length,) = struct.unpack_from("<Q", header.ljust(12))
            if stream.tell() + length + 4 > file_bytes:
                raise ValueError(f"{file.name} ends within a record")
            yield stream.read(length + 4)[:length]


def _folder(name: str, data_dir: Path) -> Path:
    return data_dir / name.replace(":", "/")


def _versions(folder: Path) -> list[Path]:
    """Returns the subfolders that hold a prepared version, from the oldest to the newest."""
    if not folder.is_dir():
        return []
    entries = paths.entries(folder)
    return [path for path in entries if _VERSION.fullmatch(path.name) and exists(path / _INFO)]
