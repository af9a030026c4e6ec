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
_BEFORE_0_12_0 = {"holds_out_tenth": True, "reader": Reader.PIECEWISE.value}
# The earlier defaults for SGD, which also applied to the protocols that now have other defaults.
_THESIS = {"momentum": 0.99, "learning_rate": 0.001}

REQUIRED = (
    *("dataset", "augment", "validation_examples", "train_examples", "model", "width", "workers"),
    *("epochs", "batch_size", "validate_every", "seed", "learning_rate", "momentum", "halve_after"),
    *("protocol", "p", "peers", "alpha", "period", "variant"),
)
"""The settings that every release has stored."""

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
"""The values that a run had if it lacks these settings. For any other setting, it had the default."""

_FINETUNE_UP_TO_0_8_0 = "gossip_jax.runner.tasks.pretrained.task:finetune"
_ARGUMENTS_OF_0_3_0 = {"lora_rank", "lora_alpha", "context", "dtype", "remat", "sample_tokens"}
# The Boolean arguments by which the fine-tuning task chose the behaviour of an earlier release.
_SWITCHES = ("legacy_reader", "literal_reader", "padded_reader", "legacy_weights")


def from_stored(stored: dict[str, Any]) -> Resolved:
    """Returns the unchecked config of a `config.json` or of a record's settings.

    Raises:
      KeyError: a setting that affects the result is missing.
      TypeError: `stored` is no dict.
      ValueError: a setting has the wrong type.
    """
    settings = upgrade(stored)
    names = [name for name in STORED if name in settings or name in REQUIRED]
    return Resolved(**{name: typed(name, settings[name]) for name in names})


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
    settings: dict[str, Any] = {}
    for name, value in stored.items():
        is_known = name in FIELDS or name in numerics.STANDARD
        is_unset = value is None or value is False
        if is_known or not is_unset:
            settings[name] = value
    for name in names_of("result"):  # the settings that affect the result
        if name not in settings and name not in REQUIRED:
            settings[name] = EARLIER.get(name, as_json(FIELDS[name].default))
    # Below, a setting that `stored` lacks shows that the run is older than that setting.
    settings = with_moved_task(settings, is_before_0_5_0="overlap" not in stored)
    if settings["task"] is None:
        settings["plain_task"] = True  # this setting changes nothing for a built-in task
    if registry.is_built_in(settings["task"]):
        settings["strict_task"] = True
    if "holds_out_tenth" not in stored:
        settings |= _split_before_0_12_0(settings)
    if "reader" not in stored and settings["shuffle_intervals"]:  # the run is from before 0.9.0
        settings["reader"] = Reader.PARTIAL.value
        # Only a config.json has a backend. Its run continues on the same bytes.
        if "backend" in stored and settings["text_file"] is not None:
            if "text_encoding" not in stored:  # the run is from 0.2.0
                settings["text_encoding"] = "raw"
            if stored.get("legacy_reader", settings["task"] is None):  # the run is from 0.3.0 or before
                settings["reader"] = Reader.JSON_OR_TEXT.value
    settings.pop("legacy_reader", None)
    # These two readers differ only for a user's text. Fine-tuning has its own among `task_args`.
    has_own_text = settings["task"] is None and settings["text_file"] is not None
    if settings["reader"] == Reader.PIECEWISE and not has_own_text:
        settings["reader"] = Reader.WHOLE.value
    if "layerwise" not in stored and settings["optimizer"] in LAYERWISE:
        settings["layerwise"] = False
    if "share_statistics" not in stored and typed("participation", settings["participation"]) < 1:
        settings["share_statistics"] = False
    if "total_examples" not in stored and stored["protocol"] == "all_reduce":
        settings["wire_dtype"] = None  # it had no effect before 0.11.0
    if "shuffle_intervals" not in stored:
        settings |= _implied_before_0_9_0(settings)
    if user_objects.names_user_code(stored["protocol"]) and settings["protocol_info"] is None:
        raise KeyError("protocol_info")  # without it, reading the run would run the protocol's code
    spec = SPECS.get(stored["protocol"])
    options = spec.options if spec else ()
    for option in options:
        if option.name in user_objects.SIZES and user_objects.names_user_code(settings["compressor"]):
            continue  # an unset size is left to the user's factory
        if option.name == "gain":  # the trainer derives it for each step
            continue
        if settings.get(option.name) is None:
            settings[option.name] = option.default_for(stored["workers"])
    return settings


def with_moved_task(settings: dict[str, Any], is_before_0_5_0: bool = False) -> dict[str, Any]:
    """Gives the fine-tuning task, in a run or a table, its present name and arguments."""
    if settings.get("task") != _FINETUNE_UP_TO_0_8_0:
        return settings
    arguments = keywords.by_name(typed("task_args", settings.get("task_args", [])))
    is_of_0_3_0 = arguments.keys() >= _ARGUMENTS_OF_0_3_0 and "loss_on" not in arguments
    # Since 0.4.0, the command has stored each switch that its release knew.
    # So a missing switch is newer than the run, which must keep the earlier behaviour.
    switch_default = str(is_of_0_3_0 or "legacy_reader" in arguments)
    is_on: dict[str, bool] = {}
    for name in _SWITCHES:
        is_on[name] = arguments.pop(name, switch_default) == "True"
    if is_on["legacy_reader"]:
        reader = Reader.JSON_OR_TEXT
    elif is_on["literal_reader"] or is_before_0_5_0:
        reader = Reader.UNREPAIRED
    elif is_on["padded_reader"]:
        reader = Reader.PADDED
    else:
        reader = Reader.PARTIAL
    arguments["reader"] = str(reader.value)
    arguments["uninspected_weights"] = str(is_on["legacy_weights"])
    task_args = [f"{name}={value}" for name, value in arguments.items()]
    return settings | {"task": registry.FINETUNE, "task_args": task_args}


