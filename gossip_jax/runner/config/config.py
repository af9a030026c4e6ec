"""`Config`: the settings of a run, as the user gave them.

A *section* is a dataclass of related settings. A setting is *named* if the user has given it a value
explicitly, even if that value is the default.
"""

# The sections are frozen, so instances can share their defaults.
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
    """The settings of a run, in sections.

    The constructor takes sections, single settings by the names of their flags, or both. `config[name]`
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
        changes: dict[str, dict[str, Any]] = {section_name: {} for section_name in SECTIONS}
        for name in settings.keys() - SECTIONS.keys():
            if name not in FIELDS:
                similar_names = difflib.get_close_matches(name, FIELDS, n=1)
                hint = f"; did you mean {similar_names[0]!r}?" if similar_names else ""
                raise TypeError(f"Config has no setting {name!r}{hint}")
            value = values.as_declared(name, FIELDS[name].type, settings[name])
            changes[_SECTION_OF[name]][name] = value

        for section_name, section_changes in changes.items():
            section = settings.get(section_name) or getattr(Config, section_name)
            if section_changes:
                section = dataclasses.replace(section, **section_changes)
            object.__setattr__(self, section_name, section)

        named = (name for name in settings.keys() & FIELDS.keys() if settings[name] is not None)
        object.__setattr__(self, "_named", frozenset(named))

    def __getitem__(self, name: str) -> Any:
        section = getattr(self, _SECTION_OF[name])
        return getattr(section, name)

    def replace(self, **settings: Any) -> Config:
        """Returns a copy with other values of some settings. It is never `Resolved`."""
        if "protocol" in settings and settings["protocol"] != self["protocol"]:
            settings.setdefault("protocol_info", None)  # it describes the previous protocol
        copy = Config(**(self.groups | settings))
        vars(copy)["_named"] = copy.named | (self.named - settings.keys())
        return copy

    def given(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults, or were given a value by name."""
        named = self.named
        return self.select(name for name in FIELDS if name in named or self[name] != DEFAULTS[name])

    @property
    def groups(self) -> dict[str, Any]:
        """The sections, by name."""
        return {name: getattr(self, name) for name in SECTIONS}

    @property
    def named(self) -> frozenset[str]:
        """The settings that were given a value by name, and not by `resolve`."""
        return vars(self)["_named"]

    def as_typed(self, arguments: Iterable[str]) -> Config:
        """Returns a copy in which exactly the flags of a command line count as named.

        A parser fills in all other settings, so a flag that repeats a default, such as `--no-nesterov`,
        would otherwise look like no flag at all.
        """
        typed_names: set[str] = set()
        for argument in arguments:
            if argument.startswith("--"):
                typed_flag = argument.partition("=")[0]
                name = typed_flag.removeprefix("--").replace("-", "_")
                typed_names.add(name.removeprefix("no_"))
        copy = self.replace()
        vars(copy)["_named"] = frozenset(typed_names.intersection(FIELDS))
        return copy

    def select(self, names: Iterable[str]) -> dict[str, Any]:
        """Returns the settings with these names."""
        return {name: self[name] for name in names}

    @property
    def skips_steps(self) -> bool:
        """Whether healthy workers skip steps."""
        return bool(self.faults.drop_rate or self.faults.pace)

    @property
    def has_separate_exchanges(self) -> bool:
        """Whether exchanges run between or beside the steps, and not as part of them."""
        communication = self.communication
        return bool(
            communication.overlap
            or communication.balance
            or communication.participation < 1
            or communication.worker_weights == "examples"
        )

    @property
    def averages_statistics(self) -> bool:
        """Whether the mean replica has the mean of the model states, and not the first worker's."""
        return bool(self["share_statistics"]) or self["aggregate_statistics"] == "mean"

    def settings(self) -> dict[str, Any]:
        """Returns the settings that affect the result, as JSON values."""
        return {name: as_json(self[name]) for name in names_of("result")}


SECTIONS: dict[str, Any] = {field.name: type(field.default) for field in dataclasses.fields(Config)}
"""The class of each section, by the name of its field in `Config`."""

_SECTION_OF = {
    field.name: section_name
    for section_name, section in SECTIONS.items()
    for field in dataclasses.fields(section)
}

FIELDS = {field.name: field for section in SECTIONS.values() for field in dataclasses.fields(section)}
"""The field of each setting, by name."""

DEFAULTS: dict[str, Any] = {name: field.default for name, field in FIELDS.items()}
"""The declared default of each setting. None often leaves the default to the protocol or the task."""


@functools.cache
def names_of(role: str) -> tuple[str, ...]:
    """Returns the names of the settings that have a role: "result", "program", "protocol" or "place".

    `sections.py` gives each setting its roles, in the field's metadata.
    """
    return tuple(name for name, field in FIELDS.items() if role in field.metadata["of"])


def names_that_may_change() -> list[str]:
    """Returns the settings that may change when a run is resumed."""
    return [name for name, field in FIELDS.items() if "may_change" in field.metadata]


def as_json(value: Any) -> Any:
    """Returns the value of a setting as JSON stores it."""
    if isinstance(value, (adapter.TaskInfo, ProtocolInfo)):
        return value.to_json()
    if isinstance(value, Origin):
        return msgspec.json.decode(msgspec.json.encode(value))
    if isinstance(value, tuple):
        # `str` turns a subclass, such as `keywords.Written`, into a plain string.
        return [str(item) if isinstance(item, str) else item for item in value]
    if isinstance(value, (Path, user_objects.Given)):
        return str(value)
    return value
