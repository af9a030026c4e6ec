"""Decides what the records of a file are (documents, chats or instructions), and converts them.

A *row* is a value as the file holds it, and comes with its *place*, the file and line for messages. A
*part* is a role in a record, such as "user", "assistant", "system" or "messages", and a *field* is the
row's key that holds a part. A *turn* is one message of a chat.
"""

import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from gossip_jax.runner.tasks.records import json_lines, turns
from gossip_jax.runner.tasks.records.turns import Message
from gossip_jax.runner.util.flag_names import flag

TEXT = "text"
CHAT = "chat"
INSTRUCTION = "instruction"
COMPLETION = "prompt and completion"

_SAMPLE_RECORDS = 1000
_SAMPLE_CHARACTERS = 2**22
_TEXT_FIELDS = ("text", "content", "body")
_CHAT_FIELDS = ("messages", "conversations", "conversation")
_QUESTIONS = ("instruction", "prompt", "question", "query", "input")
_ANSWERS = ("output", "response", "answer", "completion")
_OPTIONAL_FIELDS = {
    "input": ("input", "context"),
    "system": ("system", "system_prompt"),
    "history": ("history",),
    "tools": ("tools",),
    "options": ("chat_template_kwargs",),
}
_CHAT_PARTS = ("system", "tools", "options")
_NAMED_PARTS = ("user", "assistant", "system", "input")
_NUMBER = re.compile(r"[-+\d.,eE\s]*")

PART_FIELDS = (
    *_TEXT_FIELDS,
    *_CHAT_FIELDS,
    *_QUESTIONS,
    *_ANSWERS,
    *itertools.chain(*_OPTIONAL_FIELDS.values()),
)
"""The usual names of the fields that hold a part of a record."""

LABEL_FIELD = re.compile(r"|(.*[_ ])?(id|uuid|idx|index|url|label|source)|unnamed: \d+", re.IGNORECASE)
"""The names of fields that identify or classify a record."""


class Document(NamedTuple):
    """A text in which every token counts: a whole file, or one record."""

    pieces: Iterator[str]  # consecutive portions of the text
    is_record: bool


class Chat(NamedTuple):
    """A conversation. The assistant's turns from index `first_answer` on are its answers."""

    place: str  # the file and record, for messages
    messages: list[Message]
    variables: Mapping[str, object]  # for the chat template, such as tools
    first_answer: int = 0


class Completion(NamedTuple):
    """A text and its continuation, to which no chat template is applied."""

    place: str
    prompt: str
    completion: str


Record = Document | Chat | Completion


class Format(NamedTuple):
    """What a file's records are, and the field that holds each part of one."""

    name: str
    # The field of each part. Text has no parts, so each of its fields maps to itself. The mapping is
    # empty if the rows are bare strings.
    fields: Mapping[str, str]
    optional: tuple[str, ...] = ()  # parts that any record may have, under their usual names

    def fields_among(self, keys: Iterable[str]) -> dict[str, str]:
        """Returns the field of each part, for records with these keys."""
        others = [key for key in keys if key not in self.fields.values()]
        fields = dict(self.fields)
        for part in self.optional:
            key = _first_key(_OPTIONAL_FIELDS[part], others)
            if key:
                fields[part] = key
        return fields

    def unused(self, row: Mapping[str, object]) -> dict[str, object]:
        """Returns the fields of a row that hold none of its parts."""
        used_fields = self.fields_among(row).values()
        return {key: value for key, value in row.items() if key not in used_fields}

    def overridden(self, row: Mapping[str, object], chat: Chat) -> dict[str, object]:
        """Returns a row's system and input fields if their text did not reach `chat`, its record.

        For example, `convert` ignores the system field of a row whose chat already has a system turn.
        """
        if self.name != CHAT:
            return {}
        fields = self.fields_among(row)
        chat_texts = list(turns.texts(chat.messages))
        keys = [fields[part] for part in ("system", "input") if part in fields]
        missing: dict[str, object] = {}
        for key in keys:
            text = row.get(key)
            if isinstance(text, str) and not any(text in chat_text for chat_text in chat_texts):
                missing[key] = text
        return missing

    def describe(self, rows: Sequence[tuple[str, object]]) -> str:
        """Names the format, the fields of these rows that it uses, and those that it ignores."""
        keys = dict.fromkeys(key for _, row in rows if isinstance(row, dict) for key in row)
        used_fields = self.fields_among(keys).values()
        ignored = [key for key in keys if key not in used_fields]
        description = self.name
        if used_fields:
            description += f", from {_listed(used_fields)}"
        if ignored:
            description += f", ignoring {_listed(ignored)}"
        return description


