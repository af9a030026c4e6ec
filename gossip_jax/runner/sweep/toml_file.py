"""Reads TOML as editors save it, within limits of size and nesting. Errors are ValueErrors."""

import json
import re
import tomllib
from pathlib import Path
from typing import Any

MAX_BYTES = 2**20
MAX_DEPTH = 16

# tomllib needs time and memory quadratic in the length of a dotted key, so these are refused unparsed.
_KEY = r"""(?:[A-Za-z0-9_-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_LONG_DOTTED_KEY = re.compile(rf"(?:\.[ \t]*+{_KEY}[ \t]*+){{{2 * MAX_DEPTH}}}")
_LOOKALIKES = {
    "[\u201c\u201d\u201e\u2018\u2019]": "typographic quotes; use \" or '",
    "[\u00a0\u202f\u200b]": "a non-breaking or invisible space; use a plain one",
    r'"[^"]*\\': "a backslash in double quotes; write paths with / or in 'single quotes'",
    "^```": "a Markdown code fence; remove it",
    r"=\s*\d+,\d": "a decimal comma; use a point",
}


def read_text(path: Path, max_bytes: int = MAX_BYTES) -> str:
    """Returns the text of a file in UTF-8, UTF-16 or UTF-32, without a byte order mark, with LF."""
    try:
        with path.open("rb") as file:
            content = file.read(max_bytes + 1)
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from error
    if len(content) > max_bytes:
        raise ValueError(f"the file is larger than the limit of {max_bytes // 2**20} MiB")
    encoding = json.detect_encoding(content)  # by the byte order mark, or the pattern of zero bytes
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from error
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def loads(text: str) -> dict[str, Any]:
    """Parses TOML."""
    too_deep = ValueError(f"values are nested more deeply than the limit of {MAX_DEPTH} levels")
    if _LONG_DOTTED_KEY.search(text):
        raise too_deep
    try:
        content = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    except ValueError as error:
        raise ValueError(f"not TOML: {error}{_hint(text, str(error))}") from error
    level: list[Any] = [content]
    for _ in range(MAX_DEPTH):
        children = (one.values() if isinstance(one, dict) else one for one in level)
        level = [child for some in children for child in some if isinstance(child, dict | list)]
    if level:
        raise too_deep
    return content


def _hint(text: str, message: str) -> str:
    """Names a likely cause of a syntax error, if its line has one."""
    number = re.search(r"at line (\d+)", message)
    line = text.split("\n")[int(number[1]) - 1][:1000] if number else ""
    causes = (cause for pattern, cause in _LOOKALIKES.items() if re.search(pattern, line))
    return next((f"; the line has {cause}" for cause in causes), "")
