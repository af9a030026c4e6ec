"""Escaping that keeps a user's text literal in each output format."""

import re
import unicodedata
from typing import Any

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
# An underscore inside a word is literal, so names such as all_reduce stay readable in the source.
_MARKDOWN = re.compile(r"[\\`*\[\]#|~$]|(?<![^\W_])_|_(?![^\W_])")

# Each character is followed by the name of its command, in text and in formulas.
_WORDS = "§S ¶P ßss æae ÆAE øo ØO łl ŁL œoe"
_SYMBOLS = (
    "≈approx ≤leq ≥geq ≠neq ±pm ×times ·cdot ∞infty ∝propto ∈in √surd ‖Vert ∇nabla ∂partial ∆Delta "
    "µmu →to ←gets"
)
_LATEX = {
    **{character: f"\\{character}" for character in "%&_#${}"},
    **{character: f"${character}$" for character in "<>|"},
    **{character: f"{{{character}}}" for character in "[]*"},  # after \\ they would be its arguments
    "\\": r"\textbackslash{}",
    "^": r"\textasciicircum{}",
    "~": r"\textasciitilde{}",
    "`": r"\textasciigrave{}",
    '"': r"\texttt{\char34}",
    "−": r"$-$",
    "–": "--",
    "—": "---",
    "…": r"\ldots{}",
    "†": r"$^\dagger$",
    "‡": r"$^\ddagger$",
    "°": r"$^\circ$",
    **dict(zip("\u2018\u2019“”", ("{`}", "{'}", "{``}", "{''}"), strict=True)),
    **{one[0]: f"\\{one[1:]}{{}}" for one in _WORDS.split()},
    **{one[0]: f"$\\{one[1:]}$" for one in _SYMBOLS.split()},
    **{one: f"$^{digit}$" for digit, one in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")},
    **{one: f"$_{digit}$" for digit, one in enumerate("₀₁₂₃₄₅₆₇₈₉")},
    **{
        letter: f"$\\{name.title() if letter.isupper() else name}$"
        for letter in "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΥΦΨΩ"
        for name in [unicodedata.name(letter).split()[-1].lower().replace("lamda", "lambda")]
    },
}
_MARKS = "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327"
_ACCENTS = dict(zip(_MARKS, "`'^~=u.\"rHvc", strict=True))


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
    """Escapes text for LaTeX. Where its fonts lack a character, pdflatex prints the code point."""
    text = unicodedata.normalize("NFC", one_line(text))
    without_ligatures = re.split(r"(?<=-)(?=-)|(?<=')(?=')|(?<=,)(?=,)", text)
    return "{}".join("".join(map(_latex_character, part)) for part in without_ligatures)


def _latex_character(character: str) -> str:
    letter, *accents = unicodedata.normalize("NFD", character)
    if character in _LATEX or character.isascii():
        return _LATEX.get(character, character)
    if letter.isascii() and letter.isalpha() and len(accents) == 1 and accents[0] in _ACCENTS:
        return f"\\{_ACCENTS[accents[0]]}{{{letter}}}"
    return rf"{{\ifdefined\Umathchar {character}\else [U+{ord(character):04X}]\fi}}"  # XeTeX and LuaTeX


def csv_cell(value: Any) -> Any:
    """Prefixes an apostrophe to a string that a spreadsheet would evaluate as a formula."""
    if not isinstance(value, str):
        return value
    text = one_line(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
