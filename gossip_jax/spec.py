"""What a protocol is to those who know it by name only: a command line, a report, a benchmark.

Every file of `gossip_jax/protocols` has a `SPEC` beside its factory, and `gossip_jax.protocols.SPECS`
has all of them by name. Nobody who runs or shows protocols needs another list of them.
"""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal

import optax

from gossip_jax.delayed import InFlight, delayed
from gossip_jax.protocols._protocol import Protocol as Protocol
from gossip_jax.rounds import Round
from gossip_jax.traffic import Traffic


@dataclasses.dataclass(frozen=True)
class Option:
    """A hyper-parameter of a protocol that a user may set: an argument of its factory.

    Args:
      name: of the argument.
      kind: its type as a command line reads it: `float`, `int`, `bool` or a `Literal`.
      help: a sentence on what it is.
      default: what it is where the user gives none; or a function of W that says so.
      shown: the default in words, where it is a function.
      is_traced: whether it is a value of the compiled program, so that one program serves all values.
        Such an option is handed to the factory as a float32 scalar; any other one is compiled in.
    """

    name: str
    kind: Any
    help: str
    default: Any = None
    shown: str = ""
    is_traced: bool = False

    def default_for(self, num_workers: int) -> Any:
        """What it is for W workers, where the user gives none."""
        return self.default(num_workers) if callable(self.default) else self.default


def moving_rate(default: float | Callable[[int], float], shown: str = "") -> Option:
    """The option α, a value of the program."""
    return Option(
        "alpha", float, "The moving rate.", default, shown=shown or f"{default:g}", is_traced=True
    )


def communication_period(default: int = 1) -> Option:
    """The option τ."""
    return Option(
        "period",
        int,
        "The communication period: only every so many updates may workers communicate.",
        default,
    )


