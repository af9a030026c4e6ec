"""The corpora of the text tasks: Python's standard library, a user's text, and tiny_shakespeare.

A corpus need not fit in memory, since it is read in *pieces*: ranges of its bytes at given offsets. A
*plain* file needs no conversion, so its pieces can be read by seeking.
"""

import contextlib
import functools
import hashlib
import platform
import sysconfig
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from gossip_jax.runner.tasks import paths, tfds
from gossip_jax.runner.tasks.records import containers, decoding, hub, json_lines, reader
from gossip_jax.runner.tasks.records.formats import Document
from gossip_jax.runner.tasks.records.layout import TEST, TRAIN, VALIDATION
from gossip_jax.runner.tasks.records.reader import EmptySplitError, Reading, errors_named
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import checksum
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import Reporter, progress

RAW = "raw"
"""The value of `--text-encoding` that uses a file's bytes as they are."""

MAX_WHOLE_BYTES = 2**26
"""A text up to this size is read, converted and hashed whole. A longer one is read in pieces."""

MAX_PIPED_BYTES = 2**30
"""The limit for a pipe, which cannot be read twice and so is held in memory."""

_NUM_PROBES = 16
_PROBE_BYTES = 2**16
_CONTINUATION_BYTES = bytes(range(0x80, 0xC0))  # a probe may begin within a character of UTF-8


class Corpus(NamedTuple):
    """A text that can be read in pieces."""

    name: str
    size: int  # in bytes
    pieces: Callable[[np.ndarray, int], np.ndarray]
    """Reads `length` bytes at each offset: (ascending offsets int [n], length) -> uint8 [n, length]"""
    sha256: str | None  # None for a long text
    held_out: tuple[Corpus, ...] = ()  # a validation and a test text, one text for both, or none


def from_bytes(name: str, content: bytes) -> Corpus:
    """Returns a text that is in memory."""

    def pieces(offsets: np.ndarray, length: int) -> np.ndarray:
        return sliding_window_view(np.frombuffer(content, np.uint8), length)[offsets]

    return Corpus(name, len(content), pieces, hashlib.sha256(content).hexdigest())


def from_path(
    path: Path,
    encoding: str | None = None,
    field: str | None = None,
    version: int = Reader.WHOLE,
    most: int | None = None,
) -> Corpus:
    """Returns a user's text, in any form that `read` takes.

    A long plain file is checked once, and then read only where it is used. Any other long text is
    streamed twice: to measure it, and to collect the pieces.

    Args:
      path: a file, a folder, an archive, a pipe, or the name of a dataset on the Hugging Face Hub.
      encoding: the encoding of files without a byte order mark, or `RAW`. Default: UTF-8.
      field: the fields of records that hold the text, as `--text-field` names them. Default: detected.
      version: the version of `Reader`. `PARTIAL` leaves out the validation and test files.
      most: the number of bytes that fit in memory; a longer text is refused. None, for no limit, if
        only a part of the text will be used.

    Raises:
      ValueError: it is no text, or is damaged, ambiguous or past a limit.
      OSError: it cannot be read.
    """
    path = hub.locate(path)
    reading = Reading()
    read_split = functools.partial(read, path, encoding, field, version)

    def require_fit(num_bytes: int) -> None:
        if most is not None and num_bytes > most:
            raise ValueError(
                f"{path.name} has more than the {most:,} bytes of text that fit in memory; "
                f"{flag('text_bytes', most)} trains on so many, from all over it"
            )

    def measured(name: str, chunks: Iterator[bytes], split: str = TRAIN) -> Corpus:
        """Reads a text once to find its size. A short text or a pipe stays in memory."""
        held_chunks: list[bytes] = []
        num_bytes = 0
        for chunk in _with_progress(chunks, "measuring the text"):
            num_bytes += len(chunk)
            require_fit(num_bytes)
            if is_pipe and num_bytes > MAX_PIPED_BYTES:
                raise ValueError(
                    f"{path} gives more than {MAX_PIPED_BYTES >> 20} MiB, which is the limit for a "
                    f"pipe; save the text to a file"
                )
            held_chunks.append(chunk)
            if num_bytes > MAX_WHOLE_BYTES and not is_pipe:
                held_chunks.clear()
        if num_bytes <= MAX_WHOLE_BYTES or is_pipe:
            return from_bytes(name, b"".join(held_chunks))
        return Corpus(name, num_bytes, _pieces_by_streaming(lambda: read_split(split)), None)

    with errors_named():
        file_bytes = path.stat().st_size
        is_pipe = not (path.is_file() or path.is_dir())
        if encoding == RAW and is_pipe:
            with path.open("rb") as stream:
                return measured(path.name, iter(lambda: stream.read(2**20), b""))
        may_seek = (
            file_bytes > MAX_WHOLE_BYTES and field is None and encoding in (None, "utf-8", "utf8")
        )
        if encoding == RAW or (may_seek and is_plain(path, version)):
            require_fit(file_bytes)
            if encoding == RAW:  # A raw file is hashed whole, since stored runs hold that hash.
                return Corpus(path.name, file_bytes, _pieces_by_seeking(path), checksum(path))
            _require_utf8(path)
            return Corpus(path.name, file_bytes, _pieces_by_seeking(path), None)
    text = measured(path.name, read_split(TRAIN, reading))
    held_out: list[Corpus] = []
    if version > Reader.PARTIAL and not is_pipe:
        for split in (VALIDATION, TEST):
            # The split's files are removed from `reading`, so that they are not reported as left out.
            if not reading.other_splits.pop(split, None):
                continue
            with contextlib.suppress(EmptySplitError):
                held_out.append(measured(f"the {split} split of {path.name}", read_split(split), split))
    unread = reading.unread()
    if unread:
        progress.info(f"left out {len(unread)} file(s) that are no training data, such as {unread[0]}")
    return text._replace(held_out=tuple(held_out))


