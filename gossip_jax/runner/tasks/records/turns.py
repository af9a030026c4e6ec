"""Converts the turns of a chat, in OpenAI's or ShareGPT's form, to what chat templates take."""

import ast
import json
import warnings
from collections.abc import Iterator, Mapping

Message = dict[str, object]

REASONING = ("reasoning_content", "thinking", "reasoning", "thought")
"""The keys under which files and templates keep a turn's reasoning."""

_MAX_LITERAL = 2**20  # characters; Python's parser takes far more memory than JSON's
_SPEAKERS = (("role", "content"), ("from", "value"))
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bard", "bing", "bot", "model"), "assistant"),
    **dict.fromkeys(("tool", "observation", "function", "function_response"), "tool"),
    **{role: role for role in ("system", "developer", "ipython", "function_call")},
}


def parsed(value: object) -> object:
    """A list or dict that a table holds as JSON or as Python prints it; any other value as it is."""
    if not (isinstance(value, str) and value.lstrip().startswith(("[", "{"))):
        return value
    for parse in (json.loads, ast.literal_eval)[: 1 + (len(value) <= _MAX_LITERAL)]:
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
    elif isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from texts(one)


def is_chat(value: object) -> bool:
    """Whether a value is a list of turns."""
    if isinstance(value, str) and not value.lstrip().startswith("["):
        return False
    turns = parsed(value)
    first = parsed(turns[0]) if isinstance(turns, list) and turns else None
    return isinstance(first, dict) and any(speaker in first for speaker, _ in _SPEAKERS)


def is_role(name: str) -> bool:
    """Whether this names a speaker, such as user or gpt."""
    return name.lower() in _ROLES


def has_known_role(value: object) -> bool:
    """Whether a value is a list of turns, and not just of objects with a key such as "from"."""
    turns = parsed(value) if is_chat(value) else None
    first = parsed(turns[0]) if isinstance(turns, list) else None
    return isinstance(first, dict) and any(is_role(str(first.get(key))) for key, _ in _SPEAKERS)


def messages(value: object, place: str) -> list[Message]:
    """Returns turns that each have a role and a string as content, and keep their other keys.

    Raises:
      ValueError: the value is not a list of turns of text.
    """
    turns = parsed(value)
    if not isinstance(turns, list):
        raise ValueError(f"{place} must hold a list of turns; got {value!r:.60}")
    return [_message(parsed(turn), f"{place}, turn {number}") for number, turn in enumerate(turns, 1)]


def _message(turn: object, place: str) -> Message:
    keys = next((pair for pair in _SPEAKERS if isinstance(turn, dict) and turn.get(pair[0])), None)
    if keys is None or not isinstance(turn, dict):
        raise ValueError(f"{place} must have a role and content, or from and value; got {turn!r:.60}")
    speaker = turn[keys[0]]
    content = turn.get(keys[1])
    role = _ROLES.get(str(speaker).lower())
    if role is None:
        raise ValueError(
            f"{place} has the unknown role {speaker!r:.60}; use system, user, assistant or tool"
        )
    others = {key: one for key, one in turn.items() if key not in keys and one not in (None, [])}
    if role == "function_call":
        calls = parsed(content)
        calls = calls if isinstance(calls, list) else [calls]
        if not all(isinstance(call, dict) for call in calls):
            raise ValueError(f"{place}: a function_call must hold JSON; got {content!r:.60}")
        others["tool_calls"] = [{"type": "function", "function": call} for call in calls]
        role = "assistant"
        content = ""
    if content is None and "tool_calls" not in others:
        raise ValueError(f"{place} has no {keys[1]}")
    return {"role": role, "content": _text(content, role, place), **others}


def _text(content: object, role: str, place: str) -> object:
    if content is None or isinstance(content, str):
        return content or ""
    if isinstance(content, list) and all(
        isinstance(part, Mapping) and isinstance(part.get("text"), str) for part in content
    ):
        return "".join(part["text"] for part in content)
    if role in ("tool", "ipython"):  # templates write a result as JSON
        return content
    raise ValueError(f"{place}: the content must be text; got {content!r:.60}")
