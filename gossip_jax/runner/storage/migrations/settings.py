"""Brings stored settings into today's form: those of a `config.json`, a record or a checkpoint."""

import json
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config import Resolved, names_of, outer, typed, user_objects
from gossip_jax.runner.config.config import FIELDS, as_json
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.stored import STORED
from gossip_jax.runner.tasks import registry, shards
from gossip_jax.runner.tasks.spec import Reader
from gossip_jax.runner.trainer.data.partition import MOST_VALIDATED
from gossip_jax.runner.util import keywords, numerics

# The defaults that have been corrected. A run keeps those with which it began.
_BEFORE_0_7_0 = {"layerwise": False, "share_statistics": False}
BEFORE_0_9_0 = {
    "aggregate_statistics": "rank0",
    "plain_task": False,
    "reader": Reader.PARTIAL.value,
    "routes": "matchings",
    "shuffle_intervals": True,
    "text_bytes": 200_000,
}
_BEFORE_0_10_0 = {"strict_task": False}
_BEFORE_0_12_0 = {"holds_out_tenth": True}
_THESIS = {"momentum": 0.99, "learning_rate": 0.001}  # for SGD, also where a protocol now has its own

REQUIRED = (
    *("dataset", "augment", "validation_examples", "train_examples", "model", "width", "workers"),
    *("epochs", "batch_size", "validate_every", "seed", "learning_rate", "momentum", "halve_after"),
    *("protocol", "p", "peers", "alpha", "period", "variant"),
)
"""The settings that every release has stored. A run that lacks another had its default, or:"""
EARLIER = {
    "aggregate_statistics": "rank0",
    "clip": 0.0,
    "holds_out_tenth": True,
    "optimizer": "sgd",
    "plain_task": False,
    "schedule": "constant",
    "shuffle_intervals": True,
    "strict_task": False,
    "text_bytes": 200_000,
    "warmup": 0,
}

_FINETUNE_UP_TO_0_8_0 = "gossip_jax.runner.tasks.pretrained.task:finetune"
_ARGUMENTS_OF_0_3_0 = {"lora_rank", "lora_alpha", "context", "dtype", "remat", "sample_tokens"}
_SWITCHES = ("legacy_reader", "literal_reader", "padded_reader", "legacy_weights")


def from_stored(stored: dict[str, Any]) -> Resolved:
    """Returns the unchecked config of a `config.json` or of a record's settings.

    Raises:
      KeyError: a setting that affects the result is missing.
      TypeError: `stored` is no dict.
      ValueError: a setting has the wrong type.
    """
    found = upgrade(stored)
    names = [name for name in STORED if name in found or name in REQUIRED]
    return Resolved(**{name: typed(name, found[name]) for name in names})


def upgrade(stored: dict[str, Any]) -> dict[str, Any]:
    """Returns stored settings in today's form.

    Settings added since get the value that the run had, which for an option of its protocol is the
    default. Unset options that no longer exist are dropped.

    Raises:
      TypeError: `stored` is no dict.
      KeyError: the protocol is missing.
    """
    if not isinstance(stored, dict):
        raise TypeError(f"settings must be a table; got {stored!r}")
    found = {
        name: value
        for name, value in stored.items()
        if name in FIELDS or name in numerics.STANDARD or not (value is None or value is False)
    }
    for name in names_of("result"):
        if name not in found and name not in REQUIRED:
            found[name] = EARLIER.get(name, as_json(FIELDS[name].default))
    found = with_moved_task(found, is_before_0_5_0="overlap" not in stored)
    if found["task"] is None:
        found["plain_task"] = True  # it changes nothing for a built-in task
    if registry.is_built_in(found["task"]):
        found["strict_task"] = True
    if "holds_out_tenth" not in stored:
        found |= _split_before_0_12_0(found)
    if "reader" not in stored and found["shuffle_intervals"]:
        found["reader"] = Reader.PARTIAL.value
        # Only a config.json has a backend. Its run continues on the same bytes.
        if "backend" in stored and found["text_file"] is not None:
            if "text_encoding" not in stored:  # 0.2.0
                found["text_encoding"] = "raw"
            if stored.get("legacy_reader", found["task"] is None):  # up to 0.3.0
                found["reader"] = Reader.JSON_OR_TEXT.value
    found.pop("legacy_reader", None)
    if "layerwise" not in stored and found["optimizer"] in LAYERWISE:
        found["layerwise"] = False
    if "share_statistics" not in stored and typed("participation", found["participation"]) < 1:
        found["share_statistics"] = False
    if "total_examples" not in stored and stored["protocol"] == "all_reduce":
        found["wire_dtype"] = None  # it had no effect before 0.11.0
    if "shuffle_intervals" not in stored:
        found |= _implied_before_0_9_0(found)
    if user_objects.is_own(stored["protocol"]) and found["protocol_info"] is None:
        raise KeyError("protocol_info")  # without it, reading the run would run the protocol's code
    spec = SPECS.get(stored["protocol"])
    for option in spec.options if spec else ():
        is_left = option.name in user_objects.SIZES and user_objects.is_own(found["compressor"])
        is_left |= option.name == "gain"  # the trainer derives it for each step
        if found.get(option.name) is None and not is_left:
            found[option.name] = option.default_for(stored["workers"])
    return found


