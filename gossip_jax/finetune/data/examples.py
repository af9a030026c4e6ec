"""Turns chats and completions into tokens, and marks those that count in the loss.

A rendered chat is compared with its record: what a template drops is repaired or named.
"""

import bisect
import collections
import contextlib
import dataclasses
import functools
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np

from gossip_jax.finetune.data.template import ChatTemplate
from gossip_jax.finetune.models.tokenizer import Tokenizer
from gossip_jax.runner.tasks.records import turns, unused
from gossip_jax.runner.tasks.records.formats import Chat, Completion
from gossip_jax.runner.tasks.records.turns import REASONING, Message
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag

_BATCH = 32  # examples encoded in parallel
_MARKER = "7190248366150873"  # stands in for an answer; no filter of a template changes digits
_MAX_TOKEN_CHARACTERS = 64  # on average; a longer text is too long without being tokenised whole

THOUGHTS = "reasoning"
TOOLS = "tools"
"""Parts of a chat that a template may lose. The others are named after their role or their key."""

_NO_TEXT = ("role", "content", "id", "type", "tool_call_id")  # `content` is compared by itself
_KINDS = {"tool_calls": TOOLS, **dict.fromkeys(REASONING, THOUGHTS)}  # by the key in a turn
_SWITCHES = re.compile(r"</?think>|/(?:no_)?think|/system_override")  # which templates consume
_OTHER_ROLE = {"developer": "system", "system": "developer", "tool": "ipython", "ipython": "tool"}


class Example(NamedTuple):
    """One record. Nothing predicts its first token, so that one never counts."""

    tokens: np.ndarray  # int [n]
    counts: np.ndarray  # bool [n]


@dataclasses.dataclass
class Tally:
    """What became of the records. It holds only JSON values."""

    kept: int = 0
    chats: int = 0  # of those that are kept
    too_long: int = 0
    longest: int = 0  # of all records, in tokens, or at least that many
    longest_place: str = ""
    unanswered: int = 0
    lost: dict[str, int] = dataclasses.field(default_factory=dict)  # records, by what they lose


