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
from gossip_jax.runner.util.files import brief, checksum, exists, files_below, reason
from gossip_jax.runner.util.spelling import flag

NAME = re.compile(r"[a-zA-Z]\w*(/\w[\w.+-]*)?(:\d+\.\d+\.\d+)?")
"""The form of a dataset's name: NAME[/CONFIG][:VERSION]."""

_VERSION = re.compile(r"\d+\.\d+\.\d+")
_INFO = "dataset_info.json"
_READ_AT_ONCE = 1_000  # examples decoded together, which bounds the memory


def default_dir(name: str) -> Path:
    """Returns the first of $TFDS_DATA_DIR and ~/tensorflow_datasets that has the dataset."""
    home = Path.home() / "tensorflow_datasets"
    places = [Path(os.path.expanduser(os.environ.get("TFDS_DATA_DIR") or home)), home]
    return next((place for place in places if os.path.isdir(_folder(name, place))), places[0])


def find(name: str, data_dir: Path) -> Path | None:
    """Returns the folder of a prepared dataset, by default of its newest version; None if it has none.

    Raises:
      ValueError: it has several configs, and `name` selects none.
      OSError: a folder cannot be read.
    """
    try:
        return version_in(_folder(name, data_dir))
    except OSError as error:
        raise _unreadable(name, data_dir, error) from error


def version_in(folder: Path) -> Path | None:
    """Like `find`, given the folder of a dataset, of one of its configs or of a version."""
    if not (exists(folder) and folder.is_dir()):
        return None
    if exists(folder / _INFO) and _VERSION.fullmatch(folder.resolve().name):
        return folder
    if versions := _versions(folder):
        return versions[-1]
    configs = {path.name: found[-1] for path in paths.entries(folder) if (found := _versions(path))}
    if len(configs) < 2:
        return next(iter(configs.values()), None)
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


def files(name: str, data_dir: Path, folder: Path, read_whole: bool = False) -> list[Path]:
    """Returns the files of a dataset, or raises OSError if one cannot be opened, or read whole.

    tensorflow-datasets would report a forbidden file as absent, and an I/O error as damage.
    """
    try:
        found = files_below(folder, follows_links=True)
        for file in found:
            if read_whole:
                checksum(file)
            else:
                file.open("rb").close()
    except OSError as error:
        raise _unreadable(name, data_dir, error) from error
    return found


@contextlib.contextmanager
def opened(name: str, data_dir: Path, folder: Path) -> Iterator[Any]:
    """Yields a dataset's builder, and turns any failure to read it into a one-line error.

    Raises:
      ValueError: the extra `tfds` is missing, or the dataset is damaged or in an unsupported format.
      OSError: a file cannot be read.
    """
    extras.require("tensorflow_datasets", "tfds", f"reading the prepared dataset {name}")
    logging.getLogger("absl").setLevel(logging.CRITICAL)  # it lists optional packages that it misses
    import tensorflow_datasets

    builder: Any = None
    try:
        builder = tensorflow_datasets.builder_from_directory(folder)
        yield builder
    except UnsuitableError:
        raise
    except Exception as error:  # the library raises many kinds
        files(name, data_dir, folder, read_whole=True)
        problem = f"cannot be read: {brief(error)}"
        if builder is not None and isinstance(error, NotImplementedError):
            problem = f"is prepared as {builder.info.file_format.value}, which needs TensorFlow"
        raise ValueError(
            f"the dataset {name} in {data_dir} {problem}. Point {flag('data_dir')} at another copy, or "
            f"prepare it in another directory: {how_to_prepare(name, 'DIRECTORY')}"
        ) from error


class UnsuitableError(ValueError):
    """A dataset is intact, but does not suit the task. `opened` passes it on unchanged."""


def examples(builder: Any, split: str) -> Iterator[dict[str, Any]]:
    """Yields the decoded examples of a split, in their stored order."""
    info, count = builder.info.splits[split], 0
    if builder.info.file_format is None or builder.info.file_format.value == "tfrecord":
        records = (record for file in info.filepaths for record in _tf_records(Path(file)))
        found = map(builder.info.features.deserialize_example_np, records)
    else:
        source = builder.as_data_source(split=split)
        indices = range(len(source))
        blocks = (indices[start : start + _READ_AT_ONCE] for start in indices[::_READ_AT_ONCE])
        found = (one for block in blocks for one in source.__getitems__(block))
    for count, example in enumerate(found, 1):
        if count > info.num_examples:
            break
        yield example
    if count != info.num_examples:
        raise ValueError(f"{split} does not have the {info.num_examples} examples of its description")


def order(split: str, num_examples: int) -> list[int]:
    """Returns the indices of published examples in the order of tensorflow-datasets: sorted by a hash.

    The hash is the MD5 of the split's name and the decimal index (tensorflow_datasets/core/hashing.py).
    """
    salt = hashlib.md5(split.encode(), usedforsecurity=False)

    def key(index: int) -> bytes:
        hashed = salt.copy()
        hashed.update(str(index).encode())
        return hashed.digest()

    return sorted(range(num_examples), key=key)


def _tf_records(file: Path) -> Iterator[bytes]:
    """A record is a uint64 length, a checksum, the data and a checksum. Checksums are not verified."""
    size = file.stat().st_size
    with file.open("rb") as stream:
        while header := stream.read(12):
            (length,) = struct.unpack_from("<Q", header.ljust(12))
            if stream.tell() + length + 4 > size:
                raise ValueError(f"{file.name} ends within a record")
            yield stream.read(length + 4)[:length]


def _folder(name: str, data_dir: Path) -> Path:
    return data_dir / name.replace(":", "/")


def _versions(folder: Path) -> list[Path]:
    found = paths.entries(folder) if folder.is_dir() else []
    return [path for path in found if _VERSION.fullmatch(path.name) and exists(path / _INFO)]


def _unreadable(name: str, data_dir: Path, error: OSError) -> OSError:
    return OSError(
        f"the dataset {name} in {data_dir} cannot be read: {reason(error)}; nothing was changed"
    )
