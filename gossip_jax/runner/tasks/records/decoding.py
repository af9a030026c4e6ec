"""Detects the encoding of a text, and decodes it with Unix line endings."""

import codecs
import itertools
import re
from collections.abc import Iterator

from gossip_jax.runner.util import progress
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
_LEGACY = (
    *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "iso8859_2"),
    *("koi8_r", "cp866", "cp850", "mac_roman", "cp932", "euc_jp", "gb18030", "big5", "cp949"),
)
_SAMPLE_BYTES = 2**16
_CONTROL = re.compile(rb"[\x00-\x08\x0e-\x19\x1c-\x1f]")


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
    if _unicode_encoding(sample) or sample.startswith(b"%PDF-"):
        return False
    return _is_utf8(sample) and 2 * sample.count(b"\r") <= sample.count(b"\n")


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
    encoding = _bom_encoding(chunk) or given or _unicode_encoding(chunk)
    if given and codecs.lookup(given).name in ("utf-16", "utf-32"):  # these need a byte order
        encoding = _unicode_encoding(chunk) or f"{codecs.lookup(given).name}-le"
    is_wide = encoding is not None and len("aa".encode(encoding)) - len("a".encode(encoding)) > 1
    if not is_wide and (chunk.startswith(b"%PDF-") or _is_binary(chunk[:_SAMPLE_BYTES])):
        looks = f", or is {found}" if (found := _unicode_encoding(chunk)) else ""
        raise NotTextError(f"{name} is a binary file, not a text{looks}")
    if encoding is None:
        while chunk and chunk.isascii():  # the same in every remaining encoding
            yield chunk.decode("ascii")
            chunk, offset = next(chunks, b""), offset + len(chunk)
        chunk += next(chunks, b"")  # the first chunk may end within its only non-ASCII character
        encoding = "utf-8" if _is_utf8(chunk) else _legacy_encoding(chunk, name)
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
            progress.warn(f"{problem}; invalid bytes are replaced by U+FFFD")
            decoder.setstate(state)
            decoder.errors = "replace"
            yield decoder.decode(piece, final=not piece)
        offset += len(piece)


def _bom_encoding(head: bytes) -> str | None:
    return next((encoding for bom, encoding in _BOMS.items() if head.startswith(bom)), None)


def _unicode_encoding(head: bytes) -> str | None:
    """The encoding that a byte order mark names, or the UTF-16 or UTF-32 that zero bytes reveal."""
    sample = head[:_SAMPLE_BYTES]
    if (marked := _bom_encoding(sample)) or b"\0" not in sample:
        return marked
    spaces = {}
    for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        text = codecs.getincrementaldecoder(encoding)("replace").decode(sample)
        if "\0" not in text and "\ufffd" not in text:
            spaces[encoding] = sum(map(text.count, " \n\r")) + len(text) * text.isascii()
    best = max(spaces, key=spaces.__getitem__, default=None)
    # ASCII with a stray zero also decodes as UTF-16, but loses its spaces.
    needed = sum(map(sample.count, b" \n")) / 2 if _is_utf8(sample) else 0
    return best if best and spaces[best] > needed else None


def _is_binary(sample: bytes) -> bool:
    has_controls = b"\0" in sample or len(_CONTROL.findall(sample)) > len(sample) / 50
    return has_controls and not _is_utf8(sample)


def _is_utf8(sample: bytes) -> bool:
    """Whether most non-ASCII bytes form valid UTF-8, which is rare in any other encoding."""
    if sample.isascii():
        return True
    text = codecs.getincrementaldecoder("utf-8")("replace").decode(sample)
    invalid = text.count("\ufffd") - sample.count("\ufffd".encode())
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    return valid >= 2 * invalid


def _legacy_encoding(chunk: bytes, name: str) -> str:
    lines = [line for line in chunk.splitlines(keepends=True) if not line.isascii()]
    sample = b"".join(lines)[:_SAMPLE_BYTES]
    # Statistical detectors confuse the Latin code pages, of which this is by far the most common.
    if _is_western(sample.decode("cp1252", "replace")):
        return "cp1252"
    import charset_normalizer

    whole_lines = sample[: sample.rfind(b"\n") + 1] or sample
    matches = list(charset_normalizer.from_bytes(whole_lines, cp_isolation=list(_LEGACY)))
    close = [
        match.encoding
        for match in matches
        if match.chaos <= matches[0].chaos + 0.02 and match.coherence >= matches[0].coherence - 0.1
    ]
    if len(close) == 1 and matches[0].chaos < 0.05 and len(sample) >= 200:
        progress.warn(f"{name} is read as {close[0]}; if that is wrong, give {flag('text_encoding')}")
        return close[0]
    guesses = f" (it may be {' or '.join(close[:4])})" if close else ""
    raise ValueError(
        f"{name} is not UTF-8, and its encoding is ambiguous{guesses}; name it with "
        f"{flag('text_encoding')}"
    )


def _is_western(text: str) -> bool:
    special = [character for character in text.lower() if not character.isascii()]
    unusual = sum(character not in _WESTERN_LETTERS + _WESTERN_SYMBOLS for character in special)
    is_hungarian = "õ" in special and "á" in special and "ã" not in special  # ő in cp1250
    suspects = unusual + len(_NOT_WESTERN.findall(text))
    return suspects <= len(special) / 50 and len(special) < len(text) / 2 and not is_hungarian
