"""File operations: locks, atomic writes, checksums, and one-line descriptions of their errors."""

import contextlib
import errno
import functools
import hashlib
import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import filelock

from gossip_jax.runner.util.errors import os_errors_prefixed
from gossip_jax.runner.util.flag_names import flag

LOCK = ".lock"
"""The name of the file that a process locks while it writes to a directory."""


# How many stale handles one call may meet in a row: those of the file, and of folders above it.
_STALE_HANDLES = 3
# How many folders above a file may have new entries, as in RESULTS/runs/TABLE/ROW.
_NEW_FOLDERS = 4
# As many files as a checkpoint has. A mount may be able to rename only smaller folders.
_FILES_IN_A_FOLDER = 6
_LOCKS_UNSUPPORTED = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK}
_URL_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+._:-]*:")


def user_cache() -> Path:
    """Returns the user's cache directory, which may be deleted at any time."""
    return Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "gossip_jax")


def require_local(path: Path, flag: str) -> None:
    """Raises ValueError if `path` is a URL; `Path` would take gs://bucket for a local folder `gs:`."""
    if not path.parts:
        return
    scheme, *rest = path.parts
    if _URL_SCHEME.fullmatch(scheme):
        raise ValueError(
            f"{flag} {scheme}//{'/'.join(rest)} is a URL, and only local paths are supported. Mount "
            f"the storage as a file system, or write to a local path and copy the result"
        )


@contextlib.contextmanager
def lock_directory(directory: Path, patience: float | None = None) -> Iterator[bool]:
    """Creates and locks a directory, so that two processes do not overwrite each other's files.

    Some cluster file systems have no locks; on those, this excludes nobody.

    Args:
      directory: the directory to write to.
      patience: seconds to wait for another process's lock before continuing without it. With None, a
        held lock is an error.

    Yields:
      False if another process still holds the lock.

    Raises:
      ValueError: another process holds the lock and `patience` is None, or `directory` is a URL.
      OSError: the directory cannot be created or written to.
    """
    require_local(directory, flag("out"))
    with os_errors_prefixed(f"{flag('out', directory)} cannot be used"):
        directory.mkdir(parents=True, exist_ok=True)
    with locked(directory / LOCK, patience or 0.0) as is_acquired:
        if patience is None and not is_acquired:
            raise ValueError(
                f"another process is writing to {directory}; name another directory, or wait until it "
                f"has ended"
            )
        yield is_acquired


@contextlib.contextmanager
def locked(file: Path, patience: float = -1) -> Iterator[bool]:
    """Locks a file, waiting for `patience` seconds or, by default, as long as it takes.

    Yields:
      False if another process still holds the lock. True also if the file system has no locks.

    Raises:
      OSError: the file cannot be created or locked.
    """
    # A soft lock would outlive a process that is killed on another machine.
    lock = filelock.FileLock(file, fallback_to_soft=False)
    is_free = True
    try:
        lock.acquire(patience)
    except filelock.Timeout:
        is_free = False
    except OSError as error:
        if error.errno not in _LOCKS_UNSUPPORTED:
            raise OSError(f"{file} cannot be locked: {error.strerror}") from error
    try:
        yield is_free
    finally:
        lock.release()


@contextlib.contextmanager
def utf8_path(directory: Path) -> Iterator[Path]:
    """Yields a path to the directory that is valid UTF-8, which native libraries require."""
    directory = directory.absolute()
    try:
        str(directory).encode()
    except UnicodeEncodeError:
        with tempfile.TemporaryDirectory() as temporary:
            link = Path(temporary, "directory")
            link.symlink_to(directory)
            yield link
    else:
        yield directory


def write_atomically(path: Path, content: str | bytes) -> None:
    """Writes bytes, or a text as UTF-8, atomically. If processes do so at once, one's content remains.

    Raises:
      ValueError: `path` is a URL.
      OSError: the file cannot be written. Its previous content is unchanged.
    """
    require_local(path, "the output")
    partial = path.with_name(f".{secrets.token_hex(8)}.{path.name}.partial")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        partial.write_bytes(content.encode() if isinstance(content, str) else content)
        try:
            sync(partial)
            os.replace(partial, path)
        except FileNotFoundError:
            # Another writer has finished meanwhile, and its clean-up has deleted this partial file.
            # That is no error if its file exists.
            path.stat()
    except OSError as error:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise OSError(f"{path} cannot be written: {error.strerror}") from error
    # Delete the partial files that killed processes have left behind. This may also delete that of a
    # process that is still writing, which the FileNotFoundError above allows for.
    with contextlib.suppress(OSError):
        for name in os.listdir(path.parent):
            if is_partial(name, path.name):
                (path.parent / name).unlink()


def is_partial(name: str, of: str) -> bool:
    """Returns whether `name` is a temporary file of `write_atomically` for the file named `of`."""
    return re.fullmatch(rf"\.[0-9a-f]{{16}}\.{re.escape(of)}\.partial", name) is not None


def require_writable(directory: Path) -> None:
    """Creates the directory of --out. Raises OSError if it is read-only, and ValueError for a URL."""
    require_local(directory, flag("out"))
    with os_errors_prefixed(f"{flag('out', directory)} cannot be used"):
        directory.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()


