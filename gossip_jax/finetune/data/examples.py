"""Turns chats and completions into tokens, and marks those that count in the loss.

A rendered chat is compared with its record. If the template has dropped a part, the chat is rewritten
in a form that the template takes, or else that part is reported.

A *record* is one chat or one prompt with its completion, and an *example* is its tokens. A *turn* is
one message of a chat, and an *answer* is a turn of the assistant. A *part* is a category of a chat's
text, such as its reasoning, its tools or its system turns. The *marker* is a text that is rendered in
place of a turn's content, to find where the template puts that content.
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

# The keys of a turn that the search for lost texts skips. `content` is compared separately.
_NO_TEXT = ("role", "content", "id", "type", "tool_call_id")
_PART_BY_KEY = {"tool_calls": TOOLS, **dict.fromkeys(REASONING, THOUGHTS)}  # for the keys of a turn
# Templates act on these switches and remove them, so their absence is no loss.
_SWITCHES = re.compile(r"</?think>|/(?:no_)?think|/system_override")
_OTHER_ROLE = {"developer": "system", "system": "developer", "tool": "ipython", "ipython": "tool"}


class Example(NamedTuple):
    """The tokens of one record. Nothing predicts the first token, so it never counts in the loss."""

    tokens: np.ndarray  # int [n]
    counts: np.ndarray  # bool [n]: whether each token counts in the loss


@dataclasses.dataclass
class Tally:
    """Counts how many records became examples, and why others did not. It holds only JSON values."""

    kept: int = 0  # records that became examples
    chats: int = 0  # how many of those are chats
    too_long: int = 0
    longest: int = 0  # the tokens of the longest record, or a lower bound on them
    longest_place: str = ""  # where that record is in the data, for messages
    unanswered: int = 0
    lost: dict[str, int] = dataclasses.field(default_factory=dict)  # records, by the part they lose


@dataclasses.dataclass(frozen=True)
class Encoder:
    """Encodes records as examples.

    Attributes:
      tokenizer: the model's tokenizer.
      template: renders chats.
      context: the number of input tokens. An example may have one more, which is only predicted.
      counts_all: whether all tokens count, and not only the answers. Answers with the weight 0 still do
        not count, unless `is_literal`.
      is_literal: whether chats are rendered as they stand, without rewriting them for the template.
        Runs that began with `Reader.UNREPAIRED` or an earlier reader need this to resume.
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
        """Yields the examples of the records, except for those that are too long or have no answer.

        Raises:
          ValueError: the template fails; the message names the record.
        """
        max_characters = _MAX_TOKEN_CHARACTERS * (self.context + 1) + 2**16
        rendered = (
            (record, text[:max_characters], lost) for record, text, lost in map(self._text, records)
        )
        for batch in itertools.batched(rendered, _BATCH, strict=False):
            encoded = self.tokenizer.encode_all([text for _, text, _ in batch])
            for (record, text, lost), tokens in zip(batch, encoded, strict=True):
                if isinstance(record, Completion):  # no template adds its start and end tokens
                    tokens = self.tokenizer.started(tokens) + self.tokenizer.ending(text, tokens)
                if len(tokens) > tally.longest:
                    tally.longest = len(tokens)
                    tally.longest_place = record.place
                if len(tokens) > self.context + 1 or len(text) == max_characters:
                    tally.too_long += 1
                    continue
                counts = self._counted(record, text, tokens)
                counts[:1] = False
                if not counts.any():
                    tally.unanswered += 1
                    continue
                tally.kept += 1
                if isinstance(record, Chat):
                    tally.chats += 1
                for part in dict.fromkeys(lost):  # a record counts once for each part
                    tally.lost[part] = tally.lost.get(part, 0) + 1
                yield Example(np.array(tokens), counts)

    def answers(self, chat: Chat) -> list[str]:
        """Returns the text of each answer, up to the end of its turn.

        Raises:
          ValueError: the template fails.
        """
        chat, text, _ = repaired(chat, self._render)
        return [text[start:end] for start, end in self._answers(chat, text)]

    def _text(self, record: Chat | Completion) -> tuple[Chat | Completion, str, list[str]]:
        """Returns a record in the form in which it was rendered, its text, and the parts it lost."""
        if isinstance(record, Completion):
            text = record.prompt + record.completion
            return record, text.encode(errors="replace").decode(), []  # JSON can hold lone surrogates
        if not record.messages:
            return record, "", []
        if self.is_literal:
            return checked(record, self._render)
        return repaired(record, self._render)

    def _render(self, chat: Chat, to_answer: bool = False) -> str:
        with prefixed(chat.place):
            return self.template.render(chat.messages, chat.variables, to_answer)

    def _counted(self, record: Chat | Completion, text: str, tokens: list[int]) -> np.ndarray:
        """Returns which tokens count in the loss, bool [n].

        A token that spans the end of the prompt counts, as in TRL.
        """
        if self.counts_all and (self.is_literal or isinstance(record, Completion)):
            return np.ones(len(tokens), bool)
        if isinstance(record, Completion):
            prompt = self.tokenizer.started(self.tokenizer.encode(text[: len(record.prompt)]))
            return np.arange(len(tokens)) >= common_length(prompt, tokens)
        # Either only the wanted answers count, or everything counts except the unwanted answers.
        counts = np.full(len(tokens), self.counts_all)
        for start, end in self._answers(record, text, are_wanted=not self.counts_all):
            prompt, answered = self.tokenizer.encode_all([text[:start], text[:end]])
            counts[common_length(prompt, tokens) : len(answered)] = not self.counts_all
        return counts

    def _answers(self, chat: Chat, text: str, are_wanted: bool = True) -> Iterator[tuple[int, int]]:
        """Yields where in a chat's text each answer starts, and where its end-of-turn token ends.

        Templates may render a turn differently once others follow, so the text of the turns so far is
        no prefix of the whole. Instead the whole is rendered again with a marker for the answer.

        An answer with the weight 0 is unwanted. `are_wanted=False` yields those in place of the others.
        """
        indices = []
        for index, turn in enumerate(chat.messages):
            if index >= chat.first_answer and turn["role"] == "assistant":
                is_wanted = turn.get("weight") != 0
                if is_wanted == are_wanted:
                    indices.append(index)
        if not indices:
            return
        header = self._header(chat._replace(messages=chat.messages[: indices[0]]))
        end = 0  # where the previous answer ends, and the search for the next generation prompt starts
        marker = _MARKER
        while marker in text:
            marker += "9"
        last_index = indices[-1]
        num_answers = sum(turn["role"] == "assistant" for turn in chat.messages)
        skips_answers = num_answers > len(indices)
        # `closing` is the text that the template puts after an answer that ends the chat.
        _, closing = self._text_around(
            chat._replace(messages=chat.messages[: last_index + 1]), last_index, marker
        )
        for index in indices:
            try:
                before, after = self._text_around(chat, index, marker)
            except ValueError:  # a strict template takes no answer in place of a tool call
                before, _ = self._text_around(_answered_at_once(chat, index), index, marker)
                after = None  # `_after_call` finds the end of this turn instead
            start = common_length(before, text)
            if skips_answers and index > 0 and not self.is_literal:
                # The search below must not find the generation prompt of a skipped answer.
                end = max(end, self._start_of_turn(chat, index - 1, marker, text[:start]))
            # The answer starts right after the generation prompt, because the model also writes what
            # lies between that and the content, such as an empty <think> block.
            if header:
                header_start = text.rfind(header, end, start)
                if header_start >= 0:
                    start = header_start + len(header)
            # `rest` is the text after the answer's end of turn.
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

    def _header(self, question: Chat) -> str:
        """Returns the generation prompt, which the template appends to make the assistant answer."""
        if not question.messages:
            return ""
        plain = self._render(question)
        prompted = self._render(question, to_answer=True)
        return prompted[common_length(plain, prompted) :]

    def _text_around(self, chat: Chat, index: int, marker: str) -> tuple[str, str]:
        """Returns the rendered chat's text before and after the answer at an index."""
        messages = list(chat.messages)
        messages[index] = {"role": "assistant", "content": marker}
        before, separator, after = self._render(chat._replace(messages=messages)).partition(marker)
        if not separator:
            raise ValueError(
                f"{chat.place}: the chat template leaves out the answer in turn {index + 1}"
            )
        return before, after

    def _start_of_turn(self, chat: Chat, index: int, marker: str, text: str) -> int:
        """Returns where a turn's content starts in `text`, a prefix of the chat's; 0 if unknown."""
        messages = list(chat.messages)
        messages[index] = messages[index] | {"content": marker}
        with contextlib.suppress(ValueError):
            before, separator, _ = self._render(chat._replace(messages=messages)).partition(marker)
            return len(before) if separator and text.startswith(before) else 0
        return 0

    def _after_call(self, chat: Chat, index: int, marker: str, closing: str, text: str) -> str:
        """Returns what follows the tool call with which `text` begins.

        The call is assumed to end with the same text as an answer. If that ending is not found, the
        result is the marker, with which no text ends, so that `_answers` raises its error.
        """
        asked = [*chat.messages[: index + 1], {"role": "user", "content": "?"}]
        _, after = self._text_around(chat._replace(messages=asked), index, marker)
        ending = after[: self._end_of_turn(after, closing)].strip()
        if not ending or ending not in text:
            return marker
        _, _, rest = text.partition(ending)
        return rest

    def _end_of_turn(self, after: str, closing: str) -> int:
        """Returns how many characters of the text after an answer belong to the end of its turn.

        Args:
          after: the text that follows the answer.
          closing: the text that follows an answer which ends the chat.
        """
        closing_token = self.tokenizer.special.search(closing)
        next_token = self.tokenizer.special.search(after)
        if closing_token and next_token:
            # A special token that comes later than at the chat's end belongs to another turn.
            gap = after[: next_token.start()].strip()
            if len(gap) <= closing_token.start() or self.is_literal:
                return next_token.end()
        return common_length(after, closing)


