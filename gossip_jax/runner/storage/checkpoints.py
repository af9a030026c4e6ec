"""The checkpoints of a run: atomic saves in a background thread, retention, and verified reads.

A checkpoint is one folder, `EPOCH`, or a folder for each of its parts, such as `EPOCH.worker-3`.
Within an epoch, `EPOCH.plus-STEPS` takes the place of `EPOCH`.
A folder that is saved again is first renamed to `NAME.replaced`, which is read while `NAME` is missing.
Every method that reads waits for a save in progress.
"""

import contextlib
import dataclasses
import errno
import glob
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from gossip_jax.runner.storage import checkpoint_files, leaves
from gossip_jax.runner.storage.checkpoint_files import CONFIRMED, FORMAT, MetricBlocks
from gossip_jax.runner.storage.migrations.checkpoints import upgrade_leaves, upgrade_notes
from gossip_jax.runner.util import strict_json
from gossip_jax.runner.util.files import (
    brief,
    copy_contents,
    files_below,
    past_stale_handles,
    reason,
    sync,
)
from gossip_jax.runner.util.flag_names import flag
from gossip_jax.runner.util.messages import progress
from gossip_jax.runner.util.position import Position

_KEEP_LATEST = 2  # seeds that train together can be one checkpoint apart when they are stopped
BEFORE_END = ".before_end"  # before the name of a leaf: its value for further training
_REPLACED = ".replaced"
_NAME = re.compile(
    r"(0|[1-9][0-9]*)(?:\.plus-([1-9][0-9]*))?(?:\.(mean|worker-[0-9]+|replica-[0-9]+))?"
    f"(?:{re.escape(_REPLACED)})?"
)
_UNFINISHED = re.compile(rf"(?:{_NAME.pattern})(?:\.old)?\.unfinished(?:-[0-9]+)?")

At = Position | int
"""A position; a number stands for the end of that epoch."""

WHOLE = ""
"""The part that holds all workers, which is the only one of its checkpoint."""


class DamagedCheckpointError(ValueError):
    """A file of a checkpoint is truncated, changed or missing. An unreadable file is an OSError."""

    def __init__(self, message: str, position: Position):
        super().__init__(message)
        self.position = position


@dataclasses.dataclass(frozen=True)
class Checkpoint:
    """A checkpoint, or a part, whose checksums and format were verified; see `Checkpoints.open`."""

    path: Path
    position: Position
    format: int
    notes: dict[str, Any]

    @property
    def is_whole(self) -> bool:
        """Whether it holds the stacked states of all workers, and is not a part."""
        return self.path.name.removesuffix(_REPLACED) == folder_name(self.position)

    def shapes(self, *prefixes: str) -> dict[str, tuple[int, ...]]:
        """Returns the shapes of the stored leaves whose names start with one of the prefixes."""
        with _reading(self.path):
            return checkpoint_files.read_shapes(self.path, prefixes)

    def arrays(self, *prefixes: str, row: int | None = None) -> dict[str, np.ndarray]:
        """Returns the stored leaves whose names start with one of the prefixes, or a row of each."""
        with _reading(self.path):
            return checkpoint_files.read_leaves(self.path, prefixes, row)

    def state(self, like: Any) -> Any:
        """Returns the state to resume from as NumPy arrays.

        Args:
          like: a state of the same structure, or its shapes and dtypes.

        Raises:
          OSError: a file cannot be read.
          ValueError: the state has another structure.
        """
        stored = self.arrays("")
        with _reading(self.path):
            stored = upgrade_leaves(stored, self.format, self.notes.get("settings", {}), like)
            for name in [name for name in stored if name.startswith(BEFORE_END)]:
                stored[name.removeprefix(BEFORE_END)] = stored.pop(name)
            return leaves.to_tree(stored, like)


