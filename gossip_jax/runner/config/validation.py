"""Checks of settings. Each error names the flag, the allowed values and the value given."""

import dataclasses
import functools
import math
from collections.abc import Iterable
from typing import Any, Literal, get_args, get_origin, get_type_hints

from gossip_jax._base import checks
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import CompressorName
from gossip_jax.runner.config import optimizers, own, values
from gossip_jax.runner.config.config import GROUPS, Config
from gossip_jax.runner.config.groups import AsynchronousConfig, OptimizerConfig, OutputConfig
from gossip_jax.runner.config.resolved import DEPENDS_ON, FALLBACKS, Resolved
from gossip_jax.runner.config.schedules import GraphName, PeersName, parse
from gossip_jax.runner.tasks.custom import OWN
from gossip_jax.runner.util.files import require_local
from gossip_jax.runner.util.spelling import flag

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
"""The values of `own.SETTINGS` beside a user's own."""

_COUNTS = (
    "control_every",
    "epochs",
    "validate_every",
    "text_bytes",
    "period",
    "validation_examples",
    "train_examples",
)
_MAX_STEPS_PER_LAUNCH = 2**20
_MILESTONES = ("halve_after", "tenth_after")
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
    "on_nan": ("stop", "continue"),
    "profile": (None,),
    "devices_per_worker": (1,),
    "steps_per_launch": ("auto", 1),
}


def check_ranges(config: Config) -> None:
    """Raises ValueError if a setting is out of range. Settings that are None are skipped."""
    for group in dataclasses.fields(config):
        values.require_types(getattr(config, group.name))
    for name in (*LIMITS, *_COUNTS):
        if (value := config[name]) is not None:
            checks.at_least_one("train", flag(name), value)
            _require(value <= LIMITS.get(name, math.inf), name, f"at most {LIMITS.get(name)}", value)
    check_steps_per_launch("train", config.training.steps_per_launch)
    for name in (*_MILESTONES, "pace"):
        for number in config[name]:
            checks.at_least_one("train", flag(name), number)
    features, seed = config.architecture.features, config.training.seed
    _require(features % 32 == 0, "features", "a multiple of 32", features)
    _require(0 <= config["dropout"] < 1, "dropout", "at least 0 and below 1", config["dropout"])
    _require(0 <= seed < 2**32, "seed", "in [0, 2^32)", seed)
    for name, choices in BUILT_IN.items():
        is_known = config[name] in choices or own.is_own(config[name])
        allowed = f"one of {', '.join(filter(None, choices))}, or FILE.py:NAME"
        _require(is_known, name, allowed, config[name])
    for name, choices in _choices().items():
        if config[name] not in choices:  # the command line has checked these, but Python has not
            _require(False, name, f"one of {', '.join(filter(None, choices))}", config[name])
    for name, allowed in (("p", "[0, 1]"), ("alpha", "(0, 1]")):
        if not isinstance(value := config[name], str | None):
            checks.in_range("train", flag(name), value, allowed)
        elif value is not None and not own.is_own(value):
            for _, one in parse(name, value, num_steps=None):
                checks.in_range("train", f"each value of {flag(name)}", one, "[0, 1]")
    for name in ("target_distance", "byte_budget"):
        if (value := config[name]) is not None:
            _require(0 < value < math.inf, name, "positive and finite", value)
    value = config["controller"]
    _require(value is None or own.is_own(value), "controller", "FILE.py:NAME", value)
    drop_rate, alpha = config.faults.drop_rate, config.data.dirichlet_alpha
    _require(0 <= drop_rate < 1, "drop_rate", "in [0, 1)", drop_rate)
    _require(0 < alpha < math.inf, "dirichlet_alpha", "positive and finite", alpha)
    _check_optimizer_ranges(config.optimization)
    _check_output(config.output)


def check_steps_per_launch(command: str, value: object) -> None:
    """Raises ValueError if the setting of that name is out of range."""
    if not (value == "auto" or (type(value) is int and 1 <= value <= _MAX_STEPS_PER_LAUNCH)):
        raise ValueError(
            f"{command}: {flag('steps_per_launch')} must be auto, or a whole number from 1 to "
            f"{_MAX_STEPS_PER_LAUNCH}; got {value!r}"
        )


