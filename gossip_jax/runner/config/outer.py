"""The defaults of an outer optimizer, which depend on how often a run synchronises.

An outer momentum makes the model oscillate for the first synchronisations, so a run that ends among
them can lose most of its training. Such a run takes plain averages instead. The number of steps may
depend on the data, so `resolve` leaves these settings open, and the trainer derives them.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from gossip_jax.protocols import SPECS
from gossip_jax.runner.config.config import Config


class _Outer(NamedTuple):
    """The settings of an outer optimizer, and the synchronisations that its momentum needs."""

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

    If the user has given the momentum, none is: the learning rate then has its usual default.
    """
    outer = _OUTER.get(config["protocol"])
    if outer is None or config[outer.momentum] is not None:
        return {}
    names = [name for name in (outer.momentum, outer.learning_rate) if config[name] is None]
    return {one.name: one.default for one in SPECS[config["protocol"]].options if one.name in names}


def is_short(config: Config, num_steps: int) -> bool:
    """Returns whether a run of so many steps synchronises too rarely for an outer momentum."""
    outer = _OUTER.get(config["protocol"])
    return outer is not None and num_steps // config["period"] < outer.synchronisations


def has_momentum(config: Config) -> bool:
    """Returns whether a run's complete settings have an outer momentum."""
    return (outer := _OUTER.get(config["protocol"])) is not None and bool(config[outer.momentum])


def settings(config: Config) -> tuple[str, ...]:
    """Returns the names of the settings of a protocol's outer optimizer, if it has one."""
    outer = _OUTER.get(config["protocol"])
    return () if outer is None else (outer.learning_rate, outer.momentum)


def derive(config: Config, num_steps: int) -> dict[str, float]:
    """Returns the values of the `open_defaults` for a run of so many steps."""
    usual = open_defaults(config)
    origin = config.training.origin
    if not is_short(config, num_steps) or (origin and origin.has_outer_momentum):
        return usual
    return {name: 0.0 if name == _OUTER[config["protocol"]].momentum else 1.0 for name in usual}


def derived_earlier(config: Config, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that a stored run has derived, of the settings that `config` leaves open."""
    names = stored["derived_defaults"]
    found = {name: stored[name] for name in open_defaults(config) if name in names}
    return found | {"derived_defaults": names} if names else {}
