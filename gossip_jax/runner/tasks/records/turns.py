"""Converts the turns of a chat, in OpenAI's or ShareGPT's form, to what chat templates take.

A *turn* is one message of a chat. `place` says where a value is in its file, for error messages.
"""

import ast
import json
import warnings
from collections.abc import Iterator, Mapping

Message = dict[str, object]

REASONING = ("reasoning_content", "thinking", "reasoning", "thought")
"""The keys under which files and templates store a turn's reasoning."""

_MAX_LITERAL = 2**20  # characters; Python's parser takes far more memory than JSON's
_TURN_KEYS = (("role", "content"), ("from", "value"))  # the keys of the speaker and the content
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bard", "bing", "bot", "model"), "assistant"),
    **dict.fromkeys(("tool", "observation", "function", "function_response"), "tool"),
    **{role: role for role in ("system", "developer", "ipython", "function_call")},
}


def parsed(value: object) -> object:
    """Parses a list or dict that is written as JSON or as Python. Other values are returned as is."""
    if not (isinstance(value, str) and value.lstrip().startswith(("[", "{"))):
        return value
    parsers = (json.loads, ast.literal_eval) if len(value) <= _MAX_LITERAL else (json.loads,)
    for parse in parsers:
        try:
            with warnings.catch_warnings(action="ignore"):
                return parse(value)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            continue
    return value


def texts(value: object) -> Iterator[str]:
    """Yields the strings in a JSON value, without its keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from texts(item)
    elif isinstance(value, list):
        for item in value:
            yield from texts(item)


def is_chat(value: object) -> bool:
    """Whether a value is a list of turns, or such a list as text. Only its first item is checked."""
    if isinstance(value, str) and not value.lstrip().startswith("["):
        return False
    turn = _first_turn(value)
    return any(speaker_key in turn for speaker_key, _ in _TURN_KEYS)


def _first_turn(value: object) -> Mapping[str, object]:
    """Returns the dict with which a list begins, or an empty one. Either may be written as text."""
    turns = parsed(value)
    if not (isinstance(turns, list) and turns):
        return {}
    turn = parsed(turns[0])
    return turn if isinstance(turn, dict) else {}


def is_role(name: str) -> bool:
    """Whether this names a speaker, such as user or gpt."""
    return name.lower() in _ROLES


def has_known_role(value: object) -> bool:
    """Whether a value is a list of turns, and not just of objects with a key such as "from"."""
    if not is_chat(value):
        return False
    turn = _first_turn(value)
    return any(is_role(str(turn.get(speaker_key))) for speaker_key, _ in _TURN_KEYS)


def messages(value: object, place: str) -> list[Message]:
    """Returns turns that each have a role and a string as content. Their other keys are preserved.

    The content of a tool's result may also stay structured.

    Raises:
      ValueError: the value is not a list of turns of text.
    """
    turns = parsed(value)
    if not isinstance(turns, list):
        raise ValueError(f"{place} must hold a list of turns; got {value!r:.60}")
    return [_message(parsed(turn), f"{place}, turn {number}") for number, turn in enumerate(turns, 1)]


def _message(turn: object, place: str) -> Message:
    """Converts one turn. ShareGPT's function_call becomes an assistant's turn with tool calls."""
    forms = [keys for keys in _TURN_KEYS if isinstance(turn, dict) and turn.get(keys[0])]
    if not forms or not isinstance(turn, dict):
        raise ValueError(f"{place} must have a role and content, or from and value; got {turn!r:.60}")
    speaker_key, content_key = forms[0]
    speaker = turn[speaker_key]
    content = turn.get(content_key)
    role = _ROLES.get(str(speaker).lower())
    if role is None:
        raise ValueError(
            f"{place} has the unknown role {speaker!r:.60}; use system, user, assistant or tool"
        )
    other_items = {
        key: value
        for key, value in turn.items()
        if key not in (speaker_key, content_key) and value not in (None, [])
    }
    if role == "function_call":
        calls = parsed(content)
        calls = calls if isinstance(calls, list) else [calls]
        if not all(isinstance(call, dict) for call in calls):
            raise ValueError(f"{place}: a function_call must hold JSON; got {content!r:.60}")
        other_items["tool_calls"] = [{"type": "function", "function": call} for call in calls]
        role = "assistant"
        content = ""
    if content is None and "tool_calls" not in other_items:
        raise ValueError(f"{place} has no {content_key}")
    return {"role": role, "content": _content_text(content, role, place), **other_items}


def _content_text(content: object, role: str, place: str) -> object:
    """Returns a turn's content as one string. Only a tool's result may stay structured."""
    if content is None or isinstance(content, str):
        return content or ""
    if isinstance(content, list) and all(
        isinstance(part, Mapping) and isinstance(part.get("text"), str) for part in content
    ):
        return "".join(part["text"] for part in content)
    if role in ("tool", "ipython"):  # templates write a result as JSON
        return content
    raise ValueError(f"{place}: the content must be text; got {content!r:.60}")
