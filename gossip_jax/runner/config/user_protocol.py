"""Adapts a user's protocol to a `Spec` that imports it only for training."""

import dataclasses
import inspect
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

import jax
import msgspec
import numpy as np
import optax
from jaxtyping import PyTree

from gossip_jax._base import keys
from gossip_jax._base.signatures import parameters_of
from gossip_jax.exchange._fold import exchanges_once
from gossip_jax.protocols import SPECS
from gossip_jax.protocols._compressed import compression_options
from gossip_jax.protocols.diloco import compressor_from_options
from gossip_jax.runner.config import user_objects
from gossip_jax.runner.tasks.user.loading import parse_arguments, user_code
from gossip_jax.runner.util import keywords, retracing
from gossip_jax.runner.util.errors import prefixed
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic, point_to_point, unknown
from gossip_jax.spec import DELAYED, Option, Protocol, Spec
from gossip_jax.spec._delayed import delayed

_DEFAULTS = Literal["p", "period", "peers", "routes", "momentum", "learning_rate", "optimizer", "clip"]
ANY_ARGUMENT = "**"


class Source(NamedTuple):
    """The settings `protocol`, `protocol_args` and `task_dir`."""

    reference: str
    arguments: tuple[str, ...]
    directory: Path | None

    def load(self) -> tuple[Spec, dict[str, Any]]:
        """Imports the protocol, and returns it with its `protocol_args`. Raises ValueError."""
        spec = found = user_objects.find("protocol", self.reference, self.directory, Spec)
        if not isinstance(spec, Spec):
            if not (callable(found) or isinstance(found, Protocol)):
                raise ValueError(
                    f"{flag('protocol', self.reference)} must be a function that returns a "
                    f"gossip_jax.Protocol, or a gossip_jax.spec.Spec; got {type(found).__name__}"
                )
            factory = cast(Callable[..., Protocol], found if callable(found) else lambda: found)
            spec = Spec(factory=factory, needs_all=True)
        return spec, parse_arguments(
            flag("protocol_args"), parameters(spec), self.arguments, self.reference
        )

    def argument_names(self) -> tuple[str, ...]:
        """Returns those of the factory, with `ANY_ARGUMENT` for `**options`."""
        declared = parameters(self.load()[0]).values()
        return tuple(ANY_ARGUMENT if one.kind is one.VAR_KEYWORD else one.name for one in declared)

    def taken(self, options: Collection[str]) -> list[str]:
        """Returns those of the protocols' options that the factory names and `protocol_args` lack."""
        spec, given = self.load()
        taken = {name for name in options if name in parameters(spec) or spec.has(name)}
        taken -= {DELAYED.name, *given}
        if "compressor" in taken:  # they describe the compressor
            taken |= compression_options(dict.fromkeys(options)).keys() - given.keys()
        return sorted(taken)


