"""Reads the records of JSON Lines, or of a JSON array."""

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
    first = list(itertools.islice(rows, 2))
    place, row = first[0] if len(first) == 1 else ("", None)
    whole = row if isinstance(row, dict) else {}
    if any(
        turns.is_chat(one) or (key.lower() in known and isinstance(one, str))
        for key, one in whole.items()
    ):
        whole = {}
    size = sum(map(len, turns.texts(whole)))
    lists = {key: sum(map(len, turns.texts(one))) for key, one in whole.items() if _are_records(one)}
    large = [key for key in lists if lists[key] > size / 100 and key not in ("history", "tools")]
    if sum(lists[key] for key in large) <= size / 2:
        yield from itertools.chain(first, rows)
    elif len(large) > 1:
        raise ValueError(
            f"{place} has records under the keys {large!r:.200}; save each as its own file"
        )
    else:
        report({key: one for key, one in whole.items() if key != large[0]})
        for number, record in enumerate(whole[large[0]], 1):
            yield f"{place.rpartition(', ')[0]}, record {number}", record


def _are_records(value: object) -> bool:
    return isinstance(value, list) and len(value) > 1 and isinstance(value[0], dict | list)


def records(pieces: Iterator[str], name: str) -> Iterator[tuple[str, object]]:
    """Yields each record as its place, for messages, and its value.

    Raises:
      ValueError: the JSON is invalid or past a limit.
    """
    lines = _lines(pieces, name)
    numbered = ((number, line) for number, line in enumerate(lines, 1) if line.strip())
    for number, line in itertools.islice(numbered, 1):
        start = line.strip()
        # One list of turns alone is an array of records.
        second = list(itertools.islice(numbered, 1)) if starts_with_turns(start) else []
        is_unfinished = start.startswith("{") and start.endswith(("{", "[", ","))
        if is_unfinished or (start.startswith("[") and not second):  # one value, on any number of lines
            rest = itertools.chain(["\n" * (number - 1) + line], lines)
            whole = _parse(_joined(rest, name), name, 1)
            for position, record in enumerate(whole if isinstance(whole, list) else [whole], 1):
                yield f"{name}, record {position}", record
        else:
            for at, text in itertools.chain([(number, line)], second, numbered):
                yield f"{name}, line {at}", _parse(text, name, at)


def _parse(text: str, name: str, line: int) -> Any:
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
    rest = ""
    number = 1
    for piece in pieces:
        first, *others = piece.split("\n")
        rest += first
        _check_length(len(rest), f"{name}, line {number}")
        if others:
            yield rest
            yield from others[:-1]
            rest = others[-1]
            number = number + len(others)
    yield rest


def _joined(lines: Iterator[str], name: str) -> str:
    kept = []
    length = 0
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
