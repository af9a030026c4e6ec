"""Tables of text for Markdown, HTML, LaTeX and the terminal, and the number formats used in them."""

import dataclasses
import fractions
import html
import itertools
import math

from rich import box
from rich.cells import cell_len
from rich.console import Group
from rich.table import Table as RichTable
from rich.text import Text

from gossip_jax.runner.util import escaping

_GAP = 2  # characters between two columns on a terminal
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

    def without_empty_columns(self) -> Grid:
        """Returns the table without the columns in which no line has a text."""
        kept = [any(cells) for cells in zip(*self.lines, strict=True)]
        header, *lines = ((*itertools.compress(line, kept),) for line in (self.header, *self.lines))
        return dataclasses.replace(self, header=header, lines=tuple(lines))

    def markdown(self) -> str:
        """Returns a GitHub-flavoured table, followed by the note."""
        header, *lines = ([*map(escaping.markdown, line)] for line in (self.header, *self.lines))
        for line, target in zip(lines, self.links, strict=False):
            line[0] = f"[{line[0]}]({target})"
        rule = ["---"] + ["---:"] * (len(header) - 1)
        text = "\n".join(f"| {' | '.join(line)} |" for line in (header, rule, *lines))
        return text + (f"\n\n{escaping.markdown(self.note)}" if self.note else "")

    def html(self) -> str:
        """Returns the table for a notebook, which styles it, with the title and the note."""

        def text(plain: str) -> str:  # notebooks would set what is between two $ as a formula
            return html.escape(escaping.one_line(plain)).replace("$", "<span>$</span>")

        def row(tag: str, cells: tuple[str, ...]) -> str:
            styled = (
                f'<{tag} style="text-align: {"right" if column else "left"}">{text(cell)}</{tag}>'
                for column, cell in enumerate(cells)
            )
            return f"<tr>{''.join(styled)}</tr>"

        body = "".join(row("td", line) for line in self.lines)
        return (
            f"<p><b>{text(self.title)}</b></p><table><thead>{row('th', self.header)}</thead>"
            f"<tbody>{body}</tbody></table><p><small>{text(self.note)}</small></p>"
        )

    def latex(self) -> str:
        """Returns a `table` environment with the rules of booktabs, scaled down if it is too wide."""
        header, *lines = (
            " & ".join(map(escaping.latex, line)) + r" \\" for line in (self.header, *self.lines)
        )
        return "\n".join(
            [
                "% Made by gossip-jax report; needs booktabs. With graphicx, it is scaled to fit.",
                r"\begin{table}",
                r"\centering",
                rf"\caption{{{escaping.latex(self.title)}. {escaping.latex(self.note)}}}",
                r"\providecommand{\resizebox}[3]{#3}",
                r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
                rf"\begin{{tabular}}{{l{'r' * (len(self.header) - 1)}}}",
                r"\toprule",
                header,
                r"\midrule",
                *lines,
                r"\bottomrule",
                r"\end{tabular}}",
                r"\end{table}",
                "",
            ]
        )

    def rich(self, width: int) -> Group:
        """Returns the table for a terminal, split into several if its columns exceed `width`."""
        pages, free = [[0]], 0
        for column in range(1, len(self.header)):
            needed = self._min_width(column) + _GAP
            if (free < needed and len(pages[-1]) > 1) or column == 1:
                pages += [[0]] if len(pages[-1]) > 1 else []
                free = width - self._min_width(0)
            pages[-1].append(column)
            free -= needed
        tables = [self._page(columns, width) for columns in pages]
        tables[0].title, tables[0].title_justify = _text(self.title, "table.title"), "left"
        tables[-1].caption, tables[-1].caption_justify = _text(self.note, "table.caption"), "left"
        return Group(*tables)

    def _min_width(self, column: int) -> int:
        """Returns the width of a column's widest cell, or of the longest word of its heading."""
        words = self.header[column].split() if column else [self.header[column]]
        return max(map(cell_len, [*words, *(line[column] for line in self.lines)]), default=0)

    def _page(self, columns: list[int], width: int) -> RichTable:
        # Widths are explicit because rich would also shrink cells to make room for long headings.
        full = [max(self._min_width(column), cell_len(self.header[column])) for column in columns]
        fits = sum(full) + _GAP * (len(columns) - 1) <= width
        widths = full if fits else [self._min_width(column) for column in columns]
        table = RichTable(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
        for column, characters in zip(columns, widths, strict=True):
            justify = "right" if column else "left"
            table.add_column(_text(self.header[column]), justify=justify, width=characters)
        for line in self.lines:
            table.add_row(*(_text(line[column]) for column in columns))
        return table


def _text(text: str, style: str = "") -> Text:
    return Text(escaping.one_line(text), style)


def percent(share: float) -> str:
    """Formats a share with two significant digits, three from 10%, and no decimals from 100%."""
    if math.isnan(share):
        return UNKNOWN
    if share >= 0.9995:
        return f"{100 * share:,.0f}%"
    return f"{100 * share:.{3 if share >= 0.1 else 2}g}%"


def megabytes(count: float) -> str:
    """Formats bytes as whole MB, or with two significant digits below 10 MB."""
    if math.isnan(count):
        return UNKNOWN
    mega = count / 1e6
    return f"{mega:,.0f}" if mega >= 9.95 else f"{mega:.2g}"


def fraction(p: float) -> str:
    """Formats a probability as 1/32 if it is exactly such a fraction, else as 0.03159."""
    short = fractions.Fraction(p).limit_denominator(10_000)
    return str(short) if float(short) == p else f"{p:.4g}"
