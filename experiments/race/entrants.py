"""The links of the race, its entrants, and the settings that each may choose from."""

import itertools
import sys
from typing import Any, NamedTuple

from experiments.links import hosts
from experiments.race.data import BATCH, MODEL, RUN, WORKERS
from gossip_jax.cluster import launcher
from gossip_jax.runner.util.spelling import flag

Settings = dict[str, Any]


class Link(NamedTuple):
    """The conditions of a heat."""

    label: str
    rate: str
    round_trip_ms: float = 0
    slowdown: float = 1  # of the last host


LINKS = {
    "1gbit": Link("1 Gbit/s", "1gbit"),
    "100mbit": Link("100 Mbit/s, 20 ms", "100mbit", 20),
    "10mbit": Link("10 Mbit/s, 100 ms", "10mbit", 100),
    "slow-host": Link("1 Gbit/s, a slow host", "1gbit", slowdown=4),
}
"""The fastest comes first, since a run that misses the target costs least there."""

COMMON = {"task": "experiments.race.task:task", "workers": WORKERS, "batch_size": WORKERS * BATCH}
"""The settings of all our runs."""


def _grid(protocol: str, **values: tuple[float | str, ...]) -> list[Settings]:
    choices = itertools.product(*values.values())
    return [{"protocol": protocol, **dict(zip(values, one, strict=True))} for one in choices]


_RATES, _ALL_RATES = (0.01, 0.03), (0.01, 0.02, 0.03, 0.05)
ALONE = "no_communication"

GRIDS = {
    "all_reduce": _grid("all_reduce", learning_rate=_ALL_RATES),
    "elastic_gossip": _grid("elastic_gossip", p=(1 / 8, 1 / 32), learning_rate=_RATES),
    "elastic_gossip_4bit": _grid(
        "elastic_gossip",
        wire_bits=(4,),
        peers=("pairing",),
        p=(1.0,),
        period=(16, 32),
        learning_rate=_RATES,
    ),
    "corrected_gossip_4bit": _grid(
        "corrected_gossip",
        wire_bits=(4,),
        peers=("pairing",),
        p=(1.0,),
        period=(8, 16),
        overlap=(4,),  # it changes the gain, so tuning must see it
        learning_rate=_RATES,
    ),
    "diloco": _grid("diloco", period=(16, 32), learning_rate=_RATES),
    "sparse_loco": _grid("sparse_loco", period=(16, 32), learning_rate=_RATES),
    "sparse_loco_2bit": _grid(
        "sparse_loco", value_bits=(2,), chunk=(4096,), period=(8, 16), learning_rate=_RATES
    ),
    ALONE: _grid(ALONE, learning_rate=_RATES),  # no entrant: it shows that the task needs communication
}
"""Four settings for each algorithm. All others keep their defaults."""


class Entrant(NamedTuple):
    """A program in the race."""

    label: str
    algorithm: str  # a key of `GRIDS`
    needs: tuple[str, ...] = ()  # the modules of a program that is not ours
    flags: tuple[str, ...] = ()  # that are not tuned
    share_of_bytes: float = 1.0  # that it sends with those flags

    def command(self, settings: Settings, steps: int, host: int) -> list[str]:
        """Returns the command of a host, to be run in the folder with the data."""
        if self.needs:
            own = {name: value for name, value in settings.items() if name != "protocol"}
            flags = _flags(own | {"steps": steps, "host": host})
            return [sys.executable, "-m", "experiments.race.pytorch", *flags, *self.flags]
        flags = _flags(
            COMMON | settings | {"steps": steps, "out": RUN} | ({} if host else {"export": MODEL})
        )
        if period := settings.get("period"):  # after an exchange, equal replicas share one score
            flags += _flags({"eval_every": period * max(round(steps / 10 / period), 1)})
        if settings["protocol"] == "diloco":  # as in tuning and in torchft, however short the run is
            flags += _flags({"outer_momentum": 0.9})
        flags += [*self.flags, *hosts.member(host, WORKERS)]
        return launcher.module_command("gossip_jax", "train", *flags)


def _flags(settings: Settings) -> list[str]:
    return [word for name, value in settings.items() for word in (flag(name), str(value))]


ENTRANTS = {
    "all_reduce": Entrant("All-reduce", "all_reduce"),
    "elastic_gossip": Entrant("Elastic Gossip", "elastic_gossip"),
    "elastic_gossip_4bit": Entrant(
        "Elastic Gossip, 4 bits", "elastic_gossip_4bit", flags=("--no-collect-models", "--overlap", "8")
    ),
    "corrected_gossip_4bit": Entrant(
        "Corrected gossip, 4 bits", "corrected_gossip_4bit", flags=("--no-collect-models",)
    ),
    "diloco": Entrant("DiLoCo", "diloco", flags=("--wire-dtype", "bfloat16"), share_of_bytes=0.5),
    "sparse_loco": Entrant("SparseLoCo", "sparse_loco"),
    "sparse_loco_2bit": Entrant("SparseLoCo, 2 bits", "sparse_loco_2bit"),
    "ddp": Entrant("PyTorch DDP", "all_reduce", ("torch",)),
    "torchft": Entrant("torchft DiLoCo", "diloco", ("torch", "torchft"), ("--overlap", "4")),
}

DEFAULT_ENTRANTS = "diloco", "sparse_loco_2bit", "elastic_gossip_4bit", "torchft", "ddp"