@dataclasses.dataclass(frozen=True)
class ProtocolInfo:
    """Describes a user's protocol in a run. It is stored, so that reports need not import the protocol.

    The first fields are those of `Spec`. Those with a default may be missing from a file.
    """

    label: str
    rounds: Literal["none", "peers", "pairs", "graph", "fixed graph"]
    defaults: tuple[tuple[_DEFAULTS, int | float | str], ...]
    averages_gradients: bool
    is_of_every_update: bool
    can_be_late: bool
    can_overlap: bool
    needs_all: bool
    can_resize: bool
    can_sample: bool = False
    options: tuple[str, ...] = ()
    """The settings that the factory gets."""
    arguments: tuple[str, ...] | None = None
    """`Source.argument_names`."""
    needs_learning_rate: bool = False
    """Whether the factory gets the run's learning rate also if that is constant."""
    keeps_learning_rate: bool = False
    """Whether it keeps its default of that argument. If not, the run's schedule replaces that."""

    @classmethod
    def of(cls, source: Source, num_workers: int, options: Mapping[str, object]) -> ProtocolInfo:
        """Imports a protocol, builds it with these settings, and describes it. Raises ValueError."""
        spec, given = source.load()
        declared = {one.name: one.default for one in spec.options}
        rate = (user_objects.defaults_of(spec.make or spec.factory) | declared).get("learning_rate")
        needs_rate = spec.follows_learning_rate and rate is None and not _is_built_in(spec)
        lazy = OwnSpec(source=source, num_workers=num_workers, needs_learning_rate=needs_rate)
        protocol = lazy.build(**options)
        defaults = dict(spec.defaults)
        rounds = "none" if protocol.goes_by_step else spec.rounds
        period = next((one.default_for(num_workers) for one in spec.options if one.name == "period"), 0)
        if period and rounds != "none" and "period" not in given:  # it is the schedule's too
            defaults["period"] = period
        # Without rounds, a worker cannot learn which others are missing.
        needs_all = spec.needs_all or (rounds == "none" and not states_dropout(spec))
        found = {
            "label": spec.label or lazy.name,
            "rounds": rounds,
            "defaults": sorted(defaults.items()),
            "averages_gradients": spec.averages_gradients,
            "is_of_every_update": spec.is_of_every_update,
            "can_be_late": spec.can_be_late or protocol.late is not None,
            "can_overlap": spec.can_overlap or protocol.allows_weights,
            "needs_all": needs_all,
            "can_resize": spec.can_resize or protocol.allows_sampling,
            "can_sample": protocol.allows_sampling,
            "options": sorted(options),
            "arguments": source.argument_names(),
            "needs_learning_rate": needs_rate,
            "keeps_learning_rate": rate is not None,
        }
        with prefixed(flag("protocol", source.reference)):
            return cls.from_json(found)

    def to_json(self) -> dict[str, Any]:
        """Returns it as JSON values, without the fields that have their defaults."""
        names = [name for name, default in _FIELDS.items() if getattr(self, name) != default]
        return msgspec.json.decode(msgspec.json.encode({name: getattr(self, name) for name in names}))

    @classmethod
    def from_json(cls, content: object) -> ProtocolInfo:
        """Inverts `to_json`, or raises ValueError."""
        with prefixed("the protocol's Spec is invalid", msgspec.ValidationError):
            info = msgspec.convert(content, cls)
        known = {option.name for spec in SPECS.values() for option in spec.options}
        unknown = set(info.options) - known
        if unknown:
            raise ValueError(f"the protocol's Spec is invalid: there is no option {min(unknown)!r}")
        return info


_FIELDS = {one.name: one.default for one in dataclasses.fields(ProtocolInfo)}


