"""Descriptions of the protocols, for code that selects them by name: commands, reports and benchmarks.

Each module of `gossip_jax.protocols` has a `SPEC` next to its factory, and `gossip_jax.protocols.SPECS`
maps names to them. A user's own `Spec` needs no list: `--protocol FILE.py:NAME` finds it.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal

import optax

from gossip_jax._base._typing import PyTree
from gossip_jax._base.signatures import parameters_of
from gossip_jax.schedules.rounds import Round
from gossip_jax.schedules.traffic import Traffic
from gossip_jax.schedules.traffic import unknown as unknown_traffic
from gossip_jax.spec._delayed import InFlight, delayed
from gossip_jax.spec._protocol import Protocol as Protocol


@dataclasses.dataclass(frozen=True)
class Option:
    """A hyperparameter of a protocol that users can set; an argument of its factory.

    Args:
      name: the argument's name.
      kind: its type on a command line: `float`, `int`, `bool` or a `Literal`.
      help: a sentence that describes it.
      default: its default, or a function that maps the number of workers to it.
      shown: the default in words, if `default` does not show it.
      is_traced: whether it is an input of the compiled program, so that one program serves all values.
        The factory then gets it as a scalar array, unless it is 0. Other options are compiled in.
    """

    name: str
    kind: Any
    help: str
    default: Any = None
    shown: str = ""
    is_traced: bool = False

    def default_for(self, num_workers: int) -> Any:
        """Returns the default for a number of workers."""
        return self.default(num_workers) if callable(self.default) else self.default


def moving_rate(default: float | Callable[[int], float], shown: str = "") -> Option:
    """Returns the option α, which is traced."""
    if not shown:
        shown = f"{default:g}"
    return Option("alpha", float, "Moving rate α.", default, shown=shown, is_traced=True)


def communication_period(default: int = 1) -> Option:
    """Returns the option τ, which is traced."""
    return Option(
        "period",
        int,
        "Communication period: the number of steps between opportunities to communicate.",
        default,
        is_traced=True,
    )


WIRE_DTYPE = Option(
    "wire_dtype",
    Literal["bfloat16", "float16"],
    "Send messages in this 16-bit dtype, which halves their size.",
)
DELAYED = Option(
    "delayed",
    bool,
    "Apply received messages one step later, so that no step waits for them.",
    False,
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Spec:
    """The description of a protocol.

    Args:
      factory: creates the protocol from keyword options; its name is the protocol's name. An argument
        `learning_rate` is given the local optimizer's learning rate, unless it has a default other than
        None. A user's factory always gets it as a schedule.
      label: its name in plots.
      summary: a clause that says what workers do, for command-line help.
      rounds: what it needs from a round: only the step, peers, pairs, a graph, or a static graph.
      traffic: `(rounds, params, **options) -> Traffic` for stacked rounds. It gets the options that its
        signature names, and all others too if it takes `**options`. Default: unknown bytes.
      options: the hyperparameters that users can set.
      check: `(round, **options)`; raises ValueError if these options make replicas diverge. It gets a
        round as the schedule returns it, or its shapes.
      make: creates the protocol from the options, if they are not the factory's own arguments.
      defaults: defaults of settings outside the protocol, such as those of its schedule, by name. A
        `momentum` and a `learning_rate` together are for SGD, on tasks that do not state their own.
      averages_gradients: whether replicas that start equal stay equal.
      is_of_every_update: whether it needs workers to communicate at every step, or nearly so.
      can_be_late: whether it supports `delayed`, which is then added to the options.
      can_overlap: whether it suits `overlap.exchange`, and so `--overlap` and `--balance`.
      can_sample: whether it suits `--participation`. A user's protocol does if `local_sgd` or `diloco`
        returned it, whatever this says.
      conserved: the state types whose sum over workers is an invariant. A worker that restarts from
        another's replica keeps its own.
      needs_all: whether it cannot continue without one of the workers, because the others would wait
        for it or miss its state.
      allows_dropout: states that a user's protocol is correct if workers skip steps. If neither this
        nor `needs_all` is set, such a run gets a warning, or is refused if the protocol has no rounds.
      can_resize: whether, despite `needs_all`, training can continue with fewer or more workers. This
        holds if the workers only take means, and any worker's state can be copied to a new one.
      when: a sentence or two on when to choose it, for the documentation.
      revision: the version of the algorithm. Increase it when a change alters the results of training
        runs, so that stored runs of the earlier version are recognised as outdated.

    Raises:
      ValueError: the factory has no argument with an option's name.
    """

    factory: Callable[..., optax.GradientTransformationExtraArgs]
    label: str = ""
    summary: str = ""
    rounds: Literal["none", "peers", "pairs", "graph", "fixed graph"] = "graph"
    traffic: Callable[..., Traffic] = dataclasses.field(default_factory=lambda: unknown_traffic)
    options: tuple[Option, ...] = ()
    check: Callable[..., None] = lambda round, **_: None
    make: Callable[..., optax.GradientTransformationExtraArgs] | None = None
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    averages_gradients: bool = False
    is_of_every_update: bool = False
    can_be_late: bool = False
    can_overlap: bool = False
    can_sample: bool = False
    conserved: tuple[type, ...] = ()
    needs_all: bool = False
    allows_dropout: bool = False
    can_resize: bool = False
    when: str = ""
    revision: int = 1

    def __post_init__(self):
        arguments = self._arguments
        for option in self.options:
            if option.name not in arguments and not _takes_any_keyword(arguments):
                raise ValueError(
                    f"Spec: {self.name} has no argument {option.name!r}; it has {', '.join(arguments)}"
                )
        if self.can_be_late:
            object.__setattr__(self, "options", (*self.options, DELAYED))

    @property
    def _arguments(self) -> Mapping[str, inspect.Parameter]:
        return parameters_of(self.make or self.factory)

    @property
    def name(self) -> str:
        """The name of the protocol and of its factory."""
        return self.factory.__name__

    @property
    def needs_schedule(self) -> bool:
        """Whether a communication schedule decides when workers communicate."""
        return self.rounds != "none"

    @property
    def tolerates_dropout(self) -> bool:
        """Whether workers can be inactive for some steps, and diverged ones can be isolated."""
        return not self.needs_all and self.rounds != "fixed graph"

    @property
    def survives_process_loss(self) -> bool:
        """Whether the remaining workers can continue when the process of some others is lost."""
        return self.tolerates_dropout or self.can_resize

    @property
    def kept_at_restart(self) -> tuple[type, ...]:
        """The state types that a worker keeps when the rest is copied from another worker."""
        return (*self.conserved, InFlight) if self.can_be_late else self.conserved

    @property
    def follows_learning_rate(self) -> bool:
        """Whether it takes the local optimizer's learning-rate schedule, as `learning_rate`."""
        return "learning_rate" in self._arguments

    @property
    def needs_key(self) -> bool:
        """Whether it takes the run's key, as `key`, for randomness of its own."""
        return "key" in self._arguments

    def has(self, option: str) -> bool:
        """Whether the protocol has an option of this name."""
        return option in {known.name for known in self.options}

    @property
    def traced(self) -> tuple[str, ...]:
        """The names of the options that are inputs of the compiled program."""
        return tuple(option.name for option in self.options if option.is_traced)

    @property
    def compiled(self) -> tuple[str, ...]:
        """The names of the options that are compile-time constants."""
        return tuple(option.name for option in self.options if not option.is_traced)

    def build(self, **options: Any) -> Protocol:
        """Creates the protocol from its options, to pass to `gossip_jax.decentralise`.

        Args:
          options: the protocol's options by name, including `delayed`; also `learning_rate` if
            `follows_learning_rate`, and `key` if `needs_key`.
        """
        is_delayed = options.pop("delayed", False)
        create = self.make or self.factory
        protocol: Any = create(**options)
        if not isinstance(protocol, Protocol):
            raise TypeError(
                f"Spec: {self.name} must return a gossip_jax.spec.Protocol, which says "
                f"whether it goes before or after the local optimizer; got {type(protocol).__name__}"
            )
        return delayed(protocol) if is_delayed else protocol

    def join(
        self, local: optax.GradientTransformation, **options: Any
    ) -> optax.GradientTransformationExtraArgs:
        """Combines a local optimizer with the protocol that `build(**options)` creates."""
        return self.build(**options).join(local)

    def count(self, rounds: Round, params: PyTree, **options: Any) -> Traffic:
        """Counts the traffic of stacked rounds, assuming one device per worker.

        Args:
          rounds: the stacked rounds.
          params: one worker's parameters, or their shapes and dtypes.
          options: the protocol's options, or its factory's arguments, by name.

        Raises:
          ValueError: an option is unknown; or one that affects the traffic is missing, and the factory
            has no default for it, or another one than the command line.
        """
        defaults = {option.name: option.default_for(rounds.num_workers) for option in self.options}
        factory_parameters, traffic_parameters = self._parameters
        unknown = options.keys() - defaults.keys() - factory_parameters.keys()
        if unknown:
            hint = f"it has {', '.join(defaults)}" if defaults else "it has none"
            raise ValueError(f"{self.name} has no option {', '.join(sorted(unknown))}; {hint}")
        traffic_options = [name for name in defaults if name in traffic_parameters]
        for name in traffic_options:
            # A caller could mean the factory's default or the command line's, so these must agree.
            parameter = factory_parameters.get(name)
            has_one_default = parameter is None or parameter.default == defaults[name]
            if name not in options and not has_one_default:
                raise ValueError(f"{self.name}: what it sends depends on {name}, which must be given")
        if _takes_any_keyword(traffic_parameters):
            traffic_options = list(defaults)
        values = defaults | options
        return self.traffic(rounds, params, **{name: values[name] for name in traffic_options})

    @functools.cached_property
    def _parameters(self) -> tuple[Mapping[str, inspect.Parameter], Mapping[str, inspect.Parameter]]:
        """The parameters of `factory` and of `traffic`, as plain dicts, which can be pickled."""
        return dict(parameters_of(self.factory)), dict(parameters_of(self.traffic))


def _takes_any_keyword(parameters: Mapping[str, inspect.Parameter]) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
