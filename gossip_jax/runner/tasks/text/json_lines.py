"""Extracts the texts of JSON Lines, or of a JSON array of records."""

import itertools
import json
import re
from collections.abc import Iterator
from typing import Any

MAX_RECORD_CHARACTERS = 2**26
"""The longest line, and the largest file that is one JSON value."""

MAX_NESTING = 100

_USUAL_FIELDS = ("text", "content", "body")
_SUFFIX = re.compile(r"\.(jsonl|ndjson|json|txt)(\.(gz|bz2|xz|lzma|zst|zstd))*$", re.IGNORECASE)


def is_json(name: str, head: str) -> bool:
    """Whether a file holds records: by its extension, or else by its first lines."""
    if suffix := _SUFFIX.search(name):
        return suffix[1].lower() != "txt"
    if not head.lstrip().startswith("{"):
        return False
    try:
        lines = head.lstrip().split("\n", 2)[:2]
        return all(isinstance(json.loads(line), dict) for line in lines if line.strip())
    except (ValueError, RecursionError):
        return False


def texts(pieces: Iterator[str], name: str, field: str | None) -> Iterator[str]:
    """Yields the text of each record. Records whose text is null are skipped.

    Args:
      pieces: the file's characters.
      name: the file's name, for messages.
      field: the key of the text, or several keys separated by commas, whose texts are joined by
        newlines. Default: text, content or body, or else the only key that holds a string.

    Raises:
      ValueError: the JSON is invalid or past a limit, or the field is missing or ambiguous.
    """
    keys = None
    for place, record in _records(_lines(pieces, name), name):
        if isinstance(record, str):
            values = [record]
        elif isinstance(record, dict):
            keys = keys or _text_keys(record, field, place)
            if missing := [key for key in keys if key not in record]:
                raise ValueError(f"{place} has no field {missing[0]!r}; it has {_listed(record)}")
            values = [record[key] for key in keys if record[key] is not None]
        else:
            raise ValueError(f"{place} is neither a JSON object nor a string")
        if not all(isinstance(value, str) for value in values):
            raise ValueError(f"{place}: the field {','.join(keys or ())!r} must hold a string")
        if values:
            text = "\n".join(values).replace("\r\n", "\n")
            yield text.encode(errors="replace").decode()  # JSON can hold lone surrogates


def _text_keys(record: dict[str, Any], field: str | None, place: str) -> list[str]:
    if field is not None:
        return [field] if field in record else field.split(",")
    if chats := [key for key in ("messages", "conversations") if isinstance(record.get(key), list)]:
        raise ValueError(
            f"{place} holds a chat in the field {chats[0]!r}, which cannot be read as text"
        )
    candidates = [key for key, value in record.items() if isinstance(value, str | None)]
    usual = [key for name in _USUAL_FIELDS for key in candidates if key.lower() == name]
    strings = [key for key in candidates if record[key] is not None]
    if usual or len(strings) == 1:
        return (usual or strings)[:1]
    if not strings:
        raise ValueError(f"{place} has no field that holds a string; it has {_listed(record)}")
    raise ValueError(
        f"{place} has several fields that could be the text ({_listed(strings)}); name one, or several "
        f"separated by commas, with --text-field"
    )


def _records(lines: Iterator[str], name: str) -> Iterator[tuple[str, Any]]:
    numbered = ((number, line) for number, line in enumerate(lines, 1) if line.strip())
    for index, (number, line) in enumerate(numbered):
        start = line.strip()
        if index == 0 and (start == "{" or start.startswith("[")):  # one value, on any number of lines
            rest = itertools.chain(["\n" * (number - 1) + line], lines)
            whole = _parse(_joined(rest, name), name, 1)
            for position, record in enumerate(whole if isinstance(whole, list) else [whole], 1):
                yield f"{name}, record {position}", record
            return
        yield f"{name}, line {number}", _parse(line, name, number)


def _parse(text: str, name: str, line: int) -> Any:
    too_deep = f"{name}, line {line}: JSON is nested more than {MAX_NESTING} deep, which is the limit"
    try:
        value = json.loads(text, strict=False, parse_int=float)  # int() refuses very long numbers
    except json.JSONDecodeError as error:
        raise ValueError(
            f"{name}, line {line + error.lineno - 1} is not valid JSON: {error.msg}"
        ) from error
    except RecursionError:
        raise ValueError(too_deep) from None
    except MemoryError:
        raise ValueError(f"{name}, line {line}: the JSON value does not fit in memory") from None
    if text.count("[") + text.count("{") <= MAX_NESTING:
        return value
    level = [value]
    for _ in range(MAX_NESTING + 1):
        nested = [one for one in level if isinstance(one, dict | list)]
        if not nested:
            return value
        level = [child for one in nested for child in (one.values() if isinstance(one, dict) else one)]
    raise ValueError(too_deep)


def _lines(pieces: Iterator[str], name: str) -> Iterator[str]:
    rest = ""
    for piece in pieces:
        first, *others = piece.split("\n")
        rest += first
        _check_length(len(rest), name)
        if others:
            yield rest
            yield from others[:-1]
            rest = others[-1]
    yield rest


def _joined(lines: Iterator[str], name: str) -> str:
    kept, length = [], 0
    for line in lines:
        kept.append(line)
        length += len(line) + 1
        _check_length(length, name)
    return "\n".join(kept)


def _check_length(length: int, name: str) -> None:
    if length > MAX_RECORD_CHARACTERS:
        raise ValueError(
            f"{name} has a JSON value of more than {MAX_RECORD_CHARACTERS:,} characters, which is the "
            f"limit; save it as JSON Lines, one record a line"
        )


def _listed(keys: Any) -> str:
    return ", ".join(map(repr, itertools.islice(keys, 10))) or "none"
