"""Tokenises a text once into a file, and reads sequences from it through a memory map."""

import contextlib
import fcntl
import hashlib
import json
import mmap
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import numpy as np
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.pretrained.tokenizer import Tokenizer
from gossip_jax.runner.tasks.text import reader
from gossip_jax.runner.util import cache

_FORMAT = 1  # part of the cache key: raise it when the same text would give other tokens
_DIGEST = hashlib.sha256().digest_size


class Tokens:
    """A file of tokens followed by their SHA-256. It may be deleted once it is open.

    Attributes:
      sha256: identifies the tokens.

    Raises:
      ValueError: the file is damaged.
    """

    def __init__(self, file: BinaryIO, dtype: np.dtype):
        size = os.fstat(file.fileno()).st_size - _DIGEST
        self.sha256 = _digest(file, size).hex()
        if size < 0 or file.read().hex() != self.sha256:
            raise ValueError("the token file is damaged")
        self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        self._tokens = np.frombuffer(self._map, dtype, size // dtype.itemsize)

    def __len__(self) -> int:
        return len(self._tokens)

    def num_sequences(self, context: int) -> int:
        """How many sequences of `context` + 1 tokens there are; neighbours share one token."""
        return max(len(self) - 1, 0) // context

    def sequences(self, numbers: np.ndarray, context: int) -> np.ndarray:
        """From sequence numbers, int [...], to int32 [..., context + 1]."""
        read = np.empty((numbers.size, context + 1), np.int32)
        for row, number in zip(read, numbers.ravel().tolist(), strict=True):
            row[:] = self._tokens[number * context : (number + 1) * context + 1]
            # Mapped pages count as resident memory, which would grow to the size of the file.
            self._map.madvise(mmap.MADV_DONTNEED)
        return read.reshape(*numbers.shape, context + 1)


def tokenise(
    path: Path, tokenizer: Tokenizer, encoding: str | None = None, field: str | None = None
) -> Tokens:
    """Returns the tokens of a text, from the user's cache if they are there and undamaged.

    `path`, `encoding` and `field` are as for `reader.documents`.

    Raises:
      ValueError: the text is invalid.
      OSError: it cannot be read, or the tokens cannot be written.
    """
    directory = cache.directory("tokens")
    pieces = tokenizer.encode_documents(reader.documents(path, encoding, field))  # lazy
    if directory is None or not (path.is_file() or path.is_dir()):  # a pipe has no version
        with tempfile.TemporaryFile() as file:
            return _write(pieces, tokenizer.dtype, file)
    # Named after the path, so that the tokens of an edited text replace the old ones.
    name = _key([os.fsdecode(path.resolve()), tokenizer.checksum, encoding, field])
    cached = directory / f"{name}-{_key([_FORMAT, _versions(path)])}.tokens"
    with _locked(directory / f"{name}.lock"):
        with contextlib.suppress(OSError, ValueError), cached.open("rb") as file:
            return Tokens(file, tokenizer.dtype)
        for stale in directory.glob(f"{name}-*"):
            stale.unlink(missing_ok=True)
        partial = cached.with_suffix(".partial")
        try:
            with partial.open("w+b") as file:
                tokens = _write(pieces, tokenizer.dtype, file)
            partial.replace(cached)
        finally:
            partial.unlink(missing_ok=True)
        return tokens


def _write(pieces: Iterator[np.ndarray], dtype: np.dtype, file: BinaryIO) -> Tokens:
    digest, count = hashlib.sha256(), 0
    columns = SpinnerColumn(), TextColumn("tokenising: {task.completed:,} tokens"), TimeElapsedColumn()
    shown = Progress(
        *columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()
    )
    with shown:
        row = shown.add_task("", total=None)
        for tokens in pieces:
            digest.update(tokens.data)
            _append(file, tokens.tobytes())
            count += len(tokens)
            shown.update(row, completed=count)
    _append(file, digest.digest())
    return Tokens(file, dtype)


def _append(file: BinaryIO, data: bytes) -> None:
    try:
        file.write(data)
        file.flush()
    except OSError as error:
        raise OSError(
            f"the tokens cannot be written to the cache: {error.strerror}; XDG_CACHE_HOME moves it"
        ) from error


def _digest(file: BinaryIO, size: int) -> bytes:
    """The SHA-256 of the first `size` bytes; leaves the file at that position."""
    digest = hashlib.sha256()
    file.seek(0)
    for start in range(0, size, 2**20):
        digest.update(file.read(min(2**20, size - start)))
    return digest.digest()


def _versions(path: Path) -> list[tuple[str, int, int, int]]:
    """What changes when a file of the text is edited or replaced."""
    files = paths.files(path) if path.is_dir() else [path]
    stats = {os.fsdecode(file.resolve()): file.stat() for file in files}
    return [(name, one.st_size, one.st_mtime_ns, one.st_ctime_ns) for name, one in stats.items()]


def _key(content: object) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:20]


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Makes the processes of one machine wait while the first of them tokenises."""
    with path.open("a") as file:
        with contextlib.suppress(OSError):  # some network file systems have no locks
            fcntl.flock(file, fcntl.LOCK_EX)
        yield
