"""Reads the documents of a user's data as one stream of plain UTF-8, in bounded memory."""

from collections.abc import Iterator
from pathlib import Path

from gossip_jax.runner.tasks.records import containers, decoding, json_lines, layout, reader
from gossip_jax.runner.tasks.records.formats import Document
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util.spelling import flag

_NUM_PROBES = 16
_PROBE_BYTES = 2**16


def read(
    path: Path,
    encoding: str | None = None,
    field: str | None = None,
    version: int = Reader.WHOLE,
    split: str = layout.TRAIN,
    reading: reader.Reading | None = None,
) -> Iterator[bytes]:
    """Yields the documents of a split as UTF-8, in chunks of whole characters of about 1 MiB.

    Each document starts on a new line, and each record ends with a newline. The arguments and errors
    are those of `records.reader`.
    """
    pending, size, last = list[str](), 0, "\n"
    source = reader.Source(
        path, encoding, field, split, only_text=True, reader=min(version, Reader.UNREPAIRED)
    )
    for record in reader.read(source, reading or reader.Reading()):
        if not isinstance(record, Document):
            raise ValueError(
                f"{flag('text_field', field)} makes chats; use gossip-jax finetune for those"
            )
        pieces, is_record = record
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


def is_plain(path: Path, version: int = Reader.WHOLE) -> bool:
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
        is_json = json_lines.is_json(path.name, head.decode(errors="replace"))
        is_table = version > Reader.JSON_OR_TEXT and reader.is_table(path.name, head)
        if is_json or is_table or containers.is_archive(head):
            return False
        probes = [head]
        for number in range(1, _NUM_PROBES):
            stream.seek(last * number // (_NUM_PROBES - 1))
            probes.append(stream.read(_PROBE_BYTES).lstrip(bytes(range(0x80, 0xC0))))
    return all(map(decoding.is_plain, probes))
