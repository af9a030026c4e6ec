"""Streams the files inside an archive or a compressed file."""

import contextlib
import dataclasses
import itertools
import os
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

from xopen import xopen

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.records.layout import TRAIN
from gossip_jax.runner.util.files import brief

CHUNK_BYTES = 2**20

MAX_NESTING = 4
"""The archives around a text, each of which may be compressed."""

MAX_EXPANSION = 500
"""The largest compression ratio of a file that expands to more than `ALWAYS_ALLOWED_BYTES`."""

ALWAYS_ALLOWED_BYTES = 2**29
"""For a file named like JSON, which takes longer to read, it is a sixteenth of this."""

_ZIP = (b"PK\x03\x04", b"PK\x05\x06")
_OFFICE_MEMBERS = {"[Content_Types].xml", "mimetype"}  # .docx, .odt and .epub are zip files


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
    stored: int
    expanded: int = 0

    def require(self, size: int) -> None:
        require_expansion(self.name, self.stored, self.expanded + size)

    def counted(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self.require(len(chunk))
            self.expanded += len(chunk)
            yield chunk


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
        member = Member(
            str(file), iter(()), split is None, split or TRAIN, file if file.is_file() else None
        )
        yield from _unpack(
            stream, member, choose, _Budget(str(file), os.fstat(stream.fileno()).st_size)
        )


def require_expansion(name: str, stored: int, expanded: int) -> None:
    """Raises ValueError if a file of `stored` bytes may not expand to so many."""
    allowed = ALWAYS_ALLOWED_BYTES // (16 if "json" in Path(name).name else 1)
    if expanded > max(allowed, MAX_EXPANSION * stored):
        raise ValueError(
            f"{name} expands to more than {allowed >> 20} MiB and {MAX_EXPANSION} times its size, "
            f"which is the limit; if that is right, unpack it first"
        )


def is_archive(head: bytes) -> bool:
    """Whether a file that starts with these bytes is a zip or tar file."""
    is_tar = head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]
    return is_tar or head.startswith(_ZIP)


def _unpack(
    stream: IO[bytes], member: Member, choose: Choose, budget: _Budget, depth: int = 0
) -> Iterator[Member]:
    """Yields `member` with the content of a stream, or the members of the archive that it holds."""
    with _damage_reported(member.name):
        opened = xopen(stream, "rb", threads=0)  # pyright: ignore[reportArgumentType, reportCallIssue]
    with opened, contextlib.ExitStack() as stack:
        chunks = _chunks(opened, member.name)
        if depth or opened is not stream:
            chunks = budget.counted(chunks)
            member = member._replace(file=None)
        head = next(chunks, b"")
        chunks = itertools.chain([head], chunks)
        if not is_archive(head):
            yield member._replace(chunks=chunks)
            return
        if depth == MAX_NESTING:
            raise ValueError(f"{member.name} is packed more than {depth} times, which is the limit")
        if member.file is None:  # members are read in sorted order, which needs random access
            stream = stack.enter_context(tempfile.TemporaryFile())
            stream.writelines(chunks)
        stream.seek(0)
        with _damage_reported(member.name):
            inner = _entries(stream, is_zip=head.startswith(_ZIP))
        if _OFFICE_MEMBERS & inner.keys():
            yield member._replace(chunks=iter([head]))  # the caller finds that it is binary
            return
        budget.require(sum(size for size, _ in inner.values()))
        visible = [name for name in inner if not paths.is_hidden(PurePosixPath(name))]
        visible.sort(key=lambda name: list(map(paths.natural_key, name.split("/"))))
        for name, own in choose(member.name, visible).items():
            split = own if member.split == TRAIN else member.split
            within = Member(f"{member.name}/{name}", iter(()), False, split)
            _, open_entry = inner[name]
            with _damage_reported(within.name):
                entry = open_entry()
            with entry:
                yield from _unpack(entry, within, choose, budget, depth + 1)


def _entries(stream: IO[bytes], is_zip: bool) -> dict[str, tuple[int, Callable[[], Any]]]:
    """Returns the size of each file in an archive, and the function that opens it."""
    if is_zip:
        archive = zipfile.ZipFile(stream)
        files = (one for one in archive.infolist() if not one.is_dir())
        return {one.filename: (one.file_size, partial(archive.open, one)) for one in files}
    tar = tarfile.TarFile(fileobj=stream)
    return {one.name: (one.size, partial(tar.extractfile, one)) for one in tar if one.isfile()}


def _chunks(stream: IO[bytes], name: str) -> Iterator[bytes]:
    with _damage_reported(name):
        while chunk := stream.read(CHUNK_BYTES):
            yield chunk


@contextlib.contextmanager
def _damage_reported(name: str) -> Iterator[None]:
    try:
        yield
    except (RuntimeError, MemoryError) as error:  # encrypted, an unknown method, a huge dictionary
        cause = "it is encrypted" if "encrypted" in str(error) else brief(error)
        raise ValueError(f"{name} cannot be unpacked: {cause}") from error
    except Exception as error:  # each decompressor has its own class
        if isinstance(error, OSError) and error.errno is not None:  # gzip and bz2 raise it without one
            raise
        raise ValueError(f"{name} is damaged or incomplete: {brief(error)}") from error
