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
"""The most archives that may enclose a text. Each of them may be compressed."""

MAX_EXPANSION = 500
"""The largest compression ratio of a file that expands to more than `ALWAYS_ALLOWED_BYTES`."""

ALWAYS_ALLOWED_BYTES = 2**29
"""The size to which any file may expand. A file named like JSON is slower to read, and gets 1/16."""

_ZIP = (b"PK\x03\x04", b"PK\x05\x06")
_OFFICE_MEMBERS = {"[Content_Types].xml", "mimetype"}  # .docx, .odt and .epub are zip files


class Member(NamedTuple):
    """A decompressed file. Consume `chunks` before asking for the next member."""

    name: str
    chunks: Iterator[bytes]
    is_alone: bool  # False inside a folder or an archive
    split: str  # train, validation or test
    file: Path | None = None  # the same bytes on disk; None for a pipe, or if they had to be unpacked


Choose = Callable[[str, Sequence[str]], Mapping[str, str]]
"""`(archive's name, names of its files) -> {name: split}`, for those of the files that are read."""


@dataclasses.dataclass
class _Budget:
    """Counts the bytes that one file expands to, to stop a decompression bomb."""

    name: str
    stored_bytes: int
    expanded_bytes: int = 0

    def require(self, num_bytes: int) -> None:
        """Raises ValueError unless the file may expand by `num_bytes` more."""
        require_expansion(self.name, self.stored_bytes, self.expanded_bytes + num_bytes)

    def counted(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self.require(len(chunk))
            self.expanded_bytes += len(chunk)
            yield chunk


def members(file: Path, choose: Choose, split: str | None = None) -> Iterator[Member]:
    """Yields a file or, of an archive, the chosen files in the natural order of their names.

    Args:
      file: the file.
      choose: selects the files of an archive, and gives their splits. If the archive itself belongs to
        the validation or test split, all of them belong to that split instead.
      split: the split of a file that is part of a folder; None for a file that was named by itself.

    Raises:
      ValueError: a file is damaged, encrypted or past a limit.
      OSError: a file cannot be read.
    """
    with file.open("rb") as stream:
        member = Member(
            name=str(file),
            chunks=iter(()),
            is_alone=split is None,
            split=split or TRAIN,
            file=file if file.is_file() else None,
        )
        budget = _Budget(str(file), os.fstat(stream.fileno()).st_size)
        yield from _unpack(stream, member, choose, budget)


def require_expansion(name: str, stored: int, expanded: int) -> None:
    """Raises ValueError if a file of `stored` bytes may not expand to `expanded` bytes."""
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
    """Yields `member` with the content of a stream, or the members of the archive that it holds.

    `depth` is the number of archives that enclose the stream.
    """
    with _damage_reported(member.name):
        opened = xopen(stream, "rb", threads=0)  # pyright: ignore[reportArgumentType, reportCallIssue]
    with opened, contextlib.ExitStack() as stack:
        chunks = _chunks(opened, member.name)
        is_compressed = opened is not stream  # xopen returns an uncompressed stream as it is
        if depth or is_compressed:
            chunks = budget.counted(chunks)
            member = member._replace(file=None)
        head = next(chunks, b"")
        chunks = itertools.chain([head], chunks)
        if not is_archive(head):
            yield member._replace(chunks=chunks)
            return
        if depth == MAX_NESTING:
            raise ValueError(f"{member.name} is packed more than {depth} times, which is the limit")
        # The archive's files are read in sorted order, which needs random access. So an archive that is
        # not on disk as it is gets copied there.
        if member.file is None:
            stream = stack.enter_context(tempfile.TemporaryFile())
            stream.writelines(chunks)
        stream.seek(0)
        with _damage_reported(member.name):
            entries = _entries(stream, is_zip=head.startswith(_ZIP))
        if _OFFICE_MEMBERS & entries.keys():
            # An office document is not unpacked. Its first chunk shows the caller that it is binary.
            yield member._replace(chunks=iter([head]))
            return
        budget.require(sum(size for size, _ in entries.values()))
        visible = [name for name in entries if not paths.is_hidden(PurePosixPath(name))]
        visible.sort(key=lambda name: [paths.natural_key(part) for part in name.split("/")])
        for name, chosen_split in choose(member.name, visible).items():
            split = chosen_split if member.split == TRAIN else member.split
            inner_member = Member(f"{member.name}/{name}", iter(()), is_alone=False, split=split)
            _, open_entry = entries[name]
            with _damage_reported(inner_member.name):
                entry = open_entry()
            with entry:
                yield from _unpack(entry, inner_member, choose, budget, depth + 1)


def _entries(stream: IO[bytes], is_zip: bool) -> dict[str, tuple[int, Callable[[], Any]]]:
    """Returns the size of each file in an archive, and the function that opens it."""
    if is_zip:
        archive = zipfile.ZipFile(stream)
        files = (info for info in archive.infolist() if not info.is_dir())
        return {info.filename: (info.file_size, partial(archive.open, info)) for info in files}
    tar = tarfile.TarFile(fileobj=stream)
    return {info.name: (info.size, partial(tar.extractfile, info)) for info in tar if info.isfile()}


def _chunks(stream: IO[bytes], name: str) -> Iterator[bytes]:
    with _damage_reported(name):
        while chunk := stream.read(CHUNK_BYTES):
            yield chunk


@contextlib.contextmanager
def _damage_reported(name: str) -> Iterator[None]:
    """Turns the errors of decompression into a ValueError that names the file. I/O errors pass."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        # The file is encrypted, or has an unknown compression method or a huge dictionary.
        cause = "it is encrypted" if "encrypted" in str(error) else brief(error)
        raise ValueError(f"{name} cannot be unpacked: {cause}") from error
    except Exception as error:  # Each decompressor has its own exception class.
        # A true I/O error has an errno. For damage, gzip and bz2 raise an OSError without one.
        if isinstance(error, OSError) and error.errno is not None:
            raise
        raise ValueError(f"{name} is damaged or incomplete: {brief(error)}") from error