def known_fields(field: str | None) -> set[str]:
    """Returns the lower-case names by which a table's header is recognised, given `--text-field`."""
    if field is None:
        return {*_TEXT_FIELDS, *_CHAT_FIELDS, *_QUESTIONS, *_ANSWERS}
    names = {field.lower()}
    for item in field.lower().split(","):  # FIELD, or PART=FIELD
        names.add(item.rpartition("=")[2].strip())
    return names


def sample(rows: Iterator[tuple[str, object]]) -> list[tuple[str, object]]:
    """Takes the first rows, from which the format is decided."""
    first_rows = []
    num_characters = 0
    for place, row in itertools.islice(rows, _SAMPLE_RECORDS):
        first_rows.append((place, row))
        num_characters += _num_characters(row)
        if num_characters > _SAMPLE_CHARACTERS:
            break
    return first_rows


def detect(rows: Sequence[tuple[str, object]], field: str | None, only_text: bool) -> Format:
    """Returns the format of records.

    Args:
      rows: the result of `sample`, not empty.
      field: the value of `--text-field`.
      only_text: whether to look for documents alone.

    Raises:
      ValueError: the format is ambiguous, or `field` is invalid.
    """
    columns: dict[str, list[object]] = {}
    for _, row in rows:
        if not isinstance(row, dict):
            continue
        for key, value in row.items():
            column = columns.setdefault(key, [])
            if value is not None:
                column.append(value)
    chat_fields = [
        key for key, values in columns.items() if any(turns.is_chat(value) for value in values)
    ]
    if field is not None:
        return _named_format(field, columns, () if only_text else chat_fields)
    if not any(isinstance(row, dict) for _, row in rows):
        return Format(TEXT, {})
    string_fields = [key for key in columns if any(isinstance(value, str) for value in columns[key])]
    # A field that is null throughout the sample is a candidate too. It is used only if no field holds
    # a string.
    text_field = _first_key(
        _TEXT_FIELDS, [key for key in columns if key in string_fields or not columns[key]]
    )
    if not only_text:
        dialogue = _dialogue_format(columns, chat_fields, has_text=text_field in string_fields)
        if dialogue is not None:
            return dialogue
    place, _ = rows[0]
    listed = _listed(columns)
    if text_field is not None and (text_field in string_fields or not string_fields):
        return Format(TEXT, {text_field: text_field})
    if chat_fields and only_text:
        raise ValueError(
            f"{place} holds a chat in the field {chat_fields[0]!r}; use gossip-jax finetune"
        )
    prose_fields = [key for key in string_fields if not _is_label(key, columns[key])]
    if len(prose_fields) == 1:  # that column is the text, unless a column of nested values holds more
        rivals = [key for key in columns if key in prose_fields or key not in string_fields]
        longest = max(rivals, key=lambda key: _num_characters(columns[key]))
        if longest == prose_fields[0]:
            return Format(TEXT, {longest: longest})
    pair_advice = "" if only_text else ", or a question and its answer as user=FIELD,assistant=FIELD"
    raise ValueError(
        f"{place} has the fields {listed}, and it is not clear which to train on; with "
        f"{flag('text_field')}, name one, or several separated by commas{pair_advice}"
    )


def with_answer(format: Format, rows: Sequence[tuple[str, object]]) -> Format:
    """Returns the format of instructions if records of text also have one field with an answer.

    Otherwise, or if most of the texts already contain their answer, it returns `format`.
    """
    records = [row for _, row in rows if isinstance(row, dict)]
    filled_fields: set[str] = set()
    for record in records:
        filled_fields.update(key for key, value in record.items() if value and isinstance(value, str))
    dialogue_fields = [
        key for key in filled_fields - set(format.fields) if key.lower() in (*_QUESTIONS, *_ANSWERS)
    ]
    if format.name != TEXT or len(dialogue_fields) != 1 or dialogue_fields[0].lower() not in _ANSWERS:
        return format
    (text_field,) = format.fields
    (answer_field,) = dialogue_fields

    def without_spaces(value: object) -> str:
        return "".join(str(value).split())

    answered = [record for record in records if record.get(answer_field)]
    num_contained = sum(
        without_spaces(record[answer_field]) in without_spaces(record.get(text_field))
        for record in answered
    )
    if 2 * num_contained > len(answered):
        return format
    return Format(INSTRUCTION, {"user": text_field, "assistant": answer_field}, tuple(_OPTIONAL_FIELDS))