@dataclasses.dataclass(frozen=True, kw_only=True)
class OwnSpec(Spec):
    """A user's protocol with its `protocol_args`. Its fields and name run none of the user's code."""

    source: Source
    num_workers: int
    needs_learning_rate: bool = False
    keeps_learning_rate: bool = False
    factory: Any = lambda key=None, learning_rate=None, **options: None  # what `build` is offered

    @classmethod
    def of(cls, source: Source, num_workers: int, info: ProtocolInfo) -> OwnSpec:
        """Returns the spec that `info` describes."""
        options = tuple(Option(name, object, "") for name in info.options)
        fields = {name: getattr(info, name) for name in _FIELDS if name != "arguments"}
        fields |= {"defaults": dict(info.defaults), "options": options}
        return cls(source=source, num_workers=num_workers, **fields)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "check", self._check)

    @property
    def name(self) -> str:
        """NAME of the reference."""
        return self.source.reference.rpartition(":")[2]

    @property
    def follows_learning_rate(self) -> bool:
        """See `Spec`."""
        return not self.keeps_learning_rate

    @property
    def kept_at_restart(self) -> tuple[type, ...]:
        """See `Spec`."""
        return *self.source.load()[0].conserved, *super().kept_at_restart

    def arguments(self, **offered: Any) -> tuple[Spec, dict[str, Any]]:
        """Returns the user's spec, and what its factory is called with if `build` gets `offered`.

        `protocol_args` replace what is offered, and that replaces the defaults of the spec's options.
        """
        spec, given = self.source.load()
        name = offered.get("compressor")
        if isinstance(name, str) and not spec.has("compressor"):
            options = compression_options(offered) | {"compressor": name}
            offered["compressor"] = compressor_from_options(self.name, **options)
        found = {one.name: one.default_for(self.num_workers) for one in spec.options}
        found |= {
            name: one
            for name, one in offered.items()
            if one is not None and (name in parameters(spec) or spec.has(name))
        }
        found.pop(DELAYED.name, None)
        return spec, found | given

    def build(self, **options: Any) -> Protocol:
        """See `Spec`. A caller that only inspects the protocol may leave out the key and the rate."""
        what = flag("protocol", self.source.reference)
        if self.needs_learning_rate:
            options.setdefault("learning_rate", optax.constant_schedule(1.0))
        elif not self.keeps_learning_rate and _is_built_in(self.source.load()[0]):
            options.setdefault("learning_rate", 1.0)  # a constant cancels
        if options.get("key") is None and self.source.load()[0].needs_key:
            options["key"] = keys.run_key(0)
        spec, arguments = self.arguments(**options)
        factory = spec.make or spec.factory
        try:
            inspect.Signature(list(parameters_of(factory).values())).bind(**arguments)
        except TypeError as error:
            raise ValueError(f"{what}: {error}; give {flag('protocol_args')} NAME=VALUE") from error
        with user_code(what):
            protocol = factory(**arguments)
        if not isinstance(protocol, Protocol):
            raise ValueError(
                f"{what} must return gossip_jax.Protocol(init, update); got {type(protocol).__name__}"
            )
        return delayed(protocol) if options.get(DELAYED.name) else protocol

    @retracing.anew()
    def count(self, rounds: Round, params: PyTree, **options: Any) -> Traffic:
        """See `Spec`."""
        spec, _ = self.source.load()
        if spec.traffic is unknown:
            return _traffic_of(self.build(**options), rounds, params)
        with user_code(what := f"the traffic of {flag('protocol', self.source.reference)}"):
            found = self._call(spec.traffic, (rounds, params), options)
        if not isinstance(found, Traffic) or np.shape(found.bytes_sent) != (rounds.num_workers,):
            raise ValueError(f"{what} must be a gossip_jax.traffic.Traffic with each worker's bytes")
        return dataclasses.replace(found, exchanges=float(found.exchanges))

    def _check(self, round: Round, **options: Any) -> None:
        check = self.source.load()[0].check
        with user_code(flag("protocol", self.source.reference)):
            self._call(check, (round,), options)

    def _call(
        self, function: Callable[..., object], first: tuple[object, ...], options: dict[str, Any]
    ) -> object:
        """Calls a function of the user's spec with those of the factory's arguments that it takes."""
        spec, arguments = self.arguments(**options)
        arguments = user_objects.defaults_of(spec.make or spec.factory) | options | arguments
        if any(one.kind is one.VAR_KEYWORD for one in parameters_of(function).values()):
            return function(*first, **arguments)
        return keywords.call(function, *first, **arguments)


def _is_built_in(spec: Spec) -> bool:
    return any(spec.factory is one.factory for one in SPECS.values())


def _traffic_of(protocol: Protocol, rounds: Round, params: PyTree) -> Traffic:
    """Counts what is certain of a protocol that does not state its traffic."""
    if protocol.origin is not None:
        return SPECS[protocol.origin[0]].count(rounds, params, **protocol.origin[1])
    joined = protocol.join(optax.identity())
    found = unknown(rounds, params)
    is_plain = list[bool]()

    def step(params: PyTree, round: Round) -> None:
        state = joined.init(params)
        round = round.replace(is_common=True)
        is_plain.append(
            exchanges_once(lambda: joined.update(params, state, params, round=round), round)
        )

    round = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), rounds)
    stacked = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((rounds.num_workers, *x.shape), x.dtype), params
    )
    jax.eval_shape(jax.vmap(step, (0, None), axis_name="workers"), stacked, round)
    if not all(is_plain):
        return found
    return dataclasses.replace(found, exchanges=point_to_point(rounds, params).exchanges)


def parameters(spec: Spec) -> Mapping[str, inspect.Parameter]:
    """Returns those of the function that creates the protocol."""
    return parameters_of(spec.make or spec.factory)


def states_dropout(spec: Spec) -> bool:
    """Returns whether a spec says if workers may drop out, and does not just leave it open."""
    return spec.allows_dropout or not spec.tolerates_dropout or spec in SPECS.values()