def _answered_at_once(chat: Chat, index: int) -> Chat:
    """Returns the chat without the turns between turn `index` and the user's next turn."""
    later = itertools.dropwhile(lambda turn: turn["role"] != "user", chat.messages[index + 1 :])
    return chat._replace(messages=[*chat.messages[: index + 1], *later])


class Rendered(NamedTuple):
    """A chat after its template has rendered it."""

    chat: Chat  # in the form that the template takes
    text: str
    lost: list[str]  # for each piece of the chat that is missing from `text`, the name of its part


def checked(chat: Chat, render: Callable[[Chat], str]) -> Rendered:
    """Renders a chat as it is, and finds what the template has lost. Errors of `render` pass on."""
    text = render(chat)
    compact_text = _without_spaces(text)
    lost: list[str] = []
    required_counts: collections.Counter[str] = collections.Counter()  # how often each piece must occur
    for part, piece in _texts(chat):
        required_counts[piece] += 1
        occurrences = (compact_text.count(_without_spaces(form)) for form in _forms(piece))
        if all(count < required_counts[piece] for count in occurrences):
            lost.append(part)
    # A call also counts as lost if the template prints its arguments in Python's notation, not as JSON.
    for turn in chat.messages:
        for function in _functions(turn):
            arguments = function.get("arguments")
            if arguments and isinstance(arguments, dict) and repr(arguments) in text:
                lost.append(TOOLS)
    return Rendered(chat, text, lost)


