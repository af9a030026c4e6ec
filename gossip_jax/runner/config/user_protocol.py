"""Adapts a user's protocol to a `Spec` that imports it only for training.

A `Spec` declares a protocol's options and abilities. Its factory is the function that creates the
protocol.
"""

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

# The settings for which a protocol may supply a default.
_DEFAULTS = Literal["p", "period", "peers", "routes", "momentum", "learning_rate", "optimizer", "clip"]
ANY_ARGUMENT = "**"  # stands for `**options` among the names of a factory's arguments


class ProtocolReference(NamedTuple):
    """Where to find a user's protocol: the settings `protocol`, `protocol_args` and `task_dir`."""

    text: str
    arguments: tuple[str, ...]
    directory: Path | None

    def load(self) -> tuple[Spec, dict[str, Any]]:
        """Imports the protocol, and returns it with its `protocol_args`. Raises ValueError."""
        target = user_objects.find("protocol", self.text, self.directory, Spec)
        if isinstance(target, Spec):
            spec = target
        elif callable(target):
            spec = Spec(factory=cast(Callable[..., Protocol], target), needs_all=True)
        elif isinstance(target, Protocol):
            spec = Spec(factory=lambda: target, needs_all=True)
        else:
            raise ValueError(
                f"{flag('protocol', self.text)} must be a function that returns a "
                f"gossip_jax.Protocol, or a gossip_jax.spec.Spec; got {type(target).__name__}"
            )
        protocol_args = parse_arguments(
            flag("protocol_args"), parameters(spec), self.arguments, self.text
        )
        return spec, protocol_args

    def argument_names(self) -> tuple[str, ...]:
        """Returns the names of the factory's arguments, with `ANY_ARGUMENT` for `**options`."""
        spec, _ = self.load()
        return tuple(
            ANY_ARGUMENT if parameter.kind is parameter.VAR_KEYWORD else parameter.name
            for parameter in parameters(spec).values()
        )

    def taken(self, options: Collection[str]) -> list[str]:
        """Returns those of these options that the factory takes, and `protocol_args` do not set.

        `delayed` is never among them, since `OwnSpec.build` applies the delay, and not the factory.
        """
        spec, protocol_args = self.load()
        accepted = {name for name in options if name in parameters(spec) or spec.has(name)}
        accepted -= {DELAYED.name, *protocol_args}
        if "compressor" in accepted:  # the options that describe the compressor come with it
            compressor_options = compression_options(dict.fromkeys(options))
            accepted.update(compressor_options.keys() - protocol_args.keys())
        return sorted(accepted)


