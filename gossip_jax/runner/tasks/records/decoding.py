"""Decodes a text as UTF-8, by its byte order mark, or in a named encoding, with Unix line endings."""

import codecs
import itertools
from collections.abc import Iterator

from gossip_jax.runner.util.flag_names import flag

_BOMS = {  # UTF-32-LE first: its mark starts with that of UTF-16-LE
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
_REPLACE = ":replace"  # follows an encoding, as in PYTHONIOENCODING


class NotTextError(ValueError):
    """The file is binary, or is UTF-16 or UTF-32 without a byte order mark."""


def decode(chunks: Iterator[bytes], name: str, encoding: str | None) -> Iterator[str]:
    """Yields a file's text without its byte order mark, and with its line endings turned into LF.

    Args:
      chunks: the file's bytes.
      name: the file's name, for messages.
      encoding: the name of a Python codec, or None for UTF-8. A byte order mark overrides it. If it
        ends with ":replace", invalid bytes become U+FFFD.

    Raises:
      ValueError: the file is not valid in that encoding. `NotTextError` if it is binary.
    """
    pending_cr = ""
    # Whether a CR alone ends a line: it does if the first text has CR but no LF. None before that text.
    ends_lines_with_cr = None
    for text in _characters(chunks, name, encoding or "utf-8"):
        if not text:
            continue
        if ends_lines_with_cr is None:
            text = text.removeprefix("\ufeff")
            ends_lines_with_cr = "\n" not in text and "\r" in text[:-1]
        text = pending_cr + text
        pending_cr = ""
        if text.endswith("\r"):  # its LF may be in the next chunk
            text = text[:-1]
            pending_cr = "\r"
        text = text.replace("\r\n", "\n")
        yield text.replace("\r", "\n") if ends_lines_with_cr else text
    if pending_cr:
        yield "\n" if ends_lines_with_cr else pending_cr


def is_plain(sample: bytes) -> bool:
    """Whether a piece of a file is UTF-8 without a byte order mark, with at most one CR for two LFs."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(sample)  # its end may cut a character
    except UnicodeDecodeError:
        return False
    return not text.startswith("\ufeff") and 2 * text.count("\r") <= text.count("\n")


def check_encoding(encoding: str) -> None:
    """Raises ValueError unless Python knows this text encoding."""
    try:
        "a".encode(encoding.removesuffix(_REPLACE))
    except LookupError, ValueError:
        raise ValueError(
            f"{flag('text_encoding')} must name an encoding, such as utf-8, cp1252 or shift_jis; got "
            f"{encoding}"
        ) from None


def _characters(chunks: Iterator[bytes], name: str, requested: str) -> Iterator[str]:
    """Yields the decoded text of each chunk, with its line endings unchanged."""
    head = next(chunks, b"")
    offset = 0
    encoding = requested.removesuffix(_REPLACE)
    for mark, marked_encoding in _BOMS.items():
        if head.startswith(mark):
            encoding = marked_encoding
            break
    advice = f"save it as UTF-8, or name its encoding with {flag('text_encoding')}"
    if _is_binary(head.decode(encoding, "replace")):
        raise NotTextError(
            f"{name} is a binary file, not {encoding} text; if it is text, {advice}, such as utf-16-le"
        )
    errors = "replace" if requested.endswith(_REPLACE) else "strict"
    decoder = codecs.getincrementaldecoder(encoding)(errors)
    for chunk in itertools.chain([head], chunks, [b""]):
        offset += len(chunk)
        try:
            yield decoder.decode(chunk, final=not chunk)
        except UnicodeDecodeError as error:
            # `error.start` counts within `error.object`, which ends at `offset`. That object may begin
            # before this chunk, with the bytes of an incomplete character.
            raise ValueError(
                f"{name} is not valid {encoding} at byte {offset - len(error.object) + error.start:,} "
                f"({error.reason}); {advice}, such as cp1252. If only a few characters are damaged, "
                f"{flag('text_encoding', encoding + _REPLACE)} replaces them"
            ) from error
        except UnicodeError as error:  # utf-16 and utf-32 need a byte order mark
            raise ValueError(
                f"{name} is not valid {encoding} ({error}); {advice}, such as utf-16-le"
            ) from error


def _is_binary(start: str) -> bool:
    """Whether a file is a PDF, or starts with more than a few stray null characters."""
    return start.startswith("%PDF-") or start.count("\0") > 1 + len(start) // 1000