def repaired(chat: Chat, render: Callable[[Chat], str]) -> Rendered:
    """Tries equivalent forms of a chat, and returns the rendering that loses the fewest pieces.

    Each of `_REWRITES` is applied to the best form so far, and stays only if fewer pieces are lost.

    Raises:
      ValueError: `render` refuses every form.
    """

    def rewritten(chat: Chat, rewrite: Callable[[Message], Message]) -> Chat:
        return chat._replace(messages=[rewrite(turn) for turn in chat.messages])

    chat = rewritten(chat, functools.partial(_with_arguments, turns.parsed))
    best: Rendered | None = None
    for rewrite in _REWRITES:
        current = best.chat if best else chat
        candidate = rewritten(current, rewrite)
        if rewrite is _unchanged or candidate != current:
            with contextlib.suppress(ValueError):
                rendered = checked(candidate, render)
                if best is None or len(rendered.lost) < len(best.lost):
                    best = rendered
        if best and not best.lost:
            break
    if best is None:  # the template refuses every spelling, and this raises its error
        return checked(chat, render)
    return best


def _texts(chat: Chat) -> Iterator[tuple[str, str]]:
    """Yields `(part, text)` for every piece of text that must appear in the rendered chat."""
    texts: list[tuple[str, str]] = []
    for tool in _dictionaries(chat.variables.get("tools")):
        texts.extend((TOOLS, text) for text in _tool_texts(tool))
    for turn in chat.messages:
        texts.extend(_turn_texts(turn))
    for part, text in texts:
        for piece in _SWITCHES.split(text):
            if piece.strip():
                yield part, piece.strip()