def check_compatible(config: Resolved) -> None:
    """Raises ValueError if settings contradict each other. Defaults must be filled in."""
    _check_task(config)
    _check_asynchronous(config)
    _check_exchanges_apart(config)
    _check_control(config)
    training, faults, spec = config.training, config.faults, config.spec
    one_each = f"a number for each of the {training.workers} workers"
    _require(len(faults.pace) in (0, training.workers), "pace", one_each, _listed(faults.pace))
    peers = config.communication.peers
    _require(
        spec.rounds != "fixed graph" or peers == "graph" or own.is_own(peers),
        "peers",
        f"graph with {spec.name}",
        peers,
    )
    if training.batch_size % training.workers:
        raise ValueError(
            f"train: {flag('batch_size')} counts the examples of all workers, so it must be a multiple "
            f"of {flag('workers')}; got {training.batch_size} for {training.workers} workers"
        )
    local_batch = training.batch_size // training.workers
    divisor = f"a divisor of a worker's batch size, {local_batch}"
    _require(local_batch % training.accumulate == 0, "accumulate", divisor, training.accumulate)
    micro_batch, devices = local_batch // training.accumulate, training.devices_per_worker
    divisor = f"a divisor of the examples that a worker computes at once, {micro_batch}"
    _require(micro_batch % devices == 0, "devices_per_worker", divisor, devices)
    is_allowed = devices == 1 or training.backend in ("auto", "shard_map")
    _require(
        is_allowed,
        "backend",
        (f"auto or shard_map with {flag('devices_per_worker')}"),
        training.backend,
    )
    if training.steps is None:
        _require(
            not training.eval_every,
            "eval_every",
            (f"left out without {flag('steps')}"),
            training.eval_every,
        )
    if not spec.tolerates_dropout:
        _require(not faults.drop_rate, "drop_rate", f"0 with {spec.name}", faults.drop_rate)
        _require(not faults.pace, "pace", f"left out with {spec.name}", _listed(faults.pace))
        is_allowed = faults.on_nan in ("stop", "continue")
        _require(is_allowed, "on_nan", f"stop or continue with {spec.name}", faults.on_nan)
    _check_optimizer(config.optimization)


def require_effect(config: Resolved) -> None:
    """Raises ValueError if a setting was given without the one that it depends on."""
    without_effect = config.without_effect(config)
    bits, spec = config.options.wire_bits, config.spec
    # Not a warning: the run would send several times the bytes that the user expects.
    _require(bits is None or spec.has("wire_bits"), "wire_bits", f"left out with {spec.name}", bits)
    _require(
        bits is None or not config["delayed"],
        "wire_bits",
        (f"left out with {flag('delayed', True)}"),
        bits,
    )
    if own.is_own(protocol := config.communication.protocol):
        for name in sorted({*without_effect} & vars(config.options).keys() & config.unused):
            allowed = f"left out with {protocol}, which has no argument {name}"
            if any(one.startswith(f"{name}=") for one in config.communication.protocol_args):
                allowed = f"left out with {flag('protocol_args', name)}=VALUE"
            _require(config[name] == FALLBACKS.get(name), name, allowed, config[name])
    elif arguments := config.communication.protocol_args:
        _require(
            False,
            "protocol_args",
            f"left out with {protocol}, which has settings of its own",
            _listed(arguments),
        )
    for name in filter(DEPENDS_ON.get, without_effect):
        other, needed = DEPENDS_ON[name]
        why = f"without {flag(other, needed[0])}"
        if other == "peers" and not config.spec.needs_schedule:
            why = f"with {config.spec.name}"
        elif config[other] in needed:
            why = f"with {flag(other, config[other])}"
        raise ValueError(f"train: {flag(name)} has no effect {why}; got {config[name]}")


