"""Adapts a user's protocol to a `Spec` that imports it only for training."""

import dataclasses
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, cast

import msgspec
import numpy as np
from jaxtyping import PyTree

from gossip_jax import keys
from gossip_jax.delayed import delayed
from gossip_jax.rounds import Round
from gossip_jax.runner.config import own
from gossip_jax.runner.tasks.loading import parse_arguments, user_code
from gossip_jax.runner.util import keywords
from gossip_jax.spec import DELAYED, Protocol, Spec
from gossip_jax.traffic import Traffic, unknown

_DEFAULTS = Literal["p", "period", "peers", "routes", "momentum", "learning_rate", "optimizer", "clip"]


class Source(NamedTuple):
    """The settings `protocol`, `protocol_args` and `task_dir`."""

    reference: str
    arguments: tuple[str, ...]
    directory: Path | None

    def load(self) -> tuple[Spec, dict[str, Any]]:
        """Imports the protocol, and returns it with its options. Raises ValueError."""
        spec = found = own.find("protocol", self.reference, self.directory, Spec)
        if not isinstance(spec, Spec):
            if not (callable(found) or isinstance(found, Protocol)):
                raise ValueError(
                    f"--protocol {self.reference} must be a function that returns a "
                    f"gossip_jax.Protocol, or a gossip_jax.spec.Spec; got {type(found).__name__}"
                )
            factory = cast(Callable[..., Protocol], found if callable(found) else lambda: found)
            spec = _Plain(factory=factory, needs_all=True)
        parameters = inspect.signature(spec.make or spec.factory).parameters
        return spec, parse_arguments("--protocol-args", parameters, self.arguments, self.reference)


class _Plain(Spec):
    """That of a factory, which says nothing about itself."""


@dataclasses.dataclass(frozen=True)
class ProtocolInfo:
    """The fields of a `Spec` that are stored with its runs, so that reports need not import it."""

    label: str
    color: Annotated[str, msgspec.Meta(pattern="^#[0-9a-f]{6}$")]
    line: Literal["-", "--", ":", "-."]
    rounds: Literal["none", "peers", "pairs", "graph", "fixed graph"]
    defaults: tuple[tuple[_DEFAULTS, int | float | str], ...]
    averages_gradients: bool
    is_of_every_update: bool
    can_be_late: bool
    can_overlap: bool
    needs_all: bool
    can_resize: bool

    @classmethod
    def of(cls, source: Source, num_workers: int) -> "ProtocolInfo":
        """Imports and describes a protocol, or raises ValueError."""
        from matplotlib.colors import to_hex  # slow to import

        (spec, _), lazy = source.load(), OwnSpec(source=source, num_workers=num_workers)
        protocol = lazy.build()
        found = {one.name: getattr(spec, one.name) for one in dataclasses.fields(cls)}
        found |= {"label": spec.label or lazy.name, "defaults": sorted(spec.defaults.items())}
        if isinstance(spec, _Plain):
            found["rounds"] = "none" if protocol.goes_by_step else "graph"
            found["can_overlap"] = protocol.allows_weights
        try:
            return cls.from_json(found | {"color": to_hex(spec.color)})
        except ValueError as error:
            raise ValueError(f"--protocol {source.reference}: {error}") from error

    def to_json(self) -> dict[str, Any]:
        """Returns it as JSON values."""
        return dataclasses.asdict(self) | {"defaults": [*map(list, self.defaults)]}

    @classmethod
    def from_json(cls, content: object) -> "ProtocolInfo":
        """Inverts `to_json`, or raises ValueError."""
        try:
            return msgspec.convert(content, cls)
        except msgspec.ValidationError as error:
            raise ValueError(f"the protocol's Spec is invalid: {error}") from error


@dataclasses.dataclass(frozen=True, kw_only=True)
class OwnSpec(Spec):
    """A user's protocol with its options bound. Its fields and its name run none of the user's code."""

    source: Source
    num_workers: int
    factory: Any = lambda key=None, learning_rate=None: None  # it names what `build` is offered

    @classmethod
    def of(cls, source: Source, num_workers: int, info: ProtocolInfo | None) -> "OwnSpec":
        """Without `info`, this imports the protocol."""
        info = info or ProtocolInfo.of(source, num_workers)
        fields: dict[str, Any] = vars(info) | {"defaults": dict(info.defaults)}
        return cls(source=source, num_workers=num_workers, **fields)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "check", self._check)

    @property
    def name(self) -> str:
        """NAME of the reference."""
        return self.source.reference.rpartition(":")[2]

    @property
    def kept_at_restart(self) -> tuple[type, ...]:
        """See `Spec`."""
        return self.source.load()[0].kept_at_restart

    def build(self, **options: Any) -> Protocol:
        """See `Spec`. The factory gets `key` and `learning_rate` if it names them."""
        (spec, given), what = self._load(), f"--protocol {self.source.reference}"
        factory, is_delayed = spec.make or spec.factory, options.pop("delayed", False)
        if spec.needs_key and options.get("key") is None:
            options["key"] = keys.run_key(0)
        given = {name: one for name, one in options.items() if keywords.takes(factory, name)} | given
        try:
            inspect.signature(factory).bind(**given)
        except TypeError as error:
            raise ValueError(f"{what}: {error}; give --protocol-args NAME=VALUE") from error
        with user_code(what):
            protocol = factory(**given)
        if not isinstance(protocol, Protocol):
            raise ValueError(
                f"{what} must return gossip_jax.Protocol(init, update); got {type(protocol).__name__}"
            )
        return delayed(protocol) if is_delayed else protocol

    def count(self, rounds: Round, params: PyTree, **options: Any) -> Traffic:
        """See `Spec`."""
        spec, given = self._load()
        with user_code(what := f"the traffic of --protocol {self.source.reference}"):
            found = _call(spec, spec.traffic, (rounds, params), options | given)
        if not isinstance(found, Traffic) or np.shape(found.bytes_sent) != (rounds.num_workers,):
            raise ValueError(f"{what} must be a gossip_jax.traffic.Traffic with each worker's bytes")
        if spec.traffic is unknown and not self.needs_schedule:  # its rounds hold no contacts
            turns = self.build().turns
            due = np.count_nonzero(turns.is_due(rounds)) if turns else np.size(rounds.step)
            found = dataclasses.replace(found, exchanges=due)
        return dataclasses.replace(found, exchanges=float(found.exchanges))

    def _check(self, round: Round, **options: Any) -> None:
        spec, given = self._load()
        with user_code(f"--protocol {self.source.reference}"):
            _call(spec, spec.check, (round,), options | given)

    def _load(self) -> tuple[Spec, dict[str, Any]]:
        spec, given = self.source.load()
        defaults = {
            one.name: one.default_for(self.num_workers) for one in spec.options if one is not DELAYED
        }
        return spec, defaults | given


def _call(
    spec: Spec, function: Callable[..., object], arguments: tuple[object, ...], options: dict[str, Any]
) -> object:
    """Calls a function of a spec with the options that it takes, which default to the factory's."""
    declared = inspect.signature(spec.make or spec.factory).parameters.values()
    options = {one.name: one.default for one in declared if one.default is not one.empty} | options
    if inspect.getfullargspec(function).varkw:
        return function(*arguments, **options)
    return keywords.call(function, *arguments, **options)
