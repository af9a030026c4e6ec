"""Reads the rows of CSV and TSV files as spreadsheets and data frames save them."""

import collections
import csv
import io
import itertools
import mmap
import re
import tempfile
from collections.abc import Collection, Iterator
from typing import NamedTuple

import pyarrow as pa
import pyarrow.csv

from gossip_jax.runner.tasks.records import json_lines
from gossip_jax.runner.util.files import brief

_DELIMITERS = ",;\t|"
_NO_DELIMITER = "\x1f"  # for a single column, whose commas need no quotes
_SAMPLE_CHARACTERS = 2**16
_MAX_TITLE_ROWS = 20
_BLOCK_BYTES = 2**18  # pyarrow reads many blocks ahead
_END = "\x1e"  # fills a row that is added last: an unclosed quote swallows it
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
    # Through a file, since pyarrow would call a Python stream from threads that outlive an error.
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", newline="") as copy:
        last = "\n"
        for piece in filter(None, itertools.chain([head[dialect.start :]], pieces)):
            copy.write(last := piece)
        copy.write("\n" * (last[-1] != "\n") + dialect.delimiter.join(_END * len(dialect.header)))
        copy.flush()
        if dialect.is_padded:
            _strip_cells(copy.name, dialect.delimiter)
        for number, row in _rows(copy.name, name, dialect):
            if "".join(row).strip(f" \n{_DELIMITERS}") and list(row) != dialect.header:
                yield f"{name}, row {number}", dict(zip(dialect.header, row, strict=True))


def _sniff(sample: str, name: str, known: Collection[str], strips: bool) -> _Dialect:
    found = []
    for delimiter in _DELIMITERS:
        padded = strips and _dialect(sample, delimiter, known, is_padded=True)
        if one := padded or _dialect(sample, delimiter, known):
            found.append(one)
    best = max(found, key=lambda one: one.merit, default=None)
    if best is None or not (
        best.merit[0] or any(re.fullmatch(r"[^\W\d]\w*", one) for one in best.header)
    ):
        raise ValueError(f"{name} has no header; add a first row that names the columns, such as text")
    counts = collections.Counter(filter(None, best.header))
    if twice := [column for column, count in counts.items() if count > 1]:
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
    """Removes the spaces around each cell from a file, since pyarrow ignores a quote after a space."""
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
        except csv.Error as error:
            return "field limit" in str(error)  # which says nothing about quotes
    return True


def _rows(path: str, name: str, dialect: _Dialect) -> Iterator[tuple[int, tuple[str, ...]]]:
    """Yields the rows with their numbers in a spreadsheet. It starts again if one exceeds a block."""
    last, block = dialect.header_row, _BLOCK_BYTES
    while True:
        try:
            for number, row in _parse(path, name, dialect, block):
                if row[0] == _END:
                    return
                if row[-1].endswith(_END):
                    break
                if number > last:
                    yield (last := number), row
            raise ValueError(
                f"{name}, row {last + 1} is damaged or incomplete: a quote is never closed"
            )
        except pa.ArrowInvalid as error:
            if "straddl" not in str(error) and "Empty CSV" not in str(error):
                raise ValueError(f"{name} is damaged after row {last}: {brief(error)}") from error
            if block >= json_lines.MAX_RECORD_CHARACTERS:
                raise ValueError(
                    f"{name}, row {last + 1} has more than {json_lines.MAX_RECORD_CHARACTERS:,} bytes, "
                    f"which is the limit, or a quote that is never closed"
                ) from error
            block *= 16


def _parse(
    path: str, name: str, dialect: _Dialect, block: int
) -> Iterator[tuple[int, tuple[str, ...]]]:
    columns = [str(index) for index in range(len(dialect.header))]
    uneven: dict[int, pyarrow.csv.InvalidRow] = {}

    def note(row: pyarrow.csv.InvalidRow) -> str:
        uneven[dialect.header_row + row.number] = row
        return "skip"

    def skip_empty(number: int) -> int:
        while row := uneven.pop(number, None):
            if _END in row.text:
                raise ValueError(
                    f"{name}, row {number} is damaged or incomplete: a quote is never closed"
                )
            if row.text.strip(f' "{dialect.delimiter}'):
                raise ValueError(
                    f"{name}, row {number} has {row.actual_columns} cells, but the header has "
                    f"{len(columns)}; put quotes around a text that contains {dialect.delimiter!r}"
                )
            number += 1
        return number

    with pyarrow.csv.open_csv(
        pa.OSFile(path),
        pyarrow.csv.ReadOptions(use_threads=False, block_size=block, column_names=columns),
        pyarrow.csv.ParseOptions(
            delimiter=dialect.delimiter,
            quote_char='"' if _is_quoted(path, dialect.delimiter) else False,
            newlines_in_values=True,
            ignore_empty_lines=False,
            invalid_row_handler=note,
        ),
        pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(columns, pa.string())),
    ) as batches:
        number = dialect.header_row
        for batch in batches:
            for row in zip(*(column.to_pylist() for column in batch.columns), strict=True):
                yield (number := skip_empty(number + 1)), row
        skip_empty(number + 1)