def convert(format: Format, place: str, row: object) -> Record | None:
    """Returns a row as a record, or None if it is empty.

    Raises:
      ValueError: it does not have this format, or is too long.
    """
    if format.name == TEXT and isinstance(row, str):
        return _document([row], place)
    if not isinstance(row, dict):
        raise ValueError(f"{place} is neither a JSON object nor a string of text")
    for part, key in format.fields.items():
        if key not in row and (format.name == TEXT or part not in _OPTIONAL_FIELDS):
            raise ValueError(f"{place} has no field {key!r}; it has {_listed(row)}")
    fields = format.fields_among(row)
    parts = {part: row[key] for part, key in fields.items() if row.get(key) is not None}
    if format.name == TEXT:
        if not (format.fields and all(isinstance(value, str) for value in parts.values())):
            raise ValueError(f"{place}: the field {','.join(format.fields)!r} must hold a string")
        return _document(list(parts.values()), place) if parts else None
    _check_length(_num_characters(parts), place)
    parts = {part: value for part, value in parts.items() if value not in ("", [])}
    if not parts.keys() & {"messages", "assistant"}:
        return None

    def text(part: str) -> str:
        value = parts.get(part, "")
        if type(value) not in (str, int, float):
            raise ValueError(f"{place}: the field {fields[part]!r} must hold a string")
        return str(value)

    def chat(part: str, role: str) -> list[Message]:
        """Returns the turns in a part of the record.

        A string becomes one turn of `role`, and the user's string is followed by the part "input". The
        part "messages" always holds turns, and ignores `role`.
        """
        if part == "messages" or (format.name == CHAT and turns.is_chat(parts.get(part))):
            return turns.messages(parts[part], place)
        paragraphs = [text(part)]
        if role == "user":
            paragraphs.append(text("input"))
        content = "\n\n".join(paragraph for paragraph in paragraphs if paragraph)
        return [{"role": role, "content": content}]

    if format.name == COMPLETION:
        return Completion(place, text("user"), text("assistant"))
    if "messages" in parts:
        prompt_turns = []
        answer_turns = chat("messages", "")
    else:
        prompt_turns = _history(parts, place) + chat("user", "user")
        answer_turns = chat("assistant", "assistant")
    if "system" in parts and not any(turn["role"] == "system" for turn in prompt_turns + answer_turns):
        prompt_turns = chat("system", "system") + prompt_turns
    # The assistant's turns in a chat's prompt are not learnt. Those of an instruction's history are.
    first_answer = len(prompt_turns) if format.name == CHAT else 0
    return Chat(place, prompt_turns + answer_turns, _variables(parts, place), first_answer)


def _dialogue_format(
    columns: Mapping[str, list[object]], chat_fields: list[str], has_text: bool
) -> Format | None:
    """Returns the format of records with answers, or None if the columns do not clearly have one.

    `columns` holds the sampled values of each field, and `chat_fields` names those with turns.
    `has_text` says whether a field such as "text" holds strings.
    """
    filled_fields = [key for key, values in columns.items() if values]
    question = _first_key(_QUESTIONS, filled_fields)
    answer = _first_key(_ANSWERS, filled_fields)
    is_pair = question is not None and answer is not None
    messages = _first_key(_CHAT_FIELDS, chat_fields)
    if messages is None and len(chat_fields) == 1 and not (has_text or is_pair):
        messages = chat_fields[0]
    if messages is not None:
        return Format(CHAT, {"messages": messages}, _CHAT_PARTS)
    # A second question or answer makes the format ambiguous. "input" may accompany a question.
    rivals = [key for key in filled_fields if key.lower() in {*_QUESTIONS, *_ANSWERS} - {"input"}]
    if question is None or answer is None or set(rivals) - {question, answer}:
        return None
    fields = {"user": question, "assistant": answer}
    if question in chat_fields or answer in chat_fields:
        return Format(CHAT, fields, _CHAT_PARTS)
    if (question.lower(), answer.lower()) == ("prompt", "completion"):
        return Format(COMPLETION, fields)
    # A text field competes with the question and answer. The exception is Alpaca's format, known by its
    # field "instruction", in which the text only repeats the other fields.
    if has_text and question.lower() != "instruction":
        return None
    return Format(INSTRUCTION, fields, tuple(_OPTIONAL_FIELDS))


