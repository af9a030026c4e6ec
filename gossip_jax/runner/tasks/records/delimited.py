"""Reads the rows of CSV and TSV files as spreadsheets and data frames save them.

The `csv` module parses them. The header and the delimiter are found here, since the sniffers of DuckDB
and pandas silently misread titles, empty rows and single columns.
"""

import collections
import csv
import io
import itertools
import mmap
import re
import tempfile
from collections.abc import Collection, Iterator
from typing import NamedTuple

from gossip_jax.runner.tasks.records import json_lines

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"  # for a single column, whose commas need no quotes
_SAMPLE_CHARACTERS = 2**16
_MAX_TITLE_ROWS = 20
_END = "\x1e"  # a row that is added last: an unclosed quote swallows it
_COLUMN_NAME = re.compile(r"([^\W\d][\w-]*( \w+){0,2})?")


class _Dialect(NamedTuple):
    delimiter: str
    header: list[str]
    header_row: int  # from 1
    start: int  # the character after the header
    merit: tuple[bool, float]  # whether it has a known column, and the share of rows that fit
    is_padded: bool = False  # whether spaces around cells are to be dropped


def records(
    pieces: Iterator[str], name: str, known: Collection[str], strips: bool = True
) -> Iterator[tuple[str, object]]:
    """Yields each row that is not empty as its place, for messages, and a dict of strings.

    Args:
      pieces: the file's characters, with LF line endings.
      name: the file's name, for messages.
      known: names of columns in lower case, by which the header is told from a title above it.
      strips: whether to drop the spaces around cells, if one follows each delimiter of the header.

    Raises:
      ValueError: there is no header, or a row is damaged or too long.
    """
    head = ""
    while len(head) < _SAMPLE_CHARACTERS and (piece := next(pieces, "")):
        head += piece
    if not head.strip():
        return
    dialect = _sniff(head[:_SAMPLE_CHARACTERS], name, known, strips)
    csv.field_size_limit(json_lines.MAX_RECORD_CHARACTERS)
    # Through a file, since it takes all rows to tell whether quotes are quoting.
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", newline="") as copy:
        copy.writelines(itertools.chain([head[dialect.start :]], pieces, [f"\n{_END}"]))
        copy.flush()
        if dialect.is_padded:
            _strip_cells(copy.name, dialect.delimiter)
        yield from _rows(copy.name, name, dialect)


def _sniff(sample: str, name: str, known: Collection[str], strips: bool) -> _Dialect:
    found = []
    for delimiter in _DELIMITERS:
        padded = strips and _dialect(sample, delimiter, known, is_padded=True)
        one = padded or _dialect(sample, delimiter, known)
        if one:
            found.append(one)
    best = max(found, key=lambda one: one.merit, default=None)
    if best is None or not (
        best.merit[0] or any(re.fullmatch(r"[^\W\d]\w*", one) for one in best.header)
    ):
        raise ValueError(f"{name} has no header; add a first row that names the columns, such as text")
    counts = collections.Counter(filter(None, best.header))
    twice = [column for column, count in counts.items() if count > 1]
    if twice:
        raise ValueError(f"{name}, row {best.header_row}: two columns are named {twice[0]!r}")
    return best if len(best.header) > 1 else best._replace(delimiter=_NO_DELIMITER)


def _dialect(
    sample: str, delimiter: str, known: Collection[str], is_padded: bool = False
) -> _Dialect | None:
    """Finds the header, and how well the rows fit it, if this is the delimiter."""
    stream = io.StringIO(sample.replace("\r", " "))
    rows = [
        (number, [cell.strip() for cell in row], stream.tell())
        for number, row in enumerate(
            csv.reader(stream, delimiter=delimiter, skipinitialspace=is_padded), 1
        )
        if any(map(str.strip, row))
    ]
    widths = collections.Counter(len(cells) for _, cells, _ in reversed(rows))
    usual = max(widths, key=widths.__getitem__, default=0)
    top = rows[:_MAX_TITLE_ROWS]
    # A spreadsheet pads its title with empty cells; a data frame's index column has no name.
    full = [row for row in top if len(row[1]) == usual and (usual == 1 or any(row[1][1:]))]
    named = [row for row in top if any(cell.lower() in known for cell in row[1])]
    if named and named[0] in full[1:] and not all(map(_COLUMN_NAME.fullmatch, named[0][1])):
        named = []  # a row of data in which a value resembles a column's name
    if not (named or full):
        return None
    number, header, start = (named or full)[0]
    line = sample[:start].removesuffix("\n").rpartition("\n")[2]
    line = re.sub('"[^"]*"', '""', line).rstrip(f" {delimiter}")
    if is_padded and not line.count(f"{delimiter} ") == line.count(delimiter) > 0:
        return None
    fit = widths[len(header)] / len(rows) if len(header) > 1 else 0.5
    return _Dialect(delimiter, header, number, start, (bool(named), fit), is_padded)


def _strip_cells(path: str, delimiter: str) -> None:
    """Removes the spaces around each cell from a file, but not those within its quotes."""
    ends = re.escape(delimiter) + "\n"
    cell = re.compile(f' *+((?:"[^"]*+")*+[^{ends}]*+)([{ends}]?)'.encode())
    with open(path, "r+b") as file:
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as text:  # writing stays behind it
            file.writelines(found[1].rstrip(b" ") + found[2] for found in cell.finditer(text))
        file.truncate()


def _is_quoted(path: str, delimiter: str) -> bool:
    """Many TSV files have no quoting, and cells that start with a quotation mark."""
    if delimiter != "\t":
        return True
    with open(path, encoding="utf-8", newline="") as file:
        try:
            collections.deque(csv.reader(file, delimiter=delimiter, strict=True), maxlen=0)
        except csv.Error:
            return False
    return True


def _rows(path: str, name: str, dialect: _Dialect) -> Iterator[tuple[str, object]]:
    delimiter = dialect.delimiter
    header = dialect.header
    number = dialect.header_row
    quoting = csv.QUOTE_MINIMAL if _is_quoted(path, delimiter) else csv.QUOTE_NONE
    with open(path, encoding="utf-8", newline="") as file:
        try:
            for row in csv.reader(file, delimiter=delimiter, quoting=quoting):
                place = f"{name}, row {(number := number + 1)}"
                if row and row[-1].endswith(f"\n{_END}"):
                    raise ValueError(f"{place} is damaged or incomplete: a quote is never closed")
                if row in (header, [_END]) or not "".join(row).strip(f" \n{_DELIMITERS}"):
                    continue
                if len(row) != len(header):
                    raise ValueError(
                        f"{place} has {len(row)} cells, but the header has {len(header)}; put quotes "
                        f"around a text that contains {delimiter!r}"
                    )
                yield place, dict(zip(header, row, strict=True))
        except csv.Error as error:  # without `strict`, only for a cell past the limit
            raise ValueError(
                f"{name}, row {number + 1} has more than {json_lines.MAX_RECORD_CHARACTERS:,} "
                f"characters, which is the limit, or a quote that is never closed"
            ) from error
