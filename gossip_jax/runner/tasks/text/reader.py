"""Reads a text in any common form as a stream of plain UTF-8, in bounded memory.

The text may be a file or a folder; compressed (gzip, bzip2, xz, zstd) or archived (zip, tar); in UTF-8,
UTF-16, UTF-32 or a legacy encoding; with any line endings; plain or JSON Lines.
"""

import itertools
import logging
from collections.abc import Iterator
from pathlib import Path

from gossip_jax.runner.tasks.text import containers, decoding, json_lines
from gossip_jax.runner.util.files import reason

_NUM_PROBES = 16
_PROBE_BYTES = 2**16

_log = logging.getLogger(__name__)


def read(path: Path, encoding: str | None = None, field: str | None = None) -> Iterator[bytes]:
    """Yields the text as UTF-8 with LF line endings, in chunks of whole characters of about 1 MiB.

    The files of a folder or archive follow each other in the natural order of their names, each
    starting on a new line. Hidden files are skipped, and binary ones with a warning.

    Args:
      path: a file or a folder.
      encoding: the encoding of files without a byte order mark. Default: detected.
      field: the key of the text in JSON records. Default: detected.

    Raises:
      ValueError: it is empty, binary, damaged, ambiguous or past a limit; the message says which.
      OSError: it cannot be read.
    """
    if encoding is not None:
        decoding.check_encoding(encoding)
    pending, size, is_empty = list[str](), 0, True
    try:
        for piece in _pieces(path, encoding, field):
            pending.append(piece)
            size, is_empty = size + len(piece), False
            if size >= containers.CHUNK_BYTES // 2:
                yield "".join(pending).encode(errors="replace")  # JSON can hold lone surrogates
                pending, size = [], 0
    except OSError as error:
        raise OSError(f"the text cannot be read: {reason(error)}") from error
    if is_empty:
        raise ValueError(f"{path} holds no text")
    if pending:
        yield "".join(pending).encode(errors="replace")


def is_plain(path: Path) -> bool:
    """Whether a file needs no conversion, so that it can be read at any offset.

    It looks at 16 pieces of 64 KiB, spread over the file.

    Raises:
      OSError: it cannot be read.
    """
    if not path.is_file():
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


def _pieces(path: Path, encoding: str | None, field: str | None) -> Iterator[str]:
    is_at_line_start, skipped = True, list[str]()
    for member in containers.members(path):
        pieces = filter(None, decoding.decode(member.chunks, member.name, encoding))
        try:
            head = next(pieces, "")
        except decoding.NotTextError:
            if member.is_alone:
                raise
            skipped.append(member.name)
            continue
        if not head:
            continue
        if not is_at_line_start:
            yield "\n"
        pieces = itertools.chain([head], pieces)
        if (field is not None and member.is_alone) or json_lines.is_json(member.name, head):
            pieces = json_lines.texts(pieces, member.name, field)
        for piece in pieces:
            yield piece
            is_at_line_start = piece.endswith("\n")
    if skipped:
        _log.warning("warning: skipped %d binary file(s), such as %s", len(skipped), skipped[0])
