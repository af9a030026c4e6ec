"""Checks of settings. Each error names the flag, the allowed values and the value given."""

import math
import re
from collections.abc import Callable
from typing import Any, get_args

from gossip_jax._base import checks
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import CompressorName
from gossip_jax.runner.config import optimizers, user_objects, values
from gossip_jax.runner.config.config import Config
from gossip_jax.runner.config.origin import split_step
from gossip_jax.runner.config.resolved import DEPENDS_ON, FALLBACKS, Resolved
from gossip_jax.runner.config.schedules import GraphName, PeersName, parse
from gossip_jax.runner.config.sections import AsynchronousConfig
from gossip_jax.runner.tasks.user.adapter import OWN
from gossip_jax.runner.util.files import require_local
from gossip_jax.runner.util.flag_names import flag

LIMITS = {
    "workers": 1024,
    "batch_size": 2**24,
    "accumulate": 2**24,
    "devices_per_worker": 1024,
    "steps": 2**31 - 2,  # steps are counted in int32
    "eval_every": 2**20,
    "width": 2**16,
    "features": 2**16,
    "layers": 1024,
    "context": 2**20,
    "image_size": 4096,
}
"""The largest value of each size, far above real use. The trainer also checks that a run fits in
memory.
"""

BUILT_IN = {
    "protocol": SPECS.keys(),
    "graph": get_args(GraphName),
    "peers": (*get_args(PeersName), None),
    "compressor": (*get_args(CompressorName), None),
}
"""The built-in choices of settings that may also name a user's code."""

# The settings that must be whole numbers of 1 or more, and have no entry in `LIMITS`.
_COUNTS = (
    "control_every",
    "epochs",
    "keep_every",
    "total_examples",
    "validate_every",
    "text_bytes",
    "period",
    "validation_examples",
    "train_examples",
)
# Each of these two ranges is a test of a value, and the words for the values that pass.
_POSITIVE = (lambda value: 0 < value < math.inf), "positive and finite"
_BELOW_ONE = (lambda value: 0 <= value < 1), "in [0, 1)"
_SPAN = "whole steps, and below 2^31; or a percentage of the run, such as 5%"
# Each entry has a setting, a test of its value, and the words for the values that pass.
_RANGES: list[tuple[str, Callable[[Any], bool], str]] = [
    ("features", lambda value: value % 32 == 0, "a multiple of 32"),
    ("dropout", lambda value: 0 <= value < 1, "at least 0 and below 1"),
    ("seed", lambda value: 0 <= value < 2**32, "in [0, 2^32)"),
    ("target_distance", *_POSITIVE),
    ("byte_budget", *_POSITIVE),
    ("controller", user_objects.names_user_code, "FILE.py:NAME"),
    ("gain", lambda value: 0 <= value <= 1, "in [0, 1]"),
    ("drop_rate", *_BELOW_ONE),
    ("dirichlet_alpha", *_POSITIVE),
    ("learning_rate", lambda value: value > 0, "positive"),
    ("learning_rate", math.isfinite, "finite"),
    ("momentum", *_BELOW_ONE),
    ("clip", lambda value: 0 <= value < math.inf, "0 or more, and finite"),
    ("warmup", lambda value: _is_span(value, 0), f"0 or more {_SPAN}"),
    ("decay_for", lambda value: _is_span(value, 1), f"1 or more {_SPAN}"),
    ("final_rate", lambda value: 0 <= value <= 1, "in [0, 1]"),
    ("overlap", lambda value: 0 <= value < 2**31, "0 or more, and below 2^31"),
    ("participation", lambda value: 0 < value <= 1, "in (0, 1]"),
    ("straggler", lambda value: 1 <= value <= 1000, "from 1 to 1000"),
    ("exchange_timeout", lambda value: 0 < value <= 1e6, "positive, and at most 1e6"),
    ("checkpoint_every", lambda value: value >= 0, "0 or more"),
    ("checkpoint_seconds", lambda value: 0 <= value < math.inf, "0 or more"),
]
_MAX_STEPS_PER_LAUNCH = 2**20
_KEEP_ALL = ("stop", "continue")  # the values of `on_nan` that leave no worker out
_MILESTONES = ("halve_after", "tenth_after")
# The values to which --asynchronous restricts other settings.
_WITH_ASYNCHRONOUS: dict[str, tuple[object, ...]] = {
    "protocol": ("elastic_gossip",),
    "peers": ("uniform",),
    "routes": (None,),
    "period": (1,),
    "controller": (None,),
    "target_distance": (None,),
    "delayed": (None, False),
    "drop_rate": (0,),
    "pace": ((),),
    "on_nan": _KEEP_ALL,
    "profile": (None,),
    "keep_every": (None,),
    "devices_per_worker": (1,),
    "steps_per_launch": ("auto", 1),
}


