"""`resolve`: describes a user's code, fills in the defaults of the protocol and task, and validates."""

import dataclasses
import functools
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import gain, outer, user_objects, validation
from gossip_jax.runner.config.config import Config
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.resolved import FALLBACKS, Resolved
from gossip_jax.runner.config.schedules import parse
from gossip_jax.runner.tasks.metric import with_directions
from gossip_jax.runner.tasks.user.adapter import TaskInfo
from gossip_jax.runner.util import children
from gossip_jax.runner.util.flag_names import flag

_MAX_DEFAULT_EVAL_EVERY = 500
_LEAST_VALIDATED = 20  # steps between validations, which else can take longer than the training
_BUILT_IN_TEXT_BYTES = 200_000


def resolve(given: Config, may_use_jax: bool = True) -> Resolved:
    """Returns the complete and valid settings of a run. Resolving them again changes nothing.

    Args:
      given: the settings as the user gave them, with a number of workers.
      may_use_jax: if False, as in a supervisor, a user's code is imported in a child process.

    Raises:
      ValueError: a setting is out of range or incompatible with another, or a user's code fails.
    """
    validation.check_ranges(given)
    config = Resolved.unchecked(given)
    for name, describe in (("task", _describe_task), ("protocol", Resolved.describe_protocol)):
        is_own = config["task"] is not None if name == "task" else user_objects.is_own(config[name])
        if is_own and config[f"{name}_info"] is None:
            ask = functools.partial(describe, config)
            what = f"the import of {flag(name, config[name])}"
            info = ask() if may_use_jax else children.ask(ask, what, on_cpu=True)
            config = Resolved.unchecked(config, **{f"{name}_info": info})
    config = Resolved.unchecked(config, **_defaults(config))
    config = Resolved.unchecked(config, **_implied(config))
    validation.check_ranges(config)  # a task's own defaults
    validation.check_compatible(config)
    return Resolved.unchecked(config, **gain.default(config))


def _describe_task(config: Resolved) -> TaskInfo:
    info = TaskInfo.of(config.task)
    return dataclasses.replace(info, metrics=with_directions(info.metrics))


def _defaults(config: Resolved) -> dict[str, Any]:
    """Returns a value for each setting that was left to its protocol or task."""
    spec = config.spec
    task = config.task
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
    defaults["gain"] = None  # it follows from the other settings, once they are checked
    if config.has_own_compressor:  # it may have defaults of its own
        defaults |= dict.fromkeys(user_objects.SIZES)
    defaults |= dict.fromkeys(outer.open_defaults(config))  # the trainer derives them
    total = config["total_examples"]
    if total is not None:
        defaults["steps"] = total // config["batch_size"]
    data = config.data
    if data.text_file is None:
        defaults["text_bytes"] = _BUILT_IN_TEXT_BYTES
    has_own_code = data.task is not None or any(
        user_objects.is_own(config[name]) for name in user_objects.SETTINGS
    )
    has_relative_path = any(path and not path.is_absolute() for path in (data.text_file, data.data_dir))
    if has_own_code or has_relative_path or "task_dir" in task.reads:
        defaults["task_dir"] = Path.cwd()
    return {name: value for name, value in defaults.items() if config[name] is None}


def _implied(config: Resolved) -> dict[str, Any]:
    """Returns the settings that follow from others, and paths and rates in their standard form."""
    found: dict[str, Any] = {}
    if config.data.task_dir is not None:
        found["task_dir"] = config.data.task_dir.absolute()
    for name in user_objects.RATES:  # such as 1/32
        text = config[name]
        if isinstance(text, str) and not user_objects.is_own(text) and "," not in text:
            found[name] = parse(name, text, None)[0][1]
    has_b1 = any(one.startswith("b1=") for one in config["optimizer_args"])
    has_momentum = config.spec.defaults.get("momentum") == 0  # to which Adam would add its default one
    if config["optimizer"] in ("adam", "adamw") and has_momentum and not has_b1:
        found["optimizer_args"] = (*config["optimizer_args"], "b1=0.0")
    if config["optimizer"] in LAYERWISE and config["layerwise"] is None:
        found["layerwise"] = True
    if config["participation"] < 1 and config["share_statistics"] is None:
        found["share_statistics"] = True
    if config.communication.shares:
        found["balance"] = True
    if config.asynchrony.ray is not None:
        found["asynchronous"] = True
    steps = config.training.steps
    if steps is not None:
        every = config.training.eval_every or min(-(-steps // 10), _MAX_DEFAULT_EVAL_EVERY)
        found |= {"eval_every": every, "epochs": -(-steps // every)}
        if config.training.eval_every is None and "validate_every" not in config.given():
            found["validate_every"] = -(-_LEAST_VALIDATED // every)
    return found


def _of_protocol(config: Resolved) -> dict[str, Any]:
    """Returns the protocol's defaults that suit this task and optimizer.

    A momentum and a learning rate are a pair for SGD, and leave a task's own values alone. Only a
    momentum of 0 always holds: the protocol then has one of its own.
    """
    found = dict(config.spec.defaults)
    of_task = config.task.defaults
    if not found.keys() >= {"momentum", "learning_rate"}:
        return found
    momentum = found.pop("momentum")
    rate = found.pop("learning_rate")
    is_sgd = (config["optimizer"] or {**of_task, **found}.get("optimizer", "sgd")) == "sgd"
    if momentum == 0 or (is_sgd and "momentum" not in of_task):
        found["momentum"] = momentum
        if is_sgd and config["momentum"] in (None, momentum) and "learning_rate" not in of_task:
            found["learning_rate"] = rate
    return found