def standard_library() -> Corpus:
    """Returns the source of the top-level modules of Python's standard library, sorted by name.

    Raises:
      ValueError: this Python was installed without its source.
      OSError: a file cannot be read.
    """
    directory = Path(sysconfig.get_paths()["stdlib"])
    files = sorted(directory.glob("*.py"))
    if not files:
        raise ValueError(
            f"the source of the standard library is not in {directory}; give a {flag('text_file')}"
        )
    name = f"the standard library of Python {platform.python_version()}, {len(files)} files"
    with errors_named():
        return from_bytes(name, b"".join(map(Path.read_bytes, files)))


def tiny_shakespeare(data_dir: Path | None) -> Corpus:
    """Returns 40,000 lines of Shakespeare's plays, as prepared by tensorflow-datasets.

    Raises:
      ValueError: the dataset is not prepared, or is damaged.
      OSError: a file cannot be read.
    """
    name = "tiny_shakespeare"
    directory = data_dir or tfds.default_dir(name)
    folder = tfds.find(name, directory)
    if folder is None:
        raise ValueError(
            f"the dataset {name} is not prepared in {directory}. Point {flag('data_dir')} at a "
            f"directory that holds it, or prepare it: {tfds.how_to_prepare(name, directory)}"
        )
    with paths.errors_named(f"{name} in {directory}"):
        dataset = tfds.Prepared(name, folder)
        texts: list[bytes] = []
        for split in (TRAIN, VALIDATION, TEST):
            texts += [bytes(example["text"]) for example in dataset.examples(split)]
        return from_bytes(name, b"".join(texts))


def _require_utf8(path: Path) -> None:
    """Raises ValueError unless a whole file is UTF-8. The cache remembers a file that has passed."""

    def check() -> dict[str, np.ndarray]:
        with path.open("rb") as stream:
            chunks = iter(lambda: stream.read(containers.CHUNK_BYTES), b"")
            for _ in decoding.decode(_with_progress(chunks, "checking the text"), str(path), None):
                pass
        return {}

    name = hashlib.sha256(bytes(path.resolve())).hexdigest()[:16]
    cache.arrays(f"utf8-{name}", paths.fingerprint([path]), check)