def _turn_texts(turn: Message) -> Iterator[tuple[str, str]]:
    """Yields `(part, text)` for every text of a turn. Short metadata is left out."""
    for text in turns.texts(turn["content"]):
        thought, _, said = text.rpartition("</think>")
        yield THOUGHTS, thought
        yield str(turn["role"]), said
    functions = _functions(turn)
    for function in functions:
        call = [function.get("name"), turns.parsed(function.get("arguments"))]
        for text in turns.texts(call):
            yield TOOLS, text
    for key, value in turn.items():
        is_tool_name = key == "name" and turn["role"] in ("tool", "ipython")
        if key in _NO_TEXT or is_tool_name or (key == "tool_calls" and functions):
            continue
        for text in turns.texts(value):
            if key in _PART_BY_KEY:
                yield _PART_BY_KEY[key], text
            elif unused.is_prose(key, text):
                yield key, text


def _without_spaces(text: str) -> str:
    return "".join(text.split())


def _forms(text: str) -> Iterator[str]:
    """Yields a text as it is, and as it is escaped within the quotes of JSON and of Python."""
    yield text
    yield json.dumps(text, ensure_ascii=False)[1:-1]
    yield json.dumps(text, ensure_ascii=True)[1:-1]
    yield repr(text)[1:-1]


def _dictionaries(value: object) -> list[dict[str, object]]:
    """Returns the dictionaries in a list; none if the value is not a list."""
    if not isinstance(value, list):
        return []
    return [item for item in value if isinstance(item, dict)]


def _tool_texts(tool: dict[str, object]) -> Iterator[str]:
    """Yields the name and the description of a tool."""
    function = tool.get("function", tool)
    if isinstance(function, dict):
        yield from turns.texts([function.get("name"), function.get("description")])


def _functions(turn: Message) -> list[dict[str, object]]:
    """Returns the name and the arguments of each function that a turn calls."""
    calls = _dictionaries(turn.get("tool_calls"))
    return _dictionaries([call.get("function") for call in calls])


def _unchanged(turn: Message) -> Message:
    return dict(turn)


def _with_arguments(convert: Callable[[object], object], turn: Message) -> Message:
    """Converts the arguments of each of a turn's tool calls."""
    if not _functions(turn):
        return turn
    calls = [dict(call) for call in _dictionaries(turn["tool_calls"])]
    for call in calls:
        function = call.get("function")
        if isinstance(function, dict) and "arguments" in function:
            call["function"] = function | {"arguments": convert(function["arguments"])}
    return turn | {"tool_calls": calls}


def _as_json(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def _as_openai(turn: Message) -> Message:
    """Spells tool calls as OpenAI does. Some templates write calls only if the content is null."""
    if not _functions(turn):
        return turn
    return _with_arguments(_as_json, turn) | {"content": turn["content"] or None}


def _with_flat_calls(turn: Message) -> Message:
    """Copies the name and the arguments of each called function into the call itself."""
    functions = _functions(turn)
    if not functions:
        return turn
    pairs = zip(_dictionaries(turn.get("tool_calls")), functions, strict=False)
    return turn | {"tool_calls": [call | function for call, function in pairs]}


def _with_reasoning_as(key: str, turn: Message) -> Message:
    """Moves an answer's reasoning, from another key or from its content, to a key."""
    if turn["role"] != "assistant" or key in turn:
        return turn
    for old_key in REASONING:
        if turn.get(old_key):
            return {key if name == old_key else name: value for name, value in turn.items()}
    thought, _, said = str(turn["content"]).rpartition("</think>")
    if not thought:
        return turn
    return turn | {key: thought.strip().removeprefix("<think>").strip(), "content": said.lstrip()}


def _with_other_role(role: str, turn: Message) -> Message:
    """Gives a turn of this role the other name by which templates know that role."""
    return turn | {"role": _OTHER_ROLE[role]} if turn["role"] == role else turn


_REWRITES: list[Callable[[Message], Message]] = [
    _unchanged,
    functools.partial(_with_arguments, _as_json),
    _as_openai,
    _with_flat_calls,
    *(functools.partial(_with_reasoning_as, key) for key in REASONING),
    *(functools.partial(_with_other_role, role) for role in _OTHER_ROLE),
]
"""The spellings of a turn with the same meaning, in the order in which they are tried."""


def common_length(first: str | list[int], second: str | list[int]) -> int:
    """Returns the length of the longest prefix of both texts, or of both lists of tokens."""
    # Once two prefixes differ, all longer ones do, so a binary search finds the first that differs.
    ends = range(1, len(first) + 1)
    return bisect.bisect(ends, False, key=lambda end: first[:end] != second[:end])
