"""The race's record: one file with the task, the tuning and the runs so far."""

import dataclasses
import math
from pathlib import Path
from typing import Any

import msgspec

from experiments.links.namespaces import bits_per_second
from experiments.race.entrants import ENTRANTS, LINKS, Settings
from gossip_jax.runner.util.files import exists, write_atomically

FORMAT = 2
"""The version of the file. Increase it if the meaning of its content changes."""

FILE = "race.json"
_STEP_SECONDS = 0.05  # about what four hosts take on two cores; it only weighs steps against bytes


@dataclasses.dataclass(frozen=True)
class Course:
    """What all entrants must do."""

    dataset: str
    width: int
    accuracy: float


@dataclasses.dataclass(frozen=True)
class Trial:
    """A run of the tuning, on one device."""

    settings: Settings
    steps: int
    bytes_sent: float  # by a worker, on average
    accuracy: float  # the mean replica's best on the validation set
    has_arrived: bool

    def sending_seconds(self, rate: str) -> float:
        """The least time that a link needs for these bytes."""
        return 8 * self.bytes_sent / bits_per_second(LINKS[rate].rate)

    def least_seconds(self, entrant: str, rate: str) -> float:
        """Likewise for an entrant with these settings, whose own flags may save bytes."""
        return ENTRANTS[entrant].share_of_bytes * self.sending_seconds(rate)

    def estimate(self, rate: str) -> float:
        """The seconds of training by which settings are chosen for a link."""
        return self.steps * _STEP_SECONDS + self.sending_seconds(rate)


@dataclasses.dataclass(frozen=True)
class Heat:
    """An entrant's whole command on one link."""

    steps: int
    seconds: float
    bytes_sent: list[int]  # by each host's interface
    accuracy: float | None  # of the saved model on the test set; None if the run was cut off
    provenance: dict[str, Any]
    training_seconds: float | None = None  # of the steps and exchanges; None if cut off or not recorded


@dataclasses.dataclass
class Race:
    """All that is known of a race."""

    course: Course
    trials: dict[str, list[Trial]] = dataclasses.field(default_factory=dict)  # by algorithm
    heats: dict[str, dict[str, dict[int, Heat]]] = dataclasses.field(default_factory=dict)
    """By link, entrant and seed."""
    format: int = FORMAT

    def chosen(self, entrant: str, rate: str) -> Trial | None:
        """Returns the trial whose settings an entrant uses; None if none has arrived."""
        arrived = [one for one in self.trials.get(ENTRANTS[entrant].algorithm, []) if one.has_arrived]
        return min(arrived, key=lambda trial: trial.estimate(rate), default=None)

    def has_missed(self, heat: Heat) -> bool:
        """Returns whether a run ended with a model below the target."""
        return heat.accuracy is not None and heat.accuracy < self.course.accuracy

    def steps(self, entrant: str, trial: Trial, seed: int = 0) -> int:
        """Returns the steps of an entrant's next run: the trial's, and a tenth more after each miss."""
        period = trial.settings.get("period", 1)
        tried = [
            heat.steps + self.has_missed(heat) * period * math.ceil(heat.steps / 10 / period)
            for rate, heats in self.heats.items()
            if (heat := heats.get(entrant, {}).get(seed)) and self.chosen(entrant, rate) == trial
        ]
        return max(tried, default=trial.steps)

    def write(self, directory: Path) -> None:
        """Writes the file, or raises an OSError that names it."""
        text = msgspec.json.format(msgspec.json.encode(self), indent=1).decode()
        write_atomically(directory / FILE, text + "\n")


def read(directory: Path) -> Race | None:
    """Returns the race in a results folder, if it has one. Raises ValueError if the file is damaged."""
    if not exists(path := directory / FILE):
        return None
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        if stored.get("format") == 1:  # it had one seed
            links = msgspec.convert(stored.get("heats", {}), dict[str, dict[str, Any]])
            heats = {link: {name: {"0": one} for name, one in of.items()} for link, of in links.items()}
            stored |= {"heats": heats, "format": FORMAT}
        race = msgspec.convert(stored, Race, str_keys=True)
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is damaged ({error}): move it elsewhere to race again") from error
    if race.format != FORMAT:
        raise ValueError(f"{path} has format {race.format}, but this version reads {FORMAT}")
    return race
