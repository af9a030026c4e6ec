"""`resolve`: describes a user's code, fills in the defaults of the protocol and task, and validates.

To *describe* a user's task or protocol is to import it, and to store its properties as data, in the
setting `task_info` or `protocol_info`.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip_jax._base.integers import divide_rounding_up
from gossip_jax.runner.config import gain, outer, user_objects, validation
from gossip_jax.runner.config.config import Config
from gossip_jax.runner.config.optimizers import LAYERWISE
from gossip_jax.runner.config.resolved import FALLBACKS, Resolved
from gossip_jax.runner.config.schedules import parse
from gossip_jax.runner.tasks.metric import with_directions
from gossip_jax.runner.tasks.user.adapter import TaskInfo
from gossip_jax.runner.util import children
from gossip_jax.runner.util.flag_names import flag

_MAX_DEFAULT_EVAL_EVERY = 500  # steps; a shorter run defaults to a tenth of its length
# With fewer steps between them, validations can take longer than the training.
_MIN_STEPS_BETWEEN_VALIDATIONS = 20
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
    if config["task"] is not None and config["task_info"] is None:
        task_info = _describe(config, "task", _describe_task, may_use_jax)
        config = Resolved.unchecked(config, task_info=task_info)
    if user_objects.names_user_code(config["protocol"]) and config["protocol_info"] is None:
        protocol_info = _describe(config, "protocol", Resolved.describe_protocol, may_use_jax)
        config = Resolved.unchecked(config, protocol_info=protocol_info)
    config = Resolved.unchecked(config, **_defaults(config))
    config = Resolved.unchecked(config, **_implied(config))
    validation.check_ranges(config)  # again, since a user's task may have supplied defaults
    validation.check_compatible(config)
    return Resolved.unchecked(config, **gain.default(config))


def _describe[T](
    config: Resolved, setting: str, describe: Callable[[Resolved], T], may_use_jax: bool
) -> T:
    """Returns `describe(config)`, which imports the user's code that `setting` names.

    If this process must not use JAX, a child process makes the call.
    """
    if may_use_jax:
        return describe(config)
    activity = f"the import of {flag(setting, config[setting])}"
    return children.ask(lambda: describe(config), activity, on_cpu=True)


def _describe_task(config: Resolved) -> TaskInfo:
    info = TaskInfo.of(config.task)
    return dataclasses.replace(info, metrics=with_directions(info.metrics))


def _defaults(config: Resolved) -> dict[str, Any]:
    """Returns a value for each setting that was left to its protocol or task."""
    spec = config.spec
    task = config.task
    data = config.data

    # Each of the following blocks overrides those before it.
    first_model = next(iter(task.models), None)
    defaults = FALLBACKS | {"model": first_model}
    if spec.rounds in ("graph", "fixed graph"):
        defaults["peers"] = "graph"
    elif spec.rounds == "pairs":
        defaults["peers"] = "pairing"
        defaults["p"] = 1.0
    has_random_peers = config["peers"] not in (None, "graph")
    has_random_routes = config["routes"] in ("at_random", "matcha")
    # With random rounds, a protocol that must communicate at every step does so only if p is 1.
    if spec.is_of_every_update and (has_random_peers or has_random_routes):
        defaults["p"] = 1.0

    defaults.update(task.defaults)
    defaults.update(_protocol_defaults(config))
    for option in spec.options:
        defaults[option.name] = option.default_for(config.training.workers)

    # These settings stay None for now.
    defaults["gain"] = None  # it follows from the other settings, once they are checked
    if config.has_own_compressor:
        for name in user_objects.SIZES:
            defaults[name] = None  # the user's function may have a default for it
    for name in outer.open_defaults(config):
        defaults[name] = None  # the trainer derives it

    if config["total_examples"] is not None:
        defaults["steps"] = config["total_examples"] // config["batch_size"]
    if data.text_file is None:
        defaults["text_bytes"] = _BUILT_IN_TEXT_BYTES
    has_user_code = data.task is not None or any(
        user_objects.names_user_code(config[name]) for name in user_objects.SETTINGS
    )
    has_relative_path = any(path and not path.is_absolute() for path in (data.text_file, data.data_dir))
    if has_user_code or has_relative_path or "task_dir" in task.reads:
        defaults["task_dir"] = Path.cwd()
    return {name: value for name, value in defaults.items() if config[name] is None}


def _implied(config: Resolved) -> dict[str, Any]:
    """Returns the settings that follow from others, and paths and rates in their standard form."""
    implied: dict[str, Any] = {}
    if config.data.task_dir is not None:
        implied["task_dir"] = config.data.task_dir.absolute()
    for name in user_objects.RATES:
        text = config[name]
        # A text with a single value, such as 1/32, becomes a number. It parses as one (step, value).
        if isinstance(text, str) and not user_objects.names_user_code(text) and "," not in text:
            _, value = parse(name, text, num_steps=None)[0]
            implied[name] = value

    # A protocol with a built-in momentum has 0 as its default of `momentum`. Adam would add a momentum
    # of its own to that one, so it gets b1=0.
    has_b1 = any(argument.startswith("b1=") for argument in config["optimizer_args"])
    protocol_has_momentum = config.spec.defaults.get("momentum") == 0
    if config["optimizer"] in ("adam", "adamw") and protocol_has_momentum and not has_b1:
        implied["optimizer_args"] = (*config["optimizer_args"], "b1=0.0")

    if config["optimizer"] in LAYERWISE and config["layerwise"] is None:
        implied["layerwise"] = True
    if config["participation"] < 1 and config["share_statistics"] is None:
        implied["share_statistics"] = True
    if config.communication.shares:
        implied["balance"] = True
    if config.asynchrony.ray is not None:
        implied["asynchronous"] = True

    # With a number of steps, the interval between two evaluations takes the place of an epoch.
    steps = config.training.steps
    if steps is not None:
        eval_every = config.training.eval_every
        if eval_every is None:
            eval_every = min(divide_rounding_up(steps, 10), _MAX_DEFAULT_EVAL_EVERY)
            if "validate_every" not in config.given():
                implied["validate_every"] = divide_rounding_up(
                    _MIN_STEPS_BETWEEN_VALIDATIONS, eval_every
                )
        implied["eval_every"] = eval_every
        implied["epochs"] = divide_rounding_up(steps, eval_every)
    return implied


def _protocol_defaults(config: Resolved) -> dict[str, Any]:
    """Returns the protocol's defaults that suit this task and optimizer.

    A protocol's momentum and learning rate are tuned together for SGD, and do not override a task's
    values. Only a momentum of 0 always applies, since the protocol then has a momentum built in.
    """
    defaults = dict(config.spec.defaults)
    task_defaults = config.task.defaults
    if "momentum" not in defaults or "learning_rate" not in defaults:
        return defaults
    momentum = defaults.pop("momentum")
    learning_rate = defaults.pop("learning_rate")
    default_optimizer = defaults.get("optimizer", task_defaults.get("optimizer", "sgd"))
    is_sgd = (config["optimizer"] or default_optimizer) == "sgd"
    if momentum == 0 or (is_sgd and "momentum" not in task_defaults):
        defaults["momentum"] = momentum
        if is_sgd and config["momentum"] in (None, momentum) and "learning_rate" not in task_defaults:
            defaults["learning_rate"] = learning_rate
    return defaults
