"""The files of a run: `config.json`, `metrics.jsonl`, `result.json`, `checkpoints/`, `shards.png`.

To *set aside* a file or a checkpoint is to keep it under another name instead of overwriting it.
"""

import contextlib
import hmac
import json
import os
import secrets
import shlex
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import numpy as np

from gossip_jax.runner.config import Config, LogName, Resolved, resolve, to_stored
from gossip_jax.runner.storage import records
from gossip_jax.runner.storage.checkpoints import Checkpoints
from gossip_jax.runner.storage.migrations.runs import upgrade_config, upgrade_result
from gossip_jax.runner.storage.migrations.settings import from_stored
from gossip_jax.runner.storage.parts import run_of
from gossip_jax.runner.storage.records import Record
from gossip_jax.runner.trainer.devices.process_group import ProcessGroup
from gossip_jax.runner.trainer.progress.results import EpochMetrics
from gossip_jax.runner.util import files, ownership, strict_json
from gossip_jax.runner.util.errors import os_errors_prefixed
from gossip_jax.runner.util.files import LOCK, exists, make_directory, reason, write_atomically
from gossip_jax.runner.util.flag_names import either, flag

if TYPE_CHECKING:
    from gossip_jax.runner.storage.journal import Journal

_SIGNATURE = "signature"
"""The key in `config.json` that tells this user's runs from others', whose code must not run unasked.
It signs the settings that name the task. The secret stays in the user's home."""


SET_ASIDE = "set-aside-"
"""The prefix of a numbered subdirectory with checkpoints that the run does not continue."""

_COPIED = (
    "checkpoints",
    *get_args(LogName),  # the folders of TensorBoard and W&B
    "shards.png",
    "metrics.jsonl",
    "result.json",
    "config.json",
)
"""What `copy_to` copies, in this order. The last file marks the copy as a run."""
_COPY_SECONDS = 3600.0  # how long a process waits for another process's copy
# This much of the end of metrics.jsonl holds two lines, even with dozens of metrics of 1,024 workers.
_TAIL_BYTES = 2**21


def require_free(path: Path) -> None:
    """Raises ValueError unless `path` is an empty directory, or one can be created there."""
    files.require_local(path, flag("out"))
    nearest = next(place for place in (path, *path.parents) if exists(place))
    if not nearest.is_dir():
        raise ValueError(f"{flag('out', path)} cannot be used: {nearest} is not a directory")
    if not os.access(nearest, os.W_OK):
        raise ValueError(f"{flag('out', path)} cannot be used: {nearest} cannot be written to")
    if path.is_dir() and any(_is_in_the_way(entry) for entry in path.iterdir()):
        if exists(path / "config.json"):
            resume = (
                f"or resume it with {flag('if_exists', 'resume')} or "
                f"{flag('resume', shlex.quote(str(path)))}"
            )
            raise ValueError(f"{flag('out', path)} holds another run; name a new directory, {resume}")
        raise ValueError(f"{flag('out', path)} holds other files; name a new or an empty directory")


def _is_in_the_way(entry: Path) -> bool:
    """Returns whether an entry of a directory prevents a new run from starting there.

    Lock files and other temporary entries, whose names begin with `LOCK`, do not. Nor do the remains of
    an interrupted write of `config.json`.
    """
    # An empty folder for checkpoints is allowed, since the user may have linked it to another disk.
    if entry.name == "checkpoints" and entry.is_dir():
        return not all(child.name.startswith(LOCK) for child in entry.iterdir())
    return not (entry.name.startswith(LOCK) or files.is_partial(entry.name, "config.json"))


def is_first_on_its_disk(path: Path, processes: ProcessGroup) -> bool:
    """Returns whether no process of a lower rank sees the same directory. All processes must call it.

    Raises:
      OSError: the directory cannot be created or written to.
    """
    if processes.size == 1:
        return True
    make_directory(path, flag("out"))
    # Each process leaves a marker file, and looks for the markers of the lower ranks.
    marker = path / f"{LOCK}-{secrets.token_hex(8)}"
    with os_errors_prefixed(f"{flag('out', path)} cannot be used"):
        marker.touch()
    names = processes.barrier("the run's directory", marker.name)
    is_first = not any((path / name).exists() for name in names[: processes.rank])
    processes.barrier("the owners of the run's directories")
    if is_first:
        for leftover in path.glob(f"{LOCK}-{'[0-9a-f]' * 16}"):  # also the markers of killed processes
            leftover.unlink(missing_ok=True)
    return is_first


