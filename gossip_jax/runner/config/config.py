"""`Config`: the settings of a run, as the user gave them."""

# The groups are frozen, so instances can share their defaults.
# ruff: noqa: RUF009

import dataclasses
import difflib
import functools
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import tyro

from gossip_jax.runner.config import user_objects, values
from gossip_jax.runner.config.origin import Origin
from gossip_jax.runner.config.sections import (
    AsynchronousConfig,
    CommunicationConfig,
    DataConfig,
    FaultConfig,
    ModelConfig,
    OptimizerConfig,
    OutputConfig,
    ProtocolOptions,
    TrainingConfig,
)
from gossip_jax.runner.config.user_protocol import ProtocolInfo
from gossip_jax.runner.tasks.user import adapter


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

    data: DataConfig = DataConfig()
    architecture: Annotated[ModelConfig, tyro.conf.arg(name="model")] = ModelConfig()
    training: TrainingConfig = TrainingConfig()
    optimization: OptimizerConfig = OptimizerConfig()
    communication: CommunicationConfig = CommunicationConfig()
    options: Annotated[ProtocolOptions, tyro.conf.arg(name="protocol")] = ProtocolOptions()
    asynchrony: Annotated[AsynchronousConfig, tyro.conf.arg(name="asynchronous")] = AsynchronousConfig()
    faults: FaultConfig = FaultConfig()
    output: OutputConfig = OutputConfig()

    def __init__(self, **settings: Any):
        changes: dict[str, dict[str, Any]] = {group: {} for group in GROUPS}
        for name in settings.keys() - GROUPS.keys():
            if name not in FIELDS:
                close = difflib.get_close_matches(name, FIELDS, n=1)
                hint = f"; did you mean {close[0]!r}?" if close else ""
                raise TypeError(f"Config has no setting {name!r}{hint}")
            changes[_GROUP_OF[name]][name] = values.as_declared(name, FIELDS[name].type, settings[name])
        for group in GROUPS:
            given = settings.get(group) or getattr(Config, group)
            changed = dataclasses.replace(given, **changes[group]) if changes[group] else given
            object.__setattr__(self, group, changed)
        named = (name for name in settings.keys() & FIELDS.keys() if settings[name] is not None)
        object.__setattr__(self, "_named", frozenset(named))

    def __getitem__(self, name: str) -> Any:
        return getattr(getattr(self, _GROUP_OF[name]), name)

    def replace(self, **settings: Any) -> Config:
        """Returns a copy with other values of some settings. It is never `Resolved`."""
        if settings.get("protocol", self["protocol"]) != self["protocol"]:
            settings.setdefault("protocol_info", None)
        copy = Config(**self.groups | settings)
        vars(copy)["_named"] |= self.named - settings.keys()
        return copy

    def given(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults, or were given a value by name."""
        named = self.named
        return self.select(name for name in FIELDS if name in named or self[name] != DEFAULTS[name])

    @property
    def groups(self) -> dict[str, Any]:
        """The groups, by name."""
        return {group: getattr(self, group) for group in GROUPS}

    @property
    def named(self) -> frozenset[str]:
        """The settings that were given a value by name, and not by `resolve`."""
        return vars(self)["_named"]

    def as_typed(self, arguments: Iterable[str]) -> Config:
        """Returns a copy in which exactly the flags of a command line count as named.

        A parser fills in the others, and `--no-nesterov` would look like no flag at all.
        """
        flags = (one.partition("=")[0].replace("-", "_") for one in arguments if one.startswith("--"))
        names = frozenset(one[2:].removeprefix("no_") for one in flags)
        copy = self.replace()
        vars(copy)["_named"] = names.intersection(FIELDS)
        return copy

    def select(self, names: Iterable[str]) -> dict[str, Any]:
        """Returns the settings with these names."""
        return {name: self[name] for name in names}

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

    def settings(self) -> dict[str, Any]:
        """Returns the settings that affect the result, as JSON values."""
        return {name: as_json(self[name]) for name in names_of("result")}


GROUPS: dict[str, Any] = {one.name: type(one.default) for one in dataclasses.fields(Config)}
_GROUP_OF = {one.name: group for group, kind in GROUPS.items() for one in dataclasses.fields(kind)}

FIELDS = {one.name: one for kind in GROUPS.values() for one in dataclasses.fields(kind)}
"""The field of each setting, by name."""

DEFAULTS: dict[str, Any] = {name: one.default for name, one in FIELDS.items()}
"""The declared default of each setting. None often stands for that of the protocol or task."""


@functools.cache
def names_of(role: str) -> tuple[str, ...]:
    """Returns the settings of a role: "result", "program", "protocol" or "place"."""
    return tuple(name for name, one in FIELDS.items() if role in one.metadata["of"])


def names_that_may_change() -> list[str]:
    """Returns the settings that may change when a run is resumed."""
    return [name for name, one in FIELDS.items() if "may_change" in one.metadata]


def as_json(value: Any) -> Any:
    """Returns the value of a setting as JSON stores it."""
    if isinstance(value, (adapter.TaskInfo, ProtocolInfo)):
        return value.to_json()
    if isinstance(value, Origin):
        return msgspec.json.decode(msgspec.json.encode(value))
    if isinstance(value, tuple):
        return [str(one) if isinstance(one, str) else one for one in value]
    return str(value) if isinstance(value, (Path, user_objects.Given)) else value
