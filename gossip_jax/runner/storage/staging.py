"""The hidden folder in which an export is written, so that it appears only when it is complete."""

import contextlib
import os
import shutil
import signal
import tempfile
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

from gossip_jax.runner.util.files import lock_directory, make_directory, reason, sync, utf8_path
from gossip_jax.runner.util.interrupts import stop_signals
from gossip_jax.runner.util.messages import progress
from gossip_jax.runner.util.spelling import flag

_PREFIX, _SUFFIX = ".export-", ".partial"


@contextlib.contextmanager
def beside(path: Path) -> Iterator[Path]:
    """Yields a new path beside `path`, and moves what was written there to `path` on success."""
    make_directory(path.parent, flag("out"))
    target = path.resolve()
    prefix = f"{_PREFIX}{zlib.crc32(os.fsencode(target.name)):08x}-"  # the name itself may be too long
    _clear_leftovers(target.parent, prefix)
    try:
        staging = Path(tempfile.mkdtemp(_SUFFIX, prefix, target.parent))
        try:
            with _deleted_on_signal(staging), lock_directory(staging), utf8_path(staging) as writable:
                yield writable / "model"
                sync(staging)
                os.replace(staging / "model", target)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        raise OSError(f"{flag('out', path)} cannot be written: {reason(error)}") from error


def _clear_leftovers(directory: Path, prefix: str) -> None:
    """Deletes what killed exports to the same path have left, and names what others have left.

    Those stay, because a lock does not reach other machines on every file system.
    """
    for folder in directory.glob(f"{_PREFIX}*{_SUFFIX}"):
        with contextlib.suppress(OSError):  # it is another user's, or has just been completed
            if folder.is_symlink() or not (folder / "model").exists():
                continue
            with lock_directory(folder, patience=0) as is_unused:
                pass
            if is_unused and folder.name.startswith(prefix):
                shutil.rmtree(folder)
            elif is_unused:
                progress.warning(
                    f"{folder} holds an unfinished export; delete it unless that is running"
                )


@contextlib.contextmanager
def _deleted_on_signal(folder: Path) -> Iterator[None]:
    """Deletes a folder before a signal that nothing handles, such as SIGTERM, ends the process."""

    def end(number: int, frame: FrameType | None) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        os._exit(128 + number)

    is_main = threading.current_thread() is threading.main_thread()  # no other may set a handler
    numbers = [one for one in stop_signals() if is_main and signal.getsignal(one) == signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, end)
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