class RunDirectory:
    """The directory of one run. Its files have fixed names.

    Args:
      path: the directory, which need not exist yet.
      writes: False in all but the first of the processes that share it. The others write only their
        parts of checkpoints.
    """

    def __init__(self, path: Path, writes: bool = True):
        self.path = path
        self.writes = writes
        self._is_stale = True  # whether the files still describe the run before its resumption

    @property
    def checkpoints(self) -> Checkpoints:
        """A new handle on the run's checkpoints."""
        return Checkpoints(self.path / "checkpoints", is_owner=self.writes)

    @property
    def has_config(self) -> bool:
        """Whether a run has started here."""
        return exists(self.path / "config.json")

    @property
    def has_result(self) -> bool:
        """Whether the run has finished."""
        return exists(self.path / "result.json")

    def ended_after(self) -> int | None:
        """Returns the last epoch of a finished run, which a callback may have stopped; else None."""
        with contextlib.suppress(ValueError, IndexError):
            return self.read_result().metrics[-1].epoch
        return None

    def read_name(self) -> str | None:
        """Returns the name of the run that has started here, if any. Raises like `read_config`."""
        if not self.has_config:
            return None
        self.read_config()  # raises if the file is damaged
        return run_of(strict_json.read(self.path / "config.json"))

    def is_signed_by_user(self) -> bool:
        """Returns whether this user has trained the run. Raises like `read_config`."""
        signature = sign(self.read_config())
        stored = strict_json.read(self.path / "config.json").get(_SIGNATURE)
        return signature is not None and signature == stored

    def read_config(self) -> Resolved:
        """Returns the run's settings.

        Raises:
          ValueError: there is no run here, or its file is damaged.
          OSError: the file cannot be read.
        """
        files.require_local(self.path, "the run")
        path = self.path / "config.json"
        try:
            config = from_stored(upgrade_config(strict_json.read(path), self._saved_settings()))
            if config.data.task is not None and config.data.task_info is None:
                raise KeyError("task_info")  # without it, checking would run the task's code
            return resolve(config)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise ValueError(f"{self.path} holds no run: {reason(error)}") from error
        except OSError as error:
            raise OSError(f"the run in {self.path} cannot be read: {reason(error)}") from error
        except KeyError as error:
            raise ValueError(
                f"{path} lacks the setting {error}: another version wrote it. Use that version, or "
                f"start a new run"
            ) from error
        except (TypeError, ValueError, OverflowError) as error:
            # The message may quote a value of any size.
            raise ValueError(f"{path} is damaged: {error!s:.500}") from error

    def read_result(self) -> Record:
        """Returns the record of a finished run.

        Raises:
          ValueError: the run has not finished, or a file is damaged.
          OSError: a file cannot be read.
        """
        files.require_local(self.path, "the run")
        path = self.path / "result.json"
        if not self.has_result:
            raise ValueError(f"{self.path} holds no finished run: there is no {path}")
        return records.read(path, lambda content: upgrade_result(content, self.path, self.read_config))

    def last_metrics(self, count: int = 2) -> list[EpochMetrics | None]:
        """Returns the last lines of `metrics.jsonl`, with None for an incomplete or damaged one.

        Raises:
          OSError: the file exists, but cannot be read.
        """
        try:
            with (self.path / "metrics.jsonl").open("rb") as file:
                file_bytes = file.seek(0, os.SEEK_END)
                file.seek(max(file_bytes - _TAIL_BYTES, 0))
                lines = file.read(_TAIL_BYTES).splitlines()
        except FileNotFoundError:
            return []
        except OSError as error:
            raise OSError(f"the run in {self.path} cannot be read: {reason(error)}") from error
        return [_parse_metrics(line) for line in lines[-count:]]

    def require_checkpoints(self) -> None:
        """Checks that a run to be resumed has checkpoints, if it has trained long enough to have some.

        Raises:
          ValueError: they are missing, as when their file system is not mounted.
          OSError: a file cannot be read.
        """
        if self.checkpoints.positions():
            return
        checkpoint_every = self.read_config().output.checkpoint_every
        epochs = [metrics.epoch if metrics else 0 for metrics in self.last_metrics()]
        # The first checkpoint is complete before the next epoch's metrics are written, so metrics of a
        # later epoch prove that it existed. By default, the first epoch is the first to be saved.
        if checkpoint_every is None:
            is_missing = len(epochs) > 1  # `epochs` has those of the last two lines
        else:
            last_epoch = max(epochs, default=0)
            is_missing = 0 < checkpoint_every < last_epoch
        if is_missing:
            raise ValueError(
                f"there is no checkpoint in {self.checkpoints.path}, though "
                f"{self.path / 'metrics.jsonl'} records {max(epochs)} epochs: is a disk not mounted? "
                f"Nothing was changed; to start over, name another directory with {flag('out')}"
            )

    def make(self) -> None:
        """Creates the directory for a new run.

        Raises:
          ValueError: it is not empty.
          OSError: it cannot be created.
        """
        if self.writes:
            require_free(self.path)
            make_directory(self.path, flag("out"))

    def copy_to(self, path: Path) -> None:
        """Copies the run into a directory that is free, unless another process has just done so.

        Raises:
          ValueError: it is not free.
          OSError: a file cannot be read or written.
        """
        with files.lock_directory(path, patience=_COPY_SECONDS):
            if RunDirectory(path).has_config:
                return
            require_free(path)
            staging = path / f"{LOCK}.copy"  # `require_free` ignores names that begin with LOCK
            shutil.rmtree(staging, ignore_errors=True)
            try:
                staging.mkdir()
                for name in _COPIED:
                    if exists(self.path / name):
                        files.copy_contents(self.path / name, staging / name)
                files.sync(staging)
                for name in _COPIED:
                    if not exists(staging / name):
                        continue
                    if (path / name).is_dir():  # the folder may be a link to another disk
                        files.copy_contents(staging / name, path / name)
                    else:
                        os.replace(staging / name, path / name)
            except OSError as error:
                raise OSError(f"the run cannot be copied to {path}: {reason(error)}") from error
            finally:
                shutil.rmtree(staging, ignore_errors=True)

    def clear(self) -> None:
        """Deletes the files of a run that has not trained, so that another one can start here."""
        if not self.writes:
            return
        for name in ("config.json", "metrics.jsonl", "shards.png"):
            (self.path / name).unlink(missing_ok=True)
        for name in get_args(LogName):
            shutil.rmtree(self.path / name, ignore_errors=True)

    def set_aside(self, folders: Sequence[Path]) -> str:
        """Moves checkpoints into a new run directory below this one, and returns how to use them."""
        number = 1
        while os.path.lexists(self.path / f"{SET_ASIDE}{number}"):
            number += 1
        aside = self.path / f"{SET_ASIDE}{number}"
        try:
            (aside / "checkpoints").mkdir(parents=True)
            for name in ("config.json", "metrics.jsonl", "result.json"):
                if exists(self.path / name):
                    shutil.copyfile(self.path / name, aside / name)
            files.sync(aside)
            for folder in folders:
                self.checkpoints.move(folder.name, aside / "checkpoints")
        except OSError as error:
            if not any(aside.glob("checkpoints/[0-9]*")):
                shutil.rmtree(aside, ignore_errors=True)
            raise OSError(f"checkpoints cannot be set aside in {aside}: {reason(error)}") from error
        quoted = shlex.quote(str(aside))
        export = either(f"`gossip-jax export {quoted}`", f"load_model({str(aside)!r})")
        resume = either(
            f"`gossip-jax train --resume {quoted}` and the process flags that trained them",
            f"train(config=Config(resume={str(aside)!r}))",
        )
        return (
            f"checkpoints that this run does not continue are now in {aside}. Export them with "
            f"{export}, or continue them with {resume}"
        )

    def draw_shards(self, label_counts: np.ndarray) -> None:
        """Plots each worker's number of examples of each class, from int [W, classes]."""
        if self.writes:
            from gossip_jax.runner.storage import pictures  # matplotlib takes a second to import

            pictures.save(pictures.plot_shards({"": label_counts}), self.path / "shards.png")

    def rewrite(self, journal: "Journal", again: bool = False) -> None:
        """Rewrites the files from the journal, once after each start or resumption, or `again`.

        This drops the result and any epochs after the checkpoint that was resumed. So a resumed run
        waits with it until it has a new checkpoint or result, or has set the old files aside.
        """
        if not (self.writes and (self._is_stale or again)):
            return
        if self._is_stale:
            self._set_aside_edited_files(journal)
        (self.path / "result.json").unlink(missing_ok=True)
        first_start, *resumptions = journal.provenance
        settings = to_stored(journal.setup.config)
        first_start = {name: value for name, value in first_start.items() if name not in settings}
        content = settings | first_start | {"resumed": resumptions}
        if journal.setup.config.data.task is not None:
            content[_SIGNATURE] = sign(journal.setup.config)
        text = strict_json.dumps(records.with_checksum(content), indent=2)
        write_atomically(self.path / "config.json", text + "\n")
        lines = [strict_json.dumps(epoch.flat()) + "\n" for epoch in journal.metrics]
        write_atomically(self.path / "metrics.jsonl", "".join(lines))
        self._is_stale = False

    def append_metrics(self, metrics: EpochMetrics) -> None:
        """Appends a line to `metrics.jsonl`, or raises OSError. It does nothing before `rewrite`."""
        if self._is_stale or not self.writes:
            return
        path = self.path / "metrics.jsonl"
        with os_errors_prefixed(f"{path} cannot be written"), path.open("a", encoding="utf-8") as file:
            file.write(strict_json.dumps(metrics.flat()) + "\n")

    def write_result(self, record: Record) -> None:
        """Writes `result.json` atomically, which marks the run as finished."""
        if self.writes:
            records.write(self.path / "result.json", record)

    def _set_aside_edited_files(self, journal: "Journal") -> None:
        """Sets aside the files that were edited since the run stopped, before they are rewritten."""
        config_path = self.path / "config.json"
        metrics_path = self.path / "metrics.jsonl"
        known_metrics = list(journal.metrics)
        resumed_epoch = journal.provenance[-1]["from_epoch"]
        if self.has_result:
            try:
                known_metrics += [
                    row for row in self.read_result().metrics if row.epoch >= resumed_epoch
                ]
            except ValueError:
                ownership.set_aside(self.path / "result.json", "was edited")
        known_lines = {strict_json.dumps(row.flat()) for row in known_metrics}

        def is_unedited(line: bytes) -> bool:
            row = _parse_metrics(line)
            if row is None:
                return False
            # A line from after the checkpoint counts as unedited: nothing proves its values, and its
            # epoch is trained again.
            return row.epoch > resumed_epoch or strict_json.dumps(row.flat()) in known_lines

        text = metrics_path.read_bytes() if exists(metrics_path) else b""
        *lines, tail = text.split(b"\n")
        is_tail_unedited = not tail or tail.startswith(b"{")  # a kill may have cut the last line short
        if not (all(is_unedited(line) for line in lines) and is_tail_unedited):
            ownership.set_aside(metrics_path, "differs from the checkpoint's metrics")
        content = strict_json.read(config_path) if exists(config_path) else {}
        if "sha256" in content and content != records.with_checksum(content):
            # The file is copied, not moved, because a run must always have a config.json.
            ownership.set_aside(config_path, "was edited", move=shutil.copyfile)

    def _saved_settings(self) -> Iterator[dict[str, Any]]:
        checkpoints = self.checkpoints
        for position, part in checkpoints.contents():
            with contextlib.suppress(ValueError):
                yield checkpoints.own_notes(position, part)["settings"]


def _parse_metrics(line: bytes) -> EpochMetrics | None:
    """Returns the metrics in a line of `metrics.jsonl`, or None if it is incomplete or damaged."""
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
        stored = strict_json.loads(line)
        values = []
        for name in stored:
            if name.startswith(("worker_", "process_")):  # a list, by worker or by process
                values.extend(stored[name])
            else:
                values.append(stored[name])
        if all(value is None or isinstance(value, int | float) for value in values):
            return records.metrics_from(stored)
    return None


def sign(config: Config) -> str | None:
    """Returns this user's signature of a run's task; None if the home cannot hold a key."""
    task_description = json.dumps([config.data.task, config.data.task_args, str(config.data.task_dir)])
    with contextlib.suppress(OSError, RuntimeError):  # RuntimeError if there is no home
        path = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "gossip_jax/key")
        with contextlib.suppress(OSError):  # the key usually exists already
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                file.write(secrets.token_bytes(32))
        key = path.read_bytes()
        if key:
            return hmac.new(key, task_description.encode(), "sha256").hexdigest()
    return None