def check_ranges(config: Config) -> None:
    """Raises ValueError if a setting has the wrong type or is out of range. None has no range."""
    for section in config.groups.values():
        values.require_types(section)
    for name in (*LIMITS, *_COUNTS):
        value = config[name]
        if value is None:
            continue
        checks.at_least_one("train", flag(name), value)
        if name in LIMITS:
            _require(config, name, f"at most {LIMITS[name]}", value <= LIMITS[name])
    total_examples = config["total_examples"]
    if total_examples is not None:
        batch_size = config["batch_size"]
        allowed = f"at least one batch, {batch_size}"
        _require(config, "total_examples", allowed, total_examples >= batch_size)
    check_steps_per_launch("train", config.training.steps_per_launch)
    for name in (*_MILESTONES, "pace"):
        for number in config[name]:
            checks.at_least_one("train", flag(name), number)
    for name, is_in_range, allowed in _RANGES:
        _require(config, name, allowed, config[name] is None or is_in_range(config[name]))
    for name, choices in BUILT_IN.items():
        listed = ", ".join(choice for choice in choices if choice is not None)
        is_valid = config[name] in choices or user_objects.names_user_code(config[name])
        _require(config, name, f"one of {listed}, or FILE.py:NAME", is_valid)
    for name, interval in (("p", "[0, 1]"), ("alpha", "(0, 1]")):
        value = config[name]
        if value is None or user_objects.names_user_code(value):
            continue
        if isinstance(value, str):
            for _, scheduled_value in parse(name, value, num_steps=None):
                checks.in_range("train", f"each value of {flag(name)}", scheduled_value, "[0, 1]")
        else:
            checks.in_range("train", flag(name), value, interval)
    split_step(config["init_from"])  # This call raises if RUN[@STEP] is malformed.
    _check_output(config)


def check_steps_per_launch(command: str, value: object) -> None:
    """Raises ValueError if a value of `--steps-per-launch` is out of range."""
    if not (value == "auto" or (type(value) is int and 1 <= value <= _MAX_STEPS_PER_LAUNCH)):
        raise ValueError(
            f"{command}: {flag('steps_per_launch')} must be auto, or a whole number from 1 to "
            f"{_MAX_STEPS_PER_LAUNCH}; got {value!r}"
        )


def check_compatible(config: Resolved) -> None:
    """Raises ValueError if settings contradict each other. Defaults must be filled in."""
    _check_task(config)
    _check_asynchronous(config)
    _check_separate_exchanges(config)
    _check_control(config)
    training = config.training
    spec = config.spec

    allowed = f"a number for each of the {training.workers} workers"
    _require(config, "pace", allowed, len(config["pace"]) in (0, training.workers))
    if spec.rounds == "fixed graph":
        may_be_fixed = config["peers"] == "graph" or user_objects.names_user_code(config["peers"])
        _require(config, "peers", f"graph with {spec.name}", may_be_fixed)

    if training.batch_size % training.workers:
        raise ValueError(
            f"train: {flag('batch_size')} counts the examples of all workers, so it must be a multiple "
            f"of {flag('workers')}; got {training.batch_size} for {training.workers} workers"
        )
    allowed = f"a divisor of a worker's batch size, {training.local_batch}"
    _require(config, "accumulate", allowed, training.local_batch % training.accumulate == 0)
    devices_per_worker = training.devices_per_worker
    allowed = f"a divisor of the examples that a worker computes at once, {training.micro_batch}"
    _require(config, "devices_per_worker", allowed, training.micro_batch % devices_per_worker == 0)
    allowed = f"auto or shard_map with {flag('devices_per_worker')}"
    _require(
        config, "backend", allowed, devices_per_worker == 1 or training.backend in ("auto", "shard_map")
    )

    if training.steps is None:
        _require_unset(config, f"without {flag('steps')}", "eval_every")
    elif training.total_examples is not None:
        is_derived = training.steps == training.total_examples // training.batch_size
        _require(config, "steps", f"left out with {flag('total_examples')}", is_derived)
    if not spec.tolerates_dropout:
        _require(config, "drop_rate", f"0 with {spec.name}", not config["drop_rate"])
        _require_unset(config, f"with {spec.name}", "pace")
        _require(config, "on_nan", f"stop or continue with {spec.name}", config["on_nan"] in _KEEP_ALL)
    _check_optimizer(config)


