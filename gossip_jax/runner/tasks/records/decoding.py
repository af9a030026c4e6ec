"""Detects the encoding of a text, and decodes it with Unix line endings."""

import codecs
import itertools
import re
from collections.abc import Iterator

from gossip_jax.runner.util.messages import progress
from gossip_jax.runner.util.spelling import flag

_BOMS = {  # UTF-32-LE first: its mark starts with that of UTF-16-LE
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
_WESTERN_LETTERS = "àáâãäåæçèéêëìíîïñòóôõöøœùúûüÿß"
_WESTERN_SYMBOLS = "€‚„…†‡‰‹›‘’“”•–—™\xa0¡¢£¥§©ª«\xad®°±²³´µ¶·º»¼½¾¿×÷"  # noqa: RUF001
# A symbol between two letters, or many accented letters in a row, is another code page's text.
_NOT_WESTERN = re.compile(r"[a-zA-Z][¡¢£¥§©ª®±²³µ¶º¼½¾¿‡‰†™][a-z]|[À-ÿ]{4,}|[a-z][À-Þ]")
_WIDE, _PDF = ("utf-16", "utf-32"), b"%PDF-"
_CONFIDENT = 0.2  # chardet's own threshold


class NotTextError(ValueError):
    """The file is binary."""


def decode(chunks: Iterator[bytes], name: str, encoding: str | None) -> Iterator[str]:
    """Yields a file's text without its byte order mark, with CRLF (or CR alone) turned into LF.

    Args:
      chunks: the file's bytes. Detection looks at the first chunk that is not ASCII.
      name: the file's name, for messages.
      encoding: the name of a Python codec, or None to detect it. A byte order mark overrides it.

    Raises:
      ValueError: the encoding is ambiguous or wrong. `NotTextError` if the file is binary.
    """
    held, ends_lines_with_cr = "", None
    for text in filter(None, _characters(chunks, name, encoding)):
        if ends_lines_with_cr is None:
            text = text.removeprefix("\ufeff")
            ends_lines_with_cr = "\n" not in text and "\r" in text[:-1]
        text, held = held + text, ""
        if text.endswith("\r"):  # its LF may be in the next chunk
            text, held = text[:-1], "\r"
        text = text.replace("\r\n", "\n")
        yield text.replace("\r", "\n") if ends_lines_with_cr else text
    if held:
        yield "\n" if ends_lines_with_cr else held


def is_plain(sample: bytes) -> bool:
    """Whether a piece of a file is UTF-8 with LF line endings, but for stray bytes."""
    if sample.startswith((*_BOMS, _PDF)) or not _is_utf8(sample):
        return False
    is_wide = b"\0" in sample and _detected(sample)[0].startswith(_WIDE)
    return not is_wide and 2 * sample.count(b"\r") <= sample.count(b"\n")


def check_encoding(encoding: str) -> None:
    """Raises ValueError unless Python knows this text encoding."""
    try:
        "a".encode(encoding)
    except (LookupError, ValueError):
        raise ValueError(
            f"{flag('text_encoding')} must name an encoding, such as utf-8, cp1252 or shift_jis; got "
            f"{encoding}"
        ) from None


def _characters(chunks: Iterator[bytes], name: str, given: str | None) -> Iterator[str]:
    chunk, offset = next(chunks, b""), 0
    if (encoding := _from_start(chunk, name, given)) is None:
        while chunk and chunk.isascii():  # the same in every remaining encoding
            yield chunk.decode("ascii")
            chunk, offset = next(chunks, b""), offset + len(chunk)
        chunk += next(chunks, b"")  # the first chunk may end within its only non-ASCII character
        encoding = "utf-8" if _is_utf8(chunk) else _code_page(chunk, name)
    decoder = codecs.getincrementaldecoder(encoding)()
    for piece in itertools.chain([chunk], chunks, [b""]):
        state = decoder.getstate()
        try:
            yield decoder.decode(piece, final=not piece)
        except UnicodeDecodeError as error:
            problem = f"{name} is not valid {encoding} at byte {offset - len(state[0]) + error.start:,}"
            if codecs.lookup(encoding).name != "utf-8":
                raise ValueError(
                    f"{problem}; name its encoding with {flag('text_encoding')}"
                ) from error
            # Large corpora often have a few broken characters, or were cut within one.
            progress.warning(f"{problem}; invalid bytes are replaced by U+FFFD")
            decoder.setstate(state)
            decoder.errors = "replace"
            yield decoder.decode(piece, final=not piece)
        offset += len(piece)


def _from_start(head: bytes, name: str, given: str | None) -> str | None:
    """Returns the encoding if the start of a file settles it. Raises `NotTextError`."""
    for mark, encoding in _BOMS.items():
        if head.startswith(mark):
            return encoding
    is_utf8 = _is_utf8(head) and not head.startswith(_PDF)
    found = "utf-8" if is_utf8 and b"\0" not in head else _detected(head)[0]
    if given and (wide := codecs.lookup(given).name).startswith(_WIDE):
        return wide + ("-be" if found.endswith("-be") else "-le") if wide in _WIDE else wide
    if not (found or is_utf8):
        raise NotTextError(f"{name} is a binary file, not a text")
    return found if found.startswith(_WIDE) else given


def _code_page(sample: bytes, name: str) -> str:
    if _is_western(sample):
        return "cp1252"
    found, confidence = _detected(sample)
    if not found or confidence < _CONFIDENT:
        guess = f" (it may be {found})" * bool(found)
        raise ValueError(
            f"{name} is not UTF-8, and its encoding is ambiguous{guess}; save it as UTF-8, or name "
            f"the encoding with {flag('text_encoding')}"
        )
    progress.warning(f"{name} is read as {found}; if that is wrong, give {flag('text_encoding')}")
    return found


def _detected(sample: bytes) -> tuple[str, float]:
    """Returns chardet's encoding, which is empty for a binary file, and its confidence."""
    import chardet

    guess = chardet.detect(sample, max_bytes=len(sample), prefer_superset=True, compat_names=False)
    return guess["encoding"] or "", guess["confidence"]


def _is_utf8(sample: bytes) -> bool:
    """Whether most non-ASCII bytes form valid UTF-8.

    chardet takes UTF-8 with one broken character for a code page, which would garble all others.
    """
    text = codecs.getincrementaldecoder("utf-8")("replace").decode(sample)
    invalid = text.count("\ufffd") - sample.count("\ufffd".encode())
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    return valid >= 2 * invalid


def _is_western(sample: bytes) -> bool:
    """Whether this reads well as cp1252. With few accents, chardet takes it for other code pages."""
    lines = [line for line in sample.splitlines(keepends=True) if not line.isascii()]
    text = b"".join(lines)[: 2**16].decode("cp1252", "replace")
    special = [character for character in text.lower() if not character.isascii()]
    unusual = sum(character not in _WESTERN_LETTERS + _WESTERN_SYMBOLS for character in special)
    is_hungarian = "õ" in special and "á" in special and "ã" not in special  # ő in cp1250
    suspects = unusual + len(_NOT_WESTERN.findall(text))
    return suspects <= len(special) / 50 and len(special) < len(text) / 2 and not is_hungarian
