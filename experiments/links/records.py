"""What was measured on links of a given rate, as files: one for each rate and protocol."""

import dataclasses
import json
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import Config, completed
from gossip_jax.runner.storage.records import require_equal
from gossip_jax.runner.util import numerics, strict_json
from gossip_jax.runner.util.files import write_atomically

FORMAT = 1
"""Of the files: to be raised where their content changes its meaning."""


@dataclasses.dataclass(frozen=True)
class LinkRecord:
    """A training run, or its beginning, with each worker behind a link of its own.

    The first part of a run, in which connections are made, counts for the time to an accuracy only.
    """

    settings: dict[str, Any]  # of the run, the link's rate among them
    updates: int  # of the measured part
    seconds: float  # that these took, validation left out
    exchanges: int
    bytes_counted: list[float]  # by worker: from the rounds
    bytes_sent: list[float]  # by worker: by the kernel's counter of its interface
    bytes_framed: list[float] | None  # by worker: as a limited link counts, with every packet's headers
    samples: list[list[float]]  # since the start: updates, seconds, mean validation accuracy
    reached: list[float] | None  # updates and seconds at which the accuracy was that asked for
    provenance: dict[str, Any]

    @property
    def updates_per_second(self) -> float:
        """Counts those of the measured part."""
        return self.updates / self.seconds

    @property
    def arrival(self) -> tuple[float, float] | None:
        """Updates and seconds after which the accuracy was that asked for, if it ever was. It is taken
        to rise evenly between two validations, which are not as far apart in all runs.
        """
        if self.reached is None:
            return None
        goal = self.settings["accuracy"]
        number = next((i for i, sample in enumerate(self.samples) if sample[2] >= goal), 0)
        if number == 0:
            return self.reached[0], self.reached[1]
        before, after = self.samples[number - 1 : number + 1]
        part = (goal - before[2]) / (after[2] - before[2])
        updates, seconds = (a + part * (b - a) for a, b in zip(before[:2], after[:2], strict=True))
        return updates, seconds


def settings(config: Config, rate: str, accuracy: float, straggler: float) -> dict[str, Any]:
    """All that decides a record: the run's settings, but for its length where that decides nothing, the
    rate, how slow the last worker is, and what ends it.
    """
    of_run = config.settings() | numerics.unusual()
    del of_run["validate_every"]
    if config.optimization.schedule != "cosine":
        del of_run["epochs"]
    return of_run | {"rate": rate, "accuracy": accuracy, "straggler": straggler}


def write(path: Path, record: LinkRecord) -> None:
    """Writes a record; OSError, which names the file, where that fails."""
    content = {"format": FORMAT} | dataclasses.asdict(record)
    write_atomically(path, strict_json.dumps(content, indent=1) + "\n")


def read(path: Path) -> LinkRecord:
    """Reads a record; ValueError, which names the file, where it is damaged or of another format."""
    try:
        content = json.loads(path.read_bytes())
        if content.pop("format") != FORMAT:
            raise ValueError("another format")
        content["settings"] = {"straggler": 1.0} | completed(content["settings"])
        return LinkRecord(**content)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{path} is damaged, or of another version: move it elsewhere to have it measured again"
        ) from error


def read_expected(path: Path, settings: dict[str, Any]) -> LinkRecord:
    """Reads the record of a run with these settings; ValueError where it is of others."""
    record = read(path)
    require_equal(path, record.settings, settings)
    return record


def read_all(directory: Path) -> list[LinkRecord]:
    """All records in a directory of results."""
    return [read(path) for path in sorted((directory / "network").glob("[!.]*.json"))]
