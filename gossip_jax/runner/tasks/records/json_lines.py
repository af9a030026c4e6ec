"""Reads the records of JSON Lines, or of a JSON array.

A text arrives as consecutive *pieces*. A *row* is a parsed value with its *place*, the file and line
for messages. A *turn* is one message of a chat.
"""

import itertools
import json
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any

from gossip_jax.runner.tasks.records import turns
from gossip_jax.runner.util import strict_json

MAX_RECORD_CHARACTERS = 2**26
"""The longest line, and the largest file that is one JSON value."""

MAX_NESTING = 100
"""The most levels of lists and objects in a JSON value."""

_SUFFIX = re.compile(r"\.(jsonl|ndjson|json|txt)(\.(gz|bz2|xz|lzma|zst|zstd))*$", re.IGNORECASE)


def is_json(name: str, head: str) -> bool:
    """Whether a file holds records: by its extension, or else by its first lines."""
    suffix = _SUFFIX.search(name)
    if suffix:
        return suffix[1].lower() != "txt"
    if not head.lstrip().startswith("{"):
        return False
    try:
        lines = head.lstrip().split("\n", 2)[:2]
        return all(isinstance(json.loads(line), dict) for line in lines if line.strip())
    except ValueError, RecursionError:
        return False


def starts_with_turns(text: str) -> bool:
    """Whether the first line is a list of turns."""
    return turns.is_chat(text.lstrip().partition("\n")[0])


def unwrapped(
    rows: Iterator[tuple[str, object]],
    known: Collection[str],
    report: Callable[[dict[str, object]], None],
) -> Iterator[tuple[str, object]]:
    """Yields the rows or, if there is only one, the records that it holds under one key.

    A row with a chat, or with text in one of the `known` fields, is a record itself. `report`
    gets the fields that stand beside the records, and are left out.

    Raises:
      ValueError: it holds records under several keys.
    """
    first_rows = list(itertools.islice(rows, 2))
    place = ""
    wrapper: dict[str, Any] = {}  # the only row, if it is an object and no record
    if len(first_rows) == 1:
        place, row = first_rows[0]
        if isinstance(row, dict) and not _is_record(row, known):
            wrapper = row
    # A list counts if it holds over 1% of the text. The row is a wrapper if such lists hold most of it.
    # "history" and "tools" never count, since they are parts of a single record.
    total_size = _text_size(wrapper)
    list_sizes = {key: _text_size(value) for key, value in wrapper.items() if _are_records(value)}
    large_keys = [
        key
        for key, size in list_sizes.items()
        if size > total_size / 100 and key not in ("history", "tools")
    ]
    if sum(list_sizes[key] for key in large_keys) <= total_size / 2:
        yield from itertools.chain(first_rows, rows)
        return
    if len(large_keys) > 1:
        raise ValueError(
            f"{place} has records under the keys {large_keys!r:.200}; save each as its own file"
        )
    (records_key,) = large_keys
    report({key: value for key, value in wrapper.items() if key != records_key})
    file_name = place.rpartition(", ")[0]
    for number, record in enumerate(wrapper[records_key], 1):
        yield f"{file_name}, record {number}", record


def _is_record(row: dict[str, object], known: Collection[str]) -> bool:
    return any(
        turns.is_chat(value) or (key.lower() in known and isinstance(value, str))
        for key, value in row.items()
    )


def _text_size(value: object) -> int:
    """Returns the number of characters in the strings of a JSON value."""
    return sum(len(text) for text in turns.texts(value))


def _are_records(value: object) -> bool:
    return isinstance(value, list) and len(value) > 1 and isinstance(value[0], dict | list)


def records(pieces: Iterator[str], name: str) -> Iterator[tuple[str, object]]:
    """Yields each record's place, for messages, and its value.

    Raises:
      ValueError: the JSON is invalid or past a limit.
    """
    lines = _lines(pieces, name)
    numbered = ((number, line) for number, line in enumerate(lines, 1) if line.strip())
    first = next(numbered, None)
    if first is None:
        return
    first_number, first_line = first
    start = first_line.strip()
    # A list of turns is a record if another line follows. Alone, it is an array of records.
    second = list(itertools.islice(numbered, 1)) if starts_with_turns(start) else []
    # An object that continues on the next line is no JSON Lines, so the whole file is one value.
    is_unfinished = start.startswith("{") and start.endswith(("{", "[", ","))
    is_one_value = is_unfinished or (start.startswith("[") and not second)
    if is_one_value:
        blank_lines = "\n" * (first_number - 1)  # so that an error names the right line
        all_lines = itertools.chain([blank_lines + first_line], lines)
        value = _parse(_joined(all_lines, name), name, 1)
        values = value if isinstance(value, list) else [value]
        for number, record in enumerate(values, 1):
            yield f"{name}, record {number}", record
    else:
        for number, line in itertools.chain([first], second, numbered):
            yield f"{name}, line {number}", _parse(line, name, number)


def _parse(text: str, name: str, line: int) -> Any:
    """Parses the JSON that begins at `line` of the file `name`, or raises ValueError."""
    too_deep = f"{name}, line {line}: JSON is nested more than {MAX_NESTING} deep, which is the limit"
    try:
        value = json.loads(text, strict=False, parse_int=_integer)
    except json.JSONDecodeError as error:
        raise ValueError(
            f"{name}, line {line + error.lineno - 1} is not valid JSON: {error.msg}"
        ) from error
    except RecursionError:
        raise ValueError(too_deep) from None
    except MemoryError:
        raise ValueError(f"{name}, line {line}: the JSON value does not fit in memory") from None
    if text.count("[") + text.count("{") > MAX_NESTING and strict_json.depth(value) > MAX_NESTING:
        raise ValueError(too_deep)
    return value


def _integer(digits: str) -> int | float:
    return int(digits) if len(digits) < 100 else float(digits)  # int() refuses very long numbers


def _lines(pieces: Iterator[str], name: str) -> Iterator[str]:
    """Yields the lines of a text. A line that grows past the limit raises ValueError."""
    open_line = ""
    line_number = 1
    for piece in pieces:
        first, *others = piece.split("\n")
        open_line += first
        _check_length(len(open_line), f"{name}, line {line_number}")
        if others:
            yield open_line
            yield from others[:-1]
            open_line = others[-1]
            line_number += len(others)
    yield open_line


def _joined(lines: Iterator[str], name: str) -> str:
    collected = []
    length = 0
    for line in lines:
        collected.append(line)
        length += len(line) + 1
        _check_length(length, name)
    return "\n".join(collected)


def _check_length(length: int, name: str) -> None:
    if length > MAX_RECORD_CHARACTERS:
        raise ValueError(
            f"{name} has a JSON value of more than {MAX_RECORD_CHARACTERS:,} characters, which is the "
            f"limit; save it as JSON Lines, one record a line"
        )