@functools.cache
def _choices() -> dict[str, tuple[Any, ...]]:
    """Returns the values of each setting that is declared as a `Literal`, with None if optional."""
    found = {}
    for group in GROUPS.values():
        for name, kind in get_type_hints(group).items():
            if get_origin(kind) is Literal:
                found[name] = get_args(kind)
            elif get_args(kind) and get_origin(get_args(kind)[0]) is Literal:
                found[name] = (*get_args(get_args(kind)[0]), None)
    del found["model"]  # it has a check of its own
    return found


def _check_task(config: Resolved) -> None:
    data, task, model = config.data, config.task, config.architecture.model
    named = (
        (f"with {flag('dataset', data.dataset)}")
        if data.task is None
        else f"with {flag('task', data.task)}"
    )
    if data.task is None:
        _require(
            not data.task_args,
            "task_args",
            (f"left out without {flag('task')}"),
            _listed(data.task_args),
        )
    if data.task_object is not None:
        _require(
            not data.task_args, "task_args", "left out with a Task object", _listed(data.task_args)
        )
    if "text_file" not in task.reads:
        _require(data.text_file is None, "text_file", f"left out {named}", data.text_file)
    if task.labels is None:
        _require(data.shards == "iid", "shards", f"iid {named}", data.shards)
    for name in ("optimizer", "schedule"):
        if task.defaults.get(name) == OWN:
            _require(config[name] == OWN, name, f"left out {named}, which has its own", config[name])
        else:
            _require(config[name] != OWN, name, f"another {named}, which has none of its own", OWN)
    allowed = " or ".join(task.models) or "left out"
    _require(model in (None, *task.models), "model", f"{allowed} {named}", model)


def _check_asynchronous(config: Resolved) -> None:
    settings = config.asynchrony
    slowdown, timeout = settings.straggler, settings.exchange_timeout
    _require(1 <= slowdown <= 1000, "straggler", "from 1 to 1000", slowdown)
    _require(0 < timeout <= 1e6, "exchange_timeout", "positive, and at most 1e6", timeout)
    if settings.ray is None:
        resources = settings.worker_resources
        _require(
            not resources, "worker_resources", (f"left out without {flag('ray')}"), _listed(resources)
        )
    if not settings.asynchronous:
        for name, default in dataclasses.asdict(AsynchronousConfig()).items():
            _require(
                config[name] == default,
                name,
                (f"left out without {flag('asynchronous', True)}"),
                config[name],
            )
        return
    for name, allowed in _WITH_ASYNCHRONOUS.items():
        named = " or ".join(map(str, allowed)) if all(allowed) else "left out"
        _require(
            config[name] in allowed, name, (f"{named} with {flag('asynchronous', True)}"), config[name]
        )


def _check_exchanges_apart(config: Resolved) -> None:
    settings, workers = config.communication, config.training.workers
    _require(0 <= settings.overlap < 2**31, "overlap", "0 or more, and below 2^31", settings.overlap)
    is_valid = len(settings.shares) in (0, workers) and all(0 < one < 2**31 for one in settings.shares)
    _require(
        is_valid,
        "shares",
        f"a positive number for each of the {workers} workers",
        _listed(settings.shares),
    )
    _require(0 < settings.participation <= 1, "participation", "in (0, 1]", settings.participation)
    if not config.exchanges_apart:
        return
    flags = (flag(name) for name in ("overlap", "shares", "balance") if config[name])
    given = next(flags, flag("worker_weights", "examples"))
    if settings.participation < 1:
        given, on_nan = flag("participation"), config.faults.on_nan
        _require(on_nan in ("stop", "continue"), "on_nan", f"stop or continue with {given}", on_nan)
        _require(not config["wire_bits"], "wire_bits", f"left out with {given}", config["wire_bits"])
        allowed = f"local_sgd, diloco, or a function that returns one of them, with {given}"
        _require(config.spec.can_sample, "protocol", allowed, settings.protocol)
        is_measured = settings.balance and not settings.shares  # speeds would follow the sample
        _require(
            not is_measured, "balance", (f"replaced by {flag('shares')} with {given}"), settings.balance
        )
    protocols = ", ".join(name for name, spec in SPECS.items() if spec.can_overlap)
    _require(config.spec.can_overlap, "protocol", f"one of {protocols} with {given}", settings.protocol)
    for name in ("asynchronous", "delayed", "drop_rate", "pace", "profile"):
        _require(not config[name], name, f"left out with {given}", config[name])


