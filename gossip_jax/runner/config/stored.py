"""Settings in files: their TOML and JSON values, and their paths.

A model or a dataset is identified by its checksum, so the settings that give its path may change.
"""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from gossip_jax.runner.config import user_objects
from gossip_jax.runner.config.config import FIELDS, SECTIONS, Config, as_json
from gossip_jax.runner.config.optimizers import SPANS
from gossip_jax.runner.config.origin import Origin
from gossip_jax.runner.config.user_protocol import ProtocolInfo
from gossip_jax.runner.config.validation import BUILT_IN
from gossip_jax.runner.tasks.registry import TASKS, traits_of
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

# Matches a number or a schedule of p or α, whose slashes are fractions.
_RATE = re.compile(r"\d[\d.,/@%~ ]*")
_TYPES = {name: hint for section in SECTIONS.values() for name, hint in get_type_hints(section).items()}

STORED = [name for name, field in FIELDS.items() if "not_stored" not in field.metadata]
"""The names of the settings in `config.json`."""


def to_stored(config: Config) -> dict[str, Any]:
    """Returns the content of `config.json`."""
    return {name: as_json(config[name]) for name in STORED}


def typed(key: str, value: Any) -> Any:
    """Converts a TOML or JSON value to the type of a setting, or raises ValueError."""
    if isinstance(value, user_objects.Given):
        return value
    if key in (*user_objects.RATES, *SPANS) and isinstance(value, str):  # a schedule or a percentage
        return value
    if key == "init_from" and isinstance(value, str):
        return (value,)

    expected = _TYPES[key]
    if get_origin(expected) in (Union, UnionType):  # an optional Literal is a typing.Union
        alternatives = get_args(expected)
        if value is None or (value == "auto" and Literal["auto"] in alternatives):
            return value
        expected = alternatives[0]  # a setting's main type comes first; the others were handled above
    if get_origin(expected) is Literal:
        if value not in get_args(expected):
            raise ValueError(f"{key} must be one of {', '.join(get_args(expected))}; got {value!r}")
        return value
    if get_origin(expected) is tuple:
        item_type = get_args(expected)[0]
        if not _is_list_of(item_type, value):
            items = "whole numbers" if item_type is int else "strings"
            raise ValueError(f"{key} must be a list of {items}; got {value!r}")
        return tuple(value)
    if key in BUILT_IN:
        choices = list(BUILT_IN[key])  # a list, since the value may be unhashable
        if value not in choices and not user_objects.names_user_code(value):
            names = ", ".join(choice for choice in choices if choice is not None)
            raise ValueError(f"{key} must be one of {names}, or FILE.py:NAME; got {value!r}")
    if expected in (TaskInfo, ProtocolInfo):
        return expected.from_json(value)
    if expected is Origin:
        return msgspec.convert(value, Origin)
    if expected is float and type(value) is int:
        return float(value)
    if expected is Path and type(value) is str:
        return Path(value)
    if type(value) is not expected:
        raise ValueError(f"{key} must be {KINDS.get(expected, 'a string')}; got {value!r}")
    return value


def _is_list_of(item_type: type, value: object) -> bool:
    """Returns whether a value is a list of this type. A bool does not count as an int."""
    if not isinstance(value, list):
        return False
    return all(isinstance(item, item_type) and not isinstance(item, bool) for item in value)


def portable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` without its paths, for comparing it between machines.

    A task's traits name its arguments that may differ between machines (`local`), and the arguments
    that may be paths (`paths`).
    """
    result = {name: value for name, value in settings.items() if name not in ("text_file", "init_from")}
    if result.get("dataset") not in TASKS:
        result["dataset"] = "(your own)"
    if "task_args" in result:
        traits = traits_of(result.get("task"))
        arguments = []
        for argument in result["task_args"]:
            name, _, text = argument.partition("=")
            if name in traits.local:
                continue
            if name in traits.paths and os.path.isabs(text):
                text = "(a path)"
            arguments.append(f"{name}={text}")
        result["task_args"] = arguments
    for name in ("task", *user_objects.SETTINGS):
        if user_objects.names_user_code(result.get(name)):
            result[name] = os.path.basename(result[name])
    return result


def moved_task_args(
    task: str | None, arguments: Sequence[str], old: Path | None, new: Path | None
) -> tuple[str, ...]:
    """Returns a task's arguments after the run's `task_dir` has moved from `old` to `new`.

    A path within the old directory is replaced by the same path within the new one, if that exists.
    """
    if old is None or new is None:
        return tuple(arguments)

    def moved(argument: str) -> str:
        name, _, text = argument.partition("=")
        if name not in traits_of(task).paths or not Path(text).is_relative_to(old.absolute()):
            return argument
        new_path = new.absolute() / Path(text).relative_to(old.absolute())
        return f"{name}={new_path}" if new_path.exists() else argument

    return tuple(moved(argument) for argument in arguments)


def public(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the result of `Config.settings` for a file that others may get.

    It names files without their folders, and a task's arguments without their values.
    """
    result = dict(settings)
    for name in ("dataset", "text_file", "task", *user_objects.SETTINGS):
        value = result[name]
        # The slashes in a schedule of p or α are fractions.
        is_schedule = name in user_objects.RATES and not user_objects.names_user_code(value)
        if isinstance(value, str) and not is_schedule:
            result[name] = Path(value).name
    result["init_from"] = [Path(run).name for run in result["init_from"]]
    result["task_args"] = [argument.partition("=")[0] for argument in result["task_args"]]
    for setting in ("optimizer_args", "protocol_args"):
        texts = keywords.by_name(result[setting])
        result[setting] = [f"{name}={public_text(text)}" for name, text in texts.items()]
    return result


def public_text(text: str) -> str:
    """Returns the text of an argument's value without the folders of any paths in it."""
    return str(without_folders(keywords.parse_value(text))) if "/" in text else text


def without_folders(value: Any) -> Any:
    """Cuts each path in an argument's value to its last part. A fraction such as 1/32 is no path."""
    if isinstance(value, dict):
        return {without_folders(key): without_folders(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        return type(value)(without_folders(item) for item in value)
    is_path = isinstance(value, str) and "/" in value and not _RATE.fullmatch(value)
    return Path(value).name if is_path else value