def make_directory(path: Path, flag: str) -> None:
    """Creates a directory if it is missing. Errors (OSError; ValueError for a URL) name `flag`."""
    require_local(path, flag)
    with os_errors_prefixed(f"{flag} {path} cannot be made"):
        path.mkdir(parents=True, exist_ok=True)


def require_renames(directory: Path, what: str) -> None:
    """Raises OSError unless a folder can be written, flushed and renamed in a directory.

    If the directory does not exist yet, its nearest existing parent is tried. The message begins with
    `what`.
    """
    directory = directory.absolute()
    remedy = ""
    try:
        nearest = next(folder for folder in (directory, *directory.parents) if exists(folder))
        with tempfile.TemporaryDirectory(
            prefix=f"{LOCK}.", dir=nearest, ignore_cleanup_errors=True
        ) as trial:
            folder = Path(trial, "old")
            folder.mkdir()
            for number in range(_FILES_IN_A_FOLDER):
                (folder / str(number)).touch()
            sync(folder / "0")
            # From here on, only the rename can fail.
            remedy = (
                ", when a folder is renamed. Use a local disk, or a mount that renames folders, such "
                "as gcsfuse with --rename-dir-limit 100"
            )
            os.replace(folder, folder.with_name("new"))
    except OSError as error:
        raise OSError(f"{what} cannot be written: {error.strerror}{remedy}") from error


def past_stale_handles[T](call: Callable[[], T]) -> T:
    """Repeats a call that fails because another host has deleted or replaced its file.

    After such a failure, NFS forgets its stale handle of the file, and looks the name up again.
    """
    for _ in range(_STALE_HANDLES):
        try:
            return call()
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
    return call()


def exists(path: Path) -> bool:
    """Like `Path.exists`, but raises OSError if the answer is unknown, as for a dangling link."""
    try:
        past_stale_handles(path.stat)
    except FileNotFoundError, NotADirectoryError:
        if os.path.islink(path):  # its target may be on a file system that is not mounted
            raise
        return False
    return True


def exists_on_server(path: Path) -> bool:
    """Like `os.path.exists`, for a file that another host may have just made.

    NFS remembers that a name was missing, until the folder that holds it is opened. The file's folders
    may be new too, so the nearest few are listed first, from the outermost inwards.
    """
    for folder in reversed(path.parents[:_NEW_FOLDERS]):
        with contextlib.suppress(OSError):
            names = past_stale_handles(functools.partial(os.listdir, folder))
            if folder == path.parent and path.name in names:
                return True
    return os.path.exists(path)


def files_below(directory: Path, follows_links: bool = False) -> list[Path]:
    """Returns all files under a directory, sorted.

    Args:
      directory: the root.
      follows_links: whether to enter links to directories.

    Raises:
      OSError: a directory cannot be read. `Path.rglob` would skip it silently.
    """

    def reraise(error: OSError) -> None:
        raise error

    files: list[Path] = []
    for folder, _, names in os.walk(directory, onerror=reraise, followlinks=follows_links):
        files.extend(Path(folder, name) for name in names)
    return sorted(files)


def copy_contents(source: Path, copy: Path) -> None:
    """Copies a file or a folder without modes and times, which mounts such as CIFS refuse to set.

    Links within the folder stay links.
    """
    if not source.is_dir():
        shutil.copyfile(source, copy)
        return
    copy.mkdir(parents=True, exist_ok=True)
    for path in source.iterdir():
        if path.is_symlink():
            shutil.copyfile(path, copy / path.name, follow_symlinks=False)
        else:
            copy_contents(path, copy / path.name)


def checksum(file: Path, kind: Callable[[], Any] = hashlib.sha256) -> str:
    """Returns a file's checksum by the hash function `kind`, or raises an OSError naming the file."""
    try:
        with file.open("rb") as opened:
            return hashlib.file_digest(opened, kind).hexdigest()
    except OSError as error:
        error.filename = str(file)  # read errors carry no name
        raise


def sync(path: Path, is_deep: bool = True) -> None:
    """Flushes a file or a directory to disk, and with `is_deep`, everything under it.

    Raises:
      OSError: the disk is full or broken.
    """

    def flush(entry: Path) -> None:
        descriptor = os.open(entry, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        except OSError as error:  # some file systems cannot sync directories
            if error.errno != errno.EINVAL or not entry.is_dir():
                raise
        finally:
            os.close(descriptor)

    if is_deep and path.is_dir():
        with ThreadPoolExecutor() as pool:  # a file system commits simultaneous flushes together
            list(pool.map(flush, [path, *path.rglob("*")]))
    else:
        flush(path)


def reason(error: OSError) -> str:
    """Returns "FILE: the system's message" for an error, or `brief(error)` without such a message.

    The file is left out if the error names none.
    """
    if error.strerror is None:
        return brief(error)
    return f"{os.fsdecode(error.filename)}: {error.strerror}" if error.filename else error.strerror


def brief(error: BaseException) -> str:
    """Returns the first line of an error's message, without its full stop."""
    message = str(error).strip() or type(error).__name__
    return message.splitlines()[0].rstrip(".:")
