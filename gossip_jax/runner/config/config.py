"""`Config`: all settings of a run."""

import dataclasses
import difflib
import functools
from collections.abc import Iterable
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import tyro

from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import COMPRESSION
from gossip_jax.runner.config import defaults, own, validation, values
from gossip_jax.runner.config.groups import (
    AsynchronousConfig,
    CommunicationConfig,
    DataConfig,
    FaultConfig,
    ModelConfig,
    OptimizerConfig,
    OutputConfig,
    TrainingConfig,
)
from gossip_jax.runner.config.own_protocol import OwnSpec, ProtocolInfo, Source
from gossip_jax.runner.config.protocol_options import ProtocolOptions
from gossip_jax.runner.config.schedules import communication_schedule
from gossip_jax.runner.tasks import custom, paths, registry
from gossip_jax.runner.tasks.data import Dataset
from gossip_jax.runner.tasks.spec import TaskSpec
from gossip_jax.runner.util.spelling import flag
from gossip_jax.schedules import CommunicationSchedule
from gossip_jax.spec import Option, Spec


@dataclasses.dataclass(frozen=True, init=False)
class Config:
    """The settings of a run, in groups.

    The constructor takes groups, single settings by the names of their flags, or both. `config[name]`
    reads a setting by that name.

    Examples:
      >>> config = Config(protocol="diloco", period=50, workers=2)
      >>> config.training.workers, config["period"]
      (2, 50)
      >>> config.replace(epochs=5).training.epochs
      5
    """

    data: DataConfig = field(default_factory=DataConfig)
    architecture: Annotated[ModelConfig, tyro.conf.arg(name="model")] = field(
        default_factory=ModelConfig
    )
    training: TrainingConfig = field(default_factory=TrainingConfig)
    optimization: OptimizerConfig = field(default_factory=OptimizerConfig)
    communication: CommunicationConfig = field(default_factory=CommunicationConfig)
    options: Annotated[ProtocolOptions, tyro.conf.arg(name="protocol")] = field(
        default_factory=ProtocolOptions
    )
    asynchrony: Annotated[AsynchronousConfig, tyro.conf.arg(name="asynchronous")] = field(
        default_factory=AsynchronousConfig
    )
    faults: FaultConfig = field(default_factory=FaultConfig)
    output: OutputConfig = field(default_factory=OutputConfig)

    def __init__(self, **settings: Any):
        changes: dict[str, dict[str, Any]] = {group: {} for group in GROUPS}
        for name in settings.keys() - GROUPS.keys():
            if name not in FIELDS:
                close = difflib.get_close_matches(name, FIELDS, n=1)
                hint = f"; did you mean {close[0]!r}?" if close else ""
                raise TypeError(f"Config has no setting {name!r}{hint}")
            changes[_GROUP_OF[name]][name] = values.as_declared(name, FIELDS[name].type, settings[name])
        for group, kind in GROUPS.items():
            given = settings.get(group) or kind()
            changed = dataclasses.replace(given, **changes[group]) if changes[group] else given
            object.__setattr__(self, group, changed)
        object.__setattr__(self, "_named", frozenset(settings.keys() & FIELDS.keys()))

    def __getitem__(self, name: str) -> Any:
        return getattr(getattr(self, _GROUP_OF[name]), name)

    def replace(self, **settings: Any) -> "Config":
        """Returns a copy with other values of some settings."""
        if settings.get("protocol", self["protocol"]) != self["protocol"]:
            settings.setdefault("protocol_info", None)
        copy = dataclasses.replace(self, **settings)
        vars(copy)["_named"] |= vars(self)["_named"]
        return copy

    def given(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults, or were given a value by name."""
        named = self.named
        return self.select(name for name in FIELDS if name in named or self[name] != DEFAULTS[name])

    @property
    def named(self) -> set[str]:
        """The settings that were given a value by name, and not by `checked`."""
        return {name for name in vars(self)["_named"] if self[name] is not None}

    def as_typed(self, arguments: Iterable[str]) -> "Config":
        """Returns a copy in which the protocols' options count as named if a command line has them.

        A parser fills in the others, and `--no-nesterov` would look like no flag at all.
        """
        flags = {one.partition("=")[0].replace("_", "-").replace("--no-", "--") for one in arguments}
        options, copy = vars(self.options).keys(), self.replace()
        vars(copy)["_named"] = (self.named - options) | {one for one in options if flag(one) in flags}
        return copy

    def select(self, names: Iterable[str]) -> dict[str, Any]:
        """Returns the settings with these names."""
        return {name: self[name] for name in names}

    def checked(self) -> "Config":
        """Returns these settings, validated, with the defaults of their protocol and task filled in.

        Raises:
          ValueError: a setting is out of range, or incompatible with another.
        """
        validation.check_ranges(self)
        filled = defaults.filled(self)
        validation.check_ranges(filled)  # a task's own defaults
        validation.check_compatible(filled)
        vars(filled)["_named"] = vars(self)["_named"]
        return filled

    @property
    def unused(self) -> set[str]:
        """The settings that this protocol, task and optimizer do not read."""
        return defaults.unused(self)

    def without_effect(self, given: "Config") -> list[str]:
        """Returns the settings that differ from their defaults in `given` and change nothing."""
        names = self.unused | defaults.idle(self)
        return sorted(name for name in names if given[name] != DEFAULTS[name])

    def not_passed(self, given: Iterable[str]) -> list[str]:
        """Returns a warning for each given setting that a user's factory names, but does not get."""
        if (info := self.communication.protocol_info) is None:
            return []
        passed = {one.partition("=")[0] for one in self.communication.protocol_args}
        passed |= {*info.options, "learning_rate"}
        return [
            f"{flag(name)} does not set the argument {name} of {self['protocol']}: for that, give "
            f"{flag('protocol_args', name)}=VALUE"
            for name in sorted(given)
            if name in (info.arguments or ()) and name not in passed
        ]

    def require_effect(self) -> None:
        """Raises ValueError if a setting was given without the one that it depends on."""
        validation.check_dependencies(self, self.without_effect(self))

    @property
    def task(self) -> TaskSpec:
        """The data, model and metrics. A user's task is imported only when it is needed."""
        data = self.data
        if data.task is None:
            return registry.find(data.dataset)
        source = custom.Source(data.task, data.task_args, data.task_dir, data.task_object)
        return custom.spec(source, data.task_info)

    @property
    def source(self) -> tuple[Any, ...]:
        """Identifies the data: configs with equal sources load the same dataset."""
        data = self.data
        task = (data.task, data.task_args, data.task_dir, data.task_object)
        return (data.dataset, *task, data.data_dir, *self.select(self.task.reads).values())

    def load(self) -> Dataset:
        """Loads the dataset. Raises ValueError or OSError if that fails."""
        settings = self.select(("data_dir", *self.task.reads))
        for name in ("data_dir", "text_file"):
            if settings.get(name) is not None:
                settings[name] = paths.locate(settings[name], self.data.task_dir)
        return self.task.load(settings.pop("data_dir"), **settings)

    @property
    def spec(self) -> Spec:
        """The description of the protocol."""
        to = self.communication
        if not own.is_own(to.protocol):
            return SPECS[to.protocol]
        source = Source(to.protocol, to.protocol_args, self.data.task_dir)
        return OwnSpec.of(source, self.training.workers, to.protocol_info or self.describe_protocol())

    def describe_protocol(self) -> ProtocolInfo:
        """Imports a user's protocol, and describes it with the given options that its factory names."""
        source = Source(self["protocol"], self["protocol_args"], self.data.task_dir)
        options = self.select(source.taken(self.given().keys() & vars(self.options).keys()))
        if own.is_own(reference := options.get("compressor", "")):
            options["compressor"] = own.compressor(reference, self.data.task_dir, *self._sizes(()))
        return ProtocolInfo.of(source, self.training.workers, options)

    @property
    def draw(self) -> CommunicationSchedule:
        """The communication schedule; always silent if the protocol selects no peers."""
        workers, to = self.training.workers, self.communication
        if not self.spec.needs_schedule:
            return communication_schedule(workers, 0.0, 1, None, to.graph, None)
        graph = to.graph
        if self.has_own_graph:
            graph = own.graph(graph, self.data.task_dir, workers)
        return communication_schedule(workers, to.p, self.options.period, to.peers, graph, to.routes)

    @functools.cached_property
    def sync_period(self) -> int:
        """The period in effect. A user's protocol may have its own, so this imports it."""
        if not own.is_own(self["protocol"]) or self.spec.needs_schedule:
            return self["period"]
        turns = self.spec.build(**self.protocol_options).turns
        return (turns and turns.period) or self["period"]

    @property
    def has_own_graph(self) -> bool:
        """Whether `draw` runs a user's code."""
        return own.is_own(self["graph"]) and self["peers"] == "graph" and self.spec.needs_schedule

    @property
    def depends_on_p(self) -> bool:
        """Whether p changes the rounds."""
        if self.has_own_graph:
            return self.communication.routes in ("at_random", "matcha")
        often, seldom = (self.replace(p=p).draw.route_probability() for p in (1.0, 0.5))
        return not np.array_equal(often, seldom)

    @property
    def protocol_options(self) -> dict[str, Any]:
        """The options that this protocol takes, by name. This imports a user's compressor."""
        options = self.select(option.name for option in self.spec.options)
        if self.has_own_compressor:
            options["compressor"] = own.compressor(self["compressor"], self.data.task_dir, *self.sizes)
        return options

    @property
    def has_own_compressor(self) -> bool:
        """Whether `protocol_options` runs a user's code."""
        return own.is_own(self["compressor"]) and self.spec.has("compressor")

    @property
    def sizes(self) -> tuple[dict[str, object], dict[str, object]]:
        """The given settings for a user's compressor, and this protocol's defaults of them."""
        return self._sizes(self.spec.options)

    def _sizes(self, options: Iterable[Option]) -> tuple[dict[str, object], dict[str, object]]:
        ours = {one.name: one.default for one in (*COMPRESSION, *options) if one.default}
        given = {name: self[name] for name in own.SIZES if self[name] is not None}
        return given, {name: ours[name] for name in own.SIZES}

    @property
    def left_to_factories(self) -> list[str]:
        """The settings in which a stored run may differ if a user's factories get the same."""
        sizes = own.SIZES if self.has_own_compressor else ()
        return ["protocol_info", *(name for name in sizes if self[name] is None)]

    @property
    def skips_steps(self) -> bool:
        """Whether healthy workers skip steps."""
        return bool(self.faults.drop_rate or self.faults.pace)

    @property
    def exchanges_apart(self) -> bool:
        """Whether exchanges run between or beside the steps, and not as part of them."""
        to = self.communication
        return bool(to.overlap or to.balance or to.participation < 1 or to.worker_weights == "examples")

    @property
    def averages_statistics(self) -> bool:
        """Whether the mean replica has the mean of the model states, and not the first worker's."""
        return bool(self["share_statistics"]) or self["aggregate_statistics"] == "mean"

    @property
    def traced(self) -> dict[str, Any]:
        """The settings that are arguments of the compiled program, which serves all their values."""
        return self.select(("learning_rate", *self.spec.traced))

    def settings(self) -> dict[str, Any]:
        """Returns the settings that affect the result, as JSON values."""
        return {name: as_json(self[name]) for name in names_of("result")}

    def compiled(self) -> "Config":
        """Returns the settings that are compiled into the program, with all others at their defaults.

        A program is built from this alone, so it is also a safe key for sharing programs.
        """
        length = ("epochs", "steps") if self.optimization.schedule == "cosine" else ()
        info = self.communication.protocol_info
        seed = ("seed",) if info and "key" in (info.arguments or ()) else ()  # `init` gets no key
        return Config(**self.select({*names_of("program"), *self.spec.compiled, *length, *seed}))


GROUPS: dict[str, Any] = {one.name: one.default_factory for one in dataclasses.fields(Config)}
_GROUP_OF = {one.name: group for group, kind in GROUPS.items() for one in dataclasses.fields(kind)}

FIELDS = {one.name: one for kind in GROUPS.values() for one in dataclasses.fields(kind)}
"""The field of each setting, by name."""

DEFAULTS: dict[str, Any] = {name: one.default for name, one in FIELDS.items()}
"""The declared default of each setting. None often stands for that of the protocol or task."""


def names_of(role: str) -> list[str]:
    """Returns the settings of a role: "result", "program", "protocol" or "place"."""
    return [name for name, one in FIELDS.items() if role in one.metadata["of"]]


def names_that_may_change() -> list[str]:
    """Returns the settings that may change when a run is resumed."""
    return [name for name, one in FIELDS.items() if "may_change" in one.metadata]


def as_json(value: Any) -> Any:
    """Returns the value of a setting as JSON stores it."""
    if isinstance(value, custom.TaskInfo | ProtocolInfo):
        return value.to_json()
    if isinstance(value, tuple):
        return list(value)
    return str(value) if isinstance(value, Path | own.Given) else value
