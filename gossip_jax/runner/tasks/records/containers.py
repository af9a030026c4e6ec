"""Streams the files inside an archive or a compressed file. Content decides, not names."""

import bz2
import contextlib
import dataclasses
import gzip
import itertools
import lzma
import os
import re
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

import zstandard

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.records.layout import TRAIN
from gossip_jax.runner.util.files import brief

CHUNK_BYTES = 2**20

MAX_NESTING = 4
"""Layers of compression and archives around a text; a .tar.gz has two."""

MAX_EXPANSION = 500
"""The largest compression ratio of a file that expands to more than `ALWAYS_ALLOWED_BYTES`."""

ALWAYS_ALLOWED_BYTES = 2**29
"""For a file named like JSON, which takes longer to read, it is a sixteenth of this."""

_COUNTED_BYTES = 2**14  # small, so that the ratio is known early
_OFFICE_MEMBERS = {"[Content_Types].xml", "mimetype"}  # .docx, .odt and .epub are zip files
_DAMAGE = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, tarfile.TarError)


class Member(NamedTuple):
    """A decompressed file. Consume `chunks` before asking for the next member."""

    name: str
    chunks: Iterator[bytes]
    is_alone: bool  # False inside a folder or an archive
    split: str
    file: Path | None = None  # the same bytes on disk, if they are there


Choose = Callable[[str, Sequence[str]], Mapping[str, str]]
"""From the name of an archive and those of its files to the split of each file that is to be read."""


