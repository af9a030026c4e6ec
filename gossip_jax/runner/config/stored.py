"""Settings in files: types of TOML and JSON values, and the settings that older formats lack."""

import functools
from pathlib import Path
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import own
from gossip_jax.runner.config.config import FIELDS, GROUPS, Config, as_json
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.own_protocol import ProtocolInfo
from gossip_jax.runner.config.places import earlier_task_args
from gossip_jax.runner.config.resolved import Resolved
from gossip_jax.runner.config.validation import BUILT_IN
from gossip_jax.runner.tasks.custom import TaskInfo
from gossip_jax.runner.util import numerics

KINDS = {
    str: "a string",
    dict: "a table",
    list: "a list",
    bool: "true or false",
    int: "a whole number",
    float: "a number",
}
"""The names of value types in error messages."""

_STORED = [name for name, one in FIELDS.items() if "not_stored" not in one.metadata]


def to_stored(config: Config) -> dict[str, Any]:
    """Returns the content of `config.json`."""
    return {name: as_json(config[name]) for name in _STORED}


def from_stored(settings: dict[str, Any]) -> Resolved:
    """Returns the unchecked config of a `config.json` or of a record's settings, of any release.

    Raises:
      KeyError: a setting that affects the result is missing.
      TypeError: `settings` is no dict.
      ValueError: a setting has the wrong type.
    """
    found = completed(settings)
    if "backend" in settings and "text_encoding" not in settings and found["text_file"] is not None:
        found["text_encoding"] = "raw"  # a config.json of 0.2.0, whose run continues on the same bytes
    if "backend" in settings and found["text_file"] is not None and found["task"] is None:
        found.setdefault("legacy_reader", True)  # likewise for one of 0.3.0
    names = [name for name in _STORED if name in found or "result" in FIELDS[name].metadata["of"]]
    return Resolved(**{name: typed(name, found[name]) for name in names})


def typed(key: str, value: Any) -> Any:
    """Converts a TOML or JSON value to the type of a setting, or raises ValueError."""
    if isinstance(value, own.Given):
        return value
    kind = _declared_types()[key]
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
        if not (isinstance(value, list) and all(type(item) is of for item in value)):
            items = "whole numbers" if of is int else "strings"
            raise ValueError(f"{key} must be a list of {items}; got {value!r}")
        return tuple(value)
    if key in BUILT_IN and not (value in [*BUILT_IN[key]] or own.is_own(value)):
        names = ", ".join(filter(None, BUILT_IN[key]))
        raise ValueError(f"{key} must be one of {names}, or FILE.py:NAME; got {value!r}")
    if kind in (TaskInfo, ProtocolInfo):
        return kind.from_json(value)
    if kind is float and type(value) is int:
        return float(value)
    if kind is Path and type(value) is str:
        return Path(value)
    if type(value) is not kind:
        raise ValueError(f"{key} must be {KINDS.get(kind, 'a string')}; got {value!r}")
    return value


def completed(settings: dict[str, Any]) -> dict[str, Any]:
    """Returns stored settings in today's form.

    Settings added since get the value that the run had, which for an option of its protocol is the
    default. Unset options that no longer exist are dropped.

    Raises:
      TypeError: `settings` is no dict.
      KeyError: the protocol is missing.
    """
    if not isinstance(settings, dict):
        raise TypeError(f"settings must be a table; got {settings!r}")
    found = {
        name: value
        for name, value in settings.items()
        if name in FIELDS or name in numerics.STANDARD or not (value is None or value is False)
    }
    for name, one in FIELDS.items():
        if "added" in one.metadata:
            found.setdefault(name, as_json(one.metadata.get("earlier", one.default)))
    if found["task"] == "gossip_jax.runner.tasks.pretrained.task:finetune":
        found["task"] = "gossip_jax.finetune.task:finetune"
    if found["task"] is None:
        found["plain_task"] = True  # it changes nothing for a built-in task
    if "overlap" not in settings and found["task"] is not None:
        found["task_args"] = earlier_task_args(found["task"], typed("task_args", found["task_args"]))
    if "layerwise" not in settings and found["optimizer"] in LAYERWISE:
        found["layerwise"] = False
    if "share_statistics" not in settings and typed("participation", found["participation"]) < 1:
        found["share_statistics"] = False
    if "shuffle_intervals" not in settings:
        found |= _implied_before_0_9_0(found)
    if own.is_own(settings["protocol"]) and found["protocol_info"] is None:
        raise KeyError("protocol_info")  # without it, reading the run would run the protocol's code
    spec = SPECS.get(settings["protocol"])
    for option in spec.options if spec else ():
        is_left = option.name in own.SIZES and own.is_own(found["compressor"])
        if found.get(option.name) is None and not is_left:
            found[option.name] = option.default_for(settings["workers"])
    return found


def _implied_before_0_9_0(found: dict[str, Any]) -> dict[str, Any]:
    """Returns the values that such a run had without storing them."""
    implied: dict[str, Any] = {}
    has_peers = found["peers"] in ("uniform", "pairing") and not found["asynchronous"]
    if has_peers and found["routes"] is None and 8 < typed("workers", found["workers"]) <= 16:
        spec = SPECS.get(found["protocol"])
        if spec is None or spec.needs_schedule:
            implied["routes"] = "matchings"
    if found["protocol"] == "quasi_global_momentum" and found["optimizer"] in ("adam", "adamw"):
        arguments = typed("optimizer_args", found["optimizer_args"])
        if not any(one.startswith("b1=") for one in arguments):
            implied["optimizer_args"] = [*arguments, "b1=0.9"]
    return implied


@functools.cache  # a report reads tens of thousands of settings
def _declared_types() -> dict[str, Any]:
    groups = (get_type_hints(group) for group in GROUPS.values())
    return {name: kind for group in groups for name, kind in group.items()}