@dataclasses.dataclass(frozen=True)
class Encoder:
    """Encodes records as examples.

    Attributes:
      tokenizer: the model's tokenizer.
      template: renders chats.
      context: an example has at most one token more, which is predicted but no input.
      counts_all: whether all tokens count, and not only the answers.
      is_literal: repair nothing; see `Reader.UNREPAIRED`.
    """

    tokenizer: Tokenizer
    template: ChatTemplate
    context: int
    counts_all: bool = False
    is_literal: bool = False

    @property
    def identity(self) -> list[object]:
        """JSON values that, with the tokenizer, determine the examples."""
        return [self.template.identity, self.context, self.counts_all, self.is_literal]

    def encode(self, records: Iterable[Chat | Completion], tally: Tally) -> Iterator[Example]:
        """Yields the examples, but for those that are too long or have no answer.

        Raises:
          ValueError: the template fails; the message names the record.
        """
        rendered = map(self._text, records)
        limit = _MAX_TOKEN_CHARACTERS * (self.context + 1) + 2**16
        while batch := [(one[0], one[1][:limit], one[2]) for one in itertools.islice(rendered, _BATCH)]:
            encoded = self.tokenizer.encode_all([text for _, text, _ in batch])
            for (record, text, lost), tokens in zip(batch, encoded, strict=True):
                if isinstance(record, Completion):
                    tokens = self.tokenizer.started(tokens) + self.tokenizer.ending(text, tokens)
                if len(tokens) > tally.longest:
                    tally.longest = len(tokens)
                    tally.longest_place = record.place
                if len(tokens) > self.context + 1 or len(text) == limit:
                    tally.too_long += 1
                    continue
                counts = self._counted(record, text, tokens)
                counts[:1] = False
                if not counts.any():
                    tally.unanswered += 1
                    continue
                tally.kept += 1
                tally.chats += isinstance(record, Chat)
                tally.lost |= {kind: tally.lost.get(kind, 0) + 1 for kind in lost}
                yield Example(np.array(tokens), counts)

    def answers(self, chat: Chat) -> list[str]:
        """Returns the text of each answer, with what ends it. Raises like `encode`."""
        chat, text, _ = repaired(chat, self._render)
        return [text[start:end] for start, end in self._answers(chat, text)]

    def _text(self, record: Chat | Completion) -> tuple[Chat | Completion, str, list[str]]:
        if isinstance(record, Completion):
            return record, (record.prompt + record.completion).encode(errors="replace").decode(), []
        render = checked if self.is_literal else repaired
        return render(record, self._render) if record.messages else (record, "", [])

    def _render(self, chat: Chat, to_answer: bool = False) -> str:
        with prefixed(chat.place):
            return self.template.render(chat.messages, chat.variables, to_answer)

    def _counted(self, record: Chat | Completion, text: str, tokens: list[int]) -> np.ndarray:
        """Which tokens count, bool [n]. One that spans the end of the prompt does, as in TRL."""
        if self.counts_all and (self.is_literal or isinstance(record, Completion)):
            return np.ones(len(tokens), bool)
        if isinstance(record, Completion):
            prompt = self.tokenizer.started(self.tokenizer.encode(text[: len(record.prompt)]))
            return np.arange(len(tokens)) >= common_length(prompt, tokens)
        counts = np.full(len(tokens), self.counts_all)
        for start, end in self._answers(record, text, are_wanted=not self.counts_all):
            prompt, answered = self.tokenizer.encode_all([text[:start], text[:end]])
            counts[common_length(prompt, tokens) : len(answered)] = not self.counts_all
        return counts

    def _answers(self, chat: Chat, text: str, are_wanted: bool = True) -> Iterator[tuple[int, int]]:
        """Yields where in a chat's text each answer starts, and where its end-of-turn token ends.

        Templates may render a turn differently once others follow, so the text of the turns so far is
        no prefix of the whole. Instead the whole is rendered again with a marker for the answer.
        """
        indices = [
            index
            for index, turn in enumerate(chat.messages)
            if index >= chat.first_answer
            and turn["role"] == "assistant"
            and (turn.get("weight") != 0) == are_wanted
        ]
        if not indices:
            return
        header = self._header(chat._replace(messages=chat.messages[: indices[0]]))
        end = 0
        marker = _MARKER
        while marker in text:
            marker += "9"
        last = indices[-1]
        has_others = sum(turn["role"] == "assistant" for turn in chat.messages) > len(indices)
        _, closing = self._around(chat._replace(messages=chat.messages[: last + 1]), last, marker)
        for index in indices:
            try:
                before, after = self._around(chat, index, marker)
            except ValueError:  # a strict template takes no answer in place of a tool call
                before = self._around(_answered_at_once(chat, index), index, marker)[0]
                after = None
            start = common_length(before, text)
            if has_others and index and not self.is_literal:  # whose prompts must not be found below
                end = max(end, self._start_of_turn(chat, index - 1, marker, text[:start]))
            # The model also writes what follows the generation prompt, such as an empty <think> block.
            if header and (found := text.rfind(header, end, start)) >= 0:
                start = found + len(header)
            if after is None:
                rest = self._after_call(chat, index, marker, closing, text[start:])
            else:
                rest = after[self._end_of_turn(after, closing) :]
            end = len(text) - len(rest)
            if not text.endswith(rest) or end < start:
                raise ValueError(
                    f"{chat.place}: the answer in turn {index + 1} cannot be found in the chat "
                    f"template's text; give another {flag('chat_template')}, or "
                    f"{flag('loss_on', 'all')}"
                )
            yield start, end

    def _header(self, asked: Chat) -> str:
        """The generation prompt: what the template adds to have the assistant answer."""
        if not asked.messages:
            return ""
        plain = self._render(asked)
        prompted = self._render(asked, to_answer=True)
        return prompted[common_length(plain, prompted) :]

    def _around(self, chat: Chat, index: int, marker: str) -> tuple[str, str]:
        """The text before and after the answer at an index."""
        messages = list(chat.messages)
        messages[index] = {"role": "assistant", "content": marker}
        before, found, after = self._render(chat._replace(messages=messages)).partition(marker)
        if not found:
            raise ValueError(
                f"{chat.place}: the chat template leaves out the answer in turn {index + 1}"
            )
        return before, after

    def _start_of_turn(self, chat: Chat, index: int, marker: str, text: str) -> int:
        """Where the content of a turn starts in the first part of a chat's text; 0 if it is unknown."""
        messages = list(chat.messages)
        messages[index] = messages[index] | {"content": marker}
        with contextlib.suppress(ValueError):
            before, found, _ = self._render(chat._replace(messages=messages)).partition(marker)
            return len(before) if found and text.startswith(before) else 0
        return 0

    def _after_call(self, chat: Chat, index: int, marker: str, closing: str, text: str) -> str:
        """What follows the tool call that begins a text, if it ends like an answer; else the marker."""
        asked = [*chat.messages[: index + 1], {"role": "user", "content": "?"}]
        _, after = self._around(chat._replace(messages=asked), index, marker)
        ending = after[: self._end_of_turn(after, closing)].strip()
        return text.partition(ending)[2] if ending and ending in text else marker

    def _end_of_turn(self, after: str, closing: str) -> int:
        """How much of the text `after` an answer ends it. `closing` follows the last of a chat."""
        last, token = map(self.tokenizer.special.search, (closing, after))
        # A token that comes later than at the chat's end belongs to another turn.
        if last and token and (len(after[: token.start()].strip()) <= last.start() or self.is_literal):
            return token.end()
        return common_length(after, closing)