def _check_control(config: Resolved) -> None:
    controller, target, budget = config.select(
        ("controller", "target_distance", "byte_budget")
    ).values()
    given = flag("target_distance" if controller is None else "controller")
    _require(None in (controller, target), "target_distance", f"left out with {given}", target)
    _require(target or not budget, "byte_budget", f"left out without {flag('target_distance')}", budget)
    if config.is_controlled and not any(map(config.varies, ("p",) if target else own.RATES)):
        raise ValueError(f"train: {given} has nothing to set, since this run does not use {flag('p')}")
    if config["routes"] == "matcha" and config.varies("p"):
        raise ValueError(f"train: {flag('routes', 'matcha')} needs a constant {flag('p')}")
    for name in own.RATES:
        if isinstance(value := config[name], str):
            is_set = controller is not None or (name == "p" and target is not None)
            _require(not is_set, name, f"a number with {given}, which starts from it", value)
            is_alone = config["asynchronous"]
            _require(not is_alone, name, f"a number with {flag('asynchronous', True)}", value)
    if config.has_own_peers and not config.spec.has("period"):
        allowed = f"left out with your own {flag('peers')}, which says when workers communicate"
        _require(config["period"] == 1, "period", allowed, config["period"])


def _check_optimizer_ranges(settings: OptimizerConfig) -> None:
    if (rate := settings.learning_rate) is not None:
        _require(rate > 0, "learning_rate", "positive", rate)
        _require(math.isfinite(rate), "learning_rate", "finite", rate)
    if settings.momentum is not None:
        _require(0 <= settings.momentum < 1, "momentum", "in [0, 1)", settings.momentum)
    if settings.clip is not None:
        _require(0 <= settings.clip < math.inf, "clip", "0 or more, and finite", settings.clip)
    if settings.warmup is not None:
        _require(0 <= settings.warmup < 2**31, "warmup", "0 or more, and below 2^31", settings.warmup)


def _check_optimizer(settings: OptimizerConfig) -> None:
    assert settings.optimizer is not None
    if settings.optimizer != OWN:
        optimizers.check(settings.optimizer, settings.optimizer_args)
    milestones = [name for name in _MILESTONES if getattr(settings, name)]
    if settings.schedule == "cosine" and milestones:
        raise ValueError(
            f"train: {flag(milestones[0])} needs {flag('schedule', 'constant')}, and it is cosine; got "
            f"{_listed(getattr(settings, milestones[0]))}"
        )
    if settings.optimizer == "rprop" and (
        milestones or settings.warmup or settings.schedule != "constant"
    ):
        raise ValueError(
            f"train: rprop ignores a learning rate that changes: give {flag('schedule', 'constant')} "
            f"{flag('warmup', 0)}, and leave out {flag('halve_after')} and {flag('tenth_after')}"
        )


def _check_output(output: OutputConfig) -> None:
    for name, path in (("out", output.out), ("profile", output.profile), ("export", output.export)):
        if path is not None:
            require_local(path, flag(name))
    every, seconds = output.checkpoint_every, output.checkpoint_seconds
    _require(every is None or every >= 0, "checkpoint_every", "0 or more", every)
    _require(
        every != 0 or output.export is None,
        "checkpoint_every",
        (f"above 0 with {flag('export')}"),
        every,
    )
    _require(seconds is None or 0 <= seconds < math.inf, "checkpoint_seconds", "0 or more", seconds)
    if every is not None and seconds is not None:
        raise ValueError(
            "train: give a checkpoint interval in epochs or seconds, not both; got "
            f"{flag('checkpoint_every', every)} and {flag('checkpoint_seconds', seconds)}"
        )


def _listed(values: Iterable[object]) -> str:
    return " ".join(map(str, values))


def _require(holds: bool, name: str, allowed: str, value: object) -> None:
    if not holds:
        raise ValueError(f"train: {flag(name)} must be {allowed}; got {value}")
