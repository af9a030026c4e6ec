"""Records of measurements over slow links: one file for each rate and protocol."""

import dataclasses
import json
from pathlib import Path
from typing import Any

from gossip_jax.runner.config import Resolved
from gossip_jax.runner.storage.migrations.settings import BEFORE_0_9_0, upgrade
from gossip_jax.runner.storage.records import require_equal
from gossip_jax.runner.util import numerics, strict_json
from gossip_jax.runner.util.files import write_atomically

FORMAT = 1
"""The version of the files. Increase it if the meaning of their content changes."""


@dataclasses.dataclass(frozen=True)
class LinkRecord:
    """A training run, or its beginning, with each worker behind a link of its own.

    The first interval, in which connections are made, counts only for the time to the target accuracy.
    """

    settings: dict[str, Any]  # of the run, including the link's rate
    updates: int  # the measured steps
    seconds: float  # that those took, without validation
    exchanges: int
    bytes_counted: list[float]  # from the rounds: by worker, or only their mean
    bytes_sent: list[float]  # by worker: by the kernel's counter of its interface
    bytes_framed: list[float] | None  # by worker: as a limited link counts, with every packet's headers
    samples: list[list[float]]  # since the start: steps, seconds, mean validation accuracy
    reached: list[float] | None  # the steps and seconds until the target accuracy
    provenance: dict[str, Any]

    @property
    def updates_per_second(self) -> float:
        """The measured steps a second."""
        return self.updates / self.seconds

    @property
    def arrival(self) -> tuple[float, float] | None:
        """The steps and seconds until the target accuracy, or None if it was not reached.

        They are interpolated linearly between two validations, whose spacing differs between runs.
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


def settings(config: Resolved, rate: str, accuracy: float, straggler: float) -> dict[str, Any]:
    """Returns all that determines a record. The run's length counts only with a cosine schedule."""
    of_run = _timed(config.settings()) | numerics.unusual()
    del of_run["validate_every"]
    if config.optimization.schedule != "cosine":
        del of_run["epochs"]
    return of_run | {"rate": rate, "accuracy": accuracy, "straggler": straggler}


def _timed(of_run: dict[str, Any]) -> dict[str, Any]:
    """Leaves out the settings with corrected defaults, which change nothing in this study's runs."""
    return {
        name: value for name, value in of_run.items() if name == "routes" or name not in BEFORE_0_9_0
    }


def write(path: Path, record: LinkRecord) -> None:
    """Writes a record, or raises an OSError that names the file."""
    content = {"format": FORMAT} | dataclasses.asdict(record)
    write_atomically(path, strict_json.dumps(content, indent=1) + "\n")


def read(path: Path) -> LinkRecord:
    """Reads a record. Raises ValueError if it is damaged or has another format."""
    try:
        content = json.loads(path.read_bytes())
        if content.pop("format") != FORMAT:
            raise ValueError("another format")
        content["settings"] = {"straggler": 1.0} | _timed(upgrade(content["settings"]))
        return LinkRecord(**content)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{path} is damaged or from another version: move it elsewhere to have it measured again"
        ) from error


def read_expected(path: Path, settings: dict[str, Any]) -> LinkRecord:
    """Reads a record. Raises ValueError if it has different settings."""
    record = read(path)
    require_equal(path, record.settings, settings)
    return record


def read_all(directory: Path) -> list[LinkRecord]:
    """Reads all records in a directory of results."""
    return [read(path) for path in sorted((directory / "network").glob("[!.]*.json"))]
