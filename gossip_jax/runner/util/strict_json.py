"""JSON that every parser accepts (no NaN, no infinity), and reading JSON within fixed limits."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# The record of a run with 100,000 validated epochs has 40 MB and 1.3 million values, at a depth of 5.
MAX_BYTES = 128_000_000
MAX_VALUES = 10_000_000
MAX_DEPTH = 32


def dumps(content: Any, indent: int | None = None) -> str:
    """Like `json.dumps`, but writes paths as strings, and NaN and infinity as null."""
    finite = json.loads(json.dumps(content, default=os.fspath), parse_constant=lambda _: None)
    return json.dumps(finite, indent=indent)


def read(path: Path) -> Any:
    """Parses a JSON file. Raises OSError, or ValueError as `loads` does."""
    with path.open("rb") as file:
        return loads(file.read(MAX_BYTES + 1))


def read_lines(path: Path) -> list[Any]:
    """Parses a JSON Lines file, within the limits of one JSON file. Raises like `read`."""
    with path.open("rb") as file:
        return loads(b"[" + file.read(MAX_BYTES).strip().replace(b"\n", b",") + b"]")


def loads(text: bytes) -> Any:
    """Parses JSON in UTF-8, UTF-16 or UTF-32, with or without a byte order mark.

    Raises:
      ValueError: the text is not JSON, or exceeds a limit of size or nesting.
    """
    if len(text) > MAX_BYTES:
        raise ValueError(f"it is larger than the limit of {MAX_BYTES // 10**6} MB")
    if sum(map(text.count, (b",", b"[", b"{"))) > MAX_VALUES:  # a parsed value takes up to 100 bytes
        raise ValueError(f"it has more values than the limit of {MAX_VALUES:,}")
    too_deep = f"it is nested deeper than the limit of {MAX_DEPTH} levels"
    try:
        content = json.loads(text)
    except RecursionError:
        raise ValueError(too_deep) from None
    if depth(content) > MAX_DEPTH:
        raise ValueError(too_deep)
    return content


def differences(found: Mapping[str, Any], expected: Mapping[str, Any], where: str) -> list[str]:
    """Describes each key whose values differ. `where` names the origin of `expected`."""
    return [
        f"{key} {found.get(key, 'not set')!r} there, {expected.get(key, 'not set')!r} {where}"
        for key in sorted({*found, *expected})
        if found.get(key, ...) != expected.get(key, ...)
    ]


def depth(content: Any) -> int:
    """Returns the levels of lists and dicts in a JSON value."""
    levels, level = 0, [content]
    while containers := [value for value in level if isinstance(value, dict | list)]:
        levels += 1
        level = [
            item for one in containers for item in (one if isinstance(one, list) else one.values())
        ]
    return levels