def kept_defaults(
    config: Resolved, stored: Mapping[str, Any], given: Collection[str] = ()
) -> dict[str, Any]:
    """Returns the earlier defaults with which a stored run began, and which it therefore keeps.

    Args:
      config: the settings with today's defaults. Those that the user has named do not count.
      stored: the run's settings, in today's form.
      given: the names of further settings that the user has chosen.
    """
    earlier: dict[str, Any] = _BEFORE_0_7_0 | _BEFORE_0_10_0 | _BEFORE_0_12_0
    # Before 0.10.0, no default was derived from the run's length: a short run had the outer momentum
    # and learning rate of a long one, which `open_defaults` returns.
    if not stored["derived_defaults"]:
        earlier |= outer.open_defaults(config)
    if stored["shuffle_intervals"]:  # only runs from before 0.9.0 have this
        earlier |= BEFORE_0_9_0
        for name in _THESIS.keys() & config.spec.defaults:
            earlier[name] = _THESIS[name]
        if config.spec.is_of_every_update:  # the protocol needs communication at nearly every step
            earlier["p"] = 1 / 32
        if config.spec.defaults.get("momentum") == 0:
            # A momentum that a table set for all rows also applied to such a protocol.
            earlier["momentum"] = stored["momentum"]
    kept = {
        name: value
        for name, value in earlier.items()
        if stored[name] == value and config[name] != value and name not in {*config.named, *given}
    }
    # Before 0.11.0, All-reduce ignored `wire_dtype`.
    is_ignored = config["protocol"] == "all_reduce" and stored["wire_dtype"] is None
    if is_ignored and config["wire_dtype"] is not None and "wire_dtype" not in given:
        kept["wire_dtype"] = None
    # Before 0.9.0, Adam had b1=0.9 where the default is now b1=0.0; see `_implied_before_0_9_0`.
    arguments = config["optimizer_args"]
    if stored["shuffle_intervals"] and arguments and arguments[-1] == "b1=0.0":
        earlier_arguments = [*arguments[:-1], "b1=0.9"]
        if stored["optimizer_args"] == earlier_arguments:
            kept["optimizer_args"] = tuple(earlier_arguments)
    return kept


def describe_kept(
    settings: Mapping[str, Any], config: Resolved, starts: Iterable[Mapping[str, Any]]
) -> str:
    """Returns a note about those `kept_defaults` that can affect some runs, or "" if none can.

    `starts` are the entries of those runs' provenance.
    """
    has_no_effect = {
        "holds_out_tenth": not any(_may_hold_out_unscored(start) for start in starts),
        "reader": registry.is_published(config["task"], config["dataset"], config["text_file"]),
        "shuffle_intervals": config["steps"] is None and config["shards"] in shards.EQUAL,
        "strict_task": True,
    }
    if config["steps"] is not None and not outer.is_short(config, config["steps"]):
        for name in outer.open_defaults(config):
            has_no_effect[name] = True
    shown = [
        f"{name} = {json.dumps(value)}"
        for name, value in settings.items()
        if not has_no_effect.get(name)
    ]
    listed = ", ".join(shown)
    if not listed:
        return ""
    return f"the runs began with the defaults of an earlier release, and keep them: {listed}"


def _may_hold_out_unscored(start: Mapping[str, Any]) -> bool:
    """Returns whether `holds_out_tenth` may have withheld examples that no validation scores.

    That setting holds out a tenth of the training set, even if a validation scores only
    `MOST_VALIDATED` of those examples, or scores the test set instead.
    """
    return start.get("validation_examples") == MOST_VALIDATED or "validated_on_test" in start


def _split_before_0_12_0(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of the validation split, which a run did not yet store."""
    has_published_split = registry.is_published(
        settings["task"], settings["dataset"], settings["text_file"]
    )
    return {
        "holds_out_tenth": not has_published_split,
        # A branch's "origin" holds its parent's `holds_out_tenth`. The round trip adds the default.
        "origin": as_json(typed("origin", settings["origin"])),
    }


def _implied_before_0_9_0(settings: dict[str, Any]) -> dict[str, Any]:
    """Returns the values that a run from before 0.9.0 had without storing them."""
    implied: dict[str, Any] = {}
    # With 9 to 16 workers, the default routes were then matchings, and not pairs.
    has_peers = settings["peers"] in ("uniform", "pairing") and not settings["asynchronous"]
    if has_peers and settings["routes"] is None and 8 < typed("workers", settings["workers"]) <= 16:
        spec = SPECS.get(settings["protocol"])
        if spec is None or spec.needs_schedule:
            implied["routes"] = "matchings"
    if settings["protocol"] == "quasi_global_momentum" and settings["optimizer"] in ("adam", "adamw"):
        arguments = typed("optimizer_args", settings["optimizer_args"])
        if not any(argument.startswith("b1=") for argument in arguments):
            implied["optimizer_args"] = [*arguments, "b1=0.9"]
    return implied


def once_in_names(unused: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    """Returns those of a row's unused settings that release 0.1.0 put in its folder's name."""
    period = unused.get("period")
    if period in (None, 1):
        return ()
    return (("period", period),)


def table_directory(text_file: Path | None, directory: Path | None) -> Path | None:
    """Returns the directory to which the paths of a table's row are relative.

    That is the table's `directory`, unless the text file exists only in the working directory, where
    release 0.2.0 looked for it.
    """
    if text_file and directory and text_file.exists() and not (directory / text_file).exists():
        return Path.cwd()
    return directory
