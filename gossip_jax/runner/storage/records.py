"""The record of a finished run: a JSON file with its settings, results, metrics and provenance."""

import dataclasses
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip_jax.runner.storage.migrations.metrics import upgrade_metrics
from gossip_jax.runner.storage.migrations.settings import upgrade
from gossip_jax.runner.tasks.metric import Metric
from gossip_jax.runner.trainer.progress.results import EpochMetrics, Result
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.files import brief, write_atomically

FORMAT = 1
"""Increase it whenever the content of a record changes its meaning."""

DIVERGED = ".diverged"
"""The suffix of the note that a table's run leaves in place of a record, if `--on-nan` stops it."""

_REMEDY = "move it elsewhere to have it run again"


@dataclasses.dataclass(frozen=True)
class Record:
    """A finished run.

    Attributes:
      settings: `Config.settings()`, and JAX's numerical settings if they are not the standard ones.
      result: the test scores and totals.
      metrics: one entry for each validated epoch.
      provenance: one entry for the start and for each resumption.
    """

    settings: dict[str, Any]
    result: Result
    metrics: tuple[EpochMetrics, ...]
    provenance: list[dict[str, Any]]

    @property
    def diverged(self) -> bool:
        """Whether an active worker held NaN or infinity at the end. Its scores then mean nothing."""
        return bool(self.metrics) and self.metrics[-1].diverged

    @property
    def runs_at_once(self) -> int:
        """The most runs that trained in one program with this one, itself included; they share time."""
        return max(start.get("runs_at_once", 1) for start in self.provenance)

    @property
    def gone(self) -> list[int]:
        """The workers that were lost, or isolated as non-finite, at the end of the run."""
        last = self.provenance[-1]
        absent = last.get("lost", {}) | last.get("isolated", {})
        return [int(worker) for worker in absent]


def path_of(results: Path, folder: str, name: str, seed: int) -> Path:
    """Returns the path of the record of one seed of a table's row."""
    return results / "runs" / folder / name / f"seed-{seed}.json"


def write(path: Path, record: Record) -> None:
    """Writes a record atomically, with a checksum. Raises OSError if that fails."""
    content = {
        "format": FORMAT,
        "settings": record.settings,
        "result": record.result.flat(),
        "metrics": [metrics.flat() for metrics in record.metrics],
        "provenance": record.provenance,
    }
    write_atomically(path, strict_json.dumps(with_checksum(content), indent=1) + "\n")


def write_divergence(record: Path, settings: dict[str, Any]) -> None:
    """Notes that the run with these settings was stopped because it diverged. May raise OSError."""
    write_atomically(record.with_suffix(DIVERGED), strict_json.dumps(settings, indent=1) + "\n")


def read_divergence(note: Path) -> dict[str, Any]:
    """Returns the settings in a note of divergence. Raises ValueError if it is damaged, or OSError."""
    try:
        return upgrade(strict_json.read(note))
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{note} is damaged; {_REMEDY}") from error


def with_checksum(content: dict[str, Any]) -> dict[str, Any]:
    """Returns the content as JSON values, with the checksum of those values under the key sha256."""
    content = json.loads(strict_json.dumps(content))
    content.pop("sha256", None)
    return content | {"sha256": _digest(content)}


def read(path: Path, upgraded: Callable[[Any], dict[str, Any] | None] = lambda _: None) -> Record:
    """Reads a record.

    Args:
      path: the record's file.
      upgraded: `upgraded(content)` gets the file's JSON value. It returns that value in today's form if
        it has an earlier one, and otherwise None.

    Raises:
      ValueError: it is damaged, was edited, or has another format.
      OSError: it cannot be read.
    """
    try:
        content = strict_json.read(path)
    except ValueError as error:
        raise ValueError(f"{path} is damaged: {brief(error)}; {_REMEDY}") from error
    converted = upgraded(content)
    if converted:
        content = with_checksum(converted)
    try:
        if content["format"] != FORMAT:
            raise ValueError(
                f"{path} has format {content['format']!r:.20}, and this version reads {FORMAT}: "
                f"upgrade gossip_jax, use another directory, or {_REMEDY}"
            )
        if content.pop("sha256") != _digest(content):
            raise ValueError(f"{path} was changed after it was written, or is damaged; {_REMEDY}")
        return Record(
            upgrade(content["settings"]),
            Result.of(_with_nan(content["result"])),
            tuple(metrics_from(metrics) for metrics in content["metrics"]),
            content["provenance"],
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"{path} is damaged; {_REMEDY}") from error


def require_equal(path: Path, stored: dict[str, Any], expected: dict[str, Any]) -> None:
    """Raises a ValueError that lists the differences, if the settings in a file are not as expected."""
    differences = strict_json.differences(stored, expected, "here")
    if differences:
        raise ValueError(
            f"{path} belongs to a run with other settings: {'; '.join(differences)}. Use another "
            f"directory, or {_REMEDY}"
        )


def require_scored(path: Path, record: Record, metric: Metric) -> None:
    """Raises ValueError if a record has no score of this metric, because its task has changed."""
    if f"rank0_{metric.name}" not in record.result.scores:
        raise ValueError(
            f"{path} has no score of the metric {metric.name}, which is now the first one of its "
            f"task: move the file elsewhere to have it run again, or make that metric the second"
        )


def metrics_from(stored: dict[str, Any]) -> EpochMetrics:
    """Converts an epoch's metrics from JSON."""
    return EpochMetrics.of(_with_nan(upgrade_metrics(stored)))


def _digest(content: dict[str, Any]) -> str:
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def _with_nan(stored: dict[str, Any]) -> dict[str, Any]:
    """Replaces null, which stands for a non-finite number, by NaN."""

    def restore(value: Any) -> Any:
        return float("nan") if value is None else value

    restored: dict[str, Any] = {}
    for key, value in stored.items():
        restored[key] = [restore(item) for item in value] if isinstance(value, list) else restore(value)
    return restored
