"""Tables of text for Markdown, HTML, LaTeX and the terminal, and the number formats used in them."""

import dataclasses
import fractions
import html
import itertools
import math
import os
import re

from rich import box
from rich.cells import cell_len
from rich.console import Console, Group
from rich.table import Table as RichTable
from rich.text import Text

from gossip_jax.runner.util import escaping

_GAP = 2  # characters between two columns on a terminal
_COLUMN = 60  # characters that are legible in one column of a two-column page
_LONG_LABEL = 40  # characters, beyond which LaTeX wraps the first column
_EXPONENT = re.compile(r"([+−-]?)(\d(?:\.\d+)?)e([-+−]\d\d+)")
UNKNOWN = "unknown"
"""Stands for bytes that were not counted."""


@dataclasses.dataclass(frozen=True)
class Grid:
    """A table of plain text. Each output format escapes it.

    The first column is aligned to the left, the others to the right.
    """

    title: str
    header: tuple[str, ...]
    lines: tuple[tuple[str, ...], ...]
    note: str = ""
    links: tuple[str, ...] = ()
    """In Markdown, the link target of each line's first cell."""
    bold: frozenset[tuple[int, int]] = frozenset()
    """The line and the column of each cell to emphasise."""

    def without_empty_columns(self) -> Grid:
        """Returns the table without the columns in which no line has a text."""
        has_text = [any(column) for column in zip(*self.lines, strict=True)]
        header = tuple(itertools.compress(self.header, has_text))
        lines = tuple(tuple(itertools.compress(line, has_text)) for line in self.lines)
        bold = frozenset((line, sum(has_text[:column])) for line, column in self.bold)
        return dataclasses.replace(self, header=header, lines=lines, bold=bold)

    def markdown(self) -> str:
        """Returns a GitHub-flavoured table, followed by the note."""
        header = [escaping.markdown(cell) for cell in self.header]
        lines = [[escaping.markdown(cell) for cell in line] for line in self.lines]
        for number, column in self.bold:
            lines[number][column] = f"**{lines[number][column]}**"
        for line, target in zip(lines, self.links, strict=False):
            line[0] = f"[{line[0]}]({target})"
        rule = ["---"] + ["---:"] * (len(header) - 1)
        text = "\n".join(f"| {' | '.join(line)} |" for line in (header, rule, *lines))
        if self.note:
            text += f"\n\n{escaping.markdown(self.note)}"
        return text

    def html(self) -> str:
        """Returns the table for a notebook, which styles it, with the title and the note."""

        def escape(text: str) -> str:
            # Notebooks would set what is between two $ as a formula.
            return html.escape(escaping.one_line(text)).replace("$", "<span>$</span>")

        def row(tag: str, cells: tuple[str, ...], number: int | None = None) -> str:
            """`number` is the index of the line, or None for the header."""
            styled = []
            for column, cell in enumerate(cells):
                content = escape(cell)
                if (number, column) in self.bold:
                    content = f"<b>{content}</b>"
                align = "right" if column else "left"
                styled.append(f'<{tag} style="text-align: {align}">{content}</{tag}>')
            return f"<tr>{''.join(styled)}</tr>"

        body = "".join(row("td", line, number) for number, line in enumerate(self.lines))
        return (
            f"<p><b>{escape(self.title)}</b></p><table><thead>{row('th', self.header)}</thead>"
            f"<tbody>{body}</tbody></table><p><small>{escape(self.note)}</small></p>"
        )

    def latex(self, key: str) -> str:
        r"""Returns a LaTeX table in the style of booktabs. A wide one spans both columns of a page.

        `\ref{tab:KEY}` refers to it. The key must have no character that is special in LaTeX.
        """
        header = " & ".join(map(escaping.latex, self.header)) + r" \\"
        lines = []
        for number, (label, *values) in enumerate(self.lines):
            cells = [escaping.latex(label), *map(_latex_value, values)]
            for column in range(len(cells)):
                if (number, column) in self.bold:
                    cells[column] = rf"{{\bfseries\boldmath {cells[column]}}}"
            lines.append(" & ".join(cells) + r" \\")
        label_format = "p{18em}" if self.header and self._full_width(0) > _LONG_LABEL else "l"
        column_formats = label_format + "r" * (len(self.header) - 1)
        environment = "table*" if self._unwrapped_width() > _COLUMN else "table"
        return "\n".join(
            [
                "% Made by gossip-jax report; needs booktabs. With graphicx, it is scaled to fit.",
                rf"\begin{{{environment}}}",
                r"\centering",
                rf"\caption{{{escaping.latex(self.title)}. {escaping.latex(self.note)}}}",
                rf"\label{{tab:{key}}}",
                r"\medskip",
                r"\providecommand{\resizebox}[3]{#3}",
                r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
                rf"\begin{{tabular}}{{{column_formats}}}",
                r"\toprule",
                header,
                r"\midrule",
                *lines,
                r"\bottomrule",
                r"\end{tabular}}",
                rf"\end{{{environment}}}",
                "",
            ]
        )

    def show(self, console: Console) -> None:
        """Prints the table. In a file or a pipe it keeps its full width, unless COLUMNS limits that."""
        if console.is_terminal or "COLUMNS" in os.environ:
            width = console.width
        else:
            width = self._unwrapped_width()
        console.print(self.rich(width), crop=False)

    def rich(self, width: int) -> Group:
        """Returns the table for a terminal, split into several if its columns exceed `width`.

        Labels and headings are wrapped, so that no value is cut.
        """
        tables = [self._page(columns, width) for columns in self._split_columns(width)]
        tables[0].title = _text(self.title, "table.title")
        tables[0].title_justify = "left"
        tables[-1].caption = _text(self.note, "table.caption")
        tables[-1].caption_justify = "left"
        parts: list[RichTable | Text] = [tables[0]]
        for table in tables[1:]:
            parts.extend([Text(), table])
        return Group(*parts)

    def _split_columns(self, width: int) -> list[list[int]]:
        """Returns the columns of each table of this width. Each begins with column 0, the labels."""
        if len(self.header) <= 1:
            return [[0]]
        label_width = min(self._full_width(0), width // 4)
        pages: list[list[int]] = []
        free_width = 0
        for column in range(1, len(self.header)):
            needed_width = self._min_width(column) + _GAP
            if not pages or free_width < needed_width:
                pages.append([0])
                free_width = width - label_width
            pages[-1].append(column)
            free_width -= needed_width
        return pages

    def _unwrapped_width(self) -> int:
        """Returns the width of all columns if nothing is wrapped, each with a gap."""
        return sum(self._full_width(column) + _GAP for column in range(len(self.header)))

    def _full_width(self, column: int) -> int:
        """Returns the width of a column in which nothing is wrapped."""
        return max(cell_len(line[column]) for line in (self.header, *self.lines))

    def _min_width(self, column: int) -> int:
        """Returns the width of a column's widest cell, or of the longest word of its heading."""
        words = self.header[column].split()
        cells = [line[column] for line in self.lines]
        return max((cell_len(text) for text in words + cells), default=0)

    def _page(self, columns: list[int], width: int) -> RichTable:
        """Returns a terminal table of these columns."""
        # Widths are explicit because rich would also shrink cells to make room for long headings.
        room = width - _GAP * (len(columns) - 1)
        widths = [self._full_width(column) for column in columns]
        if sum(widths) > room:
            # A column of long texts, unlike one of numbers, could leave no room for the labels. So its
            # width is capped, and its cells are wrapped too.
            value_widths = [min(self._min_width(column), room * 3 // 4) for column in columns[1:]]
            room_for_labels = max(room - sum(value_widths), 1)
            widths = [min(widths[0], room_for_labels), *value_widths]
        table = RichTable(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
        # Without a width of its own, the table would shrink to that of the console.
        table.width = min(sum(widths) + _GAP * (len(columns) - 1), width)
        for column, characters in zip(columns, widths, strict=True):
            justify = "right" if column else "left"
            table.add_column(
                _text(self.header[column]), justify=justify, width=characters, overflow="fold"
            )
        for number, line in enumerate(self.lines):
            cells = []
            for column in columns:
                style = "bold" if (number, column) in self.bold else ""
                cells.append(_text(line[column], style))
            table.add_row(*cells)
        return table


def _latex_value(cell: str) -> str:
    """Escapes a cell, and sets a number such as 1.5e-07 with a power of ten."""
    words = []
    for word in cell.split(" "):
        match = _EXPONENT.match(word)
        if match is None or any(character.isalnum() for character in word[match.end() :]):
            words.append(escaping.latex(word))
            continue
        sign, digits, power = (part.replace("−", "-") for part in match.groups())
        marks = escaping.latex(word[match.end() :])
        words.append(rf"${sign}{digits}{{\cdot}}10^{{{int(power)}}}${marks}")
    return " ".join(words)


def _text(text: str, style: str = "") -> Text:
    return Text(escaping.one_line(text), style)


def percent(share: float) -> str:
    """Formats a share with two significant digits, three from 10%, and no decimals from 100%."""
    if math.isnan(share):
        return UNKNOWN
    if share >= 0.9995:  # From here on, three digits round to 100%.
        return f"{100 * share:,.0f}%"
    digits = 3 if share >= 0.1 else 2
    return f"{100 * share:.{digits}g}%"


def megabytes(count: float) -> str:
    """Formats bytes as whole MB, or with two significant digits below 10 MB."""
    if math.isnan(count):
        return UNKNOWN
    mega = count / 1e6
    # From 9.95 on, two digits round to 10.
    return f"{mega:,.0f}" if mega >= 9.95 else f"{mega:.2g}"


def fraction(p: float) -> str:
    """Formats a probability as a fraction, such as 1/32 or 3/10, if it equals one, else as 0.03159.

    The denominator is at most 10,000.
    """
    nearest = fractions.Fraction(p).limit_denominator(10_000)
    return str(nearest) if float(nearest) == p else f"{p:.4g}"