def require_effect(config: Resolved) -> None:
    """Raises ValueError for those settings without an effect that are refused, and not only warned of.

    They are a `wire_bits` that cannot apply, an option that a user's protocol does not take,
    `protocol_args` with a built-in protocol, and a setting of `DEPENDS_ON` that is not enabled.
    """
    without_effect = config.without_effect(config)
    spec = config.spec
    # Not a warning: the run would send several times the bytes that the user expects.
    if config["wire_bits"] is not None:
        _require(config, "wire_bits", f"left out with {spec.name}", spec.has("wire_bits"))
        _require(config, "wire_bits", f"left out with {flag('delayed', True)}", not config["delayed"])

    protocol = config.communication.protocol
    if user_objects.names_user_code(protocol):
        ignored_options = set(without_effect) & vars(config.options).keys() & config.unused
        for name in sorted(ignored_options):
            allowed = f"left out with {protocol}, which has no argument {name}"
            if any(argument.startswith(f"{name}=") for argument in config["protocol_args"]):
                allowed = f"left out with {flag('protocol_args', name)}=VALUE"
            _require(config, name, allowed, config[name] == FALLBACKS.get(name))
    else:
        _require_unset(config, f"with {protocol}, which has settings of its own", "protocol_args")

    for name in without_effect:
        if name not in DEPENDS_ON:
            continue
        other_name, enabling_values = DEPENDS_ON[name]
        if other_name == "peers" and not spec.needs_schedule:
            reason = f"with {spec.name}"
        elif config[other_name] in enabling_values:  # as for --routes pairs with --peers graph
            reason = f"with {flag(other_name, config[other_name])}"
        else:
            reason = f"without {flag(other_name, enabling_values[0])}"
            if other_name == "schedule":
                reason += f" or {enabling_values[-1]}"
        raise ValueError(f"train: {flag(name)} has no effect {reason}; got {config[name]}")


def _check_task(config: Resolved) -> None:
    """Checks the settings that depend on the task. The value `OWN` selects what the task supplies."""
    data = config.data
    task = config.task
    if data.task is None:
        task_phrase = f"with {flag('dataset', data.dataset)}"
        _require_unset(config, f"without {flag('task')}", "task_args")
    else:
        task_phrase = f"with {flag('task', data.task)}"
    if data.task_object is not None:
        _require_unset(config, "with a Task object", "task_args")
    if "text_file" not in task.reads:
        _require_unset(config, task_phrase, "text_file")
    if task.labels is None:
        _require(config, "shards", f"iid {task_phrase}", data.shards == "iid")
    for name in ("optimizer", "schedule"):
        if task.defaults.get(name) == OWN:
            _require(config, name, f"left out {task_phrase}, which has its own", config[name] == OWN)
        else:
            allowed = f"another {task_phrase}, which has none of its own"
            _require(config, name, allowed, config[name] != OWN)
    allowed = " or ".join(task.models) if task.models else "left out"
    _require(config, "model", f"{allowed} {task_phrase}", config["model"] in (None, *task.models))


def _check_asynchronous(config: Resolved) -> None:
    asynchronous_flag = flag("asynchronous", True)
    if config["ray"] is None:
        _require_unset(config, f"without {flag('ray')}", "worker_resources")
    if config["asynchronous"]:
        for name, choices in _WITH_ASYNCHRONOUS.items():
            # A choice of None, False, 0 or () is what a setting has if it is left out.
            allowed = " or ".join(map(str, choices)) if all(choices) else "left out"
            _require(config, name, f"{allowed} with {asynchronous_flag}", config[name] in choices)
    else:
        for name, default in vars(AsynchronousConfig()).items():
            _require(config, name, f"left out without {asynchronous_flag}", config[name] == default)


def _check_separate_exchanges(config: Resolved) -> None:
    """Checks the settings, such as --overlap, under which exchanges run separately from the steps."""
    communication = config.communication
    shares = communication.shares
    workers = config.training.workers
    is_valid = len(shares) in (0, workers) and all(0 < share < 2**31 for share in shares)
    _require(config, "shares", f"a positive number for each of the {workers} workers", is_valid)
    if not config.has_separate_exchanges:
        return

    # The flag that the messages name as the cause of the restrictions.
    if communication.participation < 1:
        cause = flag("participation")
    elif communication.overlap:
        cause = flag("overlap")
    elif shares:
        cause = flag("shares")
    elif communication.balance:
        cause = flag("balance")
    else:
        cause = flag("worker_weights", "examples")

    if communication.participation < 1:
        _require(config, "on_nan", f"stop or continue with {cause}", config["on_nan"] in _KEEP_ALL)
        _require_unset(config, f"with {cause}", "wire_bits")
        allowed = f"local_sgd, diloco, or a function that returns one of them, with {cause}"
        _require(config, "protocol", allowed, config.spec.can_sample)
        # Measured speeds would depend on which workers were sampled.
        measures_speeds = communication.balance and not shares
        _require(config, "balance", f"replaced by {flag('shares')} with {cause}", not measures_speeds)
    protocols = ", ".join(name for name, spec in SPECS.items() if spec.can_overlap)
    _require(config, "protocol", f"one of {protocols} with {cause}", config.spec.can_overlap)
    _require_unset(config, f"with {cause}", "asynchronous", "delayed", "drop_rate", "pace", "profile")