def _named_format(field: str, columns: Mapping[str, object], chat_fields: Sequence[str]) -> Format:
    """Returns the format that `field`, a value of `--text-field`, names.

    The value is one field of turns or of text, several fields of text separated by commas, or pairs
    such as user=FIELD,assistant=FIELD. `chat_fields` names the columns that hold turns.
    """
    if field in chat_fields:
        return Format(CHAT, {"messages": field}, _CHAT_PARTS)
    if field in columns:
        return Format(TEXT, {field: field})
    if "=" not in field:
        return Format(TEXT, {key: key for key in field.split(",")})
    fields = {}
    for item in field.split(","):
        part, _, key = item.partition("=")
        fields[part.strip()] = key.strip()
    if not {"user", "assistant"} <= fields.keys() <= set(_NAMED_PARTS):
        raise ValueError(
            f"{flag('text_field')} must be user=FIELD,assistant=FIELD, and may add system=FIELD and "
            f"input=FIELD; got {field}"
        )
    missing = [key for key in fields.values() if key not in columns]
    if missing:
        raise ValueError(
            f"{flag('text_field')} names {missing[0]!r}, but the fields are {_listed(columns)}"
        )
    return Format(CHAT if set(chat_fields) & set(fields.values()) else INSTRUCTION, fields)


def _history(parts: Mapping[str, object], place: str) -> list[Message]:
    """Returns the turns of a record's earlier questions and answers."""
    pairs = turns.parsed(parts.get("history", []))
    if not (
        isinstance(pairs, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in pairs)
    ):
        raise ValueError(f"{place}: the history must be a list of [question, answer] pairs")
    history = []
    for question, answer in pairs:
        history.append({"role": "user", "content": question})
        history.append({"role": "assistant", "content": answer})
    return turns.messages(history, place)


def _variables(parts: Mapping[str, object], place: str) -> dict[str, object]:
    """Returns the variables that a record gives to the chat template."""
    tools = turns.parsed(parts.get("tools", []))
    options = turns.parsed(parts.get("options", {}))
    if not (isinstance(tools, list) and isinstance(options, dict)):
        raise ValueError(f"{place}: tools must be a list, and chat_template_kwargs an object")
    parsed_tools = [turns.parsed(tool) for tool in tools]
    return {**options, "tools": parsed_tools or None}


def _document(texts: list[str], place: str) -> Document:
    _check_length(sum(map(len, texts)), place)
    text = "\n".join(texts).replace("\r\n", "\n")
    text = text.encode(errors="replace").decode()  # JSON may hold lone surrogates
    return Document(iter([text]), is_record=True)


def _check_length(length: int, place: str) -> None:
    if length > json_lines.MAX_RECORD_CHARACTERS:
        raise ValueError(
            f"{place} has more than {json_lines.MAX_RECORD_CHARACTERS:,} characters, which is the limit"
        )


def _is_label(key: str, values: list[object]) -> bool:
    """Whether a column holds identifiers or numbers, which CSV gives as strings."""
    return bool(LABEL_FIELD.fullmatch(key)) or all(_NUMBER.fullmatch(str(value)) for value in values)


def _num_characters(value: object) -> int:
    if isinstance(value, str | bytes):
        return len(value)
    if isinstance(value, dict):
        return sum(map(_num_characters, value.values()))
    if isinstance(value, list):
        return sum(map(_num_characters, value))
    return 0


def _first_key(names: Sequence[str], keys: Sequence[str]) -> str | None:
    """Returns the key that matches the earliest of the lower-case `names`, in any case, or None."""
    for name in names:
        for key in keys:
            if key.lower() == name:
                return key
    return None


def _listed(keys: Iterable[str]) -> str:
    return ", ".join(f"{key!r:.40}" for key in itertools.islice(keys, 20)) or "none"
