"""Streams the records of a file, a folder or an archive, in bounded memory."""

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

_WANTED = ("train", "training", "trainable", "loss", "loss_mask", "loss_weight", "loss_scale", "weight")
_UNWANTED = ("mask", "masked", "deleted", "rejected")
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
      only_text: whether records must be documents.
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
        """See `Reader.JSON_OR_TEXT`."""
        return self.reader <= Reader.JSON_OR_TEXT

    @property
    def is_literal(self) -> bool:
        """See `Reader.UNREPAIRED`."""
        return self.reader <= Reader.UNREPAIRED


@dataclasses.dataclass
class Reading:
    """What was read, filled in as the records are consumed. It holds only JSON values."""

    files: list[str] = dataclasses.field(default_factory=list)
    other_splits: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    left_out: list[str] = dataclasses.field(default_factory=list)
    formats: list[str] = dataclasses.field(default_factory=list)
    records: int = 0
    empty: int = 0  # with the unwanted ones
    unwanted: int = 0
    unused: Unused = dataclasses.field(default_factory=Unused)

    def unread(self) -> list[str]:
        """Returns the files of other splits, and those of none."""
        return list(itertools.chain(*self.other_splits.values(), self.left_out))


class EmptySplitError(ValueError):
    """There is no record in the split that was asked for."""


def read(source: Source, reading: Reading) -> Iterator[Record]:
    """Yields the records: all documents, or none. Consume a document before asking for the next.

    Files come in the natural order of their names, and text has LF line endings.

    Raises:
      ValueError: the data is empty, binary, damaged, ambiguous or past a limit; the message says which.
      OSError: it cannot be read.
    """
    if source.encoding is not None:
        decoding.check_encoding(source.encoding)
    binary = list[str]()
    first = dict[bool, str]()
    for member in _with_errors_named(_members(source, reading)):
        if member.is_alone and source.train_split not in ("", layout.TRAIN, layout.ANY):
            raise ValueError(
                f"{flag('split')} needs a dataset or a folder, and {member.name} is one file"
            )
        if member.split != source.split:
            reading.other_splits.setdefault(member.split, []).append(member.name)
            continue
        try:
            kind, description, records = _open(member, source, reading)
        except decoding.NotTextError:
            if member.is_alone or layout.is_named_as_text(member.name):
                raise
            binary.append(member.name)
            continue
        if kind is None:
            continue
        first.setdefault(kind == formats.TEXT, member.name)
        if len(first) > 1:
            raise ValueError(
                f"{first[True]} holds plain text and {first[False]} examples with answers, which "
                f"cannot be mixed; give files of one kind"
            )
        reading.files.append(member.name)
        reading.formats = list(dict.fromkeys([*reading.formats, description]))
        for record in records:
            reading.records += 1
            if record is None:
                reading.empty += 1
            else:
                yield record
    if binary:
        progress.warning(f"skipped {len(binary)} binary file(s), such as {binary[0]}")
    reading.left_out += binary
    if reading.records == reading.empty:
        hint = "".join(
            f" to train on; a file such as {name} is read only if it is named itself"
            for name in reading.unread()[:1]
        )
        raise EmptySplitError(f"{source.path} holds no text{hint}")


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
    def choose(place: str, names: Sequence[str], folder: Path | None = None) -> dict[str, str]:
        if source.is_json_or_text:
            return dict.fromkeys(names, layout.TRAIN)
        if folder is None:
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
    excluded = set[tuple[int, int]]()
    without = source.without
    if without:
        excluded.update(map(_identity, paths.files(without) if without.is_dir() else [without]))
    for name, split in choose(str(source.path), names, source.path).items():
        if _identity(file := source.path / name) not in excluded:
            yield from containers.members(file, choose, split)


def _identity(file: Path) -> tuple[int, int]:
    """The same for all links to a file."""
    status = file.stat()
    return status.st_dev, status.st_ino