WIRE_DTYPE = Option(
    "wire_dtype",
    Literal["bfloat16", "float16"],
    "The type in which parameters are sent; by default, it is their own.",
)
DELAYED = Option(
    "delayed",
    bool,
    "Whether workers use what they receive one update later, so that nothing waits for it.",
    False,
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Spec:
    """What a protocol is to those who know it by name only.

    Args:
      factory: makes it of its options, by keyword; its name is the protocol's. An argument
        `learning_rate` is the local optimizer's: it is given that one's schedule, if it has one.
      label: its name in a figure.
      summary: half a sentence on what workers do, for a command line's help.
      when: in which case one would choose it, in a sentence or two, for the documentation.
      color: of its lines, as matplotlib names it.
      line: the style of its lines, likewise.
      rounds: what it needs of rounds: the step at most, peers, pairs, a graph, or a graph that never
        changes.
      traffic: what it sends over stacked rounds: `(rounds, params) -> Traffic`, with further arguments
        for the options that decide it.
      options: what a user may set.
      check: raises ValueError where these options have replicas move apart: `(round, **options)`, of a
        round as it is drawn, or its shapes.
      make: makes it of the options, where that is not the factory itself.
      defaults: of settings that are not the protocol's own, such as those of its rounds, by name.
      averages_gradients: whether workers that start equal stay equal.
      is_of_every_update: whether it is right only where workers talk at every update, or nearly so.
      can_be_late: whether it can be `delayed`; this is then an option, too.
      conserved: types of state whose sum over workers means something, so that a worker which starts
        again from another's replica keeps its own.
      needs_all: whether the others cannot go on without one of them: they would wait for it, or lack
        what it holds.
      can_resize: whether, despite `needs_all`, training can continue with fewer or more workers. This
        holds if the workers only take means, and any worker's state can be copied to a new one.
      revision: the version of the algorithm. Increase it when a change alters the results of
        training runs, so that stored runs of the earlier version are recognised as outdated.

    Raises:
      ValueError: the factory has no argument of an option's name.
    """

    factory: Callable[..., optax.GradientTransformationExtraArgs]
    label: str
    summary: str
    color: str
    line: str
    rounds: Literal["none", "peers", "pairs", "graph", "fixed graph"]
    traffic: Callable[..., Traffic]
    options: tuple[Option, ...] = ()
    check: Callable[..., None] = lambda round, **_: None
    make: Callable[..., optax.GradientTransformationExtraArgs] | None = None
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    averages_gradients: bool = False
    is_of_every_update: bool = False
    can_be_late: bool = False
    conserved: tuple[type, ...] = ()
    needs_all: bool = False
    can_resize: bool = False
    when: str = ""
    revision: int = 1

    def __post_init__(self):
        arguments = self._arguments
        for option in self.options:
            if option.name not in arguments:
                raise ValueError(
                    f"Spec: {self.name} has no argument {option.name!r}; it has {', '.join(arguments)}"
                )
        if self.can_be_late:
            object.__setattr__(self, "options", (*self.options, DELAYED))

    @property
    def _arguments(self) -> Mapping[str, inspect.Parameter]:
        return inspect.signature(self.make or self.factory).parameters

    @property
    def name(self) -> str:
        """Of the protocol, and of its factory."""
        return self.factory.__name__

    @property
    def draws_rounds(self) -> bool:
        """Whether workers talk when the rounds say so, with the probability and the period of these."""
        return self.rounds != "none"

    @property
    def may_miss_workers(self) -> bool:
        """Whether workers can sit out updates, and sick ones be kept from the others."""
        return not self.needs_all and self.rounds != "fixed graph"

    @property
    def survives_process_loss(self) -> bool:
        """Whether the remaining workers can continue when the process of some others is lost."""
        return self.may_miss_workers or self.can_resize

    @property
    def kept_at_restart(self) -> tuple[type, ...]:
        """The types of state that a worker keeps where the rest is copied from another one."""
        return (*self.conserved, InFlight) if self.can_be_late else self.conserved

    @property
    def follows_learning_rate(self) -> bool:
        """Whether it is made with the local optimizer's, as a schedule, where that changes."""
        return "learning_rate" in self._arguments

    @property
    def draws(self) -> bool:
        """Whether it is made with the run's key, since it draws something itself."""
        return "key" in self._arguments

    def has(self, option: str) -> bool:
        """Whether the protocol has an option of this name."""
        return option in {one.name for one in self.options}

    @property
    def traced(self) -> tuple[str, ...]:
        """The options that are values of the compiled program."""
        return tuple(option.name for option in self.options if option.is_traced)

    @property
    def compiled(self) -> tuple[str, ...]:
        """The options that are compiled in."""
        return tuple(option.name for option in self.options if not option.is_traced)

    def build(self, **options: Any) -> Protocol:
        """Creates the protocol from its options, to pass to `gossip_jax.decentralise`.

        Args:
          options: the protocol's options by name, including `delayed`; also `learning_rate` if
            `follows_learning_rate`, and `key` if `draws`.
        """
        is_delayed = options.pop("delayed", False)
        protocol: Any = (self.make or self.factory)(**options)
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

    def count(self, rounds: Round, params: Any, **options: Any) -> Traffic:
        """What is sent over stacked rounds, where each worker has a device of its own.

        Args:
          rounds: the rounds drawn.
          params: one worker's parameters, or their shapes and dtypes.
          options: of the protocol, by name, here or as its factory calls them.

        Raises:
          ValueError: the protocol has no such option; or one is missing that decides what is sent, and
            has no default, or another one than on a command line.
        """
        known = {option.name: option.default_for(rounds.num_workers) for option in self.options}
        arguments = inspect.signature(self.factory).parameters
        if unknown := options.keys() - known.keys() - arguments.keys():
            has = f"it has {', '.join(known)}" if known else "it has none"
            raise ValueError(f"{self.name} has no option {', '.join(sorted(unknown))}; {has}")
        needed = [name for name in known if name in inspect.signature(self.traffic).parameters]
        for name in needed:
            is_sure = name not in arguments or arguments[name].default == known[name]
            if name not in options and not is_sure:
                raise ValueError(f"{self.name}: what it sends depends on {name}, which must be given")
        return self.traffic(rounds, params, **{name: (known | options)[name] for name in needed})
