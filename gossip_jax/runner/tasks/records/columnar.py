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
    """Yields each row as its place, for messages, and a dict like that of the same record in JSON.

    Raises:
      ValueError: the file is damaged or past a limit.
    """
    number = 0
    expanded = 0
    with contextlib.ExitStack() as stack:
        path = member.file
        if path is None:  # Parquet's index is at its end
            copy = stack.enter_context(tempfile.NamedTemporaryFile())
            copy.writelines(member.chunks)
            copy.flush()
            path = copy.name
        file = stack.enter_context(pa.OSFile(os.fsencode(path)))
        try:
            for batch in _batches(file):
                expanded += batch.nbytes
                containers.require_expansion(member.name, file.size(), expanded)
                batch.validate(full=True)  # damaged offsets would be followed blindly
                columns = [_values(column) for column in batch.columns]
                for row in zip(*columns, strict=True):
                    number += 1
                    yield (
                        f"{member.name}, record {number}",
                        dict(zip(batch.schema.names, row, strict=True)),
                    )
        except (pa.ArrowException, OSError, UnicodeError, OverflowError, json.JSONDecodeError) as error:
            raise ValueError(
                f"{member.name} is damaged or incomplete from record {number + 1} on: {brief(error)}"
            ) from error


def _batches(file: pa.NativeFile) -> Iterator[pa.RecordBatch]:
    magic = file.read(6)
    file.seek(0)
    if magic.startswith(b"PAR1"):
        # Buffered, because a row group may be as large as the file.
        table = pyarrow.parquet.ParquetFile(
            file, buffer_size=2**16, pre_buffer=False, page_checksum_verification=True
        )
        for index in range(table.num_row_groups):
            group = table.metadata.row_group(index)
            rows = _BATCH_BYTES * group.num_rows // max(group.total_byte_size, 1)
            yield from table.iter_batches(min(rows + 1, _MAX_BATCH_ROWS), [index], use_threads=False)
        return
    if magic == b"ARROW1":
        indexed = pa.ipc.open_file(file)
        stored = map(indexed.get_batch, range(indexed.num_record_batches))
    else:
        stored = pa.ipc.open_stream(file)
    for batch in stored:
        for start in range(0, batch.num_rows, _MAX_BATCH_ROWS):
            yield batch.slice(start, _MAX_BATCH_ROWS)


def _values(column: pa.Array) -> list[object]:
    kind = column.type
    if pa.types.is_temporal(kind):  # never text, and some have no Python value
        return [None] * len(column)
    values = column.to_pylist()
    is_flat = not (kind.num_fields or isinstance(kind, pa.JsonType))
    return values if is_flat else [_as_in_json(value, kind) for value in values]


def _as_in_json(value: object, kind: pa.DataType) -> object:
    """Drops the nulls with which Arrow gives all structs of a column the same keys."""
    if isinstance(value, dict) and isinstance(kind, pa.StructType):
        return {key: _as_in_json(one, kind[key].type) for key, one in value.items() if one is not None}
    if isinstance(value, list) and isinstance(kind, pa.MapType):
        return {key: _as_in_json(one, kind.item_type) for key, one in value}
    if isinstance(value, list) and kind.num_fields == 1:
        return [_as_in_json(one, kind.field(0).type) for one in value]
    return json.loads(value) if isinstance(value, str) and isinstance(kind, pa.JsonType) else value
