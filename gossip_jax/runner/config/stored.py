"""Settings in files: their TOML and JSON values, and their paths.

Checksums identify a model or a dataset, so the settings that say where it is may move.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from gossip_jax.runner.config import user_objects
from gossip_jax.runner.config.config import FIELDS, GROUPS, Config, as_json
from gossip_jax.runner.config.optimizers import SPANS
from gossip_jax.runner.config.origin import Origin
from gossip_jax.runner.config.user_protocol import ProtocolInfo
from gossip_jax.runner.config.validation import BUILT_IN
from gossip_jax.runner.tasks.registry import TASKS, arguments_of
from gossip_jax.runner.tasks.user.adapter import TaskInfo
from gossip_jax.runner.util import keywords

KINDS = {
    str: "a string",
    dict: "a table",
    list: "a list",
    bool: "true or false",
    int: "a whole number",
    float: "a number",
}
"""The names of value types in error messages."""

_RATE = re.compile(r"\d[\d.,/@%~ ]*")
_TYPES = {name: kind for group in GROUPS.values() for name, kind in get_type_hints(group).items()}
STORED = [name for name, one in FIELDS.items() if "not_stored" not in one.metadata]


def to_stored(config: Config) -> dict[str, Any]:
    """Returns the content of `config.json`."""
    return {name: as_json(config[name]) for name in STORED}


def typed(key: str, value: Any) -> Any:
    """Converts a TOML or JSON value to the type of a setting, or raises ValueError."""
    if isinstance(value, user_objects.Given) or (
        key in (*user_objects.RATES, *SPANS) and isinstance(value, str)
    ):
        return value
    if key == "init_from" and isinstance(value, str):
        return (value,)
    kind = _TYPES[key]
    if get_origin(kind) in (Union, UnionType):  # an optional Literal is a typing.Union
        if value is None or (value == "auto" and Literal["auto"] in get_args(kind)):
            return value
        kind = get_args(kind)[0]
    if get_origin(kind) is Literal:
        if value not in get_args(kind):
            raise ValueError(f"{key} must be one of {', '.join(get_args(kind))}; got {value!r}")
        return value
    if get_origin(kind) is tuple:
        of = get_args(kind)[0]
        if not (isinstance(value, list) and all(_is_of(of, item) for item in value)):
            items = "whole numbers" if of is int else "strings"
            raise ValueError(f"{key} must be a list of {items}; got {value!r}")
        return tuple(value)
    if key in BUILT_IN and not (value in list(BUILT_IN[key]) or user_objects.is_own(value)):
        names = ", ".join(filter(None, BUILT_IN[key]))
        raise ValueError(f"{key} must be one of {names}, or FILE.py:NAME; got {value!r}")
    if kind in (TaskInfo, ProtocolInfo):
        return kind.from_json(value)
    if kind is Origin:
        return msgspec.convert(value, Origin)
    if kind is float and type(value) is int:
        return float(value)
    if kind is Path and type(value) is str:
        return Path(value)
    if type(value) is not kind:
        raise ValueError(f"{key} must be {KINDS.get(kind, 'a string')}; got {value!r}")
    return value


def _is_of(kind: type, value: object) -> bool:
    return isinstance(value, kind) and not isinstance(value, bool)


def portable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` without its paths, for comparing it between machines."""
    found = {name: value for name, value in settings.items() if name not in ("text_file", "init_from")}
    if found.get("dataset") not in TASKS:
        found["dataset"] = "(your own)"
    if "task_args" in found:
        special = arguments_of(found.get("task"))
        found["task_args"] = [
            f"{name}={'(a path)' if name in special.paths and os.path.isabs(text) else text}"
            for name, _, text in (one.partition("=") for one in found["task_args"])
            if name not in special.local
        ]
    for name in ("task", *user_objects.SETTINGS):
        if user_objects.is_own(found.get(name)):
            found[name] = os.path.basename(found[name])
    return found


def moved_task_args(
    task: str | None, arguments: Sequence[str], old: Path | None, new: Path | None
) -> tuple[str, ...]:
    """Returns a task's arguments after the run's `task_dir` has moved, with all that it held."""
    if old is None or new is None:
        return tuple(arguments)

    def moved(argument: str) -> str:
        name, _, text = argument.partition("=")
        if name not in arguments_of(task).paths or not Path(text).is_relative_to(old.absolute()):
            return argument
        there = new.absolute() / Path(text).relative_to(old.absolute())
        return f"{name}={there}" if there.exists() else argument

    return tuple(map(moved, arguments))


def public(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` for a file that others may get.

    It names files without their folders, and a task's arguments without their values.
    """
    found = dict(settings)
    for name in ("dataset", "text_file", "task", *user_objects.SETTINGS):
        is_schedule = name in user_objects.RATES and not user_objects.is_own(
            found[name]
        )  # its slashes are fractions
        if isinstance(found[name], str) and not is_schedule:
            found[name] = Path(found[name]).name
    found["init_from"] = [Path(one).name for one in found["init_from"]]
    found["task_args"] = [one.partition("=")[0] for one in found["task_args"]]
    for setting in ("optimizer_args", "protocol_args"):
        texts = keywords.by_name(found[setting]).items()
        found[setting] = [f"{name}={public_text(text)}" for name, text in texts]
    return found


def public_text(text: str) -> str:
    """Returns the text of an argument without the folders of any paths in it."""
    return str(without_folders(keywords.parse_value(text))) if "/" in text else text


def without_folders(value: Any) -> Any:
    """Cuts each path in an argument's value to its last part. A fraction such as 1/32 is no path."""
    if isinstance(value, dict):
        return {without_folders(key): without_folders(one) for key, one in value.items()}
    if isinstance(value, list | tuple | set):
        return type(value)(map(without_folders, value))
    is_path = isinstance(value, str) and "/" in value and not _RATE.fullmatch(value)
    return Path(value).name if is_path else value
