"""Writing files, and saying what went wrong."""

import contextlib
import errno
import fcntl
import hashlib
import os
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

LOCK = ".lock"
"""The file that a process at work in a directory holds locked."""

_RETRY = 0.1  # seconds
_NO_LOCKS = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOLCK}


def user_cache() -> Path:
    """Where this user's commands keep what later ones find again; it may be deleted at any time."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "gossip_jax"


@contextlib.contextmanager
def only_one_process(directory: Path, patience: float | None = None) -> Iterator[bool]:
    """Two processes at once would write each other's files. Makes the directory where there is none.

    Some file systems of clusters have no locks: there, nobody is kept away.

    Args:
      directory: where this one is to be at work.
      patience: seconds that another one has to go, after which this one begins all the same. Where it
        is None, there must be no other.

    Yields:
      Whether no other process is known to be at work there.

    Raises:
      ValueError: another process is at work there, and must not be.
      OSError: it cannot be made, or not be written to.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        # Were it a link, this would empty the file to which that leads.
        lock = os.fdopen(
            os.open(directory / LOCK, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o666), "w"
        )
    except OSError as error:
        raise OSError(f"--out {directory} cannot be used: {error.strerror}") from error
    with lock:
        deadline = time.monotonic() + (patience or 0.0)
        while not (is_alone := _takes(lock, directory)) and time.monotonic() < deadline:
            time.sleep(_RETRY)
        if patience is None and not is_alone:
            raise ValueError(
                f"another process is writing to {directory}; name another directory, or wait until it "
                f"has ended"
            )
        yield is_alone


def _takes(lock: TextIO, directory: Path) -> bool:
    """Whether this process now has the lock, or there can be none; OSError where that is not known."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in _NO_LOCKS:
            raise OSError(f"{directory / LOCK} cannot be locked: {error.strerror}") from error
    return True


@contextlib.contextmanager
def in_utf8(directory: Path) -> Iterator[Path]:
    """The directory by a name in UTF-8, which the native code of libraries needs."""
    directory = directory.absolute()
    try:
        str(directory).encode()
    except UnicodeEncodeError:
        with tempfile.TemporaryDirectory() as elsewhere:
            link = Path(elsewhere, "directory")
            link.symlink_to(directory)
            yield link
    else:
        yield directory


def write_whole(path: Path, text: str) -> None:
    """Writes a file, in UTF-8: it is there, whole, or as it was before.

    Raises:
      OSError: it cannot be written; it names the file.
    """
    partial = path.with_name(path.name + ".partial")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        partial.unlink(missing_ok=True)  # were it a link, the text would go to where that leads
        partial.write_text(text, encoding="utf-8")
        sync(partial)
        os.replace(partial, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise OSError(f"{path} cannot be written: {error.strerror}") from error


def make_directory(path: Path, flag: str) -> None:
    """Makes a directory, unless there is one; OSError, which names the flag that says where."""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise OSError(f"{flag} {path} cannot be made: {error.strerror}") from error


def exists(path: Path) -> bool:
    """Whether there is something; OSError, unlike with `Path.exists`, where that is not known."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        if path.is_symlink():  # what it leads to is away
            raise
        return False
    return True


def files_below(directory: Path, follows_links: bool = False) -> list[Path]:
    """All files in a directory, at any depth, in a fixed order.

    Args:
      directory: where they are.
      follows_links: whether a link to a directory counts as one.

    Raises:
      OSError: a directory cannot be read, which `Path.rglob` passes over in silence.
    """

    def stop(error: OSError) -> None:
        raise error

    walked = os.walk(directory, onerror=stop, followlinks=follows_links)
    return sorted(Path(folder, name) for folder, _, names in walked for name in names)


def checksum(file: Path) -> str:
    """SHA-256 of a file; OSError, which names it, where it cannot be read."""
    try:
        with file.open("rb") as opened:
            return hashlib.file_digest(opened, "sha256").hexdigest()
    except OSError as error:
        error.filename = str(file)  # an error of reading has none
        raise


def sync(path: Path, is_deep: bool = True) -> None:
    """Waits until a file, or a directory and all below, is on the disk.

    Raises:
      OSError: it is not, since the disk is full, or broken.
    """
    for one in [path, *path.rglob("*")] if is_deep else [path]:
        opened = os.open(one, os.O_RDONLY)
        try:
            os.fsync(opened)
        except OSError as error:  # some file systems can do so with files only
            if error.errno != errno.EINVAL or not one.is_dir():
                raise
        finally:
            os.close(opened)


def reason(error: OSError) -> str:
    """Which file an error is about, and what the system said."""
    if error.strerror is None:
        return brief(error)
    return f"{os.fsdecode(error.filename)}: {error.strerror}" if error.filename else error.strerror


def brief(error: BaseException) -> str:
    """The first line of an error's message, without its full stop."""
    return (str(error).strip() or type(error).__name__).splitlines()[0].rstrip(".:")
