"""The record of a course: one file with the task, the tuning and the runs so far."""

import dataclasses
import math
from pathlib import Path
from typing import Any

import msgspec

from experiments.links.namespaces import bits_per_second
from experiments.race.courses import LINKS, Course, Rules, Settings
from experiments.race.entrants import ENTRANTS
from gossip_jax.runner.util.files import exists, write_atomically

FORMAT = 3
"""The version of the file. Increase it if the meaning of its content changes."""

_ROUND_TRIPS = 3  # of an exchange: about those of a ring of four, or of two messages in a pair


@dataclasses.dataclass(frozen=True)
class Trial:
    """A run of the tuning, without a slow link."""

    settings: Settings
    steps: int
    bytes_sent: float  # by a worker, on average
    score: float  # the best on the validation set
    has_arrived: bool

    def sending_seconds(self, rate: str) -> float:
        """The least time that a link needs for these bytes."""
        return 8 * self.bytes_sent / bits_per_second(LINKS[rate].rate)

    def estimate(self, rules: Rules, rate: str) -> float:
        """The seconds of training by which settings are chosen for a link."""
        exchanges = self.steps / self.settings.get("period", 1)
        messages = exchanges * self.settings.get("fragments", 1)
        link = self.sending_seconds(rate) + messages * _ROUND_TRIPS * LINKS[rate].round_trip_ms / 1000
        hidden = messages * self.settings.get("overlap", 0) * rules.step_seconds
        computing = self.steps * rules.step_seconds + exchanges * rules.exchange_seconds
        return computing + max(link - hidden, 0)


@dataclasses.dataclass(frozen=True)
class Heat:
    """An entrant's whole command on one link."""

    steps: int
    seconds: float
    bytes_sent: list[int]  # by each host's interface
    score: float | None  # of the saved model on the test set; None if the run was cut off
    provenance: dict[str, Any]
    training_seconds: float | None = None  # of the steps and exchanges; None if cut off or not recorded
    settings: Settings = dataclasses.field(default_factory=dict)  # not recorded before format 3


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
        return min(arrived, key=lambda trial: trial.estimate(self.course.rules, rate), default=None)

    def has_missed(self, heat: Heat) -> bool:
        """Returns whether a run ended with a model that is worse than the target."""
        return heat.score is not None and not self.course.is_reached_by(heat.score)

    def steps(self, entrant: str, trial: Trial, seed: int = 0) -> int:
        """Returns the steps of an entrant's next run: the trial's, and a tenth more after each miss."""
        period = trial.settings.get("period", 1)
        tried = [
            heat.steps + self.has_missed(heat) * period * math.ceil(heat.steps / 10 / period)
            for heats in self.heats.values()
            if (heat := heats.get(entrant, {}).get(seed)) and heat.settings == trial.settings
        ]
        return max(tried, default=trial.steps)

    def write(self, directory: Path) -> None:
        """Writes the file, or raises an OSError that names it."""
        text = msgspec.json.format(msgspec.json.encode(self), indent=1).decode()
        write_atomically(directory / self.course.rules.file, text + "\n")


def read(directory: Path, rules: Rules) -> Race | None:
    """Returns a course's race, if the folder has one. Raises ValueError if the file is damaged."""
    if not exists(path := directory / rules.file):
        return None
    try:
        content = path.read_bytes().replace(b'"accuracy":', b'"score":')  # its name before format 3
        stored = msgspec.json.decode(content, type=dict[str, Any])
        if stored.get("format") == 1:  # it had one seed
            links = msgspec.convert(stored.get("heats", {}), dict[str, dict[str, Any]])
            heats = {link: {name: {"0": one} for name, one in of.items()} for link, of in links.items()}
            stored |= {"heats": heats}
        race = msgspec.convert(stored, Race, str_keys=True)
    except msgspec.DecodeError as error:
        raise ValueError(f"{path} is damaged ({error}): move it elsewhere to race again") from error
    if not 1 <= race.format <= FORMAT:
        raise ValueError(f"{path} has format {race.format}, but this version reads up to {FORMAT}")
    return dataclasses.replace(race, format=FORMAT)
