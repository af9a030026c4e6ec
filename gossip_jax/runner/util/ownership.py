"""Writes generated files without losing a user's.

A file is ours if it has a mark with its own name and the checksum of the rest. So a copy under another
name is the user's, and so is an edited file. Only ours are replaced or deleted; any other file in the
way is renamed. The mark is a comment in the file or, if the format has none, a hidden file beside it.
"""

import contextlib
import hashlib
import os
import struct
import zlib
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

from gossip_jax.runner.util.files import reason, write_atomically
from gossip_jax.runner.util.messages import progress

# The form of a comment in each format that has one.
_COMMENTS = {
    ".md": b"\n<!-- %s -->\n",
    ".html": b"<!-- %s -->\n",
    ".tex": b"%% %s\n",
    ".pdf": b"%% %s\n",
    ".toml": b"\n# %s\n",
    ".png": b"tEXtComment\0%s",
}
_TRAILERS = {".png": b"\0\0\0\0IEND", ".pdf": b"startxref"}  # the mark must stand before these


def write(path: Path, content: bytes) -> None:
    """Writes a file atomically, with its mark, unless it has that content already.

    Raises:
      ValueError: `path` is a URL.
      OSError: the file cannot be written, or `path` is a directory or a device.
    """
    if os.path.exists(path) and not path.is_file():
        raise OSError(f"{path} cannot be written: it exists, and is not a regular file")
    existing = _read(path)
    marked = _with_mark(path, content)
    if existing not in (content, marked):
        if not is_ours(path):
            set_aside(path)
        write_atomically(path, marked)
    if path.suffix not in _COMMENTS:
        mark = _mark(path, content)
        if _read(_mark_file(path)) != mark:
            write_atomically(_mark_file(path), mark)


def remove(path: Path) -> None:
    """Deletes a file if it is ours, and sets it aside if it `is_marked` but was edited.

    Any other file stays where it is.
    """
    if is_ours(path):
        path.unlink(missing_ok=True)
    elif is_marked(path):
        set_aside(path)


def is_ours(path: Path) -> bool:
    """Returns whether `write` wrote a file under this name, and it has not been edited since."""
    if path.is_symlink():
        return False
    existing = _read(path)
    if existing is None:
        return False
    if path.suffix not in _COMMENTS:
        return _read(_mark_file(path)) == _mark(path, existing)
    # Cut out the comment, whose length does not depend on the content, and mark the rest again.
    end = _comment_position(path, existing)
    start = end - len(_comment(path, _mark(path, b"")))
    if start < 0:
        return False
    unmarked = existing[:start] + existing[end:]
    return existing == _with_mark(path, unmarked)


def is_marked(path: Path) -> bool:
    """Returns whether a file contains a mark with its own name. It may have been edited since.

    The hidden mark of a format without comments does not count.
    """
    existing = _read(path)
    return existing is not None and _heading(path) in existing


def set_aside(
    path: Path,
    why: str = "may be yours or have been edited",
    move: Callable[[Path, Path], object] = os.replace,
) -> None:
    """Moves a file or a link, if there is one, to NAME.set-aside, and says so. Raises OSError.

    If that name is taken, it tries NAME.set-aside-2, and so on.

    Args:
      path: what to move.
      why: follows the path in the warning.
      move: `move(path, target)` moves or copies it. An empty file is already at `target`.
    """
    number = 0
    while os.path.lexists(path):
        number += 1
        suffix = ".set-aside" if number == 1 else f".set-aside-{number}"
        target = path.with_name(path.name + suffix)
        try:
            target.open("x").close()  # reserves the name, since a rename would replace a file there
            move(path, target)
        except FileExistsError:
            continue
        except OSError as error:
            with contextlib.suppress(OSError):
                if target.lstat().st_size == 0:  # only the reservation
                    target.unlink()
            # If the file is missing, another process has just moved it.
            if not isinstance(error, FileNotFoundError):
                raise OSError(f"{path} {why}, and cannot be set aside: {reason(error)}") from error
        else:
            progress.warning(f"{path} {why}, so it was kept as {target.name}")
        return


def _with_mark(path: Path, content: bytes) -> bytes:
    """Returns the content with its mark in a comment, or unchanged if the format has no comments."""
    if path.suffix not in _COMMENTS:
        return content
    position = _comment_position(path, content)
    return content[:position] + _comment(path, _mark(path, content)) + content[position:]


def _comment_position(path: Path, content: bytes) -> int:
    """Returns the offset of the format's trailer, or the end of the content if the format has none."""
    if path.suffix in _TRAILERS:
        return content.rfind(_TRAILERS[path.suffix])
    return len(content)


def _comment(path: Path, text: bytes) -> bytes:
    comment = _COMMENTS[path.suffix] % text
    if path.suffix != ".png":
        return comment
    # A PNG chunk has the length of its data, its type of four letters, the data, and a CRC. `comment`
    # holds the type and the data.
    return struct.pack(">I", len(comment) - 4) + comment + struct.pack(">I", zlib.crc32(comment))


def _mark(path: Path, content: bytes) -> bytes:
    """Returns the text that names a generated file and gives the checksum of its content."""
    return _heading(path) + f", sha256 {hashlib.sha256(content).hexdigest()}".encode()


def _heading(path: Path) -> bytes:
    return f"Generated by gossip_jax as {quote(os.fsencode(path.name))}".encode()


def _mark_file(path: Path) -> Path:
    """Returns the hidden file that holds the mark of a file without comments."""
    return path.with_name(f".{path.name}.generated")


def _read(path: Path) -> bytes | None:
    """Returns the content of a regular file, or None if it cannot be read."""
    with contextlib.suppress(OSError):
        return path.read_bytes() if path.is_file() else None
    return None
