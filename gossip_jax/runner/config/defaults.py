"""Defaults that depend on the protocol and the task, and the settings that a run does not use."""

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossip_jax.runner.config import own
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.own_protocol import ProtocolInfo
from gossip_jax.runner.config.protocol_options import ProtocolOptions
from gossip_jax.runner.config.schedules import OF_PEERS
from gossip_jax.runner.tasks.custom import OWN, TaskInfo
from gossip_jax.runner.tasks.images.models import FIXED_WIDTH_MODELS
from gossip_jax.runner.tasks.metric import with_directions
from gossip_jax.runner.tasks.registry import TASKS

if TYPE_CHECKING:
    from gossip_jax.runner.config.config import Config

# Records hold α, τ and p for every protocol, also if it does not use them.
FALLBACKS: dict[str, Any] = {
    "alpha": 0.5,
    "period": 1,
    "p": 1 / 32,
    "peers": "uniform",
    "optimizer": "sgd",
    "learning_rate": 0.001,
    "momentum": 0.99,
    "schedule": "constant",
    "warmup": 0,
    "clip": 0.0,
    "aggregate_statistics": "mean",
}

DEPENDS_ON = {
    "dirichlet_alpha": ("shards", ("dirichlet", "dirichlet_unequal")),
    "graph": ("peers", ("graph",)),
    "routes": ("peers", ("graph",)),
}
"""Settings that take effect only if another setting has one of these values."""

_IDLE_WITH = {
    "width": ("model", FIXED_WIDTH_MODELS),
    "dropout": ("model", FIXED_WIDTH_MODELS),
    "text_encoding": ("text_file", (None,)),
    "text_field": ("text_file", (None,)),
    "fraction": ("compressor", ("quantise", "quantise_std", "sign", "identity")),
    **dict.fromkeys(
        ("chunk", "tile", "value_bits", "pack_indices"),
        ("compressor", ("random_k", "quantise", "quantise_std", "sign", "identity")),
    ),
    "bits": ("compressor", ("top_k", "random_k", "sign", "identity")),
}

_MAX_DEFAULT_EVAL_EVERY = 500
_BUILT_IN_TEXT_BYTES = 200_000


def undescribed(config: "Config") -> list[str]:
    """Returns "task" and "protocol", if they are a user's and must be imported to be described."""
    is_own = {"task": config.data.task is not None, "protocol": own.is_own(config["protocol"])}
    return [name for name in is_own if is_own[name] and config[f"{name}_info"] is None]


def describe(config: "Config", name: str) -> dict[str, TaskInfo | ProtocolInfo]:
    """Imports one of `undescribed`, and returns the setting that describes it."""
    if name == "task":
        info = TaskInfo.of(config.task)
        return {"task_info": dataclasses.replace(info, metrics=with_directions(info.metrics))}
    return {"protocol_info": config.describe_protocol()}


