"""Streams the records of a file, a folder or an archive, in bounded memory.

A *member* is one decompressed file. A *row* is a value as that file holds it, and comes with its
*place*, the file and line for messages. `formats` converts rows to *records*: documents, chats or
completions. A *turn* is one message of a chat. To *repair* a row is to rewrite a variant that some tool
has saved in the usual form.
"""

import contextlib
import dataclasses
import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from gossip_jax.runner.tasks import paths
from gossip_jax.runner.tasks.records import (
    containers,
    decoding,
    delimited,
    formats,
    json_lines,
    layout,
    turns,
)
from gossip_jax.runner.tasks.records.containers import Member
from gossip_jax.runner.tasks.records.formats import Chat, Document, Record
from gossip_jax.runner.tasks.records.unused import Unused
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.util import extras
from gossip_jax.runner.util.files import reason
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress

_LFS_POINTER = b"version https://git-lfs."
_COLUMNAR_MAGIC = (b"PAR1\x15", b"ARROW1\0")
_COLUMNAR_SUFFIXES = ("parquet", "pq", "arrow", "feather")
_DELIMITED_SUFFIXES = ("csv", "tsv")
# A record or a turn is not learnt if a key that includes it is false, or one that excludes it is true.
_KEYS_THAT_INCLUDE = (
    "train",
    "training",
    "trainable",
    "loss",
    "loss_mask",
    "loss_weight",
    "loss_scale",
    "weight",
)
_KEYS_THAT_EXCLUDE = ("mask", "masked", "deleted", "rejected")
# This matches the start of a list of turns that was saved as text, as Python prints it or as JSON.
_PRINTED_TURNS = re.compile(r"""\s*\[\s*\{\s*(["'])(role|content|from|value)\1\s*:""")


@dataclasses.dataclass(frozen=True)
class Source:
    """What to read.

    Attributes:
      path: a file or a folder.
      encoding: the encoding of files without a byte order mark. Default: UTF-8.
      field: the fields that hold the text, as `--text-field` names them. Default: detected.
      split: which files of a folder or archive to read. A single file is a training set.
      without: a file or folder that is not read, because it serves another purpose.
      only_text: whether records must be documents. Their rows are never repaired.
      reader: the version of `Reader`.
      train_split: the name of the dataset's split that is trained on. Default: the usual one.
    """

    path: Path
    encoding: str | None = None
    field: str | None = None
    split: str = layout.TRAIN
    without: Path | None = None
    only_text: bool = False
    reader: int = Reader.WHOLE
    train_split: str = ""

    @property
    def is_json_or_text(self) -> bool:
        """Whether every file is read as JSON or as plain text, as by `Reader.JSON_OR_TEXT`."""
        return self.reader <= Reader.JSON_OR_TEXT

    @property
    def is_literal(self) -> bool:
        """Whether rows are read as they stand, as by `Reader.UNREPAIRED` and for `only_text`."""
        return self.reader <= Reader.UNREPAIRED or self.only_text

    @property
    def strips_cells(self) -> bool:
        """Whether the spaces around the cells of a padded CSV file are dropped."""
        last_padded_reader = Reader.PIECEWISE if self.only_text else Reader.PADDED
        return self.reader > last_padded_reader


@dataclasses.dataclass
class Reading:
    """What was read, filled in as the records are consumed. It holds only JSON values."""

    files: list[str] = dataclasses.field(default_factory=list)
    other_splits: dict[str, list[str]] = dataclasses.field(default_factory=dict)  # their files
    left_out: list[str] = dataclasses.field(default_factory=list)  # binary files, and those of no split
    formats: list[str] = dataclasses.field(default_factory=list)
    records: int = 0
    empty: int = 0  # this includes the unwanted records
    unwanted: int = 0  # records that are marked as not to be learnt
    unused: Unused = dataclasses.field(default_factory=Unused)

    def unread(self) -> list[str]:
        """Returns the files of other splits, and the files that belong to no split."""
        return list(itertools.chain(*self.other_splits.values(), self.left_out))


class EmptySplitError(ValueError):
    """There is no record in the split that was asked for."""


