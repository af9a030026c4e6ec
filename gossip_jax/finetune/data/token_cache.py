"""Tokenises data once into a file, and reads sequences from it through a memory map."""

import contextlib
import dataclasses
import hashlib
import itertools
import json
import mmap
import os
import tempfile
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec
import numpy as np

from gossip_jax.finetune.data import packing
from gossip_jax.finetune.data.examples import Encoder, Tally
from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.records import reader
from gossip_jax.runner.tasks.records.formats import Document
from gossip_jax.runner.tasks.records.reader import Reading, Source
from gossip_jax.runner.util import cache
from gossip_jax.runner.util.files import locked
from gossip_jax.runner.util.messages import Reporter

_FORMAT = 7  # part of the cache key: raise it when the same data would give other tokens
_DIGEST_BYTES = hashlib.sha256().digest_size  # bytes of the checksum at the end of a file
_QUIET_TOKENS = 10**5  # progress is reported only after this many tokens
_OFFSET_BYTES = 8  # bytes before the checksum, which hold the offset at which the tokens end

# Tokens that are not cached on disk stay here until the process ends, since a pipe can be read only
# once.
_uncached: dict[str, Tokens] = {}


class Tokens:
    """A file of tokens, their description in JSON, and a checksum. It may be deleted once it is open.

    Plain text is stored as one stream of tokens. Examples, which are chats or completions, are packed
    whole into sequences of equal length. The file holds the tokens, the JSON, the offset at which the
    JSON starts, and the SHA-256 of all that.

    Attributes:
      sha256: identifies the tokens.
      total: their number, without padding.
      counted: how many of them count in the loss.
      reading: what they were read from.
      tally: what became of the records, if they are examples.
      packed_by: identifies the encoder of examples; None for plain text.
      held_out: the numbers of validation and test sequences at the end, if records were held out.

    Raises:
      ValueError: the file is damaged.
    """

    def __init__(self, file: BinaryIO):
        content_bytes = os.fstat(file.fileno()).st_size - _DIGEST_BYTES
        if content_bytes < _OFFSET_BYTES or _digest(file, content_bytes) != file.read():
            raise ValueError("the token file is damaged")
        self._map = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        token_bytes = int.from_bytes(self._map[content_bytes - _OFFSET_BYTES : content_bytes])
        about = json.loads(self._map[token_bytes : content_bytes - _OFFSET_BYTES])
        self.sha256: str = about["sha256"]
        self.total: int = about["total"]
        self.counted: int = about["counted"]
        self.packed_by: str | None = about["packed_by"]
        self.held_out: list[int] = about["held_out"]
        self.reading = msgspec.convert(about["reading"], Reading)
        self.tally = Tally(**about["tally"])
        dtype = np.dtype(about["dtype"])
        self._tokens = np.frombuffer(self._map, dtype, token_bytes // dtype.itemsize)

    @property
    def is_packed(self) -> bool:
        """Whether the data are whole examples, and not plain text."""
        return self.packed_by is not None

    def num_sequences(self, context: int) -> int:
        """Returns the number of sequences of `context` + 1 tokens.

        In plain text, the last token of a sequence is also the first token of the next.
        """
        if self.is_packed:
            return len(self._tokens) // (context + 1)
        return max(self.total - 1, 0) // context

    def sequences(self, numbers: np.ndarray, context: int) -> np.ndarray | packing.Packed:
        """Reads the sequences with the numbers int [...], as int32 [..., context + 1] or packed."""
        rows = np.empty((numbers.size, context + 1), np.uint32)
        stride = context + 1 if self.is_packed else context
        for row, number in zip(rows, numbers.ravel().tolist(), strict=True):
            row[:] = self._tokens[number * stride : number * stride + context + 1]
            # Release the mapped pages. They count as resident memory, which would otherwise grow to
            # the size of the file.
            self._map.madvise(mmap.MADV_DONTNEED)
        rows = rows.reshape(*numbers.shape, context + 1)
        return packing.unpack(rows) if self.is_packed else rows.view(np.int32)


class HoldOut(NamedTuple):
    """How many of the examples are held out for validation and test."""

    most: int  # the largest number of sequences in each of the two sets
    least: int  # the smallest number of records in the two sets together


def tokenise(source: Source, encoder: Encoder, hold_out: HoldOut | None = None) -> Tokens:
    """Returns the tokens of data, from the user's cache if they are there and undamaged.

    Args:
      source: the file or folder, and how to read it.
      encoder: turns the records into tokens.
      hold_out: if given, some examples are held out and stored last. It does not apply to plain text.

    Raises:
      ValueError: the data is invalid.
      OSError: it cannot be read, or the tokens cannot be written.
    """
    path = source.path
    directory = cache.directory("tokens")
    with reader.errors_named():
        # The file is named after the path, so that the tokens of an edited text replace the old ones.
        name = _key(
            [os.fsdecode(path.resolve()), repr(source), encoder.tokenizer.checksum, bool(hold_out)]
        )
        excluded_version = version(source.without) if source.without else None
        version_key = _key([version(path), excluded_version])
    # Stored tokens are reused if they are plain text (None), which depends only on the tokenizer, or if
    # they were packed with the same encoder and `hold_out`.
    usable_encoders = (None, _key([encoder.identity, hold_out]))
    if directory is None or not (path.is_file() or path.is_dir()):
        key = _key([name, version_key])
        if key not in _uncached or _uncached[key].packed_by not in usable_encoders:
            with tempfile.TemporaryFile() as file:
                _uncached[key] = _write(source, encoder, hold_out, file)
        return _uncached[key]
    cached = directory / f"{name}-{version_key}.tokens"
    with locked(directory / f"{name}.lock"):  # other processes wait while the first tokenises
        with contextlib.suppress(OSError, ValueError), cached.open("rb") as file:
            tokens = Tokens(file)
            if tokens.packed_by in usable_encoders:
                return tokens
        for stale in directory.glob(f"{name}-*"):
            stale.unlink(missing_ok=True)
        partial = cached.with_suffix(".partial")
        try:
            with partial.open("w+b") as file:
                tokens = _write(source, encoder, hold_out, file)
            partial.replace(cached)
        finally:
            partial.unlink(missing_ok=True)
        return tokens


def _write(source: Source, encoder: Encoder, hold_out: HoldOut | None, file: BinaryIO) -> Tokens:
    """Tokenises data into an empty file, and opens the result."""
    reading = Reading()
    tally = Tally()
    held_out_sizes: list[int] = []  # these three are filled in as `pieces` is consumed
    rest = reader.read(source, reading)
    first = next(rest)
    records = itertools.chain([first], rest)
    is_plain = isinstance(first, Document)
    if is_plain:
        documents = (record.pieces for record in records if isinstance(record, Document))
        pieces = encoder.tokenizer.encode_documents(documents, source.reader)
    else:
        examples = encoder.encode(
            (record for record in records if not isinstance(record, Document)), tally
        )
        length = encoder.context + 1
        if hold_out:
            pieces = packing.pack_with_held_out(
                examples, length, hold_out.most, hold_out.least, held_out_sizes
            )
        else:
            pieces = packing.pack(examples, length)
    digest = hashlib.sha256()
    total = 0
    counted = 0
    report = Reporter()
    for piece in pieces:
        digest.update(piece.data)
        _append(file, piece.tobytes())
        if is_plain:
            total += len(piece)
            counted += len(piece)
        else:
            packed = packing.unpack(piece)
            total += int(np.count_nonzero(packed.segments))
            counted += int(packed.counts.sum())
        if total > _QUIET_TOKENS:
            report(f"tokenising: {reading.records:,} records, {total:,} tokens")
    about = {
        "sha256": digest.hexdigest(),
        "total": total,
        "counted": counted,
        "packed_by": None if is_plain else _key([encoder.identity, hold_out]),
        "held_out": held_out_sizes,
        "dtype": (encoder.tokenizer.dtype if is_plain else packing.DTYPE).str,
        "reading": dataclasses.asdict(reading),
        "tally": dataclasses.asdict(tally),
    }
    trailer = json.dumps(about).encode() + file.tell().to_bytes(_OFFSET_BYTES)
    digest.update(trailer)  # "sha256" above covers the tokens; the checksum covers the trailer too
    _append(file, trailer + digest.digest())
    return Tokens(file)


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


def version(path: Path) -> list[object]:
    """Returns JSON values that change if a file is edited or replaced, or is read in another way."""
    if not (path.is_file() or path.is_dir()):  # the times of a pipe change as it is written to
        return [path.stat().st_ino]
    return [_FORMAT, paths.fingerprint(paths.files(path) if path.is_dir() else [path])]


def _key(content: object) -> str:
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()[:20]
