"""The two courses: their tasks, their links, and the settings that each algorithm may try."""

import dataclasses
from typing import Any, NamedTuple

Settings = dict[str, Any]

DIRICHLET_ALPHA = 0.1
ALONE = "no_communication"  # no entrant: it shows that a task needs communication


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
    "500kbit": Link("500 kbit/s, 20 ms", "500kbit", 20),
    "slow-host": Link("1 Gbit/s, a slow host", "1gbit", slowdown=4),
}


class Search(NamedTuple):
    """An algorithm's tuning. Each stage changes the best settings so far in several ways.

    A value of a change may be a function of those settings.
    """

    start: Settings
    stages: tuple[list[Settings], ...]


def _each(**values: tuple[float, ...]) -> list[Settings]:
    return [dict(zip(values, one, strict=True)) for one in zip(*values.values(), strict=True)]


_IN_PAIRS = {"wire_bits": 4, "peers": "pairing", "p": 1.0}
_ELASTIC, _CORRECTED = ({"protocol": f"{kind}_gossip"} | _IN_PAIRS for kind in ("elastic", "corrected"))
_TORCHFT = {"protocol": "diloco", "outer_momentum": 0.9}
_DILOCO = _TORCHFT | {"wire_dtype": "bfloat16"}
_SPARSE = {"protocol": "sparse_loco", "value_bits": 2, "chunk": 4096}

_FIRST_GOSSIP, _SGD = {"period": 8, "overlap": 4}, _each(learning_rate=(0.01, 0.03))
_GOSSIP, _LESS_MOMENTUM = _each(period=(4, 8, 16, 16), overlap=(2, 0, 0, 8)), [{"outer_momentum": 0.7}]
_TWICE_THE_GAIN = [{"gain": lambda best: round(0.25 / (best["period"] + 2 * best["overlap"]), 4)}]
_SHORT_SEARCHES = {
    "all_reduce": Search(
        {"protocol": "all_reduce"}, (_SGD, _each(learning_rate=(0.015, 0.02, 0.04, 0.05, 0.07)))
    ),
    "elastic_gossip_4bit": Search(_ELASTIC | _FIRST_GOSSIP, (_SGD, _GOSSIP, [{"alpha": 0.6}])),
    "corrected_gossip_4bit": Search(_CORRECTED | _FIRST_GOSSIP, (_SGD, _GOSSIP, _TWICE_THE_GAIN)),
    "diloco": Search(
        _DILOCO | {"period": 16, "overlap": 0},
        (_SGD, _each(period=(4, 8, 16, 32), overlap=(0, 0, 4, 0)), _LESS_MOMENTUM),
    ),
    "torchft": Search(
        _TORCHFT | {"period": 16, "overlap": 0, "fragments": 1},
        (
            _SGD,
            _each(period=(4, 16, 32, 32), overlap=(0, 4, 0, 8), fragments=(1, 1, 1, 2)),
            _LESS_MOMENTUM,
        ),
    ),
    "sparse_loco_2bit": Search(
        _SPARSE | {"period": 8, "overlap": 0},
        (_SGD, _each(period=(4, 8, 16, 16), overlap=(0, 2, 0, 4)), [{"fraction": 0.0625}]),
    ),
    ALONE: Search({"protocol": ALONE}, (_SGD[:1],)),
}

_ADAMW = _each(learning_rate=(0.001, 0.0015))
_LONG_SEARCHES = {
    "corrected_gossip_4bit": Search(
        _CORRECTED | {"period": 96, "overlap": 96},
        (_ADAMW, _each(period=(4, 64, 128), overlap=(4, 64, 96)), [{"gain": 0.0}]),
    ),
    "torchft": Search(
        _TORCHFT | {"outer_momentum": 0.7, "period": 384, "overlap": 0, "fragments": 1},
        (
            _ADAMW,
            _each(period=(4, 512, 768), overlap=(0, 64, 0), fragments=(1, 2, 1)),
            [{"outer_momentum": 0.9}],
        ),
    ),
    "sparse_loco_2bit": Search(
        _SPARSE | {"period": 64, "overlap": 16},
        (_ADAMW, _each(period=(4, 32, 64), overlap=(0, 8, 0)), [{"fraction": 0.0625}]),
    ),
    ALONE: Search({"protocol": ALONE}, (_ADAMW[:1],)),
}


class Rules(NamedTuple):
    """What distinguishes the short course from the long one."""

    name: str
    file: str  # of its record
    sign: int  # 1 for an accuracy, -1 for a loss
    margin: (
        float  # by which tuning must pass the target, since other seeds and examples score otherwise
    )
    batch_size: int  # of all workers
    max_steps: int
    step_seconds: float  # about what four hosts compute on two cores; it only ranks the settings
    exchange_seconds: float  # likewise, for an exchange
    links: tuple[str, ...]  # the fastest first, since a run that misses the target costs least there
    searches: dict[str, Search]  # by algorithm; each has the same number of settings
    entrants: tuple[str, ...]  # by default


SHORT = Rules(
    name="short",
    file="race.json",
    sign=1,
    margin=0.005,
    batch_size=128,
    max_steps=1_024,
    step_seconds=0.04,
    exchange_seconds=0.08,
    links=("1gbit", "100mbit", "10mbit", "slow-host"),
    searches=_SHORT_SEARCHES,
    entrants=(
        "corrected_gossip_4bit",
        "torchft",
        "diloco",
        "sparse_loco_2bit",
        "elastic_gossip_4bit",
        "ddp",
    ),
)
LONG = Rules(
    name="long",
    file="race_long.json",
    sign=-1,
    margin=0.01,
    batch_size=32,
    max_steps=3_072,
    step_seconds=0.05,
    exchange_seconds=0.015,
    links=("500kbit",),
    searches=_LONG_SEARCHES,
    entrants=("corrected_gossip_4bit", "torchft", "sparse_loco_2bit"),
)


@dataclasses.dataclass(frozen=True)
class Course:
    """What all entrants must do."""

    dataset: str
    width: int
    score: float  # that a saved model must reach

    @property
    def rules(self) -> Rules:
        """The long course is the one on text."""
        return LONG if self.dataset == "text" else SHORT

    def is_reached_by(self, score: float, margin: float = 0.0) -> bool:
        """Returns whether a score is as good as the target. NaN is not."""
        return self.rules.sign * (score - self.score) >= margin

    def shown(self, score: float) -> str:
        """Returns a loss, or an accuracy in percent."""
        return f"{score:.3f}" if self.rules is LONG else f"{100 * score:.2f}"


COURSES = {
    "short": Course("mnist", 1024, 0.94),
    "long": Course("text", 128, 1.7),
    "digits": Course("digits", 64, 0.8),
}