def read(source: Source, reading: Reading) -> Iterator[Record]:
    """Yields the records, which are either all documents or all examples with answers.

    Files come in the natural order of their names, and text has LF line endings. Consume a document
    before asking for the next one.

    Raises:
      ValueError: the data is empty, binary, damaged, ambiguous or past a limit; the message says which.
      OSError: it cannot be read.
    """
    if source.encoding is not None:
        decoding.check_encoding(source.encoding)
    binary_files: list[str] = []
    first_text_file = None
    first_answer_file = None
    for member in _with_errors_named(_members(source, reading)):
        if member.is_alone and source.train_split not in ("", layout.TRAIN, layout.ANY):
            raise ValueError(
                f"{flag('split')} needs a dataset or a folder, and {member.name} is one file"
            )
        if member.split != source.split:
            reading.other_splits.setdefault(member.split, []).append(member.name)
            continue
        try:
            format_name, description, records = _open(member, source, reading)
        except decoding.NotTextError:
            if member.is_alone or layout.is_named_as_text(member.name):
                raise
            binary_files.append(member.name)
            continue
        if format_name is None:
            continue
        if format_name == formats.TEXT:
            first_text_file = first_text_file or member.name
        else:
            first_answer_file = first_answer_file or member.name
        if first_text_file and first_answer_file:
            raise ValueError(
                f"{first_text_file} holds plain text and {first_answer_file} examples with answers, "
                f"which cannot be mixed; give files of one kind"
            )
        reading.files.append(member.name)
        if description not in reading.formats:
            reading.formats = [*reading.formats, description]
        for record in records:
            reading.records += 1
            if record is None:
                reading.empty += 1
            else:
                yield record
    if binary_files:
        progress.warning(f"skipped {len(binary_files)} binary file(s), such as {binary_files[0]}")
    reading.left_out += binary_files
    if reading.records == reading.empty:
        message = f"{source.path} holds no text"
        unread = reading.unread()
        if unread:
            message += f" to train on; a file such as {unread[0]} is read only if it is named itself"
        raise EmptySplitError(message)


def is_table(name: str, head: bytes) -> bool:
    """Whether a file that starts with these bytes is Parquet, Arrow, CSV or TSV."""
    return _is_columnar(name, head) or layout.suffix(name) in _DELIMITED_SUFFIXES


@contextlib.contextmanager
def errors_named() -> Iterator[None]:
    """Gives an OSError a one-line message that names the file."""
    try:
        yield
    except OSError as error:
        raise OSError(f"the text cannot be read: {reason(error)}") from error


def _members(source: Source, reading: Reading) -> Iterator[Member]:
    """Yields the data files of all splits, and notes the other files in `reading`."""

    def choose(place: str, names: Sequence[str], folder: Path | None = None) -> dict[str, str]:
        """Returns the split of each file to read in `folder` or, if that is None, in an archive.

        `place` is the name of that folder or archive.
        """
        if source.is_json_or_text:
            return dict.fromkeys(names, layout.TRAIN)
        if folder is None:
            # In a folder, `train_split` has already chosen the archive, and does not apply inside it.
            chosen = layout.splits(names, "" if source.path.is_dir() else source.train_split)
        elif source.is_literal:
            patterns = layout.default_configuration(folder, place).patterns
            declared = layout.declared_splits(names, patterns, layout.matches_loosely)
            chosen = declared or layout.splits(names)
        else:
            chosen = layout.card_splits(folder, names, source.train_split)
        reading.left_out += [f"{place}/{name}" for name in names if name not in chosen]
        return chosen

    if not source.path.is_dir():
        yield from containers.members(source.path, choose)
        return
    names = [file.relative_to(source.path).as_posix() for file in paths.files(source.path)]
    excluded: set[tuple[int, int]] = set()
    if source.without:
        excluded_files = paths.files(source.without) if source.without.is_dir() else [source.without]
        excluded = {_identity(file) for file in excluded_files}
    for name, split in choose(str(source.path), names, source.path).items():
        file = source.path / name
        if _identity(file) not in excluded:
            yield from containers.members(file, choose, split)


def _identity(file: Path) -> tuple[int, int]:
    """Returns a value that is the same for all links to a file."""
    status = file.stat()
    return status.st_dev, status.st_ino


