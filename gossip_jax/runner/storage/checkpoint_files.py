"""The files of one checkpoint: named arrays, JSON notes, a format and checksums.

`arrays.json` gives each array's dtype and shape, by name. `arrays.bin` holds their values in that
order, row-major and without padding. Unlike safetensors, this can hold every dtype of JAX. If all
workers share one row of an array, as under All-reduce on one device, only that row is stored.

The *notes* are all that a run stores besides its arrays, such as its settings, metrics and provenance.
The metrics of earlier epochs are in a folder that the checkpoints of a run share; see `MetricBlocks`.

docs/architecture.md lists the formats. Every future one must keep `format.json`, so that this version
can refuse it.
"""

import contextlib
import hashlib
import io
import json
import math
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import xxhash
from rich.filesize import decimal

from gossip_jax.runner.storage.leaves import is_broadcast
from gossip_jax.runner.storage.migrations import checkpoints as earlier
from gossip_jax.runner.util import packing, strict_json
from gossip_jax.runner.util.files import checksum, copy_contents, files_below, sync, write_atomically

FORMAT = 8
"""Increase it whenever a leaf or a note changes its name or meaning, and add a migration."""

_FORMAT_FILE = "format.json"
_CHECKSUMS_FILE = "xxh128.json"
_NOTES_FILE = "notes.json"
_LAYOUT_FILE = "arrays.json"
_ARRAYS_FILE = "arrays.bin"
CONFIRMED = "confirmed"  # an empty file, which says that all processes have saved this checkpoint
_FILES = (_FORMAT_FILE, _NOTES_FILE, _LAYOUT_FILE, _ARRAYS_FILE, CONFIRMED)
_SYSTEM_FILE_PREFIXES = (".DS_Store", "._", ".nfs")  # of the files that macOS and NFS add
_CHUNK_BYTES = 2**19  # small enough to stay in the CPU's cache between hashing and writing
_BLOCK = 16  # the number of validations in a file of `MetricBlocks`
_BLOCK_NAME = re.compile(r"[0-9a-f]{16}\.json")


class _Entry(NamedTuple):
    """What `arrays.json` says about an array."""

    dtype: str
    shape: list[int]
    is_row_shared: bool = False  # whether one stored row stands for all. Formats up to 7 omit this

    @property
    def stored_shape(self) -> list[int]:
        return [1, *self.shape[1:]] if self.is_row_shared else self.shape

    @property
    def stored_bytes(self) -> int:
        return math.prod(self.stored_shape) * jnp.dtype(self.dtype).itemsize


class MetricBlocks:
    """The earlier metrics of a run's checkpoints, in files that are written once.

    A file holds consecutive validations, and is named by its checksum. So several processes can share
    the folder, even if their metrics differ. A checkpoint's notes list its files, and hold the latest
    metrics.
    """

    def __init__(self, checkpoints: Path):
        self.path = checkpoints / "metrics"
        # The name and the entries of each written file, by the index of its first entry.
        self._written: dict[int, tuple[str, list[Any]]] = {}

    def without_earlier(self, notes: dict[str, Any]) -> tuple[dict[str, Any], Callable[[], None]]:
        """Returns the notes to store, and a function that writes the files that they newly need.

        In those notes, the names of the files, "metric_blocks", replace the earlier metrics.
        """
        metrics = notes.get("metrics", [])
        names: list[str] = []
        unwritten: list[tuple[int, str, list[Any], bytes]] = []
        # The last entry stays in the notes, since another validation of its epoch may replace it.
        for start in range(0, len(metrics) - _BLOCK, _BLOCK):
            entries = metrics[start : start + _BLOCK]
            name, written = self._written.get(start, ("", []))
            if written != entries:
                text = strict_json.dumps(entries).encode()
                name = _block_name(text)
                unwritten.append((start, name, entries, text))
            names.append(name)

        def write_new() -> None:
            for start, name, entries, text in unwritten:
                write_atomically(self.path / name, text)
                self._written[start] = name, entries
            if unwritten:
                sync(self.path, is_deep=False)

        stored = dict(notes)
        if names:
            stored["metrics"] = metrics[len(names) * _BLOCK :]
            stored["metric_blocks"] = names
        return stored, write_new

    def with_earlier(self, notes: dict[str, Any]) -> dict[str, Any]:
        """Returns stored notes with all their metrics, and in "gaps" a message for each lost file."""
        names = notes.pop("metric_blocks", None)
        if not names:
            return notes
        metrics: list[Any] = []
        gaps: list[str] = []
        for name in names:
            if not _BLOCK_NAME.fullmatch(name):
                continue
            path = self.path / name
            text = path.read_bytes() if path.is_file() else b""
            if _block_name(text) == name:
                metrics += strict_json.loads(text)
            else:  # the training state is still usable
                gaps.append(f"{path} is missing or damaged, so some earlier scores are lost")
        return notes | {"metrics": metrics + notes["metrics"], "gaps": gaps}

    def copy_to(self, checkpoints: Path) -> None:
        """Copies the files into the directory to which a checkpoint moves. Raises OSError."""
        destination = MetricBlocks(checkpoints).path
        if self.path.is_dir() and not destination.exists():
            copy_contents(self.path, destination)

    def delete(self) -> None:
        """Deletes the files, and the folder unless it holds other files."""
        self._written.clear()
        with contextlib.suppress(OSError):
            for name in os.listdir(self.path):
                if _BLOCK_NAME.fullmatch(name):
                    (self.path / name).unlink(missing_ok=True)
            self.path.rmdir()