def _pieces_by_seeking(path: Path) -> Callable[[np.ndarray, int], np.ndarray]:
    """Returns `Corpus.pieces` for a file whose bytes are the text."""

    def pieces(offsets: np.ndarray, length: int) -> np.ndarray:
        result = np.empty((len(offsets), length), np.uint8)
        with errors_named(), path.open("rb") as stream:
            for offset, row in zip(offsets.tolist(), result, strict=True):
                stream.seek(offset)
                if stream.readinto(row.data) < length:
                    raise ValueError(f"{path} changed while it was read")
        return result

    return pieces


def _pieces_by_streaming(
    read: Callable[[], Iterator[bytes]],
) -> Callable[[np.ndarray, int], np.ndarray]:
    """Returns `Corpus.pieces` for a text that `read` can only yield from its beginning."""

    def pieces(offsets: np.ndarray, length: int) -> np.ndarray:
        result = np.empty((len(offsets), length), np.uint8)
        chunks = _with_progress(read(), "sampling the text")
        buffer = b""
        start = 0  # the offset of the buffer in the text
        for offset, row in zip(offsets.tolist(), result, strict=True):
            while start + len(buffer) < offset + length:
                chunk = next(chunks, b"")
                if not chunk:
                    raise ValueError("the text changed while it was read")
                dropped = min(offset - start, len(buffer))
                buffer = buffer[dropped:] + chunk
                start += dropped
            row[:] = np.frombuffer(buffer, np.uint8, length, offset - start)
        return result

    return pieces


def _with_progress(chunks: Iterable[bytes], action: str) -> Iterator[bytes]:
    report = Reporter()
    num_bytes = 0
    for chunk in chunks:
        num_bytes += len(chunk)
        report(f"{action}: {num_bytes // 10**6:,} MB read")
        yield chunk


def as_text(generated: Sequence[int]) -> str:
    """Decodes generated bytes for a terminal; unprintable characters become question marks."""
    text = bytes(generated).decode("utf-8", errors="replace")
    return "".join(char if char.isprintable() or char in "\n\t" else "?" for char in text)


def read(
    path: Path,
    encoding: str | None = None,
    field: str | None = None,
    version: int = Reader.WHOLE,
    split: str = TRAIN,
    reading: Reading | None = None,
) -> Iterator[bytes]:
    """Yields the documents of a split as UTF-8, in chunks of whole characters of about 1 MiB.

    Each document starts on a new line, and each record ends with a newline. The arguments are those of
    `reader.Source`, and `reading` and the errors are those of `reader.read`.
    """
    pending: list[str] = []
    pending_length = 0
    last_character = "\n"
    source = reader.Source(path, encoding, field, split, only_text=True, reader=version)
    for record in reader.read(source, reading or Reading()):
        if not isinstance(record, Document):
            raise ValueError(
                f"{flag('text_field', field)} makes chats; use gossip-jax finetune for those"
            )
        pieces, is_record = record
        if last_character != "\n":
            pending.append("\n")
        last_character = ""
        for piece in pieces:
            pending.append(piece)
            pending_length += len(piece) + 1
            last_character = piece[-1:]
            if pending_length >= containers.CHUNK_BYTES // 2:
                yield "".join(pending).encode()
                pending = []
                pending_length = 0
        if is_record and last_character != "\n":
            pending.append("\n")
            last_character = "\n"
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
    last_offset = max(path.stat().st_size - _PROBE_BYTES, 0)
    with path.open("rb") as stream:
        head = stream.read(_PROBE_BYTES)
        is_json = json_lines.is_json(path.name, head.decode(errors="replace"))
        is_table = version > Reader.JSON_OR_TEXT and reader.is_table(path.name, head)
        if is_json or is_table or containers.is_archive(head):
            return False
        probes = [head]
        for number in range(1, _NUM_PROBES):
            stream.seek(last_offset * number // (_NUM_PROBES - 1))
            probes.append(stream.read(_PROBE_BYTES).lstrip(_CONTINUATION_BYTES))
    return all(decoding.is_plain(probe) for probe in probes)
