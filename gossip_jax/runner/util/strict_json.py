"""JSON that every parser accepts (no NaN, no infinity), and reading JSON within limits."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# A run has held each file that it wrote in memory, as text and as values. So the limits refuse only
# files that this machine's memory cannot hold.
_MEMORY = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
MAX_BYTES = _MEMORY // 4
MAX_VALUES = _MEMORY // 100  # a parsed value takes up to 100 bytes
MAX_DEPTH = 32


def dumps(content: Any, indent: int | None = None) -> str:
    """Like `json.dumps`, but writes paths as strings, and NaN and infinity as null."""
    text_with_nan = json.dumps(content, default=os.fspath)
    finite = json.loads(text_with_nan, parse_constant=lambda _: None)
    return json.dumps(finite, indent=indent)


def read(path: Path) -> Any:
    """Parses a JSON file. Raises OSError, or ValueError if it is not JSON or exceeds a limit."""
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        if size > MAX_BYTES:
            raise ValueError("it is larger than the limit, a quarter of this machine's memory")
        return loads(file.read(size))


def loads(text: bytes) -> Any:
    """Parses JSON in UTF-8, UTF-16 or UTF-32, with or without a byte order mark.

    Raises:
      ValueError: the text is not JSON, or exceeds a limit of size or nesting.
    """
    # Every value within a list or an object follows one of these characters.
    num_values = text.count(b",") + text.count(b"[") + text.count(b"{")
    if num_values > MAX_VALUES:
        raise ValueError(
            f"it has more values than the limit of {MAX_VALUES:,} for this machine's memory"
        )
    too_deep = f"it is nested deeper than the limit of {MAX_DEPTH} levels"
    try:
        content = json.loads(text)
    except RecursionError:
        raise ValueError(too_deep) from None
    if depth(content) > MAX_DEPTH:
        raise ValueError(too_deep)
    return content


def differences(found: Mapping[str, Any], expected: Mapping[str, Any], where: str) -> list[str]:
    """Describes each key whose values differ, as in "seed 1 there, 2 here".

    "there" refers to `found`, and `where`, such as "here", to `expected`.
    """
    return [
        f"{key} {found.get(key, 'not set')!r} there, {expected.get(key, 'not set')!r} {where}"
        for key in sorted({*found, *expected})
        if found.get(key, ...) != expected.get(key, ...)
    ]


def depth(content: Any) -> int:
    """Returns the levels of lists and dicts in a JSON value."""
    levels = 0
    values = [content]
    while True:
        containers = [value for value in values if isinstance(value, dict | list)]
        if not containers:
            return levels
        levels += 1
        values = []
        for container in containers:
            values.extend(container if isinstance(container, list) else container.values())