def _answered_at_once(chat: Chat, index: int) -> Chat:
    """Returns the chat without the turns between an index and the user's next one."""
    later = itertools.dropwhile(lambda turn: turn["role"] != "user", chat.messages[index + 1 :])
    return chat._replace(messages=[*chat.messages[: index + 1], *later])


class Rendered(NamedTuple):
    """A chat in the form that its template takes, its text, and the kind of each text that is lost."""

    chat: Chat
    text: str
    lost: list[str]


def checked(chat: Chat, render: Callable[[Chat], str]) -> Rendered:
    """Renders a chat as it is. Raises like `render`."""
    text = render(chat)
    lost = list[str]()
    plain = "".join(text.split())
    needed = collections.Counter[str]()
    for kind, piece in _texts(chat):
        needed[piece] += 1
        if not any(plain.count("".join(form.split())) >= needed[piece] for form in _forms(piece)):
            lost.append(kind)
    # A template that prints its arguments gives Python's notation, which is not the record's JSON.
    arguments = [one.get("arguments") for turn in chat.messages for one in _functions(turn)]
    lost += [TOOLS for one in arguments if one and isinstance(one, dict) and repr(one) in text]
    return Rendered(chat, text, lost)


def repaired(chat: Chat, render: Callable[[Chat], str]) -> Rendered:
    """Renders that spelling of a chat of which the template loses least. Raises like `render`."""

    def rewritten(chat: Chat, rewrite: Callable[[Message], Message]) -> Chat:
        return chat._replace(messages=list(map(rewrite, chat.messages)))

    chat = rewritten(chat, functools.partial(_with_arguments, turns.parsed))
    best = None
    for rewrite in _REWRITES:
        other = rewritten(best.chat if best else chat, rewrite)
        if rewrite is dict or other != (best.chat if best else chat):
            with contextlib.suppress(ValueError):
                found = checked(other, render)
                best = found if best is None or len(found.lost) < len(best.lost) else best
        if best and not best.lost:
            break
    return best or checked(chat, render)