def _open(
    member: Member, source: Source, reading: Reading
) -> tuple[str | None, str, Iterator[Record | None]]:
    """Returns the format of a file (None if it is empty), its description, and its records."""
    name = member.name
    chunks = _with_errors_named(member.chunks)
    first_chunk = next(chunks, b"")
    should_repair = not source.is_literal
    chunks = itertools.chain([first_chunk], chunks)
    if first_chunk.startswith(_LFS_POINTER):
        raise ValueError(f"{name} is a Git LFS pointer, not the data; run `git lfs pull`")
    if _is_columnar(name, first_chunk) and not source.is_json_or_text:
        extras.require("pyarrow", "finetune", name)
        from gossip_jax.runner.tasks.records import columnar

        rows = columnar.records(member._replace(chunks=chunks))
    else:
        pieces = (piece for piece in decoding.decode(chunks, name, source.encoding) if piece)
        head = next(pieces, "")
        pieces = itertools.chain([head], pieces)
        known_fields = formats.known_fields(source.field)
        # With `--text-field`, a single file holds records, whatever its name. It is taken for a table
        # unless it is named or begins like JSON.
        has_fields = source.field is not None and member.is_alone
        is_json = json_lines.is_json(name, head) or (
            should_repair and json_lines.starts_with_turns(head)
        )
        is_delimited = has_fields and not is_json and not head.lstrip().startswith(("{", "[", '"'))
        if (is_delimited or layout.suffix(name) in _DELIMITED_SUFFIXES) and not source.is_json_or_text:
            rows = delimited.records(pieces, name, known_fields, strips=source.strips_cells)
        elif is_json or has_fields:
            rows = json_lines.records(pieces, name)
            if should_repair:
                rows = json_lines.unwrapped(rows, known_fields, reading.unused.add)
        else:
            format_name = formats.TEXT if head else None
            return format_name, "plain text", iter([Document(pieces, is_record=False)])
    if should_repair:
        rows = ((place, _repaired(row, place, source.field)) for place, row in rows)
    sample = formats.sample(rows)
    if not sample:
        return None, "", iter(())
    format = formats.detect(sample, source.field, source.only_text or source.is_json_or_text)
    if should_repair and source.field is None:
        format = formats.with_answer(format, sample)

    def convert(place: str, row: object) -> Record | None:
        """Returns a row's record, or None if it is empty or unwanted, and counts its unused text."""
        if not (should_repair and isinstance(row, dict)):
            return formats.convert(format, place, row)
        unused_fields = format.unused(row)
        if format.name != formats.TEXT and _is_unwanted(unused_fields):
            reading.unwanted += 1
            return None
        record = formats.convert(format, place, row)
        overridden = format.overridden(row, record) if isinstance(record, Chat) else {}
        used_values = [
            value for key, value in row.items() if key not in unused_fields and key not in overridden
        ]
        # A user who names the fields has left out the others on purpose.
        unused = overridden | unused_fields if source.field is None else overridden
        reading.unused.add(unused, used_values)
        return record

    records = itertools.starmap(convert, itertools.chain(sample, rows))
    return format.name, format.describe(sample), records


def _is_columnar(name: str, head: bytes) -> bool:
    if head.startswith(_COLUMNAR_MAGIC):
        return True
    return bool(head) and layout.suffix(name) in _COLUMNAR_SUFFIXES


def _with_errors_named[T](items: Iterator[T]) -> Iterator[T]:
    with errors_named():
        yield from items


def _repaired(value: object, place: str, field: str | None) -> object:
    """Rewrites a row, as some tool has saved it, in the form that `formats` and `turns` read.

    Its meaning stays the same. `field` is the value of `--text-field`.

    Raises:
      ValueError: it holds turns that cannot be parsed.
    """
    if value == [] or turns.has_known_role(value):
        value = {"messages": value}
    if not isinstance(value, dict):
        return value
    # None stands for all fields.
    fields_to_repair = None if field is None else {"system", *formats.known_fields(field)}
    row = dict(value)
    for key, content in value.items():
        if fields_to_repair is None or key.lower() in fields_to_repair:
            row[key] = _repaired_field(content, f"{place}: the field {key!r:.40}")
    functions = turns.parsed(row.get("functions"))
    if isinstance(functions, list) and not row.get("tools"):
        del row["functions"]
        row["tools"] = [{"type": "function", "function": function} for function in functions]
    return row