def _open(
    member: Member, source: Source, reading: Reading
) -> tuple[str | None, str, Iterator[Record | None]]:
    """Returns the format of a file (None if it is empty), its description, and its records."""
    name = member.name
    chunks = _with_errors_named(member.chunks)
    start = next(chunks, b"")
    repairs = not source.is_literal
    chunks = itertools.chain([start], chunks)
    if start.startswith(_LFS_POINTER):
        raise ValueError(f"{name} is a Git LFS pointer, not the data; run `git lfs pull`")
    if _is_columnar(name, start) and not source.is_json_or_text:
        extras.require("pyarrow", "finetune", name)
        from gossip_jax.runner.tasks.records import columnar

        rows = columnar.records(member._replace(chunks=chunks))
    else:
        pieces = filter(None, decoding.decode(chunks, name, source.encoding))
        head = next(pieces, "")
        pieces = itertools.chain([head], pieces)
        known = formats.known_fields(source.field)
        has_fields = source.field is not None and member.is_alone
        is_json = json_lines.is_json(name, head) or (repairs and json_lines.starts_with_turns(head))
        is_delimited = has_fields and not is_json and not head.lstrip().startswith(("{", "[", '"'))
        if (is_delimited or layout.suffix(name) in _DELIMITED_SUFFIXES) and not source.is_json_or_text:
            rows = delimited.records(pieces, name, known, strips=source.reader > Reader.PADDED)
        elif is_json or has_fields:
            rows = json_lines.records(pieces, name)
            if repairs:
                rows = json_lines.unwrapped(rows, known, reading.unused.add)
        else:
            return formats.TEXT if head else None, "plain text", iter([Document(pieces, False)])
    if repairs:
        rows = ((place, _repaired(row, place, source.field)) for place, row in rows)
    sample = formats.sample(rows)
    if not sample:
        return None, "", iter(())
    format = formats.detect(sample, source.field, source.only_text or source.is_json_or_text)
    if repairs and source.field is None and not source.only_text:
        format = formats.with_answer(format, sample)

    def convert(place: str, row: object) -> Record | None:
        if not (repairs and isinstance(row, dict)):
            return formats.convert(format, place, row)
        others = format.unused(row)
        if format.name != formats.TEXT and _is_unwanted(others):
            reading.unwanted += 1
            return None
        record = formats.convert(format, place, row)
        overridden = format.overridden(row, record) if isinstance(record, Chat) else {}
        used = [value for key, value in row.items() if key not in others and key not in overridden]
        reading.unused.add(overridden | (others if source.field is None else {}), used)
        return record

    records = itertools.starmap(convert, itertools.chain(sample, rows))
    return format.name, format.describe(sample), records


def _is_columnar(name: str, head: bytes) -> bool:
    return head.startswith(_COLUMNAR_MAGIC) or (
        bool(head) and layout.suffix(name) in _COLUMNAR_SUFFIXES
    )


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
    named = None if field is None else {"system", *formats.known_fields(field)}
    found = dict(value)
    for key, one in value.items():
        if named is None or key.lower() in named:
            found[key] = _field(one, f"{place}: the field {key!r:.40}")
    functions = turns.parsed(found.get("functions"))
    if isinstance(functions, list) and not found.get("tools"):
        del found["functions"]
        found["tools"] = [{"type": "function", "function": one} for one in functions]
    return found


def _is_unwanted(marked: Mapping[str, object]) -> bool:
    """Whether a turn, or a record with an answer, says that it is not to be learnt."""
    said = {key: str(marked.get(key)).lower() for key in (*_WANTED, *_UNWANTED, "label")}
    return (
        any(said[key] in ("false", "0", "0.0") for key in _WANTED)
        or any(said[key] == "true" for key in _UNWANTED)
        or said["label"] == "false"  # a number may be a class
    )


def _is_missing(value: object) -> bool:
    """Whether this is a data frame's missing value, or that as `str` writes it."""
    return value == "nan" or (isinstance(value, float) and math.isnan(value))


def _field(value: object, place: str) -> object:
    if isinstance(value, str) and (printed := _PRINTED_TURNS.match(value)) and not turns.is_chat(value):
        with_commas = turns.parsed(re.sub(r"\}\n \{", "}, {", value))  # NumPy prints none
        if turns.is_chat(with_commas):
            value = with_commas
        elif isinstance(with_commas, str) and re.search(f"{printed[1]}(role|from){printed[1]}", value):
            raise ValueError(f"{place} holds turns that cannot be parsed; save the chats as JSON Lines")
    if turns.has_known_role(value) and isinstance(listed := turns.parsed(value), list):
        return [_turn(turns.parsed(turn)) for turn in listed]
    return None if _is_missing(value) else value


def _turn(given: object) -> object:
    if not isinstance(given, dict):
        return given
    turn = {key: one for key, one in given.items() if not _is_missing(one)}
    key = "content" if "role" in turn else "value"
    if _is_missing(given.get(key)):
        turn[key] = ""
    calls = turns.parsed(turn.pop("tool_calls", None)) or []
    calls = list(calls) if isinstance(calls, list) else [calls]
    call = turn.pop("function_call", None)
    if call:
        calls.append(call)
    parts = turn.get(key)
    if isinstance(parts, list):
        turn[key] = []
        for part in parts:
            kind = str(part.get("type")) if isinstance(part, dict) else ""
            text = kind and next(filter(None, map(part.get, ("text", "value", "content", kind))), "")
            if kind in turns.REASONING and isinstance(text, str):
                turn[turns.REASONING[0]] = f"{turn.get(turns.REASONING[0]) or ''}{text}"
            elif kind == "tool_call" and text:
                calls.append(text)
            else:
                turn[key].append({"text": text} if kind == "text" else part)
    if calls:
        turn["tool_calls"] = [_call(turns.parsed(call)) for call in calls]
    if _is_unwanted(turn) or (_is_missing(given.get(key)) and not calls):
        turn["weight"] = 0
    return turn


def _call(call: object) -> object:
    if isinstance(call, dict) and "function" not in call and "name" in call:
        outer = {key: one for key, one in call.items() if key in ("id", "type")}
        function = {key: one for key, one in call.items() if key not in outer}
        return {"type": "function", **outer, "function": function}
    return call
