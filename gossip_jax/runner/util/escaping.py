"""Escaping that keeps a user's text literal in each output format."""

import re
import unicodedata
from typing import Any

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
# An underscore inside a word is literal, so names such as all_reduce stay readable in the source.
_MARKDOWN = re.compile(r"[\\`*\[\]#|~$]|(?<![^\W_])_|_(?![^\W_])")

_LATEX = {
    **{character: f"\\{character}" for character in "%&_#${}"},
    **{character: f"${character}$" for character in "<>|"},
    **{character: f"{{{character}}}" for character in "[]*"},  # after \\ they would be its arguments
    "\\": r"\textbackslash{}",
    "^": r"\textasciicircum{}",
    "~": r"\textasciitilde{}",
    "`": r"\textasciigrave{}",
    '"': r"\texttt{\char34}",
    "≈": r"$\approx$",
    "≤": r"$\leq$",
    "≥": r"$\geq$",
    "≠": r"$\neq$",
    "±": r"$\pm$",
    "×": r"$\times$",
    "−": r"$-$",
    "–": "--",
    "†": r"$^\dagger$",
    "‡": r"$^\ddagger$",
    "§": r"\S{}",
    **{
        letter: f"$\\{unicodedata.name(letter).split()[-1].lower().replace('lamda', 'lambda')}$"
        for letter in "αβγδεζηθικλμνξπρστυφχψω"
    },
}


def one_line(text: str) -> str:
    """Replaces line breaks and control characters by a space, and undecodable bytes by U+FFFD."""
    return _SURROGATE.sub("\ufffd", _CONTROL.sub(" ", text))


def markdown(text: str) -> str:
    """Escapes text for use within a line of Markdown, such as a heading or a table cell."""
    return _MARKDOWN.sub(r"\\\g<0>", one_line(text).replace("&", "&amp;").replace("<", "&lt;"))


def code_span(text: str) -> str:
    """Returns text as inline code in Markdown."""
    text = one_line(text)
    fence = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    return f"{fence} {text} {fence}" if "`" in text else f"`{text}`"


def latex(text: str) -> str:
    """Escapes text for LaTeX. Non-Latin scripts, apart from lower-case Greek, need XeLaTeX."""
    without_ligatures = re.split(r"(?<=-)(?=-)|(?<=')(?=')|(?<=,)(?=,)", one_line(text))
    return "{}".join("".join(_LATEX.get(one, one) for one in part) for part in without_ligatures)


def csv_cell(value: Any) -> Any:
    """Prefixes an apostrophe to a string that a spreadsheet would evaluate as a formula."""
    if not isinstance(value, str):
        return value
    text = one_line(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
