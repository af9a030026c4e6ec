"""The files of a run: `config.json`, `metrics.jsonl`, `result.json`, `checkpoints/`, `shards.png`."""

import json
import os
import shlex
from pathlib import Path

import numpy as np

from gossip_jax.runner.config import Config, from_stored, to_stored
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.journal import Journal
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.trainer.results import EpochMetrics
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.files import LOCK, exists, make_directory, reason, write_whole


def require_free(path: Path) -> None:
    """Raises ValueError where there is something at `path`, or no directory can be made there."""
    above = next(place for place in (path, *path.parents) if exists(place))
    if not above.is_dir():
        raise ValueError(f"--out {path} cannot be used: {above} is no directory")
    if not os.access(above, os.W_OK):
        raise ValueError(f"--out {path} cannot be used: {above} cannot be written to")
    if path.is_dir() and any(file.name not in _BEFORE_A_RUN for file in path.iterdir()):
        if exists(path / "config.json"):
            how = f"or go on with it by --resume {shlex.quote(str(path))}"
            raise ValueError(f"--out {path} holds another run; name a new directory, {how}")
        raise ValueError(f"--out {path} holds other files; name a new or an empty directory")


class RunDirectory:
    """A directory that one run writes to. All files in it have fixed names."""

    def __init__(self, path: Path, writes: bool = True):
        """Names it; nothing is made yet. Of several processes, only the first `writes`."""
        self.path, self._writes = path, writes
        self._is_behind = True  # its files are of the run as it was before it went on

    def make(self) -> None:
        """Makes the directory, for a new run.

        Raises:
          ValueError: there is something in it already.
          OSError: it cannot be made.
        """
        if not self._writes:
            return
        require_free(self.path)
        make_directory(self.path, "--out")

    @property
    def checkpoints(self) -> Checkpoints:
        """Finds those of the run."""
        return Checkpoints(self.path / "checkpoints")

    @property
    def has_result(self) -> bool:
        """Whether the run has finished."""
        return exists(self.path / "result.json")

    @property
    def has_config(self) -> bool:
        """Whether a run has begun here."""
        return exists(self.path / "config.json")

    def read_config(self) -> Config:
        """The settings of the run that is here.

        Raises:
          ValueError: there is no run here, or its file is damaged; it names it.
          OSError: the file cannot be read.
        """
        path = self.path / "config.json"
        try:
            return from_stored(json.loads(path.read_bytes())).checked()
        except (FileNotFoundError, NotADirectoryError) as error:
            raise ValueError(f"--resume {self.path} holds no run: {reason(error)}") from error
        except OSError as error:
            raise OSError(f"--resume {self.path} cannot be read: {reason(error)}") from error
        except KeyError as error:
            raise ValueError(
                f"{path} lacks the setting {error}: another version wrote it. Go on with that one, or "
                f"begin a new run"
            ) from error
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise ValueError(f"{path} is damaged: {error}") from error

    def require_checkpoints(self) -> None:
        """Of a run that goes on.

        Raises:
          ValueError: its checkpoints are not there, as where their file system is away.
          OSError: whether they are is not known, since a file cannot be read.
        """
        if self.checkpoints.epochs():
            return
        path, every = self.path / "metrics.jsonl", self.read_config().output.checkpoint_every
        try:
            epochs = [_epoch(line) for line in path.read_bytes().splitlines()]
        except FileNotFoundError:
            return
        except OSError as error:
            raise OSError(f"--resume {self.path} cannot be read: {reason(error)}") from error
        # The first is there before a second line, or before the epoch after the one that has it.
        is_missing = len(epochs) > 1 if every is None else 0 < every < max(epochs, default=0)
        if is_missing:
            raise ValueError(
                f"there is no checkpoint in {self.checkpoints.path}, though {path} tells of "
                f"{epochs[-1]} epochs: is a disk not mounted? Nothing was changed; to begin anew, name "
                f"another directory by --out"
            )

    def draw_shards(self, label_counts: np.ndarray) -> None:
        """A picture of which classes each worker has, from int [W, classes]."""
        if self._writes:
            from gossip_jax.runner.storage.pictures import (
                of_shards,  # matplotlib: it takes a second to import
            )

            of_shards({"": label_counts}).savefig(self.path / "shards.png", dpi=110)

    def catch_up(self, course: Journal) -> None:
        """Brings the files of a run that went on to where it is, once that is safe in a checkpoint.

        Epochs behind the checkpoint that it went on from are then as they were trained now.
        """
        if not (self._writes and self._is_behind):
            return
        (self.path / "result.json").unlink(missing_ok=True)  # a run that goes on has none yet
        content = to_stored(course.setup.config)
        started, *resumed = course.provenance  # on what it started and went on
        content |= started | {"resumed": resumed}
        write_whole(self.path / "config.json", strict_json.dumps(content, indent=2) + "\n")
        lines = [strict_json.dumps(epoch.flat()) + "\n" for epoch in course.metrics]
        write_whole(self.path / "metrics.jsonl", "".join(lines))
        self._is_behind = False

    def append_metrics(self, metrics: EpochMetrics) -> None:
        """One line for an epoch; OSError where it cannot be written. None before `catch_up`."""
        if self._is_behind or not self._writes:
            return
        path = self.path / "metrics.jsonl"
        try:
            with path.open("a", encoding="utf-8") as file:
                file.write(strict_json.dumps(metrics.flat()) + "\n")
        except OSError as error:
            raise OSError(f"{path} cannot be written: {error.strerror}") from error

    def write_result(self, record: Record) -> None:
        """The run's record: the file is there, whole, only once the run has finished."""
        if self._writes:
            records.write(self.path / "result.json", record)


def _epoch(line: bytes) -> int:
    """Reads the epoch of a line of metrics; 0 where it is torn."""
    try:
        return int(json.loads(line)["epoch"])
    except (ValueError, TypeError, KeyError, RecursionError):
        return 0


_BEFORE_A_RUN = frozenset({LOCK, "config.json.partial"})  # all that one killed at its start left
