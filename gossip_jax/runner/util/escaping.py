"""Escaping that keeps a user's text literal in each output format."""

import re
import unicodedata
from typing import Any

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]+")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
# An underscore inside a word is literal, so names such as all_reduce stay readable in the source.
_MARKDOWN = re.compile(r"[\\`*\[\]#|~$]|(?<![^\W_])_|_(?![^\W_])")

# Each entry is a character followed by the name of its LaTeX command.
_TEXT_COMMANDS = "§S ¶P ßss æae ÆAE øo ØO łl ŁL œoe"
_MATH_COMMANDS = (
    "≈approx ≤leq ≥geq ≠neq ±pm ×times ·cdot ∞infty ∝propto ∈in √surd ‖Vert ∇nabla ∂partial ∆Delta "
    "µmu →to ←gets"
)
_GREEK_LETTERS = "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΥΦΨΩ"


def _latex_table() -> dict[str, str]:
    """Returns the LaTeX for each character that cannot be written as it is."""
    table = {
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
        "\N{LEFT SINGLE QUOTATION MARK}": "{`}",
        "\N{RIGHT SINGLE QUOTATION MARK}": "{'}",
        "“": "{``}",
        "”": "{''}",
    }
    for character in "%&_#${}":
        table[character] = f"\\{character}"
    for character in "<>|":
        table[character] = f"${character}$"
    for character in "[]*":  # without braces, they would be the arguments of a preceding \\
        table[character] = f"{{{character}}}"
    for entry in _TEXT_COMMANDS.split():
        table[entry[0]] = f"\\{entry[1:]}{{}}"
    for entry in _MATH_COMMANDS.split():
        table[entry[0]] = f"$\\{entry[1:]}$"
    for digit, superscript in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹"):
        table[superscript] = f"$^{digit}$"
    for digit, subscript in enumerate("₀₁₂₃₄₅₆₇₈₉"):
        table[subscript] = f"$_{digit}$"
    for letter in _GREEK_LETTERS:
        # Unicode's names end in the letter's name, as in GREEK SMALL LETTER LAMDA.
        name = unicodedata.name(letter).split()[-1].lower().replace("lamda", "lambda")
        command = name.title() if letter.isupper() else name
        table[letter] = f"$\\{command}$"
    return table


_LATEX = _latex_table()

# The LaTeX command of each accent.
_ACCENTS = {
    "\N{COMBINING GRAVE ACCENT}": "`",
    "\N{COMBINING ACUTE ACCENT}": "'",
    "\N{COMBINING CIRCUMFLEX ACCENT}": "^",
    "\N{COMBINING TILDE}": "~",
    "\N{COMBINING MACRON}": "=",
    "\N{COMBINING BREVE}": "u",
    "\N{COMBINING DOT ABOVE}": ".",
    "\N{COMBINING DIAERESIS}": '"',
    "\N{COMBINING RING ABOVE}": "r",
    "\N{COMBINING DOUBLE ACUTE ACCENT}": "H",
    "\N{COMBINING CARON}": "v",
    "\N{COMBINING CEDILLA}": "c",
}


def one_line(text: str) -> str:
    """Replaces line breaks and control characters by a space, and undecodable bytes by U+FFFD."""
    return _SURROGATE.sub("\ufffd", _CONTROL.sub(" ", text))


def markdown(text: str) -> str:
    """Escapes text for use within a line of Markdown, such as a heading or a table cell."""
    without_html = one_line(text).replace("&", "&amp;").replace("<", "&lt;")
    return _MARKDOWN.sub(r"\\\g<0>", without_html)  # a backslash before each match


def code_span(text: str) -> str:
    """Returns text as inline code in Markdown."""
    text = one_line(text)
    if "`" not in text:
        return f"`{text}`"
    longest_run = max(len(backticks) for backticks in re.findall("`+", text))
    fence = "`" * (longest_run + 1)
    return f"{fence} {text} {fence}"


def latex(text: str) -> str:
    """Escapes text for LaTeX. Where its fonts lack a character, pdflatex prints the code point."""
    text = unicodedata.normalize("NFC", one_line(text))
    # LaTeX would join --, '' and ,, into one glyph, unless {} stands between the two characters.
    parts = re.split(r"(?<=-)(?=-)|(?<=')(?=')|(?<=,)(?=,)", text)
    escaped_parts = ["".join(map(_latex_character, part)) for part in parts]
    return "{}".join(escaped_parts)


def _latex_character(character: str) -> str:
    """Returns the LaTeX for a character, with its code point as the last resort."""
    if character in _LATEX:
        return _LATEX[character]
    if character.isascii():
        return character
    letter, *accents = unicodedata.normalize("NFD", character)
    if letter.isascii() and letter.isalpha() and len(accents) == 1 and accents[0] in _ACCENTS:
        return f"\\{_ACCENTS[accents[0]]}{{{letter}}}"
    # XeTeX and LuaTeX can set any character, so they get the character, and pdflatex its code point.
    # The test tells them apart, since pdflatex does not define \Umathchar.
    return rf"{{\ifdefined\Umathchar {character}\else [U+{ord(character):04X}]\fi}}"


def csv_cell(value: Any) -> Any:
    """Prefixes an apostrophe to a string that a spreadsheet would evaluate as a formula."""
    if not isinstance(value, str):
        return value
    text = one_line(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