def _texts(chat: Chat) -> Iterator[tuple[str, str]]:
    """Yields the kind and the text of everything in a chat, but for short metadata."""
    found = [(TOOLS, text) for tool in _listed(chat.variables.get("tools")) for text in _names(tool)]
    for turn in chat.messages:
        for text in turns.texts(turn["content"]):
            thought, _, said = text.rpartition("</think>")
            found += [(THOUGHTS, thought), (str(turn["role"]), said)]
        for function in _functions(turn):
            called = [function.get("name"), turns.parsed(function.get("arguments"))]
            found += [(TOOLS, text) for text in turns.texts(called)]
        for key, value in turn.items():
            is_caller = key == "name" and turn["role"] in ("tool", "ipython")
            if key not in _NO_TEXT and not is_caller and not (key == "tool_calls" and _functions(turn)):
                kind = _KINDS.get(key, key)
                texts = turns.texts(value)
                found += [(kind, text) for text in texts if key in _KINDS or unused.is_prose(key, text)]
    for kind, text in found:
        yield from ((kind, piece.strip()) for piece in _SWITCHES.split(text) if piece.strip())


def _forms(text: str) -> Iterator[str]:
    """Yields a text as it is, and as it is within quotes."""
    yield text
    yield from (json.dumps(text, ensure_ascii=is_ascii)[1:-1] for is_ascii in (False, True))
    yield repr(text)[1:-1]


def _listed(value: object) -> list[dict[str, object]]:
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []


def _names(tool: dict[str, object]) -> Iterator[str]:
    for function in _listed([tool.get("function", tool)]):
        yield from turns.texts([function.get("name"), function.get("description")])


def _functions(turn: Message) -> list[dict[str, object]]:
    return _listed([call.get("function") for call in _listed(turn.get("tool_calls"))])


def _with_arguments(convert: Callable[[object], object], turn: Message) -> Message:
    if not _functions(turn):
        return turn
    calls = [{**call} for call in _listed(turn["tool_calls"])]
    for call in calls:
        function = call.get("function")
        if isinstance(function, dict) and "arguments" in function:
            call["function"] = function | {"arguments": convert(function["arguments"])}
    return turn | {"tool_calls": calls}


def _as_json(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _as_openai(turn: Message) -> Message:
    """Some templates write calls only if the content is null."""
    return _with_arguments(_as_json, turn) | (
        {"content": turn["content"] or None} if _functions(turn) else {}
    )


def _with_flat_calls(turn: Message) -> Message:
    pairs = zip(_listed(turn.get("tool_calls")), _functions(turn), strict=False)
    return turn | {"tool_calls": [call | one for call, one in pairs]} if _functions(turn) else turn


def _with_reasoning_as(key: str, turn: Message) -> Message:
    """Moves an answer's reasoning, from another key or from its content, to a key."""
    if turn["role"] != "assistant" or key in turn:
        return turn
    old = next((one for one in REASONING if turn.get(one)), None)
    if old:
        return {key if name == old else name: value for name, value in turn.items()}
    thought, _, said = str(turn["content"]).rpartition("</think>")
    moved = {key: thought.strip().removeprefix("<think>").strip(), "content": said.lstrip()}
    return turn | moved if thought else turn


def _with_other_role(role: str, turn: Message) -> Message:
    return turn | {"role": _OTHER_ROLE[role]} if turn["role"] == role else turn


_REWRITES: list[Callable[[Message], Message]] = [
    dict,
    functools.partial(_with_arguments, _as_json),
    _as_openai,
    _with_flat_calls,
    *(functools.partial(_with_reasoning_as, key) for key in REASONING),
    *(functools.partial(_with_other_role, role) for role in _OTHER_ROLE),
]
"""Other spellings of a turn with the same meaning."""


def common_length(first: str | list[int], second: str | list[int]) -> int:
    """Returns the length of the longest prefix of both texts, or of both lists of tokens."""
    ends = range(1, len(first) + 1)
    return bisect.bisect(ends, False, key=lambda end: first[:end] != second[:end])