class Checkpoints:
    """A directory with one checkpoint for each saved position. It is created by the first save.

    Args:
      path: the directory.
      is_owner: False if another process that saves into it deletes the old checkpoints.

    Attributes:
      seconds: the time that the last save took in the background.
    """

    def __init__(self, path: Path, is_owner: bool = True):
        self.path = path.absolute()
        self.is_owner = is_owner
        self.seconds = 0.0
        self._damaged: dict[str, int] = {}  # the inodes of folders that failed verification, by name
        self._blocks = MetricBlocks(self.path)
        self._thread = ThreadPoolExecutor(1)
        self._writing: Future[None] | None = None
        self._has_read = threading.Event()  # the arrays of that save

    @property
    def is_writing(self) -> bool:
        """Whether a save is in progress."""
        return self._writing is not None and not self._writing.done()

    @property
    def how_to_start_over(self) -> str:
        """The end of an error message: how to train without these checkpoints."""
        return (
            f"to start over, name another {flag('out')} or, for a run of a table, move {self.path} "
            "elsewhere"
        )

    def finish(self) -> None:
        """Waits for a save in progress. Raises OSError if it failed; earlier checkpoints are intact."""
        writing = self._writing
        self._writing = None
        if writing is not None:
            writing.result()

    def wait_until_read(self) -> None:
        """Waits until a save in progress has written its arrays, though not flushed them."""
        if self._writing is not None:
            self._has_read.wait()

    def when_saved(self, action: Callable[[], object]) -> None:
        """Makes an action the last step of the save in progress. It is left out if that fails."""
        writing = self._writing

        def act() -> None:
            if writing is not None:
                writing.result()
            action()

        self._writing = self._thread.submit(act)

    def epochs(self) -> list[int]:
        """Returns the epochs whose end is among `positions`."""
        return [epoch for epoch, offset in self.positions() if not offset]

    def positions(self) -> list[Position]:
        """Returns the positions that have a checkpoint or a part of one, in ascending order.

        Raises:
          OSError: the directory cannot be read, or the save in progress failed.
        """
        return sorted({position for position, _ in self.contents()})

    def parts(self, position: At) -> list[str]:
        """Returns the parts of a checkpoint that are here. Raises like `positions`."""
        return [part for at, part in self.contents() if at == _position(position)]

    def contents(self) -> list[tuple[Position, str]]:
        """Returns the position and the name of every part, in order. Raises like `positions`."""
        self.finish()
        return sorted(set(self._folders().values()))

    def start_save_parts(
        self,
        position: At,
        parts: Mapping[str, leaves.Arrays],
        notes: dict[str, Any],
        spared: Collection[Position] | None = None,
    ) -> None:
        """Starts to write parts of a checkpoint atomically, in the background.

        It then deletes all earlier checkpoints but the previous one. Those that failed verification are
        renamed instead of deleted. The arrays must not change before `wait_until_read`.

        Args:
          position: how far the run has trained.
          parts: the arrays of each part, by its name.
          notes: JSON values to store with them.
          spared: earlier positions to keep as well. With None, nothing is deleted.

        Raises:
          OSError: the previous save failed; earlier checkpoints are intact.
        """
        self.finish()
        position = _position(position)
        notes, write_blocks = self._blocks.without_earlier(notes)
        text = strict_json.dumps(notes).encode()
        is_whole = WHOLE in parts
        left = {folder_name(position, part): arrays for part, arrays in parts.items()}
        has_read = self._has_read = threading.Event()

        def write() -> None:
            began = time.monotonic()
            prunes = self.is_owner and spared is not None
            if prunes:  # other processes may be writing their parts of this position
                self._remove_unfinished(but=None if is_whole else f"{folder_name(position)}.")
            write_blocks()
            self._write(left, text)
            self._set_damaged_aside()
            if prunes:
                self._prune(position, is_whole, spared or ())
            self.seconds = time.monotonic() - began

        self._writing = self._thread.submit(write)
        self._writing.add_done_callback(lambda _: has_read.set())

    def open(self, position: At, part: str = WHOLE, with_arrays: bool = True) -> Checkpoint:
        """Verifies a checkpoint, or a part of it, and reads its notes.

        Raises:
          DamagedCheckpointError: a file is damaged.
          OSError: a file cannot be read.
          ValueError: the checkpoint has a newer format, or is not one of a run.
        """
        self.finish()
        checkpoint = self._open(_position(position), part, with_arrays)
        with _reading(checkpoint.path):
            checkpoint = dataclasses.replace(
                checkpoint, notes=self._blocks.with_earlier(checkpoint.notes)
            )
        if checkpoint.notes.get("gaps"):
            # Without its score, a checkpoint would not rank, and the next save would delete it.
            metrics = [*self._own_metrics(checkpoint.position), *checkpoint.notes["metrics"]]
            by_epoch = {one["epoch"]: one for one in metrics}
            checkpoint.notes["metrics"] = [by_epoch[epoch] for epoch in sorted(by_epoch)]
        return checkpoint

    def _own_metrics(self, before: Position) -> list[dict[str, Any]]:
        """Returns the last validation of each earlier checkpoint, which is in its own notes."""
        found = list[dict[str, Any]]()
        for position, part in self.contents():
            if position < before:
                with contextlib.suppress(DamagedCheckpointError):
                    found += self.own_notes(position, part)["metrics"][-1:]
        return found

    def _open(self, position: Position, part: str, with_arrays: bool) -> Checkpoint:
        path = self._locate(folder_name(position, part))
        try:
            number = checkpoint_files.verify(path, with_arrays)
        except OSError as error:
            raise _unreadable(path, error) from error
        except ValueError as error:
            self._damaged[path.name] = _inode(path)
            message = f"the checkpoint {path} is damaged: {brief(error)}"
            raise DamagedCheckpointError(message, position) from error
        if number > FORMAT:
            raise ValueError(
                f"the checkpoint {path} has format {number}, and this version reads formats up to "
                f"{FORMAT}: upgrade gossip_jax. Nothing was changed"
            )

        def previous() -> Position:
            return max((at for at in self.positions() if at < position), default=Position())

        with _reading(path):
            notes = upgrade_notes(dict(checkpoint_files.read_notes(path)), number, previous)
            return Checkpoint(path, position, number, notes)

    def notes(self, position: Position, part: str) -> dict[str, Any]:
        """Returns the notes alone, which is quick for a model of any size. Raises like `open`."""
        return self.open(position, part, with_arrays=False).notes

    def own_notes(self, position: Position, part: str) -> dict[str, Any]:
        """Like `notes`, without the earlier metrics, which take longer to read as the run grows."""
        return self._open(position, part, with_arrays=False).notes

    def link(self, position: Position, part: str, other: Checkpoints) -> None:
        """Gives another directory a part, by hard links or else as a copy. Raises OSError."""
        name = folder_name(position, part)
        source = self._locate(name)
        for file in files_below(source):
            copy = other.path / name / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(file, copy)
            except OSError:
                shutil.copyfile(file, copy)

    def confirm(self, position: Position) -> None:
        """Marks a checkpoint's parts: all processes have saved theirs."""
        for part in self.parts(position) if self.is_owner else ():
            with contextlib.suppress(OSError):  # the checkpoint is as good without it
                (self._locate(folder_name(position, part)) / CONFIRMED).touch(exist_ok=False)

    def is_confirmed(self, position: Position, part: str) -> bool:
        """Returns whether a part has the mark of `confirm`."""
        return os.path.lexists(self._locate(folder_name(position, part)) / CONFIRMED)

    def move(self, name: str, directory: Path) -> None:
        """Moves a folder into a directory, on any disk. It stays here if that raises OSError."""
        source = self._locate(name)
        unfinished = directory / f"{name}.unfinished"
        self._delete_replaced(name)
        self._blocks.copy_to(directory)
        try:
            source.rename(directory / name)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            try:
                copy_contents(source, unfinished)
                sync(unfinished)
                unfinished.rename(directory / name)
            finally:
                shutil.rmtree(unfinished, ignore_errors=True)
            sync(directory, is_deep=False)
            self._delete(source)

    def delete(self) -> None:
        """Deletes all checkpoints, except those that failed verification."""
        with contextlib.suppress(OSError):  # the failed save would be deleted anyway
            self.finish()
        self._set_damaged_aside()
        for name in self._folders():
            with contextlib.suppress(OSError):  # another process deletes them too
                self._delete(self.path / name)
        self._remove_unfinished()
        self._blocks.delete()
        with contextlib.suppress(OSError):  # it holds other files
            self.path.rmdir()

    def _folders(self) -> dict[str, tuple[Position, str]]:
        """Returns the position and the part in each folder, by its name."""

        def listed() -> list[str]:
            with os.scandir(self.path) as entries:  # a link could lead outside the run
                return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]

        try:
            names = past_stale_handles(listed)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not os.path.islink(self.path):
                return {}  # even if another process has made it since
            raise OSError(
                f"the checkpoints in {self.path} cannot be read: {reason(error)}; nothing was changed"
            ) from error
        matches = filter(None, map(_NAME.fullmatch, names))
        return {
            match[0]: (Position(int(match[1]), int(match[2] or 0)), match[3] or WHOLE)
            for match in matches
        }

    def _locate(self, name: str) -> Path:
        """Returns the folder to read, which has another name if a kill interrupted its replacement."""
        path = self.path / name
        replaced = self.path / f"{name}{_REPLACED}"
        return replaced if not os.path.lexists(path) and os.path.lexists(replaced) else path

    def _delete_replaced(self, name: str) -> None:
        """Deletes the earlier version of a folder, if the later one is in place."""
        if os.path.lexists(self.path / name) and f"{name}{_REPLACED}" not in self._damaged:
            self._delete(self.path / f"{name}{_REPLACED}")

    def _write(self, folders: dict[str, leaves.Arrays], notes: bytes) -> None:
        """Writes all folders, emptying the argument as it goes, and then commits them."""
        names, name = list(reversed(folders)), ""  # whoever finds a worker's part then finds the mean
        try:
            for name in names:
                self._remove_unfinished(f"{name}.unfinished")
                self.path.mkdir(parents=True, exist_ok=True)
                checkpoint_files.write(self.path / f"{name}.unfinished", folders.pop(name), notes)
            self._has_read.set()
            for name in names:
                self._commit(name)
        except OSError as error:
            for one in names:
                self._remove_unfinished(f"{one}.unfinished")
            path = self.path / name
            raise OSError(f"the checkpoint {path} cannot be written: {brief(error)}") from error

    def _commit(self, name: str) -> None:
        """Flushes a folder, and only then gives it its name, and flushes that."""
        path = self.path / name
        unfinished = self.path / f"{name}.unfinished"
        sync(unfinished)  # some file systems report a full disk only now
        self._delete_replaced(name)
        replaced = self._set_aside(name, "damaged" if name in self._damaged else "replaced")
        try:
            os.replace(unfinished, path)
            for directory in (self.path, self.path.parent):  # the first save has created the former
                sync(directory, is_deep=False)
        except OSError:
            if replaced is not None and not path.exists():
                replaced.rename(path)
            raise
        self._delete_replaced(name)
        self._damaged.pop(name, None)

    def _prune(self, position: Position, is_whole: bool, spared: Collection[Position]) -> None:
        """Deletes the checkpoints before `position`, except the previous one and the spared ones."""
        folders = self._folders()
        valid = sorted({other for other, _ in folders.values() if other <= position})
        kept = {*valid[-_KEEP_LATEST:], *spared} & set(valid)
        for name, (other, part) in folders.items():
            if (other < position and other not in kept) or (
                other == position and is_whole != (part == WHOLE)
            ):
                self._delete(self.path / name)

    def _set_damaged_aside(self) -> None:
        for name, inode in sorted(self._damaged.items()):
            if _inode(self.path / name) == inode:  # else another process has written it anew
                self._set_aside(name, "damaged")
        self._damaged.clear()

    def _set_aside(self, name: str, suffix: str) -> Path | None:
        """Renames a folder, if it exists, and returns its new path."""
        path = self.path / name
        number = 1
        while os.path.lexists(new := self.path / f"{name}.{suffix}{f'-{number}' * (number > 1)}"):
            number += 1
        with contextlib.suppress(FileNotFoundError):  # another process has just renamed it
            return path.rename(new) if path.is_dir() else None

    def _delete(self, path: Path) -> None:
        """Deletes a checkpoint. If a reader prevents that, the next save removes the rest.

        One that holds other files too is set aside.
        """
        try:
            foreign = checkpoint_files.foreign_files(path)
        except OSError:  # it is gone, or nothing is known of it
            return
        if foreign and (kept := self._set_aside(path.name, "set-aside")):
            progress.warning(f"{foreign[0]} may be yours, so its folder was kept as {kept.name}")
        elif renamed := self._set_aside(path.name, "old.unfinished"):
            shutil.rmtree(renamed, ignore_errors=True)

    def _remove_unfinished(self, prefix: str = "*.unfinished", but: str | None = None) -> None:
        """Deletes the remains of interrupted saves and deletions. Names that start with `but` stay."""
        # `Path.glob` can raise if another process deletes the directory.
        for name in glob.glob(f"{prefix}*", root_dir=self.path):
            if _UNFINISHED.fullmatch(name) and (but is None or not name.startswith(but)):
                shutil.rmtree(self.path / name, ignore_errors=True)


def _inode(path: Path) -> int:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return 0


def folder_name(position: At, part: str = WHOLE) -> str:
    """Returns the name of the folder with a checkpoint, or with a part of it."""
    epoch, offset = _position(position)
    return str(epoch) + f".plus-{offset}" * bool(offset) + f".{part}" * bool(part)


def _position(at: At) -> Position:
    return at if isinstance(at, Position) else Position(at)


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    """Turns any error in reading a verified checkpoint into a one-line OSError or ValueError."""
    try:
        yield
    except OSError as error:
        raise _unreadable(path, error) from error
    except MemoryError:
        raise
    except Exception as error:  # orbax and its backends raise many kinds
        raise ValueError(
            f"the checkpoint {path} cannot be used: {brief(error)}. Its files are intact, and nothing "
            f"was changed; move it elsewhere to use the previous checkpoint, or to start over if there "
            f"is none"
        ) from error


def _unreadable(path: Path, error: OSError) -> OSError:
    return OSError(f"the checkpoint {path} cannot be read: {reason(error)}; nothing was changed")
