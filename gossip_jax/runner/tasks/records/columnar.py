"""Reads the rows of Parquet and Arrow files, a few at a time."""

import contextlib
import json
import os
import tempfile
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet

from gossip_jax.runner.tasks.records import containers
from gossip_jax.runner.util.files import brief

_BATCH_BYTES = 2**20
_MAX_BATCH_ROWS = 256


def records(member: containers.Member) -> Iterator[tuple[str, object]]:
    """Yields each row's place, such as "a.parquet, record 3", and the row as JSON would give it.

    Raises:
      ValueError: the file is damaged or past a limit.
    """
    num_records = 0
    expanded_bytes = 0
    with contextlib.ExitStack() as stack:
        path = member.file
        if path is None:  # Parquet's index is at the end of the file, so a stream is copied to disk
            copy = stack.enter_context(tempfile.NamedTemporaryFile())
            copy.writelines(member.chunks)
            copy.flush()
            path = copy.name
        file = stack.enter_context(pa.OSFile(os.fsencode(path)))
        try:
            for batch in _batches(file):
                expanded_bytes += batch.nbytes
                containers.require_expansion(member.name, file.size(), expanded_bytes)
                batch.validate(full=True)  # damaged offsets would be followed blindly
                columns = [_values(column) for column in batch.columns]
                for row in zip(*columns, strict=True):
                    num_records += 1
                    record = dict(zip(batch.schema.names, row, strict=True))
                    yield f"{member.name}, record {num_records}", record
        except (pa.ArrowException, OSError, UnicodeError, OverflowError, json.JSONDecodeError) as error:
            raise ValueError(
                f"{member.name} is damaged or incomplete from record {num_records + 1} on: "
                f"{brief(error)}"
            ) from error


def _batches(file: pa.NativeFile) -> Iterator[pa.RecordBatch]:
    """Yields small batches of rows from Parquet, an Arrow file or an Arrow stream."""
    magic = file.read(6)
    file.seek(0)
    if magic.startswith(b"PAR1"):
        # Reads are buffered, because a row group may be as large as the file.
        table = pyarrow.parquet.ParquetFile(
            file, buffer_size=2**16, pre_buffer=False, page_checksum_verification=True
        )
        for index in range(table.num_row_groups):
            row_group = table.metadata.row_group(index)
            rows_per_batch = _BATCH_BYTES * row_group.num_rows // max(row_group.total_byte_size, 1)
            yield from table.iter_batches(
                min(rows_per_batch + 1, _MAX_BATCH_ROWS), [index], use_threads=False
            )
        return
    if magic == b"ARROW1":
        indexed = pa.ipc.open_file(file)
        stored_batches = map(indexed.get_batch, range(indexed.num_record_batches))
    else:
        stored_batches = pa.ipc.open_stream(file)
    for batch in stored_batches:
        for start in range(0, batch.num_rows, _MAX_BATCH_ROWS):
            yield batch.slice(start, _MAX_BATCH_ROWS)


def _values(column: pa.Array) -> list[object]:
    """Returns a column as the Python values that JSON would give. Dates and times become None."""
    arrow_type = column.type
    if pa.types.is_temporal(arrow_type):  # times are never text, and some have no Python value
        return [None] * len(column)
    values = column.to_pylist()
    if arrow_type.num_fields or isinstance(arrow_type, pa.JsonType):  # only nested types have fields
        return [_as_in_json(value, arrow_type) for value in values]
    return values


def _as_in_json(value: object, arrow_type: pa.DataType) -> object:
    """Converts a nested Arrow value to what JSON would give.

    It drops the nulls with which Arrow gives all structs of a column the same keys.
    """
    if isinstance(value, dict) and isinstance(arrow_type, pa.StructType):
        return {
            key: _as_in_json(item, arrow_type[key].type)
            for key, item in value.items()
            if item is not None
        }
    if isinstance(value, list) and isinstance(arrow_type, pa.MapType):
        return {key: _as_in_json(item, arrow_type.item_type) for key, item in value}
    if isinstance(value, list) and arrow_type.num_fields == 1:  # a list type; its field is the item
        return [_as_in_json(item, arrow_type.field(0).type) for item in value]
    if isinstance(value, str) and isinstance(arrow_type, pa.JsonType):
        return json.loads(value)
    return value