def with_moved_task(settings: dict[str, Any], is_before_0_5_0: bool = False) -> dict[str, Any]:
    """Gives the fine-tuning task, in a run or a table, its present name and arguments."""
    if settings.get("task") != _FINETUNE_UP_TO_0_8_0:
        return settings
    given = keywords.by_name(typed("task_args", settings.get("task_args", [])))
    is_of_0_3_0 = given.keys() >= _ARGUMENTS_OF_0_3_0 and "loss_on" not in given
    # Since 0.4.0, the command has stored each switch that its release knew.
    implied = str(is_of_0_3_0 or "legacy_reader" in given)
    is_on = {name: given.pop(name, implied) == "True" for name in _SWITCHES}
    readers = {
        Reader.JSON_OR_TEXT: is_on["legacy_reader"],
        Reader.UNREPAIRED: is_on["literal_reader"] or is_before_0_5_0,
        Reader.PADDED: is_on["padded_reader"],
        Reader.PARTIAL: True,
    }
    given["reader"] = str(min(reader for reader, fits in readers.items() if fits))
    given["uninspected_weights"] = str(is_on["legacy_weights"])
    return settings | {
        "task": registry.FINETUNE,
        "task_args": [f"{name}={one}" for name, one in given.items()],
    }


def kept_defaults(
    config: Resolved, stored: Mapping[str, Any], given: Collection[str] = ()
) -> dict[str, Any]:
    """Returns a stored run's earlier defaults, of the settings that are neither named nor `given`."""
    earlier: dict[str, Any] = _BEFORE_0_7_0 | _BEFORE_0_10_0 | _BEFORE_0_12_0
    if not stored["derived_defaults"]:  # before 0.10.0, a short run had the outer momentum as well
        earlier |= outer.open_defaults(config)
    if stored["shuffle_intervals"]:  # which only such runs have
        earlier |= BEFORE_0_9_0 | {
            name: _THESIS[name] for name in _THESIS.keys() & config.spec.defaults
        }
        if config.spec.is_of_every_update:
            earlier["p"] = 1 / 32
        if config.spec.defaults.get("momentum") == 0:  # a table's shared momentum reached it
            earlier["momentum"] = stored["momentum"]
    found = {
        name: value
        for name, value in earlier.items()
        if stored[name] == value and config[name] != value and name not in {*config.named, *given}
    }
    is_ignored = config["protocol"] == "all_reduce" and stored["wire_dtype"] is None  # before 0.11.0
    if is_ignored and config["wire_dtype"] is not None and "wire_dtype" not in given:
        found["wire_dtype"] = None
    *others, last = config["optimizer_args"] or [None]
    if (
        stored["shuffle_intervals"]
        and last == "b1=0.0"
        and stored["optimizer_args"] == [*others, "b1=0.9"]
    ):
        found["optimizer_args"] = (*others, "b1=0.9")
    return found


def describe_kept(
    settings: Mapping[str, Any], config: Resolved, starts: Iterable[Mapping[str, Any]]
) -> str:
    """Returns a note about those `kept_defaults` that can affect some runs, or "" if none can.

    `starts` are the entries of those runs' provenance.
    """
    is_idle = {
        "holds_out_tenth": not any(map(_may_hold_out_unscored, starts)),
        "reader": registry.is_published(config["task"], config["dataset"], config["text_file"]),
        "shuffle_intervals": config["steps"] is None and config["shards"] in shards.EQUAL,
        "strict_task": True,
    }
    if config["steps"] is not None and not outer.is_short(config, config["steps"]):
        is_idle |= dict.fromkeys(outer.open_defaults(config), True)
    shown = [f"{name} = {json.dumps(one)}" for name, one in settings.items() if not is_idle.get(name)]
    listed = ", ".join(shown)
    if not listed:
        return ""
    return f"the runs began with the defaults of an earlier release, and keep them: {listed}"


def _may_hold_out_unscored(start: Mapping[str, Any]) -> bool:
    return start.get("validation_examples") == MOST_VALIDATED or "validated_on_test" in start


def _split_before_0_12_0(found: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of the validation split, which such a run and its cursor did not store."""
    has_own_split = registry.is_published(found["task"], found["dataset"], found["text_file"])
    return {"holds_out_tenth": not has_own_split, "origin": as_json(typed("origin", found["origin"]))}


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


def once_in_names(unused: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    """Returns those of a row's unused settings that release 0.1.0 put in its folder's name."""
    return () if unused.get("period") in (None, 1) else (("period", unused["period"]),)


def table_directory(text_file: Path | None, directory: Path | None) -> Path | None:
    """Returns where a row's paths start. Release 0.2.0 looked for a text in the working directory."""
    is_there = text_file and directory and text_file.exists() and not (directory / text_file).exists()
    return Path.cwd() if is_there else directory