def _block_name(text: bytes) -> str:
    return f"{xxhash.xxh3_64_hexdigest(text)}.json"


def write(path: Path, leaves: Mapping[str, np.ndarray], notes: bytes) -> None:
    """Writes a checkpoint into a new directory, without flushing it, or raises OSError."""
    layout = {
        name: _Entry(leaf.dtype.name, list(leaf.shape), is_broadcast(leaf))
        for name, leaf in leaves.items()
    }
    stored = [leaf[:1] if is_broadcast(leaf) else leaf for leaf in leaves.values()]
    _require_space(path.parent, sum(array.nbytes for array in stored) + len(notes))
    path.mkdir()
    files = {
        _ARRAYS_FILE: (packing.as_bytes(array).data for array in stored),
        _LAYOUT_FILE: [json.dumps(layout).encode()],
        _NOTES_FILE: [notes],
        _FORMAT_FILE: [json.dumps({"format": FORMAT}).encode()],
    }
    checksums = {name: _write_file(path / name, chunks) for name, chunks in files.items()}
    (path / _CHECKSUMS_FILE).write_text(json.dumps(checksums), encoding="utf-8")


def _write_file(path: Path, contents: Iterable[bytes | memoryview]) -> str:
    """Writes a file, and returns its checksum."""
    digest = xxhash.xxh128()
    with path.open("wb") as file:
        for content in contents:
            for start in range(0, len(content), _CHUNK_BYTES):
                chunk = content[start : start + _CHUNK_BYTES]
                digest.update(chunk)
                file.write(chunk)
    return digest.hexdigest()


def verify(path: Path, with_arrays: bool = True) -> int:
    """Checks every file against its checksum, and returns the format.

    Additional files, such as those of macOS's Finder and `tar`, are ignored, and so is the file of
    arrays without `with_arrays`. A newer format may store its checksums differently, so only its format
    file is checked, and only if a checksum of it is found.

    Raises:
      ValueError: a file is damaged or missing.
      OSError: a file cannot be read.
    """
    skipped_names = () if with_arrays else (_ARRAYS_FILE,)
    files = files_below(path)
    version = _declared_format(path)
    listing = _checksums_file(path, version)
    algorithm = xxhash.xxh128 if listing.name == _CHECKSUMS_FILE else hashlib.sha256
    actual = {
        file.relative_to(path).as_posix(): checksum(file, algorithm)
        for file in files
        if file.name not in (listing.name, *skipped_names) and stat.S_ISREG(file.stat().st_mode)
    }
    is_newer = version > FORMAT
    try:
        expected = _written_checksums(listing)
    except ValueError:
        if is_newer:
            return version
        raise
    for name, digest in sorted(expected.items()):
        # A format that seems newer may itself be the damage, so its file is always checked.
        if name in skipped_names or (is_newer and name != _FORMAT_FILE):
            continue
        if actual.get(name) != digest:
            raise ValueError(f"its file {name} is {'damaged' if name in actual else 'missing'}")
    return version


def foreign_files(path: Path) -> list[Path]:
    """Returns the files in a checkpoint's folder that it does not list. Raises OSError."""
    listing = _checksums_file(path, FORMAT)
    names = {*_FILES, _CHECKSUMS_FILE, earlier.SHA256_FILE}
    with contextlib.suppress(ValueError):
        names |= _written_checksums(listing).keys()
    files = (file for file in files_below(path) if not file.name.startswith(_SYSTEM_FILE_PREFIXES))
    return [file for file in files if file.relative_to(path).as_posix() not in names]


