"""The defaults of an outer optimizer, which depend on how often a run synchronises.

An outer momentum makes the model oscillate for the first synchronisations, so a run that ends among
them can lose most of its training. Such a run takes plain averages instead. The number of steps may
depend on the data, so `resolve` leaves these settings *open* (None), and the trainer derives them.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config.config import Config


class _Outer(NamedTuple):
    """The names of an outer optimizer's settings, and how many synchronisations its momentum needs."""

    momentum: str
    learning_rate: str
    synchronisations: int


_OUTER = {
    "diloco": _Outer("outer_momentum", "outer_learning_rate", 20),
    "streaming_diloco": _Outer("outer_momentum", "outer_learning_rate", 20),
    "slowmo": _Outer("slow_momentum", "slow_learning_rate", 10),
    "noloco": _Outer("pair_momentum", "pair_learning_rate", 10),
}


def open_defaults(config: Config) -> dict[str, float]:
    """Returns the settings that are yet to be derived, with their values for a long run.

    If the user has given the momentum, nothing is derived, and the learning rate has its usual default.
    """
    outer = _OUTER.get(config["protocol"])
    if outer is None or config[outer.momentum] is not None:
        return {}
    names = [name for name in (outer.momentum, outer.learning_rate) if config[name] is None]
    options = SPECS[config["protocol"]].options
    return {option.name: option.default for option in options if option.name in names}


def is_short(config: Config, num_steps: int) -> bool:
    """Returns whether a run of `num_steps` steps synchronises too rarely for an outer momentum."""
    outer = _OUTER.get(config["protocol"])
    return outer is not None and num_steps // config["period"] < outer.synchronisations


def has_momentum(config: Config) -> bool:
    """Returns whether a run's complete settings have an outer momentum."""
    outer = _OUTER.get(config["protocol"])
    return outer is not None and bool(config[outer.momentum])


def settings(config: Config) -> tuple[str, ...]:
    """Returns the names of the outer learning rate and momentum, in that order, or () without them."""
    outer = _OUTER.get(config["protocol"])
    return () if outer is None else (outer.learning_rate, outer.momentum)


def derive(config: Config, num_steps: int) -> dict[str, float]:
    """Returns the values of the `open_defaults` for a run of `num_steps` steps.

    A short run gets those of a plain average, unless it takes over its parent run's outer momentum.
    """
    long_run_values = open_defaults(config)
    origin = config.training.origin
    inherits_momentum = origin is not None and origin.has_outer_momentum
    if not is_short(config, num_steps) or inherits_momentum:
        return long_run_values
    outer = _OUTER[config["protocol"]]
    plain_averaging = {outer.momentum: 0.0, outer.learning_rate: 1.0}
    return {name: plain_averaging[name] for name in long_run_values}


def derived_earlier(config: Config, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that a stored run has derived for the settings that `config` leaves open.

    If the run has derived any, the result also holds its setting `derived_defaults`, which names them.
    """
    derived_names = stored["derived_defaults"]
    if not derived_names:
        return {}
    values = {name: stored[name] for name in open_defaults(config) if name in derived_names}
    return values | {"derived_defaults": derived_names}
