"""Renders a chat, and compares the text with its record: what a template drops is repaired or named."""

import collections
import contextlib
import functools
import json
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from gossip_jax.runner.tasks.records import turns
from gossip_jax.runner.tasks.records.formats import Chat
from gossip_jax.runner.tasks.records.repair import REASONING
from gossip_jax.runner.tasks.records.turns import Message

THOUGHTS, TOOLS = "reasoning", "tools or tool calls"

_NO_TEXT = ("role", "content", "id", "type", "tool_call_id")  # `content` is compared by itself
_SWITCHES = re.compile(r"</?think>|/(?:no_)?think|/system_override")  # which templates consume
_OTHER_ROLE = {"developer": "system", "system": "developer", "tool": "ipython", "ipython": "tool"}


class Rendered(NamedTuple):
    """A chat in the form that its template takes, its text, and the kind of each text that is lost."""

    chat: Chat
    text: str
    lost: list[str]


def checked(chat: Chat, render: Callable[[Chat], str]) -> Rendered:
    """Renders a chat as it is. Raises like `render`."""
    text, lost = render(chat), list[str]()
    plain, needed = "".join(text.split()), collections.Counter[str]()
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
        return chat._replace(messages=[*map(rewrite, chat.messages)])

    chat, best = rewritten(chat, functools.partial(_with_arguments, turns.parsed)), None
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
    """Yields the kind and the text of everything in a chat."""
    found = [(TOOLS, text) for tool in _listed(chat.variables.get("tools")) for text in _names(tool)]
    for turn in chat.messages:
        for text in turns.texts(turn["content"]):
            thought, _, said = text.rpartition("</think>")
            found += [(THOUGHTS, thought), (f"text in {turn['role']} turns", said)]
        for function in _functions(turn):
            called = [function.get("name"), turns.parsed(function.get("arguments"))]
            found += [(TOOLS, text) for text in turns.texts(called)]
        for key, value in turn.items():
            is_caller = key == "name" and turn["role"] in ("tool", "ipython")
            if key not in _NO_TEXT and not is_caller and not (key == "tool_calls" and _functions(turn)):
                kind = THOUGHTS if key in REASONING else f"the key {key!r:.40} in a turn"
                found += [(kind, text) for text in turns.texts(value)]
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
        if isinstance(function := call.get("function"), dict) and "arguments" in function:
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
    if old := next((one for one in REASONING if turn.get(one)), None):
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
