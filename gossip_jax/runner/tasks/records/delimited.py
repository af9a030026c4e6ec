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
_END = "\x1e"  # a sentinel row at the end; if it turns up inside a cell, a quote was never closed
_COLUMN_NAME = re.compile(r"([^\W\d][\w-]*( \w+){0,2})?")  # up to three words, or nothing


class _Dialect(NamedTuple):
    delimiter: str
    header: list[str]
    header_row: int  # from 1
    start: int  # the offset of the character after the header
    has_known_column: bool  # whether the header was recognised by a name in `known`
    fit: float  # the share of rows that have as many cells as the header
    is_padded: bool = False  # whether spaces around cells are to be dropped


class _Row(NamedTuple):
    number: int  # from 1
    cells: list[str]
    end: int  # the offset of the character after the row


def records(
    pieces: Iterator[str], name: str, known: Collection[str], strips: bool = True
) -> Iterator[tuple[str, object]]:
    """Yields the place of each non-empty row, for messages, and the row as a dict of strings.

    Args:
      pieces: the file's text in consecutive chunks, with LF line endings.
      name: the file's name, for messages.
      known: names of columns in lower case, by which the header is told from a title above it.
      strips: whether to drop the spaces around cells in a *padded* file, one in which a space follows
        each delimiter of the header.

    Raises:
      ValueError: there is no header, or a row is damaged or too long.
    """
    head = ""
    for piece in pieces:
        head += piece
        if not piece or len(head) >= _SAMPLE_CHARACTERS:
            break
    if not head.strip():
        return
    dialect = _sniff(head[:_SAMPLE_CHARACTERS], name, known, strips)
    csv.field_size_limit(json_lines.MAX_RECORD_CHARACTERS)
    # The rows are copied to a file so that they can be read twice: `_is_quoted` needs all of them
    # before the first is parsed.
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", newline="") as copy:
        copy.writelines(itertools.chain([head[dialect.start :]], pieces, [f"\n{_END}"]))
        copy.flush()
        if dialect.is_padded:
            _strip_cells(copy.name, dialect.delimiter)
        yield from _rows(copy.name, name, dialect)


def _sniff(sample: str, name: str, known: Collection[str], strips: bool) -> _Dialect:
    """Returns the dialect that fits the start of a file best. Raises ValueError for a bad header."""
    dialects: list[_Dialect] = []
    for delimiter in _DELIMITERS:
        dialect = _dialect(sample, delimiter, known, is_padded=True) if strips else None
        if dialect is None:
            dialect = _dialect(sample, delimiter, known)
        if dialect is not None:
            dialects.append(dialect)
    best = max(dialects, key=lambda dialect: (dialect.has_known_column, dialect.fit), default=None)
    if best is None or not (best.has_known_column or any(_is_identifier(cell) for cell in best.header)):
        raise ValueError(f"{name} has no header; add a first row that names the columns, such as text")
    counts = collections.Counter(column for column in best.header if column)
    repeated = [column for column, count in counts.items() if count > 1]
    if repeated:
        raise ValueError(f"{name}, row {best.header_row}: two columns are named {repeated[0]!r}")
    return best if len(best.header) > 1 else best._replace(delimiter=_NO_DELIMITER)


def _is_identifier(cell: str) -> bool:
    return bool(re.fullmatch(r"[^\W\d]\w*", cell))