@dataclasses.dataclass(frozen=True)
class ProtocolInfo:
    """Describes a user's protocol in a run. It is stored, so that reports need not import the protocol.

    The first fields mirror the fields of `Spec`. A field with a default may be missing from a file.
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
    """The names of the factory's arguments, as `ProtocolReference.argument_names` returns them."""
    needs_learning_rate: bool = False
    """Whether the factory gets the run's learning rate even if that is constant."""
    keeps_learning_rate: bool = False
    """Whether the factory uses its default for `learning_rate`, and not the run's schedule."""

    @classmethod
    def of(
        cls, reference: ProtocolReference, num_workers: int, options: Mapping[str, object]
    ) -> ProtocolInfo:
        """Imports a protocol, builds it with these settings, and describes it. Raises ValueError."""
        spec, protocol_args = reference.load()
        # A factory with a default for `learning_rate` uses it. Without one, a factory that the user
        # wrote always gets the run's rate, and a built-in one gets it only if it is a schedule.
        declared_options = {option.name: option for option in spec.options}
        if "learning_rate" in declared_options:
            default_rate = declared_options["learning_rate"].default
        else:
            default_rate = user_objects.defaults_of(spec.make or spec.factory).get("learning_rate")
        needs_rate = spec.follows_learning_rate and default_rate is None and not _is_built_in(spec)
        lazy_spec = OwnSpec(
            reference=reference, num_workers=num_workers, needs_learning_rate=needs_rate
        )
        protocol = lazy_spec.build(**options)
        rounds = "none" if protocol.goes_by_step else spec.rounds

        defaults = dict(spec.defaults)
        if "period" in declared_options:
            period = declared_options["period"].default_for(num_workers)
            if period and rounds != "none" and "period" not in protocol_args:
                defaults["period"] = period  # the communication schedule must have the same period

        # Without rounds, a worker cannot learn which others are missing. So such a protocol is taken to
        # need all workers, unless its spec says otherwise.
        needs_all = spec.needs_all or (rounds == "none" and not states_dropout(spec))
        fields = {
            "label": spec.label or lazy_spec.name,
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
            "arguments": reference.argument_names(),
            "needs_learning_rate": needs_rate,
            "keeps_learning_rate": default_rate is not None,
        }
        with prefixed(flag("protocol", reference.text)):
            # `from_json` checks the types of the values that the user has declared.
            return cls.from_json(fields)

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as JSON values, without those that have their defaults."""
        fields = {
            name: getattr(self, name)
            for name, default in _FIELD_DEFAULTS.items()
            if getattr(self, name) != default
        }
        return msgspec.json.decode(msgspec.json.encode(fields))

    @classmethod
    def from_json(cls, content: object) -> ProtocolInfo:
        """Inverts `to_json`, or raises ValueError."""
        with prefixed("the protocol's Spec is invalid", msgspec.ValidationError):
            info = msgspec.convert(content, cls)
        known_options = {option.name for spec in SPECS.values() for option in spec.options}
        unknown_options = set(info.options) - known_options
        if unknown_options:
            raise ValueError(
                f"the protocol's Spec is invalid: there is no option {min(unknown_options)!r}"
            )
        return info


_FIELD_DEFAULTS = {field.name: field.default for field in dataclasses.fields(ProtocolInfo)}


@dataclasses.dataclass(frozen=True, kw_only=True)
class OwnSpec(Spec):
    """A user's protocol with its `protocol_args`. Its fields and name run none of the user's code."""

    reference: ProtocolReference
    num_workers: int
    needs_learning_rate: bool = False
    keeps_learning_rate: bool = False
    # Never called. `Spec` reads this signature to learn which arguments `build` is offered.
    factory: Any = lambda key=None, learning_rate=None, **options: None

    @classmethod
    def of(cls, reference: ProtocolReference, num_workers: int, info: ProtocolInfo) -> OwnSpec:
        """Returns the spec that `info` describes."""
        fields = {name: getattr(info, name) for name in _FIELD_DEFAULTS if name != "arguments"}
        fields["defaults"] = dict(info.defaults)
        fields["options"] = tuple(Option(name, object, "") for name in info.options)
        return cls(reference=reference, num_workers=num_workers, **fields)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "check", self._check)

    @property
    def name(self) -> str:
        """The NAME in FILE.py:NAME or MODULE:NAME."""
        return self.reference.text.rpartition(":")[2]

    @property
    def follows_learning_rate(self) -> bool:
        """Whether the factory is offered the local optimizer's learning-rate schedule."""
        return not self.keeps_learning_rate

    @property
    def kept_at_restart(self) -> tuple[type, ...]:
        """The state types that a restarted worker does not copy. This imports the user's protocol."""
        spec, _ = self.reference.load()
        return *spec.conserved, *super().kept_at_restart

    def arguments(self, **offered: Any) -> tuple[Spec, dict[str, Any]]:
        """Returns the user's spec, and what its factory is called with if `build` gets `offered`.

        `protocol_args` override the offered values, which override the defaults of the spec's options.
        """
        spec, protocol_args = self.reference.load()
        compressor = offered.get("compressor")
        if isinstance(compressor, str) and not spec.has("compressor"):
            # A factory that does not declare this option expects a `Compressor`, and not its name.
            compressor_options = compression_options(offered) | {"compressor": compressor}
            offered["compressor"] = compressor_from_options(self.name, **compressor_options)
        arguments = {option.name: option.default_for(self.num_workers) for option in spec.options}
        for name, value in offered.items():
            if value is not None and (name in parameters(spec) or spec.has(name)):
                arguments[name] = value
        arguments.pop(DELAYED.name, None)  # `build` applies the delay
        return spec, arguments | protocol_args

    def build(self, **options: Any) -> Protocol:
        """Creates the user's protocol, or raises ValueError.

        A caller that only inspects the protocol may leave out the key and the learning rate.
        """
        label = flag("protocol", self.reference.text)
        user_spec, _ = self.reference.load()
        if self.needs_learning_rate:
            options.setdefault("learning_rate", optax.constant_schedule(1.0))
        elif not self.keeps_learning_rate and _is_built_in(user_spec):
            options.setdefault("learning_rate", 1.0)  # a constant rate cancels out
        if options.get("key") is None and user_spec.needs_key:
            options["key"] = keys.run_key(0)
        spec, arguments = self.arguments(**options)
        factory = spec.make or spec.factory
        try:
            signature = inspect.Signature(list(parameters_of(factory).values()))
            signature.bind(**arguments)
        except TypeError as error:
            raise ValueError(f"{label}: {error}; give {flag('protocol_args')} NAME=VALUE") from error
        with user_code(label):
            protocol = factory(**arguments)
        if not isinstance(protocol, Protocol):
            raise ValueError(
                f"{label} must return gossip_jax.Protocol(init, update); got {type(protocol).__name__}"
            )
        return delayed(protocol) if options.get(DELAYED.name) else protocol

    @retracing.anew()
    def count(self, rounds: Round, params: PyTree, **options: Any) -> Traffic:
        """Counts the traffic of stacked rounds, by the user's function if the spec has one."""
        spec, _ = self.reference.load()
        if spec.traffic is unknown:
            return _infer_traffic(self.build(**options), rounds, params)
        label = f"the traffic of {flag('protocol', self.reference.text)}"
        with user_code(label):
            traffic = self._call(spec.traffic, (rounds, params), options)
        if not isinstance(traffic, Traffic) or np.shape(traffic.bytes_sent) != (rounds.num_workers,):
            raise ValueError(f"{label} must be a gossip_jax.traffic.Traffic with each worker's bytes")
        return dataclasses.replace(traffic, exchanges=float(traffic.exchanges))

    def _check(self, round: Round, **options: Any) -> None:
        """Lets the user's spec check that the protocol can work with this round."""
        spec, _ = self.reference.load()
        with user_code(flag("protocol", self.reference.text)):
            self._call(spec.check, (round,), options)

    def _call(
        self, function: Callable[..., object], positional: tuple[object, ...], options: dict[str, Any]
    ) -> object:
        """Calls the `traffic` or the `check` of the user's spec, as `function(*positional, **named)`.

        `named` holds the factory's arguments, with their defaults, and the other `options`. A function
        without `**options` gets only those that its signature names.
        """
        spec, factory_arguments = self.arguments(**options)
        offered = user_objects.defaults_of(spec.make or spec.factory) | options | factory_arguments
        declared_parameters = parameters_of(function).values()
        if any(parameter.kind is parameter.VAR_KEYWORD for parameter in declared_parameters):
            return function(*positional, **offered)
        return keywords.call(function, *positional, **offered)