@dataclasses.dataclass
class _Budget:
    """Counts the bytes that one file expands to, to stop a decompression bomb."""

    name: str
    stored: int = 0  # bytes read from the file so far
    expanded: int = 0

    def counted(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            for start in range(0, len(chunk), _COUNTED_BYTES):
                self.stored += len(piece := chunk[start : start + _COUNTED_BYTES])
                yield piece

    def require(self, size: int) -> None:
        require_expansion(self.name, self.stored, self.expanded + size)


class _Entry(NamedTuple):
    """A file in an archive."""

    size: int
    open: Callable[[], Any]


class _Reader:
    """A file object over an iterator of chunks, for the decompressors."""

    def __init__(self, chunks: Iterator[bytes]):
        self._chunks, self._rest = chunks, memoryview(b"")

    def read(self, size: int) -> bytes:
        if not self._rest:
            self._rest = memoryview(next(self._chunks, b""))
        taken, self._rest = self._rest[:size], self._rest[size:]
        return bytes(taken) + (self.read(size - len(taken)) if 0 < len(taken) < size else b"")


def members(file: Path, choose: Choose, split: str | None = None) -> Iterator[Member]:
    """Yields a file or, of an archive, the chosen files in the natural order of their names.

    Args:
      file: the file.
      choose: selects the files of an archive. All those of a held-out archive are held out.
      split: that of the file, if it is part of a folder.

    Raises:
      ValueError: a file is damaged, encrypted or past a limit.
      OSError: a file cannot be read.
    """
    with file.open("rb") as stream:
        on_disk = file if file.is_file() else None
        member = Member(str(file), _chunks(stream), split is None, split or TRAIN, on_disk)
        yield from _unpack(member, choose, _Budget(str(file)), 0, stream if on_disk else None)


def require_expansion(name: str, stored: int, expanded: int) -> None:
    """Raises ValueError if a file of `stored` bytes may not expand to so many."""
    allowed = ALWAYS_ALLOWED_BYTES // (16 if "json" in Path(name).name else 1)
    if expanded > max(allowed, MAX_EXPANSION * stored):
        raise ValueError(
            f"{name} expands to more than {allowed >> 20} MiB and {MAX_EXPANSION} times its size, "
            f"which is the limit; if that is right, unpack it first"
        )


def is_container(head: bytes) -> bool:
    """Whether a file that starts with these bytes is compressed or an archive."""
    return bool(_decompressor(head) or _archive_reader(head))


def _unpack(
    member: Member, choose: Choose, budget: _Budget, depth: int, seekable: IO[bytes] | None = None
) -> Iterator[Member]:
    head = next(member.chunks, b"")
    chunks = itertools.chain([head], member.chunks)
    if depth == MAX_NESTING and is_container(head):
        raise ValueError(f"{member.name} is packed more than {MAX_NESTING} times, which is the limit")
    if decompress := _decompressor(head):
        chunks = chunks if depth else budget.counted(chunks)
        expanded = _guarded(decompress(chunks), member.name, budget)
        yield from _unpack(member._replace(chunks=expanded, file=None), choose, budget, depth + 1)
    elif read_archive := _archive_reader(head):
        with contextlib.ExitStack() as stack:
            if seekable is None:  # members are read in sorted order, which needs random access
                seekable = stack.enter_context(tempfile.TemporaryFile())
                seekable.writelines(chunks)
            if depth == 0:
                budget.stored = seekable.seek(0, os.SEEK_END)
            seekable.seek(0)
            with _damage_reported(member.name):
                inner = read_archive(seekable)
            if _OFFICE_MEMBERS & inner.keys():
                yield member._replace(chunks=iter([head]))  # the caller finds that it is binary
                return
            budget.require(sum(entry.size for entry in inner.values()))
            visible = [name for name in inner if not paths.is_hidden(PurePosixPath(name))]
            visible.sort(key=lambda name: [*map(paths.natural_key, name.split("/"))])
            for name, own in choose(member.name, visible).items():
                full_name, split = (
                    f"{member.name}/{name}",
                    own if member.split == TRAIN else member.split,
                )
                expanded = _guarded(_opened(inner[name].open), full_name, budget)
                yield from _unpack(Member(full_name, expanded, False, split), choose, budget, depth + 1)
    else:
        yield member._replace(chunks=chunks)


def _decompressor(head: bytes) -> Callable[[Iterator[bytes]], Iterator[bytes]] | None:
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", head):
        return _zstd
    openers: dict[bytes, Any] = {
        rb"\x1f\x8b": gzip.open,
        rb"BZh[1-9](1AY&SY|\x17rE8P\x90)": bz2.open,
        rb"\xfd7zXZ\x00|\x5d\x00\x00": lzma.open,
    }
    opener = next((opener for magic, opener in openers.items() if re.match(magic, head)), None)
    return opener and (lambda chunks: _opened(lambda: opener(_Reader(chunks))))


def _zstd(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Unlike zstandard's stream reader, this notices a truncated file."""
    decompressor, frame = zstandard.ZstdDecompressor(), None
    reader, pending, size = _Reader(chunks), bytearray(), 1024  # 1 KiB expands to at most 32 MiB
    while piece := reader.read(size):
        while piece:
            frame = frame or decompressor.decompressobj()
            pending += frame.decompress(piece)
            piece, frame = (frame.unused_data, None) if frame.eof else (b"", frame)
        if len(pending) >= CHUNK_BYTES:
            yield bytes(pending)
            pending.clear()
    if frame is not None:
        raise EOFError("it ends in the middle of a frame")
    if pending:
        yield bytes(pending)


def _archive_reader(head: bytes) -> Callable[[IO[bytes]], dict[str, _Entry]] | None:
    if head.startswith((b"PK\x03\x04", b"PK\x05\x06")):
        return _zip_members
    return _tar_members if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257] else None


def _zip_members(stream: IO[bytes]) -> dict[str, _Entry]:
    archive = zipfile.ZipFile(stream)
    files = (info for info in archive.infolist() if not info.is_dir())
    return {info.filename: _Entry(info.file_size, partial(archive.open, info)) for info in files}


def _tar_members(stream: IO[bytes]) -> dict[str, _Entry]:
    archive = tarfile.TarFile(fileobj=stream)
    return {
        info.name: _Entry(info.size, partial(archive.extractfile, info))
        for info in archive
        if info.isfile()
    }


def _chunks(stream: IO[bytes]) -> Iterator[bytes]:
    while chunk := stream.read(CHUNK_BYTES):
        yield chunk


def _opened(open_stream: Callable[[], IO[bytes]]) -> Iterator[bytes]:
    with open_stream() as stream:
        yield from _chunks(stream)


def _guarded(chunks: Iterator[bytes], name: str, budget: _Budget) -> Iterator[bytes]:
    with _damage_reported(name):
        for chunk in chunks:
            budget.require(len(chunk))
            budget.expanded += len(chunk)
            yield chunk


@contextlib.contextmanager
def _damage_reported(name: str) -> Iterator[None]:
    try:
        yield
    except (RuntimeError, MemoryError) as error:  # encrypted, an unknown method, a huge dictionary
        cause = "it is encrypted" if "encrypted" in str(error) else brief(error)
        raise ValueError(f"{name} cannot be unpacked: {cause}") from error
    except (*_DAMAGE, zstandard.ZstdError, OSError) as error:
        if isinstance(error, OSError) and error.errno is not None:  # gzip and bz2 raise it without one
            raise
        raise ValueError(f"{name} is damaged or incomplete: {brief(error)}") from error
