"""Reads a text in any common form as a stream of plain UTF-8, in bounded memory.

The text may be a file or a folder; compressed (gzip, bzip2, xz, zstd) or archived (zip, tar); in UTF-8,
UTF-16, UTF-32 or a legacy encoding; with any line endings; plain or JSON Lines.
"""

import contextlib
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

from gossip_jax.runner.tasks import progress
from gossip_jax.runner.tasks.text import containers, decoding, json_lines
from gossip_jax.runner.util.files import reason

T = TypeVar("T")

_NUM_PROBES = 16
_PROBE_BYTES = 2**16
_CARD = re.compile(r"(readme|licen[cs]e)(\.\w+)?|dataset_infos?\.json", re.IGNORECASE)
_TABLE = re.compile(r"\.(csv|tsv|parquet|arrow)(\.(gz|bz2|xz|zst))?$", re.IGNORECASE)


def documents(
    path: Path, encoding: str | None = None, field: str | None = None
) -> Iterator[Iterator[str]]:
    """Yields the text of each file or JSON record in pieces, with LF line endings.

    The files of a folder or archive come in the natural order of their names. Hidden and empty files
    are skipped, and binary ones with a warning. Consume a document before asking for the next.

    Args:
      path: a file or a folder.
      encoding: the encoding of files without a byte order mark. Default: detected.
      field: the key of the text in JSON records. Default: detected.

    Raises:
      ValueError: it is empty, binary, damaged, ambiguous or past a limit; the message says which.
      OSError: it cannot be read.
    """
    return (pieces for pieces, _ in _documents(path, encoding, field))


def read(path: Path, encoding: str | None = None, field: str | None = None) -> Iterator[bytes]:
    """Yields all `documents` as UTF-8, in chunks of whole characters of about 1 MiB.

    Each document starts on a new line, and each JSON record ends with a newline.
    """
    pending, size, last = list[str](), 0, "\n"
    for pieces, is_record in _documents(path, encoding, field):
        if last != "\n":
            pending.append("\n")
        last = ""
        for piece in pieces:
            pending.append(piece)
            size, last = size + len(piece) + 1, piece[-1:]
            if size >= containers.CHUNK_BYTES // 2:
                yield "".join(pending).encode()
                pending, size = [], 0
        if is_record and last != "\n":
            pending.append(last := "\n")
    if pending:
        yield "".join(pending).encode()


def is_plain(path: Path) -> bool:
    """Whether a file needs no conversion, so that it can be read at any offset.

    It looks at 16 pieces of 64 KiB, spread over the file.

    Raises:
      OSError: it cannot be read.
    """
    if not path.is_file() or _TABLE.search(path.name):
        return False
    last = max(path.stat().st_size - _PROBE_BYTES, 0)
    with path.open("rb") as stream:
        head = stream.read(_PROBE_BYTES)
        if containers.is_container(head) or json_lines.is_json(
            path.name, head.decode(errors="replace")
        ):
            return False
        probes = [head]
        for number in range(1, _NUM_PROBES):
            stream.seek(last * number // (_NUM_PROBES - 1))
            probes.append(stream.read(_PROBE_BYTES).lstrip(bytes(range(0x80, 0xC0))))
    return all(map(decoding.is_plain, probes))


@contextlib.contextmanager
def errors_named() -> Iterator[None]:
    """Gives an OSError a one-line message that names the file."""
    try:
        yield
    except OSError as error:
        raise OSError(f"the text cannot be read: {reason(error)}") from error


def _documents(
    path: Path, encoding: str | None, field: str | None
) -> Iterator[tuple[Iterator[str], bool]]:
    """Yields each document, and whether it is a JSON record."""
    if encoding is not None:
        decoding.check_encoding(encoding)
    is_empty, skipped = True, list[str]()
    for member in _with_errors_named(containers.members(path)):
        if not member.is_alone and _CARD.fullmatch(Path(member.name).name):
            continue
        if _TABLE.search(member.name):
            raise ValueError(f"{member.name} is a table, which cannot be read; save it as JSON Lines")
        pieces = filter(None, decoding.decode(_with_errors_named(member.chunks), member.name, encoding))
        try:
            head = next(pieces, "")
        except decoding.NotTextError:
            if member.is_alone:
                raise
            skipped.append(member.name)
            continue
        if head.startswith("version https://git-lfs."):
            raise ValueError(f"{member.name} is a Git LFS pointer, not the data; run `git lfs pull`")
        pieces = itertools.chain([head], pieces)
        if (field is not None and member.is_alone) or json_lines.is_json(member.name, head):
            for text in json_lines.texts(pieces, member.name, field):
                is_empty = False
                yield iter([text]), True
        elif head:
            is_empty = False
            yield pieces, False
    if skipped:
        progress.warn(f"skipped {len(skipped)} binary file(s), such as {skipped[0]}")
    if is_empty:
        raise ValueError(f"{path} holds no text")


def _with_errors_named(items: Iterator[T]) -> Iterator[T]:
    with errors_named():
        yield from items