def _is_unwanted(marked: Mapping[str, object]) -> bool:
    """Whether a turn, or a record with an answer, says that it is not to be learnt."""
    marks = {
        key: str(marked.get(key)).lower() for key in (*_KEYS_THAT_INCLUDE, *_KEYS_THAT_EXCLUDE, "label")
    }
    return (
        any(marks[key] in ("false", "0", "0.0") for key in _KEYS_THAT_INCLUDE)
        or any(marks[key] == "true" for key in _KEYS_THAT_EXCLUDE)
        or marks["label"] == "false"  # a number may be a class
    )


def _is_missing(value: object) -> bool:
    """Whether a value is NaN or "nan", which is how data frames save a missing value."""
    return value == "nan" or (isinstance(value, float) and math.isnan(value))


def _repaired_field(value: object, place: str) -> object:
    """Parses a field that holds printed turns, and repairs the turns. A missing value becomes None."""
    if isinstance(value, str):
        printed = _PRINTED_TURNS.match(value)
        if printed and not turns.is_chat(value):
            quote = printed[1]
            with_commas = turns.parsed(re.sub(r"\}\n \{", "}, {", value))  # NumPy prints no commas
            if turns.is_chat(with_commas):
                value = with_commas
            elif isinstance(with_commas, str) and re.search(f"{quote}(role|from){quote}", value):
                # The text names a speaker, but `parsed` has failed on it and returned it as a string.
                raise ValueError(
                    f"{place} holds turns that cannot be parsed; save the chats as JSON Lines"
                )
    if turns.has_known_role(value):
        chat = turns.parsed(value)
        if isinstance(chat, list):
            return [_repaired_turn(turns.parsed(turn)) for turn in chat]
    return None if _is_missing(value) else value


def _repaired_turn(original: object) -> object:
    """Gathers a turn's tool calls and reasoning under their usual keys, and drops missing values.

    A turn gets the weight 0, and so is not learnt, if it is marked as unwanted, or if its content is
    missing and it calls no tool.
    """
    if not isinstance(original, dict):
        return original
    turn = {key: value for key, value in original.items() if not _is_missing(value)}
    content_key = "content" if "role" in turn else "value"
    lacks_content = _is_missing(original.get(content_key))
    if lacks_content:
        turn[content_key] = ""
    tool_calls = turns.parsed(turn.pop("tool_calls", None)) or []
    calls = list(tool_calls) if isinstance(tool_calls, list) else [tool_calls]
    function_call = turn.pop("function_call", None)
    if function_call:
        calls.append(function_call)
    parts = turn.get(content_key)
    if isinstance(parts, list):
        reasoning_key = turns.REASONING[0]
        content = []
        for part in parts:
            part_type, payload = _type_and_payload(part)
            if part_type in turns.REASONING and isinstance(payload, str):
                turn[reasoning_key] = f"{turn.get(reasoning_key) or ''}{payload}"
            elif part_type == "tool_call" and payload:
                calls.append(payload)
            elif part_type == "text":
                content.append({"text": payload})
            else:
                content.append(part)
        turn[content_key] = content
    if calls:
        turn["tool_calls"] = [_repaired_call(turns.parsed(call)) for call in calls]
    if _is_unwanted(turn) or (lacks_content and not calls):
        turn["weight"] = 0
    return turn


def _type_and_payload(part: object) -> tuple[str, object]:
    """Returns the type of one part of a turn's content, and what the part holds, or ""."""
    if not isinstance(part, dict):
        return "", ""
    part_type = str(part.get("type"))
    for key in ("text", "value", "content", part_type):
        if part.get(key):
            return part_type, part[key]
    return part_type, ""


def _repaired_call(call: object) -> object:
    """Gives a tool call that is only a name with arguments the nested form of OpenAI."""
    if isinstance(call, dict) and "function" not in call and "name" in call:
        outer = {key: value for key, value in call.items() if key in ("id", "type")}
        function = {key: value for key, value in call.items() if key not in outer}
        return {"type": "function", **outer, "function": function}
    return call
