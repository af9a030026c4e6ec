"""Finds and lists a user's data files, in the same order on every machine."""

import contextlib
import hashlib
import os
import re
import unicodedata
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath

from gossip_jax.runner.util.files import reason

_SYSTEM_FILES = {"__macosx", "__pycache__", "thumbs.db", "desktop.ini"}


def is_hidden(path: PurePath) -> bool:
    """Whether a relative path is, or is inside, something that an operating system or editor made."""
    return any(
        (part.startswith(".") and part != "..") or part.endswith("~") or part.lower() in _SYSTEM_FILES
        for part in path.parts
    )


def natural_key(name: str) -> tuple[list[str | int], str]:
    """A sort key that compares numbers by value, so that part2 precedes part10."""
    name = unicodedata.normalize("NFC", name)  # macOS stores decomposed names
    pieces = re.split(r"([0-9]{1,18})", name)  # the pieces at odd indices are the numbers
    return [int(piece) if index % 2 else piece for index, piece in enumerate(pieces)], name


def entries(folder: Path) -> list[Path]:
    """Returns the visible files and subfolders of a folder, in natural order."""
    names = (name for name in os.listdir(folder) if not is_hidden(PurePath(name)))
    return [folder / name for name in sorted(names, key=natural_key)]


def files(folder: Path, parents: frozenset[Path] = frozenset()) -> Iterator[Path]:
    """Yields the visible files at any depth. It follows links, but not in a cycle.

    `parents` holds the resolved paths of the enclosing folders, which are not entered again.

    Raises:
      OSError: a folder cannot be read, or a link is broken.
    """
    resolved = folder.resolve()
    if resolved in parents:
        return
    for path in entries(folder):
        path.stat()  # raises for a broken link, which the tests below would skip
        if path.is_dir():
            yield from files(path, parents | {resolved})
        elif path.is_file():
            yield path


def locate(path: Path, start_dir: Path | None) -> Path:
    """Resolves a relative path against `start_dir`, the directory in which the run was started.

    The path stays relative if `start_dir` is None, is the current directory, or has no such file.
    """
    path = Path(os.path.expanduser(path))
    if start_dir is None or os.path.realpath(start_dir) == os.getcwd():
        return path
    return start_dir / path if os.path.lexists(start_dir / path) else path


def fingerprint(files: Iterable[Path]) -> str:
    """Hashes the names, sizes and change times of files, as a cache key for data made from them."""
    digest = hashlib.sha256()
    for file in files:
        stat = file.stat()
        version = stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns  # `cp -p` preserves mtime
        digest.update(b"%s\0%d %d %d\0" % (bytes(file.absolute()), *version))
    return digest.hexdigest()


@contextlib.contextmanager
def errors_named(dataset: str) -> Iterator[None]:
    """Begins the message of a ValueError or an OSError with the dataset that was being read."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"the dataset {dataset} cannot be read: {error}") from error
    except OSError as error:
        raise OSError(
            f"the dataset {dataset} cannot be read: {reason(error)}; nothing was changed"
        ) from error
