"""Signals and kills at a chosen moment of a call that runs in the test's process.

A moment is the renaming of a file, by which every save takes effect, or a call of `moment` by the task.
A kill copies the folder at its moment, and stops the call by a signal. The copy then replaces the
folder. So the next call finds what a dead process would have left, but need not compile again.
"""

import contextlib
import os
import shutil
import signal
import threading
from unittest import mock

_lock = threading.RLock()  # a second thread writes the checkpoints
_on_moment = None


def moment():
    with _lock:
        if _on_moment:
            _on_moment()


def held_back():
    """Returns a context in which no moments pass."""
    return mock.patch(f"{__name__}._on_moment", None)


def _as_moment(rename):
    def renamed(*arguments, **keywords):
        with _lock:
            moment()
            return rename(*arguments, **keywords)

    return renamed


@contextlib.contextmanager
def signalled(after, before_signal=lambda: None):
    """Interrupts its body as Ctrl-C does, after so many moments. A shorter body just ends."""
    passed = 0

    def count():
        nonlocal passed
        passed += 1
        if passed == after + 1:
            before_signal()
            signal.raise_signal(signal.SIGINT)

    with (
        mock.patch(f"{__name__}._on_moment", count),
        mock.patch("os.rename", _as_moment(os.rename)),
        mock.patch("os.replace", _as_moment(os.replace)),
        contextlib.suppress(KeyboardInterrupt),
    ):
        yield


@contextlib.contextmanager
def killed(after, folder):
    """Leaves the folder as it is after so many moments of the body."""
    left = folder.with_name(f"{folder.name}.killed")

    def copy():
        # The claims of a dead process have lapsed, whereas those of this process would not.
        with contextlib.suppress(shutil.Error):  # another thread may be deleting a checkpoint
            shutil.copytree(folder, left, ignore=shutil.ignore_patterns("*.claims"))

    with signalled(after, copy):
        yield
    if left.exists():
        shutil.rmtree(folder)
        left.rename(folder)