def _check_control(config: Resolved) -> None:
    """Checks the schedules and controllers of p and α, and a user's function that selects peers."""
    controller = config["controller"]
    target_distance = config["target_distance"]
    control_flag = flag("target_distance" if controller is None else "controller")
    if controller is not None:
        _require_unset(config, f"with {control_flag}", "target_distance")
    if target_distance is None:
        _require_unset(config, f"without {flag('target_distance')}", "byte_budget")
    controllable = ("p",) if target_distance else user_objects.RATES
    if config.is_controlled and not any(config.varies(name) for name in controllable):
        raise ValueError(
            f"train: {control_flag} has nothing to set, since this run does not use {flag('p')}"
        )
    if config["routes"] == "matcha" and config.varies("p"):
        raise ValueError(f"train: {flag('routes', 'matcha')} needs a constant {flag('p')}")
    for name in user_objects.RATES:
        if isinstance(config[name], str):  # a schedule
            is_controlled = controller is not None or (name == "p" and target_distance is not None)
            allowed = f"a number with {control_flag}, which starts from it"
            _require(config, name, allowed, not is_controlled)
            allowed = f"a number with {flag('asynchronous', True)}"
            _require(config, name, allowed, not config["asynchronous"])
    if config.has_own_peers and "gain" in config.spec.traced and config["gain"] is None:
        raise ValueError(
            f"train: your own {flag('peers')} does not say how often workers exchange, so give "
            f"{flag('gain')}: an eighth of the share of steps at which a worker exchanges"
        )
    if config.has_own_peers and not config.spec.has("period"):
        allowed = f"left out with your own {flag('peers')}, which says when workers communicate"
        _require(config, "period", allowed, config["period"] == 1)


def _check_optimizer(config: Resolved) -> None:
    name = config["optimizer"]
    schedule = config["schedule"]
    if name != OWN:
        optimizers.check(name, config["optimizer_args"])
    milestones = [setting for setting in _MILESTONES if config[setting]]
    if schedule in optimizers.FINAL_RATES and milestones:
        raise ValueError(
            f"train: {flag(milestones[0])} needs {flag('schedule', 'constant')}, and it is {schedule}; "
            f"got {_shown(config[milestones[0]])}"
        )
    if name == "rprop" and (milestones or config["warmup"] or schedule != "constant"):
        raise ValueError(
            f"train: rprop ignores a learning rate that changes: give {flag('schedule', 'constant')} "
            f"{flag('warmup', 0)}, and leave out {flag('halve_after')} and {flag('tenth_after')}"
        )


def _check_output(config: Config) -> None:
    for name in ("out", "profile", "export"):
        if config[name] is not None:
            require_local(config[name], flag(name))
    epochs_between = config["checkpoint_every"]
    seconds_between = config["checkpoint_seconds"]
    if config["export"] is not None:
        _require(config, "checkpoint_every", f"above 0 with {flag('export')}", epochs_between != 0)
    if epochs_between is not None and seconds_between is not None:
        raise ValueError(
            "train: give a checkpoint interval in epochs or seconds, not both; got "
            f"{flag('checkpoint_every', epochs_between)} and "
            f"{flag('checkpoint_seconds', seconds_between)}"
        )


def _is_span(value: float | str, fewest: int) -> bool:
    """Returns whether a value is a number of at least `fewest` steps, or a percentage up to 100."""
    if not isinstance(value, str):
        return fewest <= value < 2**31 and isinstance(value, int)
    is_percentage = re.fullmatch(r"\d*\.?\d+%", value, re.ASCII) is not None
    return is_percentage and float(value.removesuffix("%")) <= 100


def _shown(value: object) -> object:
    """Returns a value as it would be typed on the command line: a tuple is joined by spaces."""
    return " ".join(map(str, value)) if isinstance(value, tuple) else value


def _require(config: Config, name: str, allowed: str, holds: bool) -> None:
    """Raises ValueError unless `holds`. The message says that the setting "must be" `allowed`."""
    if not holds:
        raise ValueError(f"train: {flag(name)} must be {allowed}; got {_shown(config[name])}")


def _require_unset(config: Config, circumstance: str, *names: str) -> None:
    """Raises ValueError if one of the settings is set, in a circumstance such as "with --ray"."""
    for name in names:
        _require(config, name, f"left out {circumstance}", not config[name])