def _dialect(
    sample: str, delimiter: str, known: Collection[str], is_padded: bool = False
) -> _Dialect | None:
    """Finds the header, and how well the rows fit it, assuming that this is the delimiter.

    The header is the first of the top rows that has a cell in `known`, or else the first full row.
    Returns None if there is neither, or if `is_padded` is assumed but the header is not padded.
    """
    # `csv` would refuse a stray CR within a line. A space in its place leaves the offsets unchanged.
    stream = io.StringIO(sample.replace("\r", " "))
    reader = csv.reader(stream, delimiter=delimiter, skipinitialspace=is_padded)
    rows: list[_Row] = []
    for number, raw_cells in enumerate(reader, 1):
        cells = [cell.strip() for cell in raw_cells]
        if any(cells):
            rows.append(_Row(number, cells, stream.tell()))
    # Of equally common widths, `max` takes the one that was counted first. The rows are reversed so
    # that a later row wins, since titles come first.
    widths = collections.Counter(len(row.cells) for row in reversed(rows))
    usual_width = max(widths, key=lambda width: widths[width], default=0)

    def is_full(row: _Row) -> bool:
        """Whether a row has the usual width, and is not a title that is padded with empty cells."""
        # A title is in the first cell. A header may leave it empty, for a data frame's unnamed index.
        return len(row.cells) == usual_width and (usual_width == 1 or any(row.cells[1:]))

    top_rows = rows[:_MAX_TITLE_ROWS]
    full_rows = [row for row in top_rows if is_full(row)]
    named_rows = [row for row in top_rows if any(cell.lower() in known for cell in row.cells)]
    # Below another full row, a known name may be a mere value in a row of data. So that row is the
    # header only if all its cells look like names of columns.
    if named_rows and named_rows[0] in full_rows[1:]:
        has_only_names = all(_COLUMN_NAME.fullmatch(cell) for cell in named_rows[0].cells)
        if not has_only_names:
            named_rows = []
    candidates = named_rows or full_rows
    if not candidates:
        return None
    header = candidates[0]
    if is_padded and not _has_padded_delimiters(sample[: header.end], delimiter):
        return None
    width = len(header.cells)
    # A single column would fit any text perfectly. With a fixed fit of 0.5, it loses to any delimiter
    # that fits more than half of the rows.
    fit = widths[width] / len(rows) if width > 1 else 0.5
    return _Dialect(
        delimiter, header.cells, header.number, header.end, bool(named_rows), fit, is_padded
    )


def _has_padded_delimiters(text: str, delimiter: str) -> bool:
    """Whether the last line of a text has delimiters outside quotes, and a space follows each."""
    line = text.removesuffix("\n").rpartition("\n")[2]
    # Delimiters within quotes, and those before empty cells at the end, do not count.
    line = re.sub('"[^"]*"', '""', line).rstrip(f" {delimiter}")
    return line.count(f"{delimiter} ") == line.count(delimiter) > 0


def _strip_cells(path: str, delimiter: str) -> None:
    """Removes the spaces around each cell from a file, but not those within its quotes."""
    ends = re.escape(delimiter) + "\n"
    # The first group is a cell without its leading spaces, and the second is the character after it.
    cell = re.compile(f' *+((?:"[^"]*+")*+[^{ends}]*+)([{ends}]?)'.encode())
    with open(path, "r+b") as file:
        # The file is rewritten in place. Cells only shrink, so the writing stays behind the reading.
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as text:
            file.writelines(match[1].rstrip(b" ") + match[2] for match in cell.finditer(text))
        file.truncate()


def _is_quoted(path: str, delimiter: str) -> bool:
    """Whether quotation marks enclose cells, and are not ordinary characters, as in many TSV files.

    That is assumed for other delimiters. With tabs, the whole file must be valid with such quoting.
    """
    if delimiter != "\t":
        return True
    with open(path, encoding="utf-8", newline="") as file:
        try:
            for _ in csv.reader(file, delimiter=delimiter, strict=True):
                pass
        except csv.Error:
            return False
    return True


def _rows(path: str, name: str, dialect: _Dialect) -> Iterator[tuple[str, object]]:
    """Yields the place and cells of each row in `path`, a copy of the file `name` after its header.

    Empty rows and repetitions of the header are skipped.
    """
    delimiter = dialect.delimiter
    header = dialect.header
    row_number = dialect.header_row
    quoting = csv.QUOTE_MINIMAL if _is_quoted(path, delimiter) else csv.QUOTE_NONE
    with open(path, encoding="utf-8", newline="") as file:
        try:
            for row in csv.reader(file, delimiter=delimiter, quoting=quoting):
                row_number += 1
                place = f"{name}, row {row_number}"
                if row and row[-1].endswith(f"\n{_END}"):
                    raise ValueError(f"{place} is damaged or incomplete: a quote is never closed")
                # A row counts as empty if it holds only spaces and delimiters, of any dialect.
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
                f"{name}, row {row_number + 1} has more than {json_lines.MAX_RECORD_CHARACTERS:,} "
                f"characters, which is the limit, or a quote that is never closed"
            ) from error