def _is_built_in(spec: Spec) -> bool:
    return any(spec.factory is built_in.factory for built_in in SPECS.values())


def _infer_traffic(protocol: Protocol, rounds: Round, params: PyTree) -> Traffic:
    """Counts as much as can be known of the traffic of a protocol that does not state it.

    If a built-in factory made the protocol, its spec counts everything. Otherwise the bytes are
    unknown, and the exchanges are counted only if a traced step sends once over its round.

    `rounds` has a leading axis of steps, and `params` are the parameters of one worker.
    """
    if protocol.origin is not None:
        built_in_name, built_in_options = protocol.origin
        return SPECS[built_in_name].count(rounds, params, **built_in_options)
    optimizer = protocol.join(optax.identity())
    traffic = unknown(rounds, params)
    has_single_exchange: list[bool] = []  # filled in while `step` is traced

    def step(params: PyTree, round: Round) -> None:
        state = optimizer.init(params)
        round = round.replace(is_common=True)
        has_single_exchange.append(
            exchanges_once(lambda: optimizer.update(params, state, params, round=round), round)
        )

    single_round = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), rounds)
    stacked_params = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct((rounds.num_workers, *leaf.shape), leaf.dtype), params
    )
    jax.eval_shape(jax.vmap(step, (0, None), axis_name="workers"), stacked_params, single_round)
    if not all(has_single_exchange):
        return traffic
    return dataclasses.replace(traffic, exchanges=point_to_point(rounds, params).exchanges)


def parameters(spec: Spec) -> Mapping[str, inspect.Parameter]:
    """Returns the parameters of the function that creates the protocol."""
    return parameters_of(spec.make or spec.factory)


def states_dropout(spec: Spec) -> bool:
    """Returns whether a spec says if its protocol is correct when workers skip steps.

    A user's spec must allow or forbid that explicitly. A built-in spec always counts as saying so.
    """
    return spec.allows_dropout or not spec.tolerates_dropout or spec in SPECS.values()
