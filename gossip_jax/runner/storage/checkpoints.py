"""The checkpoints of a run: atomic saves in a background thread, retention, and verified reads.

A checkpoint is one folder, `EPOCH`, or a folder for each of its parts, such as `EPOCH.worker-3`.
A *part* holds one worker's state or one model; `parts.py` lists them. A *position* is an epoch and the
steps since its end; within an epoch, `EPOCH.plus-STEPS` takes the place of `EPOCH`. The *notes* are a
checkpoint's JSON metadata. Of the processes that share a directory, only the *owner* deletes old saves.

A folder that is saved again is first renamed to `NAME.replaced`, which is read while `NAME` is missing.
The methods that list or open checkpoints wait for a save in progress.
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
from jaxtyping import PyTree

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
# A run's last checkpoint may hold a parameter twice. Its final value has the usual name, and the value
# from which a longer run continues has this prefix.
BEFORE_END = ".before_end"
_REPLACED = ".replaced"
# The three groups are the epoch, the steps since its end, and the part.
_NAME = re.compile(
    r"(0|[1-9][0-9]*)(?:\.plus-([1-9][0-9]*))?(?:\.(mean|worker-[0-9]+|replica-[0-9]+))?"
    f"(?:{re.escape(_REPLACED)})?"
)
# A folder has such a name while it is being written or, with `.old`, while it is being deleted.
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

    def state(self, like: PyTree) -> PyTree:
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
            for name in list(stored):
                if name.startswith(BEFORE_END):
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
        self._has_read = threading.Event()  # set once the save in progress no longer needs its arrays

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
        """Makes an action the last step of the save in progress. It is skipped if the save fails."""
        writing = self._writing

        def act() -> None:
            if writing is not None:
                writing.result()
            action()

        self._writing = self._thread.submit(act)

    def epochs(self) -> list[int]:
        """Returns the epochs that have a checkpoint at their end, in ascending order."""
        return [epoch for epoch, offset in self.positions() if not offset]

    def positions(self) -> list[Position]:
        """Returns the positions that have a checkpoint or a part of one, in ascending order.

        Raises:
          OSError: the directory cannot be read, or the save in progress failed.
        """
        return sorted({position for position, _ in self.contents()})

    def parts(self, position: At) -> list[str]:
        """Returns the parts of a checkpoint that are here. Raises like `positions`."""
        return [part for saved, part in self.contents() if saved == _position(position)]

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

        The owner's save then deletes all earlier checkpoints but the previous one. Those that failed
        verification are renamed instead. The arrays must not change before `wait_until_read`.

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
        arrays_by_folder = {folder_name(position, part): arrays for part, arrays in parts.items()}
        has_read = threading.Event()
        self._has_read = has_read

        def write() -> None:
            began = time.monotonic()
            prunes = self.is_owner and spared is not None
            if prunes:
                # Other processes may be writing their parts of this position.
                in_progress = None if is_whole else f"{folder_name(position)}."
                self._remove_unfinished(spared_prefix=in_progress)
            write_blocks()
            self._write(arrays_by_folder, text)
            self._set_damaged_aside()
            if prunes:
                self._prune(position, is_whole, spared or ())
            self.seconds = time.monotonic() - began

        self._writing = self._thread.submit(write)
        self._writing.add_done_callback(lambda _: has_read.set())

    def open(self, position: At, part: str = WHOLE, with_arrays: bool = True) -> Checkpoint:
        """Verifies a checkpoint, or a part of it, and reads its notes.

        Without `with_arrays`, the file of arrays is not verified.

        Raises:
          DamagedCheckpointError: a file is damaged.
          OSError: a file cannot be read.
          ValueError: the checkpoint has a newer format, or is not one of a run.
        """
        self.finish()
        checkpoint = self._open(_position(position), part, with_arrays)
        with _reading(checkpoint.path):
            notes = self._blocks.with_earlier(checkpoint.notes)
            checkpoint = dataclasses.replace(checkpoint, notes=notes)
        if checkpoint.notes.get("gaps"):
            # A file of earlier metrics is lost, so each earlier checkpoint supplies its last
            # validation. Without its score it would not rank, and the next save would delete it.
            metrics = [*self._last_validations(checkpoint.position), *checkpoint.notes["metrics"]]
            by_epoch = {validation["epoch"]: validation for validation in metrics}
            checkpoint.notes["metrics"] = [by_epoch[epoch] for epoch in sorted(by_epoch)]
        return checkpoint

    def _last_validations(self, before: Position) -> list[dict[str, Any]]:
        """Returns the last validation in the notes of each earlier checkpoint."""
        validations: list[dict[str, Any]] = []
        for position, part in self.contents():
            if position < before:
                with contextlib.suppress(DamagedCheckpointError):
                    validations += self.own_notes(position, part)["metrics"][-1:]
        return validations

    def _open(self, position: Position, part: str, with_arrays: bool) -> Checkpoint:
        """Like `open`, but it neither waits for a save nor adds the earlier metrics to the notes."""
        path = self._locate(folder_name(position, part))
        try:
            version = checkpoint_files.verify(path, with_arrays)
        except OSError as error:
            raise _unreadable(path, error) from error
        except ValueError as error:
            self._damaged[path.name] = _inode(path)
            message = f"the checkpoint {path} is damaged: {brief(error)}"
            raise DamagedCheckpointError(message, position) from error
        if version > FORMAT:
            raise ValueError(
                f"the checkpoint {path} has format {version}, and this version reads formats up to "
                f"{FORMAT}: upgrade gossip_jax. Nothing was changed"
            )

        def previous() -> Position:
            """Finds the checkpoint before this one, which only the notes of old formats need."""
            earlier = [saved for saved in self.positions() if saved < position]
            return max(earlier, default=Position())

        with _reading(path):
            notes = upgrade_notes(dict(checkpoint_files.read_notes(path)), version, previous)
            return Checkpoint(path, position, version, notes)

    def notes(self, position: Position, part: str) -> dict[str, Any]:
        """Returns the notes alone, which is quick for a model of any size. Raises like `open`."""
        return self.open(position, part, with_arrays=False).notes

    def own_notes(self, position: Position, part: str) -> dict[str, Any]:
        """Returns the notes without the earlier metrics, which take longer to read as the run grows."""
        return self._open(position, part, with_arrays=False).notes

    def link(self, position: Position, part: str, other: Checkpoints) -> None:
        """Copies a part into another directory, by hard links if possible. Raises OSError."""
        name = folder_name(position, part)
        folder = self._locate(name)
        for file in files_below(folder):
            copy = other.path / name / file.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.link(file, copy)
            except OSError:
                shutil.copyfile(file, copy)

    def confirm(self, position: Position) -> None:
        """Marks a checkpoint's parts as confirmed, which means that all processes have saved theirs."""
        if not self.is_owner:
            return
        for part in self.parts(position):
            with contextlib.suppress(OSError):  # the checkpoint is valid without the mark
                (self._locate(folder_name(position, part)) / CONFIRMED).touch(exist_ok=False)

    def is_confirmed(self, position: Position, part: str) -> bool:
        """Returns whether a part's checkpoint is marked as saved by all processes."""
        return os.path.lexists(self._locate(folder_name(position, part)) / CONFIRMED)

    def move(self, name: str, directory: Path) -> None:
        """Moves a folder into a directory, on any disk. After an OSError, the folder is still here."""
        folder = self._locate(name)
        unfinished = directory / f"{name}.unfinished"
        self._delete_replaced(name)
        self._blocks.copy_to(directory)
        try:
            folder.rename(directory / name)
        except OSError as error:
            if error.errno != errno.EXDEV:  # EXDEV says that the directory is on another disk
                raise
            try:
                copy_contents(folder, unfinished)
                sync(unfinished)
                unfinished.rename(directory / name)
            finally:
                shutil.rmtree(unfinished, ignore_errors=True)
            sync(directory, is_deep=False)
            self._delete(folder)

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
        with contextlib.suppress(OSError):  # the directory stays if it holds other files
            self.path.rmdir()

    def _folders(self) -> dict[str, tuple[Position, str]]:
        """Returns the position and the part in each folder, by its name."""

        def list_folders() -> list[str]:
            with os.scandir(self.path) as entries:  # a link could lead outside the run
                return [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]

        try:
            names = past_stale_handles(list_folders)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not os.path.islink(self.path):
                return {}  # there were no checkpoints, even if another process has saved one since
            raise OSError(
                f"the checkpoints in {self.path} cannot be read: {reason(error)}; nothing was changed"
            ) from error
        folders: dict[str, tuple[Position, str]] = {}
        for name in names:
            match = _NAME.fullmatch(name)
            if match:
                epoch, offset, part = match.groups()
                folders[name] = (Position(int(epoch), int(offset or 0)), part or WHOLE)
        return folders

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
        """Writes all folders under temporary names, and then commits them.

        It empties `folders` as it goes, so that the arrays can be freed once they are written.
        """
        # Callers list the mean replica last. It is committed first, so that a reader that finds a
        # worker's part also finds the mean.
        names = list(reversed(folders))
        name = ""  # after an error, the folder that has failed
        try:
            for name in names:
                self._remove_unfinished(f"{name}.unfinished")
                self.path.mkdir(parents=True, exist_ok=True)
                checkpoint_files.write(self.path / f"{name}.unfinished", folders.pop(name), notes)
            self._has_read.set()
            for name in names:
                self._commit(name)
        except OSError as error:
            for abandoned in names:
                self._remove_unfinished(f"{abandoned}.unfinished")
            path = self.path / name
            raise OSError(f"the checkpoint {path} cannot be written: {brief(error)}") from error

    def _commit(self, name: str) -> None:
        """Flushes a written folder, then renames it to its final name, and flushes the renaming."""
        path = self.path / name
        unfinished = self.path / f"{name}.unfinished"
        sync(unfinished)  # some file systems report a full disk only now
        self._delete_replaced(name)
        replaced = self._set_aside(name, "damaged" if name in self._damaged else "replaced")
        try:
            os.replace(unfinished, path)
            for directory in (self.path, self.path.parent):  # the first save has created self.path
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
        positions_so_far = sorted({saved for saved, _ in folders.values() if saved <= position})
        retained = {*positions_so_far[-_KEEP_LATEST:], *spared}
        for name, (saved, part) in folders.items():
            is_outdated = saved < position and saved not in retained
            # A checkpoint that was whole is now saved in parts, or the other way round.
            has_other_layout = saved == position and is_whole != (part == WHOLE)
            if is_outdated or has_other_layout:
                self._delete(self.path / name)

    def _set_damaged_aside(self) -> None:
        """Renames the folders that failed verification, so that they are not read or deleted."""
        for name, inode in sorted(self._damaged.items()):
            if _inode(self.path / name) == inode:  # another process may have replaced the folder
                self._set_aside(name, "damaged")
        self._damaged.clear()

    def _set_aside(self, name: str, suffix: str) -> Path | None:
        """Renames a folder to `NAME.SUFFIX`, with a number if that is taken, and returns its new path.

        Returns None if the folder does not exist.
        """
        path = self.path / name
        new_path = self.path / f"{name}.{suffix}"
        number = 1
        while os.path.lexists(new_path):
            number += 1
            new_path = self.path / f"{name}.{suffix}-{number}"
        with contextlib.suppress(FileNotFoundError):  # another process has just renamed it
            if path.is_dir():
                return path.rename(new_path)
        return None

    def _delete(self, path: Path) -> None:
        """Deletes a checkpoint. If a reader prevents that, the next save removes the rest.

        A folder that also holds other files is renamed instead.
        """
        try:
            foreign = checkpoint_files.foreign_files(path)
        except OSError:  # the folder is gone, or its content is unknown
            return
        if foreign:
            kept_folder = self._set_aside(path.name, "set-aside")
            if kept_folder:
                progress.warning(
                    f"{foreign[0]} may be yours, so its folder was kept as {kept_folder.name}"
                )
                return
        renamed = self._set_aside(path.name, "old.unfinished")
        if renamed:
            shutil.rmtree(renamed, ignore_errors=True)

    def _remove_unfinished(
        self, prefix: str = "*.unfinished", spared_prefix: str | None = None
    ) -> None:
        """Deletes the remains of interrupted saves and deletions.

        Their names must begin with the glob pattern `prefix`, and not with `spared_prefix`.
        """
        # `Path.glob` can raise if another process deletes the directory.
        for name in glob.glob(f"{prefix}*", root_dir=self.path):
            is_spared = spared_prefix is not None and name.startswith(spared_prefix)
            if _UNFINISHED.fullmatch(name) and not is_spared:
                shutil.rmtree(self.path / name, ignore_errors=True)


def _inode(path: Path) -> int:
    """Returns the inode, which tells a folder from a later one of the same name; 0 if it is missing."""
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return 0


def folder_name(position: At, part: str = WHOLE) -> str:
    """Returns the name of the folder with a checkpoint, or with a part of it."""
    epoch, offset = _position(position)
    name = str(epoch)
    if offset:
        name += f".plus-{offset}"
    if part:
        name += f".{part}"
    return name


def _position(position: At) -> Position:
    return position if isinstance(position, Position) else Position(position)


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