def read_notes(path: Path) -> Any:
    """Returns the JSON metadata of a checkpoint: its settings, metrics and provenance."""
    if _declared_format(path) in earlier.IN_ORBAX:
        return strict_json.loads(earlier.orbax_notes(path))
    return strict_json.loads((path / _NOTES_FILE).read_bytes())


def read_shapes(path: Path, prefixes: tuple[str, ...]) -> dict[str, tuple[int, ...]]:
    """Returns the shapes of the arrays whose names start with one of the prefixes."""
    if _declared_format(path) in earlier.IN_ORBAX:
        return {name: leaf.shape for name, leaf in earlier.orbax_leaves(path, prefixes).items()}
    layout = _read_layout(path)
    return {name: tuple(entry.shape) for name, entry in layout.items() if name.startswith(prefixes)}


def read_leaves(path: Path, prefixes: tuple[str, ...], row: int | None = None) -> dict[str, np.ndarray]:
    """Returns the arrays whose names start with one of the prefixes, or only one row of each.

    An array whose rows are shared is a read-only view of its one stored row.
    """
    if _declared_format(path) in earlier.IN_ORBAX:
        stored = earlier.orbax_leaves(path, prefixes)
        return stored if row is None else {name: leaf[row, ...] for name, leaf in stored.items()}
    layout = _read_layout(path)
    if sum(entry.stored_bytes for entry in layout.values()) != (path / _ARRAYS_FILE).stat().st_size:
        raise ValueError(f"{_LAYOUT_FILE} does not describe {_ARRAYS_FILE}")
    arrays: dict[str, np.ndarray] = {}
    with (path / _ARRAYS_FILE).open("rb") as file:
        offset = 0
        for name, entry in layout.items():
            if name.startswith(prefixes):
                arrays[name] = _read_array(file, offset, entry, row)
            offset += entry.stored_bytes
    return arrays


def _read_layout(path: Path) -> dict[str, _Entry]:
    return {name: _Entry(*fields) for name, fields in strict_json.read(path / _LAYOUT_FILE).items()}


def _read_array(file: io.BufferedIOBase, offset: int, entry: _Entry, row: int | None) -> np.ndarray:
    """Reads the array that begins at a byte of the file, or one of its rows."""
    array = np.empty(entry.stored_shape if row is None else entry.shape[1:], jnp.dtype(entry.dtype))
    if row is not None and not entry.is_row_shared:
        offset += row * array.nbytes
    file.seek(offset)
    file.readinto(packing.as_bytes(array).data)
    if row is None and entry.is_row_shared:
        return np.broadcast_to(array, entry.shape)
    return array


def _declared_format(path: Path) -> int:
    """Returns the number in the format file. If that is damaged, `verify` detects it."""
    try:
        return int(strict_json.read(path / _FORMAT_FILE)["format"])
    except FileNotFoundError, ValueError, TypeError, KeyError, OverflowError:
        return earlier.UNDECLARED


def _checksums_file(path: Path, version: int) -> Path:
    """Returns the file that lists a checkpoint's checksums.

    An existing file takes precedence over the one that `version` implies, since the format file may be
    damaged.
    """
    for name in (_CHECKSUMS_FILE, earlier.SHA256_FILE):
        if os.path.lexists(path / name):
            return path / name
    return path / (earlier.SHA256_FILE if version in earlier.WITH_SHA256 else _CHECKSUMS_FILE)


def _written_checksums(listing: Path) -> dict[str, str]:
    """Returns the stored checksums by file name. Raises ValueError if they are missing or damaged."""
    if not os.path.lexists(listing):
        raise ValueError(f"its file {listing.name} is missing")
    with contextlib.suppress(ValueError):
        written = strict_json.read(listing)
        if isinstance(written, dict):
            return written
    raise ValueError(f"its file {listing.name} is damaged")


def _require_space(directory: Path, needed: int) -> None:
    """Raises OSError rather than fill the disk, which would make other files fail too."""
    free_bytes = shutil.disk_usage(directory).free
    if 0 < free_bytes < needed:  # some mounts report 0; a disk that is really full fails by itself
        raise OSError(f"it takes {decimal(needed)}, and {decimal(free_bytes)} are free")