def filled(config: "Config") -> "Config":
    """Returns the config with a value for each setting that was left to its protocol or task."""
    for name in undescribed(config):
        config = config.replace(**describe(config, name))
    spec, task = config.spec, config.task
    defaults = FALLBACKS | {"model": next(iter(task.models), None)}
    if spec.rounds in ("graph", "fixed graph"):
        defaults["peers"] = "graph"
    elif spec.rounds == "pairs":
        defaults |= {"peers": "pairing", "p": 1.0}
    is_drawn = (config["peers"] or "graph") != "graph" or config["routes"] in ("at_random", "matcha")
    if spec.is_of_every_update and is_drawn:
        defaults["p"] = 1.0
    defaults |= {**task.defaults, **_of_protocol(config)}
    defaults |= {option.name: option.default_for(config.training.workers) for option in spec.options}
    if config.has_own_compressor:  # it may have defaults of its own
        defaults |= dict.fromkeys(own.SIZES)
    if config.data.task is not None or any(own.is_own(config[name]) for name in own.SETTINGS):
        defaults["task_dir"] = Path.cwd()
    data = config.data
    if data.text_file is None:
        defaults["text_bytes"] = _BUILT_IN_TEXT_BYTES
    if "task_dir" in task.reads or any(
        p and not p.is_absolute() for p in (data.text_file, data.data_dir)
    ):
        defaults["task_dir"] = Path.cwd()
    if config.data.task_dir is not None:
        config = config.replace(task_dir=config.data.task_dir.absolute())
    config = config.replace(**{name: value for name, value in defaults.items() if config[name] is None})
    if _has_second_momentum(config):
        config = config.replace(optimizer_args=(*config["optimizer_args"], "b1=0.0"))
    if config["optimizer"] in LAYERWISE and config["layerwise"] is None:
        config = config.replace(layerwise=True)
    if config["participation"] < 1 and config["share_statistics"] is None:
        config = config.replace(share_statistics=True)
    if config.communication.shares:
        config = config.replace(balance=True)
    if config.asynchrony.ray is not None:
        config = config.replace(asynchronous=True)
    if (steps := config.training.steps) is None:
        return config
    every = config.training.eval_every or min(-(-steps // 10), _MAX_DEFAULT_EVAL_EVERY)
    return config.replace(eval_every=every, epochs=-(-steps // every))


def _of_protocol(config: "Config") -> dict[str, Any]:
    """Returns the protocol's defaults that suit this task and optimizer.

    A momentum and a learning rate are a pair for SGD, and leave a task's own values alone. Only a
    momentum of 0 always holds: the protocol then has one of its own.
    """
    found, of_task = dict(config.spec.defaults), config.task.defaults
    if not found.keys() >= {"momentum", "learning_rate"}:
        return found
    momentum, rate = found.pop("momentum"), found.pop("learning_rate")
    is_sgd = (config["optimizer"] or {**of_task, **found}.get("optimizer", "sgd")) == "sgd"
    if momentum == 0 or (is_sgd and "momentum" not in of_task):
        found["momentum"] = momentum
        if is_sgd and config["momentum"] in (None, momentum) and "learning_rate" not in of_task:
            found["learning_rate"] = rate
    return found


def _has_second_momentum(config: "Config") -> bool:
    """Whether Adam would add its default momentum to that of the protocol."""
    is_given = any(one.startswith("b1=") for one in config["optimizer_args"])
    is_adam = config["optimizer"] in ("adam", "adamw")
    return is_adam and not is_given and config.spec.defaults.get("momentum") == 0


def unused(config: "Config") -> set[str]:
    """Returns the settings that the protocol, the task and the optimizer do not read."""
    spec, task = config.spec, config.task
    used = {option.name for option in spec.options} | ({"period"} if spec.needs_schedule else set())
    if config.depends_on_p:
        used.add("p")
    names = {"p", *(option.name for option in dataclasses.fields(ProtocolOptions))} - used
    of_tasks = {name for other in TASKS.values() for name in (*other.options, *other.reads)}
    of_tasks.add("image_size")  # only a user's images read it
    names |= of_tasks - {*task.options, *task.reads, "model", "train_examples"}  # all tasks have those
    names |= {name for name, (other, needed) in DEPENDS_ON.items() if config[other] not in needed}
    if config.communication.routes in OF_PEERS:
        names ^= {"routes"}
    if not spec.needs_schedule:
        names |= {"peers", "graph", "routes"}
    if not own.is_own(config.communication.protocol):
        names.add("protocol_args")
    if config.optimization.optimizer not in LAYERWISE:
        names.add("layerwise")
    if config.optimization.optimizer != "sgd":
        names.add("momentum")
    if config.optimization.optimizer == OWN:
        names.add("optimizer_args")
    if config.optimization.schedule == OWN:
        names |= {"learning_rate", "warmup", "halve_after", "tenth_after"}
    return names


def idle(config: "Config") -> set[str]:
    """Returns the settings that are read, but change nothing given the value of another."""
    names = {name for name, (other, values) in _IDLE_WITH.items() if config[other] in values}
    if config.data.task is not None:
        names.add("dataset")
    if own.is_own(config.options.compressor):
        names |= {"chunk", "tile", "value_bits", "pack_indices"}
    if not config.task.uses_data_dir:
        names.add("data_dir")
    if config.training.steps is not None:
        names.add("epochs")
    return names
